"""The failure classes, and the traits that determine how each class is handled.

To add a class, extend ``FailureClass`` and ``_TRAITS``, and let a detector in the agent or in the worker
report it. Importing this module fails if a class has no entry in ``_TRAITS``.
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
    RecordedFailureClass = str  # records written by a newer release may contain unknown classes


@dataclass(frozen=True, slots=True)
class FailureTraits:
    """The properties of a failure class that determine how it is attributed, reported and recovered from."""

    origin: Literal["program", "unclear", "node", "outside"]
    """Where the failure originates.

    An ``unclear`` failure counts as a strike against the node. A resume that is interrupted by a ``node`` or
    ``outside`` failure does not count as failed. ``node`` failures get a separate webhook message for each node.
    """
    worker_state: Literal["ended", "stuck", "running"]
    """The state in which the failure leaves the workers.

    ``stuck`` workers are killed immediately, because other ranks wait for them. If the workers keep ``running``, the
    policy may choose to only report the failure. A failure that leaves workers ``stuck`` or invalidates the state
    counts as repeated if it hits the same rank again.
    """
    simulated_as: Literal["node_lost", "node_unhealthy", "process_crash", "hang", ""]
    """The fault with which ``lmres simulate`` models this class, or an empty string if the class is not a fault."""
    has_evidence: bool = True
    """Whether an agent that observes the failure publishes evidence. If not, it is reported along with the plan."""
    invalidates_state: bool = False
    """Whether the steps since the last certified state can no longer be trusted."""
    is_verdict: bool = False
    """Whether lmres has decided to stop workers that plain torchrun would have left running.

    Such a failure spends none of the user's restarts.
    """
    accumulates: bool = False
    """Whether the failure can build up over a process's lifetime, like a memory leak.

    Such a failure never counts as external, and recurs at the same process age rather than at the same step.
    """


_TRAITS: dict[FailureClass, FailureTraits] = {
    "process_crash": FailureTraits("unclear", "ended", simulated_as="process_crash"),
    "user_exception": FailureTraits("program", "ended", simulated_as="process_crash"),
    "out_of_memory": FailureTraits("unclear", "ended", simulated_as="process_crash", accumulates=True),
    "hang": FailureTraits("unclear", "stuck", simulated_as="hang", is_verdict=True),
    "collective_desync": FailureTraits("program", "stuck", simulated_as="hang", is_verdict=True),
    "straggler": FailureTraits("node", "running", simulated_as="node_unhealthy", is_verdict=True),
    "silent_corruption": FailureTraits(
        "node", "running", simulated_as="node_unhealthy", invalidates_state=True, is_verdict=True
    ),
    "bad_numbers": FailureTraits("unclear", "running", simulated_as="process_crash", is_verdict=True),
    "node_lost": FailureTraits("outside", "ended", simulated_as="node_lost", has_evidence=False),
    "node_unhealthy": FailureTraits(
        "node", "ended", simulated_as="node_unhealthy", has_evidence=False, is_verdict=True
    ),
    "drain": FailureTraits("outside", "ended", simulated_as="", has_evidence=False),
    "store_lost": FailureTraits("outside", "ended", simulated_as="process_crash", is_verdict=True),
    "unknown": FailureTraits("program", "ended", simulated_as="process_crash"),
}
_TRAITS_BY_NAME: dict[str, FailureTraits] = {kind: _TRAITS[kind] for kind in FAILURE_CLASSES}


def failure_traits(kind: str) -> FailureTraits:
    """Return the traits of a failure class. ``none`` and classes from newer releases are treated as ``unknown``."""
    return _TRAITS_BY_NAME.get(kind, _TRAITS_BY_NAME["unknown"])
