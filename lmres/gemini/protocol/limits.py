"""Compute a vault's memory limit, and the timeouts that depend on the size of the training state.

The limit is a fraction of the memory that the host or container could provide if the vault were empty, that is, the
available memory plus the memory that the vault holds. The limit therefore does not shrink as the vault grows.

The vault measures between two steps, when the workers use the least memory. Memory that a worker has used and released,
for example for activations or an evaluation, therefore does not count as available.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from lmres.system.formatting import format_bytes

_WRITE_BASE_TIMEOUT_S = 60.0
_MIN_WRITE_BYTES_PER_S = 10 << 20
_MIN_COPY_BYTES_PER_S = 1e9
_TIMEOUT_FACTOR = 2
_TIGHT_SHARE = 0.25
MAX_REPLICATION_TIMEOUT_S = 1800.0
STEP_HASHES_BYTES = 1 << 18
"""The size of the segment for a worker's recent step hashes. The vault owns it, so it outlives the worker."""


def replication_timeout_s(size: int, measured_s: float | None = None) -> float:
    """Return the time allowed for a captured snapshot to become safe, or to be fetched for a restore.

    Callers add the result to a fixed timeout for the work that does not depend on the size.

    Args:
        size: The size of the state in bytes, which is used if there is no measurement.
        measured_s: How long a snapshot recently took to become safe.
    """
    if measured_s is None:
        timeout_s = size / _MIN_COPY_BYTES_PER_S
    else:
        timeout_s = _TIMEOUT_FACTOR * measured_s
    return min(timeout_s, MAX_REPLICATION_TIMEOUT_S)


def write_timeout_s(size: int) -> float:
    """Return the timeout for writing ``size`` bytes of a checkpoint. Only broken storage should exceed it."""
    return _WRITE_BASE_TIMEOUT_S + size / _MIN_WRITE_BYTES_PER_S


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultHeadroom:
    """A measurement of the memory that a vault uses and may still allocate, in bytes.

    Attributes:
        available: The free memory of the host or of the container, whichever is smaller.
        held: The memory that the vault has allocated.
        fraction: The fraction of ``available + held`` that the vault may use.
        peak_reserve: Free memory that is excluded from ``available``, because the workers need it at their peak.
    """

    available: int
    held: int
    fraction: float
    peak_reserve: int = 0

    def with_peak_reserve(self, peak_gaps: Collection[int]) -> VaultHeadroom:
        """Return the headroom that remains when the workers return to their peak memory use.

        Args:
            peak_gaps: For each worker, the difference between its peak and its current use.
        """
        needed = sum(peak_gaps)
        if needed > self.available + self.held:  # the peaks do not fit together, so they cannot have coincided
            needed = max(peak_gaps)
        # A negative ``available`` is the amount that the vault must free.
        return replace(self, available=max(self.available - needed, -self.held), peak_reserve=needed)

    @property
    def is_tight(self) -> bool:
        """Whether the vault exceeds its limit and holds nearly all memory that the workers leave free."""
        return self.held > self.limit and self.available < _TIGHT_SHARE * self.held

    @property
    def limit(self) -> int:
        return int(self.fraction * (self.available + self.held))

    def fits(self, extra_bytes: int) -> bool:
        return self.held + extra_bytes <= self.limit

    def describe_refusal(self, extra_bytes: int, purpose: str) -> str:
        """Build the error message for an allocation of ``extra_bytes`` that exceeds the limit."""
        advice = self.describe_limit(self.held + extra_bytes, "free memory")
        return (
            f"{purpose} needs {format_bytes(extra_bytes)} of host memory "
            f"on top of the {format_bytes(self.held)} in use, but {advice}"
        )

    def describe_limit(self, needed: int, alternative: str) -> str:
        """Describe the limit and how to raise it to ``needed`` bytes, and suggest ``alternative`` as another fix."""
        usable_bytes = self.available + self.held
        percent = -(-100 * needed // max(usable_bytes, 1))  # rounded up
        if percent < 100:
            remedy = f"raise the fraction to at least {percent / 100:g}"
        else:
            remedy = "give the job more memory"

        if self.peak_reserve:
            peak_note = f" after reserving {format_bytes(self.peak_reserve)} for the workers' peak usage"
        else:
            peak_note = ""
        return (
            f"snapshot memory is limited to {format_bytes(self.limit)} (checkpoint.memory_limit_fraction "
            f"{self.fraction:g} of the {format_bytes(usable_bytes)} available{peak_note}): {remedy}, or {alternative}"
        )
