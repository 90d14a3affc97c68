"""Find the step at which a program begins that may have loaded its own checkpoint.

The fingerprint of its parameters identifies the step, if no other step had the same. Steps that change nothing (no
gradient, a learning rate of zero) look alike. Then the program's own counters decide: numbers that grew before the
restart with the steps, or with the iterators of its data loaders (epochs). A counter that restarts, such as the batch
number in an epoch, can only show a step that is too low, so the highest step wins.

Often only rank 0 loads the checkpoint, and the other ranks get the parameters from it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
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


def counted_step(marks: Sequence[Mark], other: Counted, mine: Counted) -> float | None:
    """Return the step at which this program is, by its counters and those of another one. None: they do not tell."""
    since = [mark for mark in marks if mark.step >= other.start]
    by_optimizers = marks[-1].step - other.made + mine.made if other.made and mine.made else None
    steps = set(_steps_by_counters(since, other.first, other.then, mine.then))  # some may depend on the rank
    return by_optimizers if by_optimizers in steps else max(steps, default=by_optimizers)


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
    step = max(_steps_by_counters(marks, first, then, now), default=made)
    if step is None or (step not in alike and step <= marks[-1].step):
        raise Unknown
    return alike.get(int(step)) if step < math.inf else None


def is_at_beginning(
    marks: Sequence[Mark], *, first: Mapping[str, Any], then: Mapping[str, Any], now: Mapping[str, Any]
) -> bool:
    """Return whether a number that counts the steps is as it was at the first mark, and none shows a later place."""
    steps = marks[-1].step - marks[0].step if marks else 0
    grown = list(_counters(first, then, now))
    if any(rose == risen for rose, risen in grown):  # an epoch, beside a count of the steps in this process
        return False
    risen = [risen for rose, risen in grown if steps and rose % steps == 0]
    return bool(risen) and not any(risen)


def _counters(first: Mapping[str, Any], then: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[tuple[int, int]]:
    """Yield, for each number that grew before the restart, by how much it grew, and how much it has grown by now."""
    for path, value in now.items():
        begun, captured = first.get(path), then.get(path)
        if type(value) is type(begun) is type(captured) is int and captured > begun:
            yield captured - begun, value - begun


def _steps_by_counters(
    marks: Sequence[Mark], first: Mapping[str, Any], then: Mapping[str, Any], now: Mapping[str, Any]
) -> Iterator[float]:
    start, end = marks[0], marks[-1]
    steps, epochs = end.step - start.step, end.iterators - start.iterators
    for rose, risen in _counters(first, then, now):
        if steps and rose % steps == 0:
            yield start.step + risen * steps // rose
        elif epochs and epochs % rose == 0:
            iterators = start.iterators + risen * epochs // rose
            yield next((m.step for m in marks if m.iterators == iterators), math.inf)
