"""``tests/seconds.txt`` has each test that may be slow, and each check keeps its budget."""

import re

import pytest

from tests.check import parts, seconds
from tests.check.seconds import Line

LINES = seconds.read()


@pytest.mark.parametrize(("check", "minutes"), [("default", 6), ("full", 80)])
def test_a_check_keeps_its_budget(check, minutes):
    assert seconds.BUDGET_MINUTES[check] == minutes
    advice = "make tests cheaper, or move those that are worth least to a later check"
    assert seconds.minutes(seconds.select(check, LINES)) <= minutes, advice


def test_a_new_test_goes_to_the_first_check_that_has_room():
    def lines(**given):
        return {f"tests/test_a.py::{name}": Line(*each, 1, f"tests/test_a.py::{name}") for name, each in given.items()}

    default_s, full_s = (60 * seconds.JOBS * minutes for minutes in seconds.BUDGET_MINUTES.values())
    new = dict.fromkeys(("quick", "late", "slow", "too_slow"), ("default", 0.0))
    cases = lines(old=("default", 1.0), old_and_slow=("full", full_s - default_s - 100), **new)
    measured = dict(zip(cases, (default_s - 1.5, full_s - default_s - 100, 0.5, 0.9, 90.0, 95.0), strict=True))
    renewed = seconds.with_measurements(cases, measured).values()
    assert [line.check for line in renewed] == ["default", "full", "default", "full", "full", "all"]
    assert [line.seconds for line in renewed] == [*measured.values()]


def test_the_full_check_has_a_case_of_every_file():
    later = {seconds.file_of(line.test) for line in LINES}
    assert later - {seconds.file_of(line.test) for line in seconds.select("full", LINES)} == set()


def test_each_test_that_may_be_slow_is_measured():
    sources = {file: (parts.ROOT / file).read_text(encoding="utf-8") for file in parts.files()}
    written = {
        f"{file}::{name}" for file, text in sources.items() for name in re.findall(r"^def (test_\w+)", text, re.M)
    }
    new = {test for test in written if parts.part_of(test) != "quick"} - {
        seconds.function_of(each.test) for each in LINES
    }
    new |= {e.test for e in LINES if e.check != "all" and e.is_estimate and parts.part_of(e.test) != "quick"}
    assert not new, f"measure them: bash tests/run.sh --renew {' '.join(sorted(new))}"


def test_each_guarantee_is_tested_by_the_full_check():
    names = re.findall(r"`(test_\w+)\.(test_\w+)`", (parts.ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8"))
    run = {seconds.function_of(each.test).rpartition("/")[2] for each in LINES if seconds.includes("full", each)}
    assert names and {f"{module}.py::{function}" for module, function in names} <= run


@pytest.mark.parametrize(
    "case",
    [
        "test_a_trainer_continues_bitwise[with_transformers.py]",
        "test_a_trainer_continues_bitwise[with_lightning.py]",
        "test_a_row_is_as_good_as_expected[agents/frameworks/accelerate_loop x2]",
        "test_framework[with_fabric.py FOLDER]",
        "test_framework[with_deepspeed.py FOLDER --stage=2]",
        "test_comes_back_exactly[with_megatron.py --tensor=2]",
        "test_comes_back_exactly[with_torchtitan.py --folder=FOLDER/outputs]",
        "test_the_first_example_recovers_from_a_kill[wheel]",
    ],
)
def test_the_full_check_kills_a_worker_of_each_framework_and_of_the_wheel(case):
    assert any(line.test.endswith(f"::{case}") for line in seconds.select("full", LINES))


def test_cases_keep_their_checks_through_the_file(tmp_path):
    given = [("default", 0.25), ("full", 7.0), ("default", 0.25), ("full", 0.5), ("all", 0.25)]
    cases = {(test := f"tests/test_a.py::test_b[{n} x]"): Line(*each, 1, test, n == 1) for n, each in enumerate(given)}
    seconds.write(cases, tmp_path / "file")
    lines = seconds.read(tmp_path / "file")
    assert len(lines) == 4 and seconds.of_cases(cases, lines) == cases
    assert [*seconds.of_cases([*cases, "tests/test_a.py::test_b[new]"], lines).values()][-1].check == "all"
    assert seconds.of_cases([test.replace("1 x", "1 y") for test in cases], lines)[test].check == "full"


def test_a_wrong_line_is_named(tmp_path):
    (tmp_path / "file").write_text("tests/test_a.py\n  ful 1.0 1 test_b\n")
    with pytest.raises(ValueError, match=r"file:2: found '  ful .*default\|full\|all"):
        seconds.read(tmp_path / "file")
