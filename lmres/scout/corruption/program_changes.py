"""Decide whether the program's own actions explain a mismatch between its replicas.

A hardware fault does not change a learning rate, nor does it increment the version counters with which PyTorch tracks
in-place operations. A mismatch that first appears after such an action therefore does not indicate corruption. The
exception is a write to a single tensor on only some ranks: drills inject faults that way, and programs rarely do it.

Writes through ``.data`` increment no version counter, and are visible only in the values. They explain a mismatch if
they changed several parameters, and did so more often on some replicas than on others. Replicas that all clip their
weights are therefore still compared.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

RATES_MODULUS = 1 << 62


@dataclass(frozen=True, slots=True)
class ProgramChanges:
    """Counts the program's actions that can make replicas differ, cumulatively since the worker started.

    Attributes:
        writes: How often the program has changed trained parameters outside of its optimizers.
        large_writes: How many of these writes changed several parameters. The first step whose gradients are no longer
            averaged also counts as a large write.
        rates: The sum of the hashes of the learning rates of all steps, modulo ``RATES_MODULUS``.
        updates: The number of optimizer steps that ``rates`` covers.
        rewrites: How often the values of several parameters have changed between two optimizer steps.
        holds_nonfinite: Whether the worker has accepted non-finite values, such as a mask, as intentional.
    """

    writes: int = 0
    large_writes: int = 0
    rates: int = 0
    updates: int = 0
    rewrites: int = 0
    holds_nonfinite: bool = False

    def since(self, earlier: ProgramChanges) -> ProgramChanges:
        """Return the difference between these counters and an earlier reading from the same worker."""
        return ProgramChanges(
            writes=self.writes - earlier.writes,
            large_writes=self.large_writes - earlier.large_writes,
            rates=(self.rates - earlier.rates) % RATES_MODULUS,
            updates=self.updates - earlier.updates,
            rewrites=self.rewrites - earlier.rewrites,
        )


def explain_difference(changes: Collection[ProgramChanges]) -> str:
    """Describe the program's action that may have made replicas differ, or return an empty string.

    Args:
        changes: The changes on each replica since the replicas last agreed.
    """
    if any(change.large_writes > 0 for change in changes) or all(change.writes > 0 for change in changes):
        return "the program changed parameters outside of its optimizer, or did not average their gradients"

    # A replica that missed a comparison counts from a different step, so compare only equal numbers of updates.
    num_spans = len({change.updates for change in changes})
    if len({(change.updates, change.rates) for change in changes}) > num_spans:
        return "the replicas used different learning rates"
    if len({(change.updates, change.rewrites) for change in changes}) > num_spans:
        return "the program overwrote several parameters on only some replicas"
    return ""
