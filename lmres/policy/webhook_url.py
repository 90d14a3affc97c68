"""The URL of ``observe.webhook``. It is a secret that allows posting, so no text of lmres repeats it."""

from __future__ import annotations

import hashlib
import re
from urllib.parse import urlsplit

ALLOWED = "an http or https URL, or a variable that holds one, such as $SLACK_URL"
_VARIABLE = re.compile(r"\$(\w+|\{\w+\})", re.ASCII)
_HIDDEN = re.compile(r"hidden-[0-9a-f]{8}")
_URL = re.compile(r"\b(https?://)\S+", re.IGNORECASE)


def is_variable(text: str) -> bool:
    return _VARIABLE.fullmatch(text) is not None


def has_variable(text: str) -> bool:
    return _VARIABLE.search(text) is not None


def is_url(text: str) -> bool:
    """Return whether a request can be sent to it."""
    try:
        parts = urlsplit(text)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_host and parts.scheme in ("http", "https") and re.fullmatch(r"[!-~]+", text) is not None


def hidden(text: str) -> str:
    """Return what stands for the URL in the store and in output. Different URLs still differ."""
    if is_variable(text) or _HIDDEN.fullmatch(text):
        return text
    return f"hidden-{hashlib.sha256(text.encode()).hexdigest()[:8]}"


def without_urls(message: str) -> str:
    """Cut the URLs in a message about a policy file: one may stand under a mistyped name."""
    return _URL.sub(r"\1...", message)
