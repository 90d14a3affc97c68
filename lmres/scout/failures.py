"""The classes of failures, and how each is treated.

A new class needs its name, its row, and a detector in ``rendezvous/agent/detectors`` that reports it.
Without its row, this module cannot be imported.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, get_args

FailureClass = Literal[
    "process_crash",
    "user_exception",
    "out_of_memory",
    "hang",
    "collective_desync",
    "straggler",
    "silent_corruption",
    "bad_numbers",
    "node_lost",
    "node_unhealthy",
    "drain",
    "store_lost",
    "unknown",
]
CLASSES: tuple[FailureClass, ...] = get_args(FailureClass)
if TYPE_CHECKING:
    Recorded = FailureClass | Literal["none"]
else:
    Recorded = str  # a record that a newer release has written may name another class


@dataclass(frozen=True, slots=True)
class Traits:
    """How a class of failures is treated."""

    fault_of: Literal["program", "unclear", "node", "outside"]
    """``unclear``: it counts as a strike against the node. With ``node`` and ``outside``, a resume that it interrupts
    has not failed. Each ``node`` gets a message of its own."""
    workers: Literal["ended", "stuck", "running"]
    """``stuck``: they are killed at once, since others wait for them. ``running``: the policy may only report it.
    A failure that is ``stuck`` or voids the state repeats if it strikes the same rank."""
    sized_as: Literal["node_lost", "node_unhealthy", "process_crash", "hang", ""]
    """The fault that ``lmres simulate`` plays for it; empty if it is none."""
    has_evidence: bool = True
    """A witness reports it. Otherwise it is reported with its plan."""
    voids_state: bool = False
    """The steps since the last verified state cannot be trusted."""
    builds_up: bool = False
    """It may come from what a process gathers in its steps: it never comes from outside, and it repeats by the age of
    the process, not by the step."""


_ROWS: dict[FailureClass, Traits] = {
    "process_crash": Traits("unclear", "ended", sized_as="process_crash"),
    "user_exception": Traits("program", "ended", sized_as="process_crash"),
    "out_of_memory": Traits("unclear", "ended", sized_as="process_crash", builds_up=True),
    "hang": Traits("unclear", "stuck", sized_as="hang"),
    "collective_desync": Traits("program", "stuck", sized_as="hang"),
    "straggler": Traits("node", "running", sized_as="node_unhealthy"),
    "silent_corruption": Traits("node", "running", sized_as="node_unhealthy", voids_state=True),
    "bad_numbers": Traits("unclear", "running", sized_as="process_crash"),
    "node_lost": Traits("outside", "ended", sized_as="node_lost", has_evidence=False),
    "node_unhealthy": Traits("node", "ended", sized_as="node_unhealthy", has_evidence=False),
    "drain": Traits("outside", "ended", sized_as="", has_evidence=False),
    "store_lost": Traits("outside", "ended", sized_as="process_crash"),
    "unknown": Traits("program", "ended", sized_as="process_crash"),
}
_TABLE: dict[str, Traits] = {kind: _ROWS[kind] for kind in CLASSES}


def traits_of(kind: str) -> Traits:
    """Return the row of a class. Records may name one of a newer release, or ``none``; these count as ``unknown``."""
    return _TABLE.get(kind, _TABLE["unknown"])
