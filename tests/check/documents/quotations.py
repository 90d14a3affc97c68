"""The messages and the code that the manual quotes still exist in the package."""

import ast
import re
from collections.abc import Iterator
from functools import cache

from tests.support.repository import ROOT


def quoted_messages() -> Iterator[str]:
    """Yield the quotations in the column "message" of the troubleshooting page's tables."""
    page = (ROOT / "docs" / "troubleshooting.md").read_text(encoding="utf-8")
    for paragraph in page.split("\n\n"):
        if paragraph.startswith("| message |"):
            for row in paragraph.splitlines():
                yield from re.findall(r"`([^`]+)`", row.split("|")[1])


def has_string(source: str, text: str) -> bool:
    """Return whether a string literal other than a docstring contains the text."""
    has_words = all(word in source for word in text.split())  # avoids parsing most files
    return has_words and any(text in string for string in strings_of(source))


@cache
def strings_of(source: str) -> list[str]:
    parents = (parent for parent in ast.walk(ast.parse(source)) if not isinstance(parent, ast.Expr))
    nodes = (node for parent in parents for node in ast.iter_child_nodes(parent))
    return [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]


def unknown_messages() -> Iterator[str]:
    sources = [path.read_text(encoding="utf-8") for path in (ROOT / "lmres").rglob("*.py")]
    messages = list(quoted_messages())
    if not messages:
        yield "no table has the column 'message'"
    for message in messages:
        likely_first = sorted(sources, key=lambda source: message not in source)
        if not any(has_string(source, message) for source in likely_first):
            yield f"lmres has no message {message!r}"


def unquoted_startup_code() -> Iterator[str]:
    page = (ROOT / "docs" / "security.md").read_text(encoding="utf-8")
    for line in (ROOT / "lmres/adapters/bootstrap/lmres.pth").read_text(encoding="utf-8").splitlines():
        if not line.startswith("#") and line not in page:
            yield f"this line of lmres.pth is not quoted: {line}"
