"""Only ``lmres/migrations`` knows what earlier releases have stored."""

import re

import pytest

from lmres.adapters.schema.header import FORMAT
from tests.support.repository import ROOT

MIGRATIONS = ROOT / "lmres" / "migrations"
OLD_DATA = re.compile(
    r"""
    (?<!SQLite\ )\bformats?\s+\d
    | \b(lmres|releases?|version)\s+((before|after|up\ to)\s+)?0\.\d
    | \b(old|older|earlier)\s+formats?\b
    | \bformat(_version)?("\])?\s*([<>]=?|[=!]=)\s*\d
    | \b_?(FIRST|LAST)_\w*FORMAT
    """,
    re.IGNORECASE | re.VERBOSE,
)


def test_no_other_file_names_a_format_or_an_old_release():
    files = [path for pattern in ("*.py", "*.md") for path in (ROOT / "lmres").rglob(pattern)]
    found = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in files
        if not path.is_relative_to(MIGRATIONS)
        for match in OLD_DATA.finditer(path.read_text(encoding="utf-8"))
    ]
    assert found == [], "convert the data as it is read: see lmres/migrations/README.md"


@pytest.mark.parametrize(
    "text",
    [
        "None before format 12",
        "Formats 1 to 4 do not",
        "the id that lmres 0.7 derived",
        "a release before 0.5.0",
        "older formats lack it",
        'if meta["format"] < 5:',
        "_FIRST_PREVIEWED_FORMAT = 5",
    ],
)
def test_each_way_to_name_one_is_found(text):
    assert OLD_DATA.search(text)


def test_the_table_has_every_format():
    rows = re.findall(r"^\| (\d+) \|", (MIGRATIONS / "README.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert set(map(int, rows)) == set(range(1, FORMAT + 1))
