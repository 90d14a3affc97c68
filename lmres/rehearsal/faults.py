"""Choose the faults of a rehearsal from what the reference run did.

All faults go into one run. They are spread over it, because lost state shows only if it has changed before a fault, and
is used afterwards.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from lmres.link.rehearsal import Fault
from lmres.rehearsal.trace import Trace

LOST_STEPS = 2
"""The steps between a kill and the snapshot before it, which the resume repeats."""
MIN_DISTANCE = LOST_STEPS + 2
"""A fault comes only after the resume from the previous one has passed its checks."""
PLACES = {
    "in_epoch": "a kill in an epoch",
    "epoch_end": "an epoch's end",
    "evaluation": "an evaluation",
    "own_checkpoint": "a checkpoint of the program",
    "preemption": "a preemption",
}


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """The faults in the order of their steps, and a sentence about each kind of fault that has no place."""

    faults: tuple[Fault, ...]
    not_reached: list[str]

    @property
    def snapshot_steps(self) -> tuple[int, ...]:
        return tuple(fault.step - LOST_STEPS for fault in self.faults if fault.action == "kill")


def plan_faults(reference: Trace) -> FaultPlan:
    first = reference.start_step + LOST_STEPS + 1
    last = reference.last_step
    last_rank = reference.ranks[-1]
    faults: list[Fault] = []
    not_reached = []

    def place(kind: str, candidates: Iterable[Fault], share: float) -> None:
        """Add the candidate that is nearest to this share of the run."""
        candidates = list(candidates)
        free = [each for each in candidates if all(abs(each.step - other.step) >= MIN_DISTANCE for other in faults)]
        target = first + share * (last - first)
        if free := [each for each in free if each.step >= first]:
            faults.append(min(free, key=lambda fault: abs(fault.step - target)))
        elif candidates:
            not_reached.append(f"{PLACES[kind]} (no step was left beside the other faults)")
        else:
            not_reached.append(f"{PLACES[kind]} (the reference run had none to interrupt)")

    ends = reference.epoch_ends()
    saves = reference.own_checkpoints()
    evaluations = reference.evaluations()
    place(
        "own_checkpoint",
        (
            Fault(kind="own_checkpoint", action="kill", rank=rank, step=step)
            for step, rank in saves.items()
            if step < last
        ),
        0.5,
    )
    place(
        "evaluation",
        (
            Fault(kind="evaluation", action="kill", rank=rank, step=step, inferences=number)
            for step, (rank, number) in evaluations.items()
        ),
        0.35,
    )
    place("epoch_end", (Fault(kind="epoch_end", action="kill", rank=last_rank, step=step) for step in ends), 0.6)
    ordinary = sorted(set(reference.steps(last_rank)) - {*ends, *saves, *evaluations}) or list(
        reference.steps(last_rank)
    )
    place(
        "preemption",
        (Fault(kind="preemption", action="preempt", rank=last_rank, step=step) for step in ordinary if step < last - 2),
        0.7,
    )
    place("in_epoch", (Fault(kind="in_epoch", action="kill", rank=last_rank, step=step) for step in ordinary), 0.15)
    return FaultPlan(tuple(sorted(faults, key=lambda fault: fault.step)), not_reached)
