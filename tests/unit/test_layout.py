"""Rules that keep the package easy to read."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

SOURCES = {path: path.read_text(encoding="utf-8") for path in (Path(__file__).parents[2] / "lmres").rglob("*.py")}
MAX_LINES = 500


def test_a_class_name_exists_once() -> None:
    names = Counter(name for text in SOURCES.values() for name in re.findall(r"^class ([A-Z]\w*)", text, re.MULTILINE))
    assert [name for name, count in names.items() if count > 1] == []


def test_no_file_is_too_long() -> None:
    assert [path for path, text in SOURCES.items() if text.count("\n") > MAX_LINES] == []
