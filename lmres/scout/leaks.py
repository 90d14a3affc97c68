"""Detect memory leaks in a worker from samples of its memory usage. This module does no I/O.

One-time allocations (the first steps, a cache, an evaluation) are not leaks, so usage must grow substantially, and in
both halves of the observed steps. Each process is measured from its own first sample, because data loaders start new
processes in each epoch.
"""

from collections import deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass

from lmres.system.formatting import format_bytes

MIN_GROWTH_BYTES = 128 << 20
MIN_GROWTH_FRACTION = 0.1
"""Minimum growth that counts as a leak, as a fraction of the process's initial memory usage."""
MIN_GROWTH_PER_HALF = 0.2
"""Minimum fraction of the total growth that must occur in each half of the observed steps."""
_MAX_SAMPLES = 64
_LATE_SAMPLES = 3  # keep a killed process's history until it has been missing from this many samples


@dataclass(frozen=True, slots=True)
class _Sample:
    step: int
    size: int


class MemoryHistory:
    """The memory usage of a worker and its descendant processes over time, downsampled to a bounded size."""

    def __init__(self) -> None:
        self._samples: dict[Hashable, list[_Sample]] = {}
        self._recent_processes: deque[frozenset[Hashable]] = deque(maxlen=_LATE_SAMPLES)

    def add(self, step: int, sizes: Mapping[Hashable, int]) -> None:
        """Record the memory usage in bytes of each live process after ``step``."""
        self._recent_processes.append(frozenset(sizes))
        recent_processes = frozenset().union(*self._recent_processes)
        self._samples = {process: self._samples.get(process, []) for process in recent_processes}

        for process, size in sizes.items():
            samples = self._samples[process]
            if len(samples) > 1:
                min_spacing = (step - samples[0].step) / _MAX_SAMPLES
                if samples[-1].step - samples[-2].step <= min_spacing:
                    samples.pop()
            samples.append(_Sample(step, size))
            if len(samples) > _MAX_SAMPLES:
                del samples[1:-1:2]

    def describe_growth(self) -> str:
        """Describe the memory growth for a message, or return an empty string if it does not look like a leak."""
        growing = [samples for samples in self._samples.values() if _grows_steadily(samples)]
        before = sum(samples[0].size for samples in growing)
        after = sum(samples[-1].size for samples in growing)
        if after - before < MIN_GROWTH_BYTES:
            return ""
        steps = max(samples[-1].step - samples[0].step for samples in growing)
        return f"grew from {format_bytes(before)} to {format_bytes(after)} in {steps} steps"


def _grows_steadily(samples: list[_Sample]) -> bool:
    first = samples[0]
    last = samples[-1]
    middle = min(samples, key=lambda sample: abs(2 * sample.step - first.step - last.step))
    growth = last.size - first.size
    slower_half_growth = min(middle.size - first.size, last.size - middle.size)
    return (
        last.step > first.step
        and growth > MIN_GROWTH_FRACTION * first.size
        and slower_half_growth >= MIN_GROWTH_PER_HALF * growth
    )
