"""Build the page, complete in itself: no other file and no other host is needed.

Node names, reasons and exceptions come from other hosts. The script only ever shows them as text, and the page's policy
allows no other script, no style and no connection to elsewhere.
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


def build_page(title: str, data: object = None) -> str:
    """Return the page. ``data``: what ``lmres incidents --json`` prints, or None if the page asks its server."""
    # Within a JSON string, \u003c means "<". So no text can end the element or begin another one.
    json = msgspec.json.encode(data).decode().replace("<", "\\u003c")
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
