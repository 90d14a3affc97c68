"""Build the dashboard as a self-contained HTML page that loads no external resources.

Node names, reasons and exceptions come from other hosts and are untrusted. The script inserts them only as text, and
the Content-Security-Policy blocks all other scripts and styles, as well as connections to other origins.
"""

import base64
import hashlib
import html
from functools import cache
from importlib.resources import files

import msgspec


@cache
def _read_asset(name: str) -> str:
    return files(__package__).joinpath(name).read_text(encoding="utf-8")


def _hash_source(name: str) -> str:
    """Return the Content-Security-Policy hash that allows the named asset to be inlined."""
    digest = hashlib.sha256(_read_asset(name).encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"


def content_security_policy() -> str:
    """Return the Content-Security-Policy of the page."""
    directives = (
        "default-src 'none'",
        f"script-src {_hash_source('page.js')}",
        f"style-src {_hash_source('page.css')}",
        "connect-src 'self'",
        "img-src data:",
        "base-uri 'none'",
        "form-action 'none'",
    )
    return "; ".join(directives)


def encode_json(data: object) -> bytes:
    """Encode data for the page. The bytes of a file name that is not UTF-8 are shown as escape sequences."""
    try:
        return msgspec.json.encode(data)
    except UnicodeEncodeError:
        return msgspec.json.encode(_escape_surrogates(msgspec.to_builtins(data)))


def _escape_surrogates(value: object) -> object:
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, dict):
        return {_escape_surrogates(key): _escape_surrogates(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_escape_surrogates(item) for item in value]
    return value


def build_page(title: str, data: object = None) -> str:
    """Return the HTML of the page, with its script and style sheet inlined.

    Args:
        title: The page title.
        data: The report of ``lmres incidents --json`` to embed, or None for a live page that polls its server.
    """
    # Escape "<" as \u003c, which is equivalent in JSON, so that the data cannot close its element or open another.
    json = encode_json(data).decode().replace("<", "\\u003c")
    substitutions = {
        "POLICY": html.escape(content_security_policy()),
        "TITLE": html.escape(title),
        "STYLE": _read_asset("page.css"),
        "SCRIPT": _read_asset("page.js"),
        "DATA": json,
    }

    head, *sections = _read_asset("page.html").split("{{")
    chunks = [head]
    for section in sections:
        placeholder, literal = section.split("}}", 1)
        chunks += (substitutions[placeholder], literal)
    return "".join(chunks)
