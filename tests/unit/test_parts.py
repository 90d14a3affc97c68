"""The tables of ``tests.parts`` name tests that exist, and the default check tries both modes."""

from __future__ import annotations

import re

import pytest

from tests import parts
from tests.device import needs


@pytest.mark.parametrize("entry", sorted({*parts.NEEDS, *parts.ALONE}))
def test_an_entry_names_what_exists(entry: str) -> None:
    file, _, function = entry.partition("::")
    source = (parts.TESTS / file).read_text(encoding="utf-8")
    assert not function or f"def {function}(" in source


@pytest.mark.parametrize(
    ("test", "seed", "part"),
    [
        ("unit/test_new.py::test_new", 500, "quick"),
        ("new_folder/test_new.py::test_new", 0, "quick"),
        ("sim/test_seeds.py::test_seed", 99, "quick"),
        ("sim/test_seeds.py::test_seed", 100, "seeds"),
        ("sim/test_mutants.py::test_planted_bug_is_found", 0, "contracts"),
        ("contract/test_new.py::test_new", 0, "contracts"),
        ("e2e/test_new.py::test_new", 0, "agents"),
        ("e2e/test_recipes.py::test_new", 0, "namespaces"),
        ("e2e/test_recipes.py::test_slurm_requeues_a_job_that_can_continue", 0, "slurm"),
    ],
)
def test_the_part_of_a_test(test: str, seed: int, part: str) -> None:
    assert parts.part_of(test, seed) == part


def test_the_default_check_has_guarantees_of_both_modes() -> None:
    files = {test.partition("::")[0] for test in parts.guaranteed() if parts.part_of(test) == "guarantees"}
    assert {"e2e/test_state.py", "e2e/test_quorum.py"} <= files


def test_the_simulated_device_knows_the_pinned_torch() -> None:
    """Otherwise its tests would be skipped everywhere."""
    (pinned,) = re.findall(r"^torch==(\d+\.\d+)", (parts.TESTS.parent / "constraints.txt").read_text(), re.MULTILINE)
    assert pinned in needs.BUILDS["KNOWN_TORCH"]


def test_only_tests_of_the_simulated_device_are_skipped_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    reason = needs.BUILDS["why_unknown"](needs.BUILDS["KNOWN_TORCH"][0], is_for_gpus=True)
    monkeypatch.setattr(needs, "_why_no_device", lambda: reason)
    monkeypatch.delenv("REAL_GPUS", raising=False)
    tests = ("device/test_new.py::test_new", "e2e/test_device_new.py::test_new", "e2e/test_new.py::test_new")
    assert reason and [needs.why_skipped(test) for test in tests] == [reason, reason, ""]
    monkeypatch.setenv("REAL_GPUS", "2")
    assert not needs.why_skipped(tests[1])
