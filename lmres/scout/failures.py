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
FAILURE_CLASSES: tuple[FailureClass, ...] = get_args(FailureClass)
if TYPE_CHECKING:
    RecordedFailureClass = FailureClass | Literal["none"]
else:
    RecordedFailureClass = str  # a record that a newer release has written may name another class


@dataclass(frozen=True, slots=True)
class FailureTraits:
    """How a class of failures is treated."""

    origin: Literal["program", "unclear", "node", "outside"]
    """``unclear``: it counts as a strike against the node. With ``node`` and ``outside``, a resume that it interrupts
    has not failed. Each ``node`` gets a message of its own."""
    worker_state: Literal["ended", "stuck", "running"]
    """``stuck``: they are killed at once, since others wait for them. ``running``: the policy may only report it.
    A failure that is ``stuck`` or voids the state repeats if it strikes the same rank."""
    simulated_as: Literal["node_lost", "node_unhealthy", "process_crash", "hang", ""]
    """The fault that ``lmres simulate`` plays for it; empty if it is none."""
    has_evidence: bool = True
    """A witness reports it. Otherwise it is reported with its plan."""
    invalidates_state: bool = False
    """The steps since the last verified state cannot be trusted."""
    accumulates: bool = False
    """It may come from what a process gathers in its steps: it never comes from outside, and it repeats by the age of
    the process, not by the step."""


_TRAITS: dict[FailureClass, FailureTraits] = {
    "process_crash": FailureTraits("unclear", "ended", simulated_as="process_crash"),
    "user_exception": FailureTraits("program", "ended", simulated_as="process_crash"),
    "out_of_memory": FailureTraits("unclear", "ended", simulated_as="process_crash", accumulates=True),
    "hang": FailureTraits("unclear", "stuck", simulated_as="hang"),
    "collective_desync": FailureTraits("program", "stuck", simulated_as="hang"),
    "straggler": FailureTraits("node", "running", simulated_as="node_unhealthy"),
    "silent_corruption": FailureTraits("node", "running", simulated_as="node_unhealthy", invalidates_state=True),
    "bad_numbers": FailureTraits("unclear", "running", simulated_as="process_crash"),
    "node_lost": FailureTraits("outside", "ended", simulated_as="node_lost", has_evidence=False),
    "node_unhealthy": FailureTraits("node", "ended", simulated_as="node_unhealthy", has_evidence=False),
    "drain": FailureTraits("outside", "ended", simulated_as="", has_evidence=False),
    "store_lost": FailureTraits("outside", "ended", simulated_as="process_crash"),
    "unknown": FailureTraits("program", "ended", simulated_as="process_crash"),
}
_TRAITS_BY_NAME: dict[str, FailureTraits] = {kind: _TRAITS[kind] for kind in FAILURE_CLASSES}


def failure_traits(kind: str) -> FailureTraits:
    """Return the row of a class. Records may name one of a newer release, or ``none``; these count as ``unknown``."""
    return _TRAITS_BY_NAME.get(kind, _TRAITS_BY_NAME["unknown"])
