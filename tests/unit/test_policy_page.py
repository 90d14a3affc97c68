"""The page of the policy lists every field, with its default and its description."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Literal, get_args, get_origin, get_type_hints

from lmres.policy.schema import Policy
from lmres.policy.strict_yaml import Section

PAGE = Path(__file__).parents[2] / "docs" / "policy.md"


def shown(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(shown, value))
    text = "null" if value is None else f"{value:g}" if isinstance(value, float) else str(value)
    return f"`{text.lower() if isinstance(value, bool) else text}`"


def rows(section: Section, prefix: str = "") -> Iterator[str]:
    hints = get_type_hints(type(section))
    for declared in fields(section):
        name, value, hint = f"{prefix}{declared.name}", getattr(section, declared.name), hints[declared.name]
        if isinstance(value, Section):
            yield from rows(value, f"{name}.")
            continue
        others = [shown(v) for v in get_args(hint) if v != value] if get_origin(hint) is Literal else []
        default = shown(value) + (f"; or {', '.join(others)}" if others else "")
        yield f"| `{name}` | {default} | {declared.metadata['description']} |"


def test_the_page_lists_every_field() -> None:
    page = [line for line in PAGE.read_text(encoding="utf-8").splitlines() if line.startswith("| `")]
    assert sorted(page) == sorted(rows(Policy()))
