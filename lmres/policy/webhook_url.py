"""The URL of ``observe.webhook``. It is a secret that allows posting, so no text of lmres repeats it."""

import hashlib
import re
from urllib.parse import urlsplit

ALLOWED = "an http or https URL, or a variable that holds one, such as $SLACK_URL"
VARIABLE = re.compile(r"\$(\w+|\{\w+\})", re.ASCII)
_HIDDEN = re.compile(r"hidden-[0-9a-f]{8}")


def is_variable(text: str) -> bool:
    return VARIABLE.fullmatch(text) is not None


def is_url(text: str) -> bool:
    """Return whether a request can be sent to it."""
    try:
        parts = urlsplit(text)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_host and parts.scheme in ("http", "https") and re.fullmatch(r"[!-~]+", text) is not None


def redact(text: str) -> str:
    """Return what stands for the URL in the store and in output. Different URLs still differ."""
    if is_variable(text) or _HIDDEN.fullmatch(text):
        return text
    return f"hidden-{hashlib.sha256(text.encode()).hexdigest()[:8]}"
