"""What the outcome of a round orders, as one value each; None: nothing is ordered."""

from __future__ import annotations

from lmres.rendezvous.protocol.rounds import Freeze, InspectWorkers, Outcome, Pause, SaveStep, StopWorkers


def freeze(outcome: Outcome) -> int | None:
    """The generation whose holdings are asked for."""
    order = outcome.order(Freeze)
    return None if order is None else order.generation


def look(outcome: Outcome) -> int | None:
    """The generation whose workers are to be reported."""
    order = outcome.order(InspectWorkers)
    return None if order is None else order.generation


def pause(outcome: Outcome) -> int | None:
    """The step at which workers are to stand still."""
    order = outcome.order(Pause)
    return None if order is None else order.step


def save(outcome: Outcome) -> SaveStep | None:
    return outcome.order(SaveStep)


def stops(outcome: Outcome) -> bool:
    """Whether the workers are to be stopped."""
    return outcome.order(StopWorkers) is not None
