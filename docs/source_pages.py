"""A hook of MkDocs: what the manual links to outside ``docs/`` becomes a page of the site, below ``source/``.

So the same link works on a git host and on the site. The links of these pages are followed and checked too. The search
leaves these pages out.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
FRONT = "---\nsearch: {exclude: true}\n---\n"


def uri_of(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    return f"source/{path.relative_to(ROOT)}{'' if path.suffix == '.md' else '.md'}"


def relinked(text: str, path: Path, found: list[Path]) -> str:
    """Return the text of this file with links to places of the site. ``found`` gets their targets."""

    def moved(link: re.Match[str]) -> str:
        target = (path.parent / link[0]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            return link[0]  # MkDocs reports it
        found.append(target)
        return os.path.relpath(uri_of(target), Path(uri_of(path)).parent)

    return LINK.sub(moved, text)


def page_of(path: Path, found: list[Path]) -> str:
    title = f"# `{path.relative_to(ROOT)}`\n\n"
    if path.is_dir():
        names = sorted(each.name for each in path.iterdir() if each.name != "__pycache__")
        return title + "".join(f"- `{name}`\n" for name in names)
    text = path.read_text(encoding="utf-8")
    return relinked(text, path, found) if path.suffix == ".md" else f"{title}`````{path.suffix[1:]}\n{text}\n`````\n"


def on_files(files: Files, config: MkDocsConfig) -> None:
    found: list[Path] = []
    for file in files.documentation_pages():
        relinked(file.content_string, DOCS / file.src_uri, found)
    while found:
        path = found.pop()
        if not path.is_relative_to(DOCS) and files.get_file_from_path(uri_of(path)) is None:
            files.append(File.generated(config, uri_of(path), content=FRONT + page_of(path, found)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    return markdown if page.file.generated_by else relinked(markdown, DOCS / page.file.src_uri, [])
