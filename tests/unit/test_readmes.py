"""The READMEs name functions of the code and its tests. Each must exist, and a path stays short enough to follow."""

from __future__ import annotations

import pkgutil
import re
from pathlib import Path

import pytest

GUIDE = Path(__file__).parents[2] / "lmres" / "README.md"
MOST_FUNCTIONS = 8


def paths() -> dict[str, list[str]]:
    """The functions of each behaviour, by its title."""
    sections = GUIDE.read_text(encoding="utf-8").split("\n## ")[1:]
    found = {s.partition("\n")[0]: re.findall(r"^\d+\. `([\w.]+)`", s, re.MULTILINE) for s in sections}
    return {title: names for title, names in found.items() if names}


@pytest.mark.parametrize("title", paths())
def test_a_behaviour_is_a_short_path_of_functions_that_exist(title: str) -> None:
    names = paths()[title]
    assert 1 < len(names) <= MOST_FUNCTIONS
    for name in names:
        assert callable(pkgutil.resolve_name(f"lmres.{name}")), name


def test_each_guarantee_names_a_test_that_exists() -> None:
    text = (GUIDE.parents[1] / "docs" / "guarantees.md").read_text(encoding="utf-8")
    rows = [
        line for line in text.splitlines() if line.startswith("| ") and "tested by" not in line and "---" not in line
    ]
    assert len(rows) > 10
    for row in rows:
        names = re.findall(r"`(test_\w+)\.(test_\w+)`", row)
        assert names, row
        for module, name in names:
            source = (GUIDE.parents[1] / "tests" / "e2e" / f"{module}.py").read_text(encoding="utf-8")
            assert f"def {name}(" in source, name


def test_the_places_in_the_table_exist() -> None:
    table = GUIDE.read_text(encoding="utf-8").partition("\n## Where is")[2].partition("\n## ")[0]
    names = re.findall(r"`(\w+(?:\.\w+)+)`", table)
    assert len(names) > 8
    for name in names:
        pkgutil.resolve_name(f"lmres.{name}")
