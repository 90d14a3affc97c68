"""Find the step at which a program begins that may have loaded its own checkpoint.

The fingerprint of its parameters identifies the step, if exactly one step had it. Steps that change nothing (no
gradient, a learning rate of zero) look alike, and rounded weights look like no step. Then counters decide: those of the
optimizers, and numbers of the program that grew before the restart with the steps, or with the iterators of its data
loaders (epochs). A counter that restarts, such as the batch number in an epoch, can only show a step that is too low,
so the highest step wins.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from lmres.adapters.resume.journal import Mark


class Counted(NamedTuple):
    """The numbers of a program when its loop began (``first``, at step ``start``) and at the last mark (``then``).
    ``made``: the step count in its optimizers then."""

    start: int
    first: Mapping[str, Any]
    then: Mapping[str, Any]
    made: int | None = None


def counted_step(marks: Sequence[Mark], other: Counted | None, last: Counted | None, mine: Counted) -> int | None:
    """Return the step at which this program is, None if its counters do not tell. ``other``: those of any rank at the
    last mark. ``last``: those of an earlier process of this rank."""
    if other is None or not marks:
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


def start_of(marks: Sequence[Mark], alike: Collection[int], then: Counted, now: Counted, step: int) -> int | None:
    """Return the step of the checkpoint that the program has loaded, None if nothing shows it.

    ``alike``: the steps that had the present fingerprint. ``then``: the counters at ``step``, the one to restore. A
    checkpoint is newer than that only if one of these shows it: an unknown fingerprint proves nothing, because
    checkpoints may be rounded, or hold averaged weights.
    """
    if len(alike) == 1:
        return next(iter(alike))
    counted = counted_step(marks, then._replace(made=None), then, now)
    if now.made is not None:  # the optimizers have not counted the steps that a gradient scaler skipped
        highest = now.made + step - (then.made or step)
        possible = range(min(now.made, highest), highest + 1)
        if counted is None or not (counted in alike or counted in possible):
            counted = next((each for each in alike if each in possible), max(0, highest))
    return counted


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
) -> Iterator[int]:
    steps, epochs = marks[-1].step - start.step, marks[-1].iterators - start.iterators
    for rose, risen in counters:
        if steps and rose % steps == 0:
            yield base.step + risen * steps // rose
        elif epochs and epochs % rose == 0:
            iterators = base.iterators + risen * epochs // rose
            yield next((m.step for m in marks if m.iterators == iterators), marks[-1].step + 1)
