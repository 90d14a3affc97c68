"""Accessors for the commands in the outcome of a control cycle. Each returns None if its command is absent."""

from __future__ import annotations

from lmres.rendezvous.protocol.control_cycle import (
    CycleOutcome,
    EvictWorkers,
    FreezeVault,
    InspectWorkers,
    PauseWorkers,
    SaveStep,
    StopWorkers,
)


def freeze(outcome: CycleOutcome) -> int | None:
    """The generation for which an inventory is requested."""
    order = outcome.find_command(FreezeVault)
    return None if order is None else order.generation


def look(outcome: CycleOutcome) -> int | None:
    """The generation whose workers are to be reported."""
    order = outcome.find_command(InspectWorkers)
    return None if order is None else order.generation


def pause(outcome: CycleOutcome) -> int | None:
    """The step at which workers must pause."""
    order = outcome.find_command(PauseWorkers)
    return None if order is None else order.step


def save(outcome: CycleOutcome) -> SaveStep | None:
    return outcome.find_command(SaveStep)


def stops(outcome: CycleOutcome) -> bool:
    """Whether the workers are to be stopped."""
    return outcome.find_command(StopWorkers) is not None


def evicts(outcome: CycleOutcome) -> int | None:
    """The generation whose workers must stop, because the node has lost its slot before the next plan."""
    order = outcome.find_command(EvictWorkers)
    return None if order is None else order.generation
