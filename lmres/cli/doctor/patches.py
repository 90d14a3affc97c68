"""Show the table of patches: as text for ``lmres doctor --patches``, and as the rows of the manual."""

from __future__ import annotations

import itertools
from typing import Any

from lmres.adapters.interpose.table import TABLE


def as_json() -> dict[str, Any]:
    rows = [{"targets": row.targets, "when": row.when, "purpose": row.purpose, "reason": row.reason} for row in TABLE]
    return {"patches": rows}


def as_text() -> str:
    blocks = [[*row.targets, f"  when: {row.when}", f"  for:  {row.purpose}", f"  why:  {row.reason}"] for row in TABLE]
    return "\n\n".join(map("\n".join, blocks))


def as_markdown() -> str:
    lines = ["| replaced | when | what for | why no hook serves |", "| --- | --- | --- | --- |"]
    for row in TABLE:
        groups = itertools.groupby((each.rpartition(".") for each in row.targets), key=lambda parts: parts[0])
        names = "; ".join(f"`{owner}`: " + ", ".join(f"`{each[2]}`" for each in found) for owner, found in groups)
        lines.append(f"| {names} | {row.when} | {row.purpose} | {row.reason} |")
    return "\n".join(lines) + "\n"
