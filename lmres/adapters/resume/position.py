"""Find the step at which a program begins that may have loaded its own checkpoint.

The fingerprint of its parameters identifies the step, if no other step had the same. Steps that change nothing (no
gradient, a learning rate of zero) look alike. Then the program's own counters decide: numbers that grew before the
restart with the steps, or with the iterators of its data loaders (epochs). A counter that restarts, such as the batch
number in an epoch, can only show a step that is too low, so the highest step wins.

Often only rank 0 loads the checkpoint, and the other ranks get the parameters from it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from lmres.adapters.resume.journal import Mark


class Unknown(Exception):
    """The step cannot be determined."""


class Counted(NamedTuple):
    """The numbers of a program when its loop began (``first``, at step ``start``) and at the last mark (``then``).
    ``made``: the step count in its optimizers then."""

    start: int
    first: Mapping[str, Any]
    then: Mapping[str, Any]
    made: int | None = None


def counted_step(marks: Sequence[Mark], other: Counted | None, last: Counted | None, mine: Counted) -> float | None:
    """Return the step at which this program is, None if its counters do not tell. ``other``: those of any rank at the
    last mark. ``last``: those of an earlier process of this rank."""
    if other is None:
        return None
    by_optimizers = marks[-1].step - other.made + mine.made if other.made and mine.made else None
    base = next((mark for mark in marks if mark.step == last.start), None) if last is not None else None
    if last is None or base is None:
        return by_optimizers
    counters = list(_counters(other.first, other.then, mine.then, last.first))
    start = next(mark for mark in marks if mark.step >= other.start)
    step = max(_steps_by_counters(marks, counters, start, base), default=None)
    is_of_process = step == base.step and any(risen for _, risen in counters)  # it counts from 0 after each start
    return by_optimizers if step is None or is_of_process else step


def start_of(
    marks: Sequence[Mark],
    fingerprint: int,
    *,
    loaded: bool,
    first: Mapping[str, Any],
    then: Mapping[str, Any],
    now: Mapping[str, Any],
    made: int | None,
    alone: bool = True,
) -> Mark | None:
    """Return the mark where the program begins, None if that is later than the last mark. Raises Unknown.

    ``loaded``: the program has read a file that may be a checkpoint, or its optimizers have a state. ``first``,
    ``then``: its plain values before the restart, when the loop began and at the last mark. ``made``: the step count in
    the optimizers' own state. ``alone``: no other rank can have sent the parameters.
    """
    alike = {mark.step: mark for mark in marks if mark.fingerprint == fingerprint}
    if not loaded:
        if not alike and not alone and fingerprint and marks[0].fingerprint:
            raise Unknown
        return next(iter(alike.values()), marks[0])
    if len(alike) < 2:
        return next(iter(alike.values()), None)
    step = max(_steps_by_counters(marks, _counters(first, then, now, first), marks[0], marks[0]), default=made)
    if step is None or (step not in alike and step <= marks[-1].step):
        raise Unknown
    return alike.get(int(step)) if step < math.inf else None


def is_at_beginning(
    marks: Sequence[Mark], *, first: Mapping[str, Any], then: Mapping[str, Any], now: Mapping[str, Any]
) -> bool:
    """Return whether a number that counts the steps is as it was at the first mark, and none shows a later place."""
    steps = marks[-1].step - marks[0].step if marks else 0
    grown = list(_counters(first, then, now, first))
    if any(rose == risen for rose, risen in grown):  # an epoch, beside a count of the steps in this process
        return False
    risen = [risen for rose, risen in grown if steps and rose % steps == 0]
    return bool(risen) and not any(risen)


def _counters(
    first: Mapping[str, Any], then: Mapping[str, Any], now: Mapping[str, Any], base: Mapping[str, Any]
) -> Iterator[tuple[int, int]]:
    """Yield, for each number that grew before the restart, by how much it grew, and how far it is above ``base``."""
    for path, value in now.items():
        begun, captured, before = first.get(path), then.get(path), base.get(path)
        if type(value) is type(begun) is type(captured) is type(before) is int and captured > begun:
            yield captured - begun, value - before


def _steps_by_counters(
    marks: Sequence[Mark], counters: Iterable[tuple[int, int]], start: Mark, base: Mark
) -> Iterator[float]:
    steps, epochs = marks[-1].step - start.step, marks[-1].iterators - start.iterators
    for rose, risen in counters:
        if steps and rose % steps == 0:
            yield base.step + risen * steps // rose
        elif epochs and epochs % rose == 0:
            iterators = base.iterators + risen * epochs // rose
            yield next((m.step for m in marks if m.iterators == iterators), math.inf)
