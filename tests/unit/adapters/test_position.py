"""Find the step at which a program begins that has loaded its own checkpoint."""

from __future__ import annotations

from typing import Any

import pytest

from lmres.adapters.resume.journal import Mark
from lmres.adapters.resume.position import Counted, counted_step, is_at_beginning, start_of

FLAT = [Mark(step, 7, 2 + 2 * (step // 4), step, step + 1) for step in range(11)]
"""Eleven boundaries with equal parameters. An epoch has four steps and two iterators."""


def start(first: Any, then: Any, now: Any, *, alike: Any = range(11), made: Any = (None, None)) -> int | None:
    return start_of(FLAT, alike, Counted(0, first, then, made[0]), Counted(0, {}, now, made[1]), 10)


def test_the_counters_of_another_replica_identify_the_step() -> None:
    first = {"step": 104, "here": 0, "seed": 4, "round": 1}
    other = Counted(4, first, {"step": 110, "here": 6, "seed": 10, "round": 4}, made=110)
    last = Counted(0, {"step": 100, "here": 0, "seed": 1, "round": 0}, {})
    assert counted_step(FLAT, other, last, Counted(0, {}, {"step": 108, "here": 0, "seed": 9})) == 8
    assert counted_step(FLAT, other, last, Counted(0, {}, {"step": 100}, made=108)) == 0
    assert counted_step(FLAT, other, None, Counted(0, {}, {"seed": 9}, made=108)) == 8
    assert counted_step(FLAT, other, last, Counted(0, {}, {"here": 0, "round": 3})) is None


def test_the_fingerprint_identifies_the_step() -> None:
    assert start({"step": 0}, {"step": 10}, {"step": 6}, alike=[3]) == 3


@pytest.mark.parametrize(
    ("first", "then", "now", "found"),
    [
        ({"step": 0}, {"step": 10}, {"step": 6}, 6),
        ({"step": 0, "i": 0}, {"step": 10, "i": 2}, {"step": 4, "i": 0}, 4),
        ({"samples": 8}, {"samples": 88}, {"samples": 32}, 3),
        ({"epoch": 0, "lr": 3}, {"epoch": 2, "lr": 3}, {"epoch": 1, "lr": 3}, 4),
        ({"epoch": 0}, {"epoch": 2}, {"epoch": 0}, 0),
        ({"step": 0}, {"step": 10}, {"step": 20}, 20),
        ({"epoch": 0}, {"epoch": 2}, {"epoch": 5}, 11),
    ],
)
@pytest.mark.parametrize("alike", [range(11), ()], ids=["unchanged", "rounded"])
def test_the_programs_counters_identify_the_step(first: Any, then: Any, now: Any, found: int, alike: Any) -> None:
    assert start(first, then, now, alike=alike) == found


@pytest.mark.parametrize(
    ("made", "found"), [((10, 8), 8), ((None, 8), 8), ((10, 30), 30), ((5010, 5008), 8), ((7, 5), 8), ((7, 9), 12)]
)
def test_the_optimizers_identify_the_step(made: Any, found: int) -> None:
    assert start({}, {}, {}, alike=(), made=made) == found


def test_the_optimizers_correct_a_counter_that_cannot_be_right() -> None:
    assert start({"epoch": 0}, {"epoch": 2}, {"epoch": 1}, alike=(), made=(10, 6)) == 6
    assert start({"seconds": 0}, {"seconds": 10}, {"seconds": 900}, alike=(), made=(10, 6)) == 6
    assert start({"step": 0}, {"step": 10}, {"step": 6}, alike=(), made=(7, 5)) == 6, "a scaler has skipped steps"


def test_optimizers_that_have_counted_no_step_show_the_beginning() -> None:
    assert start({}, {}, {}, alike=[0, 1], made=(None, 0)) == start({}, {}, {}, alike=[0, 1], made=(7, 0)) == 0


def test_an_unknown_fingerprint_is_no_evidence_of_a_newer_checkpoint() -> None:
    assert start({}, {}, {}, alike=()) is None


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        ({"epoch": 0, "step": 1}, True),
        ({"epoch": 2, "step": 13}, False),
        ({"epoch": 2, "done": 0}, False),  # counts the steps of this process only
        ({"epoch": 0, "done": 0}, True),
        ({"epoch": 2}, False),
    ],
)
def test_a_loop_that_begins_where_it_began_before(now: dict[str, int], expected: bool) -> None:
    marks = [Mark(0, 0, 0, 0, 0), Mark(12, 0, 2, 0, 0)]
    first, then = {"epoch": 0, "step": 1, "done": 0}, {"epoch": 2, "step": 13, "done": 12}
    assert is_at_beginning(marks, first=first, then=then, now=now) is expected
