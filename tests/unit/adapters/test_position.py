"""Find the step at which a program begins that has loaded its own checkpoint."""

from __future__ import annotations

from typing import Any

import pytest

from lmres.adapters.resume.journal import Mark
from lmres.adapters.resume.position import Counted, Unknown, counted_step, is_at_beginning, start_of

FLAT = [Mark(step, 7, 2 + 2 * (step // 4), step, step + 1) for step in range(11)]
"""Eleven boundaries with equal parameters. An epoch has four steps and two iterators."""


def start(fingerprint: int = 7, *, marks: list[Mark] = FLAT, loaded: bool = True, **given: Any) -> Mark | None:
    values = {"first": {}, "then": {}, "now": {}, "made": None, **given}
    return start_of(marks, fingerprint, loaded=loaded, **values)


def test_the_counters_of_another_replica_identify_the_step() -> None:
    first = {"step": 104, "here": 0, "seed": 4, "round": 1}
    other = Counted(4, first, {"step": 110, "here": 6, "seed": 10, "round": 4}, made=110)
    last = Counted(0, {"step": 100, "here": 0, "seed": 1, "round": 0}, {})
    assert counted_step(FLAT, other, last, Counted(0, {}, {"step": 108, "here": 0, "seed": 9})) == 8
    assert counted_step(FLAT, other, last, Counted(0, {}, {"step": 100}, made=108)) == 0
    assert counted_step(FLAT, other, None, Counted(0, {}, {"seed": 9}, made=108)) == 8
    assert counted_step(FLAT, other, last, Counted(0, {}, {"here": 0, "round": 3})) is None


def test_the_fingerprint_identifies_the_step() -> None:
    marks = [Mark(step, 100 + step, 1, step, step + 1) for step in range(5)]
    assert start(103, marks=marks) == marks[3]
    assert start(9, marks=marks) is None, "a checkpoint that is newer than the log"
    assert start(9, marks=marks, loaded=False) == marks[0]
    with pytest.raises(Unknown):  # another rank may have loaded a newer checkpoint
        start(9, marks=marks, loaded=False, alone=False)
    again = [*marks, Mark(4, 104, 1, 5, 6)]
    assert start(104, marks=again) == again[5], "all optimizers have stepped"


@pytest.mark.parametrize(
    ("first", "then", "now", "found"),
    [
        ({"step": 0}, {"step": 10}, {"step": 6}, 6),
        ({"step": 0, "i": 0}, {"step": 10, "i": 2}, {"step": 4, "i": 0}, 4),
        ({"samples": 8}, {"samples": 88}, {"samples": 32}, 3),
        ({"epoch": 0, "lr": 3}, {"epoch": 2, "lr": 3}, {"epoch": 1, "lr": 3}, 4),
        ({"epoch": 0}, {"epoch": 2}, {"epoch": 0}, 0),
        ({"step": 0}, {"step": 10}, {"step": 20}, None),
        ({"epoch": 0}, {"epoch": 2}, {"epoch": 5}, None),
    ],
)
def test_the_programs_counters_identify_the_step(first: Any, then: Any, now: Any, found: int | None) -> None:
    mark = start(first=first, then=then, now=now)
    assert (mark.step if mark is not None else None) == found


def test_the_optimizers_identify_the_step() -> None:
    assert start(made=8) == FLAT[8]
    assert start(made=30) is None


def test_the_step_cannot_be_determined() -> None:
    with pytest.raises(Unknown):
        start()
    assert start(loaded=False) == FLAT[0]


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
