"""How much memory a vault may hold, and how long it may take to move or write it. Pure.

The limit is a fraction of the memory that the host or the container could give if this vault held nothing, that is, the
available memory plus the memory that the vault holds. So the limit does not shrink when the vault grows.

The vault measures between two steps, when the workers hold least. So memory that a worker has used before and has
released, for activations or for an evaluation, does not count as available.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

_WRITE_BASE_TIMEOUT_S = 60.0
_MIN_WRITE_BYTES_PER_S = 10 << 20
_MIN_COPY_BYTES_PER_S = 1e9
_TIMEOUT_FACTOR = 2
_TIGHT_SHARE = 0.25
MAX_REPLICATION_TIMEOUT_S = 1800.0
STEP_HASHES_BYTES = 1 << 18
"""The memory in which a worker keeps the hashes of its last steps. Its vault holds it, so it outlives the worker."""


def replication_timeout_s(size: int, measured_s: float | None = None) -> float:
    """Return how long a state of ``size`` bytes may take from its capture until it is safe, or to be copied back.

    Each wait that depends on this adds it to a fixed time for everything else. ``measured_s``: how long it took lately.
    """
    if measured_s is None:
        timeout_s = size / _MIN_COPY_BYTES_PER_S
    else:
        timeout_s = _TIMEOUT_FACTOR * measured_s
    return min(timeout_s, MAX_REPLICATION_TIMEOUT_S)


def write_timeout_s(size: int) -> float:
    """Return how long to wait until this many bytes are in files. Only a disk that does not work takes longer."""
    return _WRITE_BASE_TIMEOUT_S + size / _MIN_WRITE_BYTES_PER_S


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultHeadroom:
    """Memory in bytes. ``available``: what host and container can still give, the smaller of both.

    ``peak_reserve``: what is free now, but is left out of ``available`` because the workers need it at their peak.
    """

    available: int
    held: int
    fraction: float
    peak_reserve: int = 0

    def with_peak_reserve(self, peak_gaps: Collection[int]) -> VaultHeadroom:
        """Return the room that is left when each worker is back at its peak, from which it is so many bytes away."""
        needed = sum(peak_gaps)
        if needed > self.available + self.held:  # they would not have fitted, so they did not come at the same time
            needed = max(peak_gaps)
        # A negative ``available`` is what the vault must give back.
        return replace(self, available=max(self.available - needed, -self.held), peak_reserve=needed)

    @property
    def is_tight(self) -> bool:
        """Whether the vault holds nearly all memory that the workers leave, and more than its limit."""
        return self.held > self.limit and self.available < _TIGHT_SHARE * self.held

    @property
    def limit(self) -> int:
        return int(self.fraction * (self.available + self.held))

    def fits(self, extra_bytes: int) -> bool:
        return self.held + extra_bytes <= self.limit

    def describe_refusal(self, extra_bytes: int, purpose: str) -> str:
        """Return the error message: why ``more`` bytes do not fit, in numbers, and what to do."""
        advice = self.describe_limit(self.held + extra_bytes, "free memory")
        return f"{purpose} needs {format_size(extra_bytes)} of host memory on top of the {format_size(self.held)} in use, but {advice}"

    def describe_limit(self, needed: int, alternative: str) -> str:
        """Return what the limit is and how it reaches ``needed`` bytes. ``instead``: another thing that would help."""
        usable_bytes = self.available + self.held
        percent = -(-100 * needed // max(usable_bytes, 1))  # rounded up
        if percent < 100:
            remedy = f"raise the fraction to at least {percent / 100:g}"
        else:
            remedy = "give the job more memory"

        if self.peak_reserve:
            peak_note = f" after reserving {format_size(self.peak_reserve)} for the workers' peak usage"
        else:
            peak_note = ""
        return (
            f"snapshot memory is limited to {format_size(self.limit)} (checkpoint.memory_limit_fraction "
            f"{self.fraction:g} of the {format_size(usable_bytes)} available{peak_note}): {remedy}, or {alternative}"
        )


def format_size(num_bytes: int) -> str:
    if num_bytes < 1 << 20:
        return f"{num_bytes} bytes"
    if num_bytes < 1 << 30:
        return f"{num_bytes / (1 << 20):.1f} MiB"
    return f"{num_bytes / (1 << 30):.2f} GiB"
