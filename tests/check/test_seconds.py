"""``tests/seconds.txt`` has each test that may be slow, and each check keeps its budget."""

import re

import pytest

from tests.check import parts, seconds
from tests.check.seconds import Line

LINES = seconds.read()


@pytest.mark.parametrize("check", seconds.BUDGETS_S)
def test_a_check_keeps_its_budget(check):
    assert seconds.cost_s(check, LINES) <= seconds.BUDGETS_S[check], "make tests cheaper, or raise the budget"


def test_each_test_that_may_be_slow_is_measured():
    sources = {file: (parts.ROOT / file).read_text(encoding="utf-8") for file in parts.files()}
    written = {
        f"{file}::{name}" for file, text in sources.items() for name in re.findall(r"^def (test_\w+)", text, re.M)
    }
    new = {test for test in written if parts.part_of(test) != "quick"} - {
        seconds.function_of(each.test) for each in LINES
    }
    new |= {e.test for e in LINES if e.check != "all" and e.seconds == 0 and parts.part_of(e.test) != "quick"}
    assert not new, f"measure them: bash tests/run.sh --renew {' '.join(sorted(new))}"


def test_each_guarantee_is_tested_by_the_full_check():
    names = re.findall(r"`(test_\w+)\.(test_\w+)`", (parts.ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8"))
    run = {seconds.function_of(each.test).rpartition("/")[2] for each in LINES if seconds.includes("full", each)}
    assert names and {f"{module}.py::{function}" for module, function in names} <= run


def test_cases_keep_their_checks_through_the_file(tmp_path):
    given = [("default", 0.25), ("full", 7.0), ("default", 0.25), ("full", 0.5), ("all", 0.0)]
    cases = {(test := f"tests/test_a.py::test_b[{n} x]"): Line(*each, 1, test) for n, each in enumerate(given)}
    seconds.write(cases, tmp_path / "file")
    lines = seconds.read(tmp_path / "file")
    assert len(lines) == 4 and seconds.of_cases(cases, lines) == cases
    assert [*seconds.of_cases([*cases, "tests/test_a.py::test_b[new]"], lines).values()][-1].check == "all"
    assert seconds.of_cases([test.replace("1 x", "1 y") for test in cases], lines)[test].check == "full"


def test_a_wrong_line_is_named(tmp_path):
    (tmp_path / "file").write_text("tests/test_a.py\n  ful 1.0 1 test_b\n")
    with pytest.raises(ValueError, match=r"file:2: found '  ful .*default\|full\|all"):
        seconds.read(tmp_path / "file")
