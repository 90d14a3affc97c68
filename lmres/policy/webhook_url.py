"""Validate and redact the ``observe.webhook`` URL. Anyone who knows the URL can post, so lmres never prints it."""

import hashlib
import re
from urllib.parse import urlsplit

ALLOWED = "an http or https URL, or a variable that holds one, such as $SLACK_URL"
VARIABLE = re.compile(r"\$(\w+|\{\w+\})", re.ASCII)
_HIDDEN = re.compile(r"hidden-[0-9a-f]{8}")


def is_variable(text: str) -> bool:
    """Return whether the text is exactly one environment variable reference, ``$NAME`` or ``${NAME}``."""
    return VARIABLE.fullmatch(text) is not None


def is_url(text: str) -> bool:
    """Return whether the text is a well-formed HTTP or HTTPS URL with a host."""
    try:
        parts = urlsplit(text)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_host and parts.scheme in ("http", "https") and re.fullmatch(r"[!-~]+", text) is not None


def redact(text: str) -> str:
    """Replace a URL with a short hash that is safe to store and print, but still distinguishes different URLs.

    Variable references and already redacted values are returned unchanged.
    """
    if is_variable(text) or _HIDDEN.fullmatch(text):
        return text
    return f"hidden-{hashlib.sha256(text.encode()).hexdigest()[:8]}"
