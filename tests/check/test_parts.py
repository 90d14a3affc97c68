"""The tables of ``parts`` and of the matrix name tests that exist."""

import re

import pytest

from tests.check import parts
from tests.device import needs
from tests.e2e.packaging import test_matrix


@pytest.mark.parametrize("entry", sorted({*parts.NEEDS, *parts.ALONE, *test_matrix.TESTS}))
def test_an_entry_names_what_exists(entry):
    file, _, function = entry.partition("[")[0].partition("::")
    source = (parts.TESTS / file).read_text(encoding="utf-8")
    assert not function or f"def {function}(" in source


@pytest.mark.parametrize(
    ("test", "part"),
    [
        ("tests/new_folder/test_new.py::test_new", "quick"),
        ("tests/contract/test_new.py::test_new[e2e/a::b]", "contracts"),
        ("tests/e2e/test_new.py::test_new", "agents"),
        ("tests/e2e/recipes/test_recipes.py::test_new", "namespaces"),
        ("tests/e2e/recipes/test_recipes.py::test_three_jobs_with_a_time_limit_end_like_one[x]", "slurm"),
        ("tests/e2e/packaging/test_matrix.py::test_new", "matrix"),
        ("tests/corpus/test_all.py::test_a_trainer_is_as_good_as_expected[x]", "trainers"),
    ],
)
def test_the_part_of_a_new_test(test, part):
    assert parts.part_of(test) == part


def test_the_simulated_device_knows_the_pinned_torch() -> None:
    """Otherwise its tests would be skipped everywhere."""
    (pinned,) = re.findall(r"^torch==(\d+\.\d+)", (parts.ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert pinned in needs.BUILDS["KNOWN_BUILDS"]


def test_only_tests_of_the_simulated_device_are_skipped_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    reason = needs.BUILDS["why_unknown"]("2.13.0", build="CUDA")
    monkeypatch.setattr(needs, "why_no_device", lambda: reason)
    monkeypatch.delenv("REAL_GPUS", raising=False)
    tests = ("device/test_new.py::test_new", "e2e/gpu/test_device_new.py::test_new", "e2e/test_new.py::test_new")
    assert reason and [needs.why_skipped(test) for test in tests] == [reason, reason, ""]
    monkeypatch.setenv("REAL_GPUS", "2")
    assert not needs.why_skipped(tests[1])
