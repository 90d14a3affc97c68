"""The classes of failures, and how each is treated.

A new class needs its name, its row, and a detector in ``rendezvous/agent/detectors`` that reports it.
The type check names a row or a field that is missing.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NoReturn, get_args

FailureClass = Literal[
    "process_crash",
    "user_exception",
    "out_of_memory",
    "hang",
    "collective_desync",
    "straggler",
    "silent_corruption",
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
    """How a class of failures is treated. No field has a default, so each row decides all of them."""

    fault_of: Literal["program", "unclear", "node", "outside"]
    """``unclear``: it counts as a strike against the node. With ``node`` and ``outside``, a resume that it interrupts
    has not failed. Each ``node`` gets a message of its own."""
    workers: Literal["ended", "stuck", "running"]
    """``stuck``: they are killed at once, since others wait for them. ``running``: the policy may only report it.
    A failure that is ``stuck`` or voids the state repeats if it strikes the same rank."""
    has_evidence: bool
    """A witness reports it. Otherwise it is reported with its plan."""
    voids_state: bool
    """The steps since the last verified state cannot be trusted."""
    builds_up: bool
    """It may come from what a process gathers in its steps: it never comes from outside, and it repeats by the age of
    the process, not by the step."""
    sized_as: Literal["node_lost", "node_unhealthy", "process_crash", "hang", ""]
    """The fault that ``lmres simulate`` plays for it; empty if it is none."""


def _row(kind: FailureClass) -> Traits:  # noqa: RET503
    match kind:
        case "process_crash":
            return Traits(
                "unclear", "ended", has_evidence=True, voids_state=False, builds_up=False, sized_as="process_crash"
            )
        case "out_of_memory":
            return Traits(
                "unclear", "ended", has_evidence=True, voids_state=False, builds_up=True, sized_as="process_crash"
            )
        case "user_exception" | "unknown":
            return Traits(
                "program", "ended", has_evidence=True, voids_state=False, builds_up=False, sized_as="process_crash"
            )
        case "hang":
            return Traits("unclear", "stuck", has_evidence=True, voids_state=False, builds_up=False, sized_as="hang")
        case "collective_desync":
            return Traits("program", "stuck", has_evidence=True, voids_state=False, builds_up=False, sized_as="hang")
        case "straggler":
            return Traits(
                "node", "running", has_evidence=True, voids_state=False, builds_up=False, sized_as="node_unhealthy"
            )
        case "silent_corruption":
            return Traits(
                "node", "running", has_evidence=True, voids_state=True, builds_up=False, sized_as="node_unhealthy"
            )
        case "node_lost":
            return Traits(
                "outside", "ended", has_evidence=False, voids_state=False, builds_up=False, sized_as="node_lost"
            )
        case "node_unhealthy":
            return Traits(
                "node", "ended", has_evidence=False, voids_state=False, builds_up=False, sized_as="node_unhealthy"
            )
        case "drain":
            return Traits("outside", "ended", has_evidence=False, voids_state=False, builds_up=False, sized_as="")
        case "store_lost":
            return Traits(
                "outside", "ended", has_evidence=True, voids_state=False, builds_up=False, sized_as="process_crash"
            )
        case _:
            _has_no_row(kind)


def _has_no_row(kind: NoReturn) -> NoReturn:
    raise AssertionError(f"the failure class {kind} has no row")


_TABLE: dict[str, Traits] = {kind: _row(kind) for kind in CLASSES}


def traits_of(kind: str) -> Traits:
    """Return the row of a class. Records may name one of a newer release, or ``none``; these count as ``unknown``."""
    return _TABLE.get(kind, _TABLE["unknown"])
