"""The messages and the code that the manual quotes still exist in the package."""

import ast
import re
from collections.abc import Iterator

import pytest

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
    if not all(word in source for word in text.split()):  # avoids parsing most files
        return False
    for parent in ast.walk(ast.parse(source)):
        if isinstance(parent, ast.Expr):
            continue
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and text in node.value:
                return True
    return False


@pytest.mark.slow
def test_troubleshooting_quotes_real_messages() -> None:
    sources = [path.read_text(encoding="utf-8") for path in (ROOT / "lmres").rglob("*.py")]
    messages = list(quoted_messages())
    assert messages
    for message in messages:
        likely_first = sorted(sources, key=lambda source: message not in source)
        assert any(has_string(source, message) for source in likely_first), message


def test_the_security_page_quotes_all_code_of_the_pth_file() -> None:
    page = (ROOT / "docs" / "security.md").read_text(encoding="utf-8")
    for line in (ROOT / "lmres/adapters/bootstrap/lmres.pth").read_text(encoding="utf-8").splitlines():
        assert line.startswith("#") or line in page
