"""Decide whether what a program has done explains a difference between its replicas. Pure.

A hardware fault changes no learning rate, and raises none of the version counters with which torch counts in-place
operations. So a difference that first appears after one of these is no evidence of corruption. The exception is a
write to a single tensor on only some ranks: that is how a drill plants a fault, and programs hardly do it.

Writes through ``.data`` raise no counter, and show only in the values. They explain a difference if they have changed
several parameters, and more often on some replicas than on others. Replicas that all clip their weights stay compared.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

RATES_MODULUS = 1 << 62


@dataclass(frozen=True, slots=True)
class ProgramChanges:
    """Totals of one worker since it started.

    Attributes:
        writes: How often the program has changed trained parameters outside of its optimizers.
        large_writes: How many of these writes have changed several parameters. The first step whose gradients are no
            longer averaged counts as one.
        rates: The sum of the hashes of the learning rates of all steps, modulo ``RATES_MODULUS``.
        updates: The optimizer steps that ``rates`` covers.
        rewrites: How often the values of several parameters have changed between two optimizer steps.
    """

    writes: int = 0
    large_writes: int = 0
    rates: int = 0
    updates: int = 0
    rewrites: int = 0

    def since(self, earlier: ProgramChanges) -> ProgramChanges:
        """Return what the program has done after the worker had the ``earlier`` totals."""
        return ProgramChanges(
            writes=self.writes - earlier.writes,
            large_writes=self.large_writes - earlier.large_writes,
            rates=(self.rates - earlier.rates) % RATES_MODULUS,
            updates=self.updates - earlier.updates,
            rewrites=self.rewrites - earlier.rewrites,
        )


def explain_difference(changes: Collection[ProgramChanges]) -> str:
    """Return why replicas may differ, or an empty string. ``changes``: of each, since they were last equal."""
    if any(change.large_writes > 0 for change in changes) or all(change.writes > 0 for change in changes):
        return "the program changed parameters outside of its optimizer, or did not average their gradients"

    # A replica that has missed a comparison counts from another step, so its sums cannot be compared.
    num_spans = len({change.updates for change in changes})
    if len({(change.updates, change.rates) for change in changes}) > num_spans:
        return "the replicas used different learning rates"
    if len({(change.updates, change.rewrites) for change in changes}) > num_spans:
        return "the program overwrote several parameters on only some replicas"
    return ""
