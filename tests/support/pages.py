"""The Markdown pages of the repository, and their code blocks."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from tests.support.repository import ROOT

PAGES = sorted(ROOT.glob("*.md")) + sorted(
    path
    for folder in ("docs", "lmres", "examples", "tests")
    for path in (ROOT / folder).rglob("*.md")
    if not path.is_relative_to(ROOT / "tests" / "golden")
)


def page_name(page: Path) -> str:
    """Return the path of a page from the root of the repository."""
    return str(page.relative_to(ROOT))


def blocks(page: Path) -> Iterator[tuple[str, str]]:
    """Yield the language and the text of each code block."""
    yield from re.findall(r"^```(\w*)\n(.*?)^```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)


def commands(page: Path, program: str) -> Iterator[list[str]]:
    """Yield the arguments of each complete call of the program in code blocks."""
    for line in (line for _, block in blocks(page) for line in block.replace("\\\n", " ").splitlines()):
        if line.startswith(f"{program} ") and "..." not in line:
            yield shlex.split(line, comments=True)[1:]
