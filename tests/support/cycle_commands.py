"""What the outcome of a round orders, as one value each; None: nothing is ordered."""

from __future__ import annotations

from lmres.rendezvous.protocol.control_cycle import (
    CycleOutcome,
    FreezeVault,
    InspectWorkers,
    PauseWorkers,
    SaveStep,
    StopWorkers,
)


def freeze(outcome: CycleOutcome) -> int | None:
    """The generation whose holdings are asked for."""
    order = outcome.find_command(FreezeVault)
    return None if order is None else order.generation


def look(outcome: CycleOutcome) -> int | None:
    """The generation whose workers are to be reported."""
    order = outcome.find_command(InspectWorkers)
    return None if order is None else order.generation


def pause(outcome: CycleOutcome) -> int | None:
    """The step at which workers are to stand still."""
    order = outcome.find_command(PauseWorkers)
    return None if order is None else order.step


def save(outcome: CycleOutcome) -> SaveStep | None:
    return outcome.find_command(SaveStep)


def stops(outcome: CycleOutcome) -> bool:
    """Whether the workers are to be stopped."""
    return outcome.find_command(StopWorkers) is not None
