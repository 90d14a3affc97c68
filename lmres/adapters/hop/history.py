"""Decide which notes are kept, and between which of them a way back may hop. This module is pure.

A hop joins two notes of one process that have the same *shape*: the same objects that a hop cannot make, such as
frames, generators and hooks. The steps in which the shape changes are repeated. So are the steps in which something
changed for the last time that is too large to be noted, such as a shard or the order of an epoch.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Sequence
from typing import TypedDict

RECENT = 3
MAX_NOTES = 32
MAX_BYTES = 8 << 20
Hop = tuple[int, int]


class Entry(TypedDict):
    """A note, and the engine's position at it. ``life`` identifies the process."""

    step: int
    life: str
    shape: int
    log: int
    iterators: int
    packed: str


class History(TypedDict):
    """What is captured with the state. ``changes``: by path, the step of the last note before the newest change of
    something large. ``problem``: why the newest note was not taken, or what is new in its shape."""

    notes: list[Entry]
    changes: dict[str, int]
    problem: str


def kept(notes: Sequence[Entry], changes: Collection[int]) -> list[Entry]:
    """Return the newest notes, and those around the steps that will be repeated."""
    wanted, seen = set(range(len(notes) - RECENT, len(notes))), set()
    for at, note in enumerate(notes):
        if (note["life"], note["shape"]) not in seen or note["step"] in changes:
            wanted.update(range(at - 1, at + 2 + (note["step"] in changes)))
        seen.add((note["life"], note["shape"]))
    return [note for at, note in enumerate(notes) if at in wanted]


def fits(notes: Sequence[Entry]) -> bool:
    return len(notes) <= MAX_NOTES and sum(len(note["packed"]) for note in notes) <= MAX_BYTES


def possible(history: History) -> list[Hop]:
    """Return all hops that this rank could make. None ends at the newest note, which shows whether they were right."""
    changes = set(history["changes"].values())
    return [
        (a["step"], b["step"])
        for a, b in itertools.combinations(history["notes"][:-1], 2)
        if (a["life"], a["shape"]) == (b["life"], b["shape"]) and not any(a["step"] <= s < b["step"] for s in changes)
    ]


def route(offers: Iterable[Collection[Hop]]) -> dict[int, int]:
    """Return the hops to make, by their first step. ``offers``: the possible hops of each rank."""
    hops: dict[int, int] = {}
    reached = 0
    for start, goal in sorted(set.intersection(*map(set, offers)), key=lambda hop: (hop[0], -hop[1])):
        if start >= reached:
            hops[start] = reached = goal
    return hops
