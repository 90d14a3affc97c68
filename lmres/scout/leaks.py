"""Recognize a worker whose memory grows with its steps. Pure.

Memory that is taken once (the first steps, a cache, an evaluation) is no leak. So it must have grown much, and in both
halves of the steps. Each process counts from its own first sample, since loaders start new processes in each epoch.
"""

from collections import deque
from collections.abc import Hashable, Mapping
from dataclasses import dataclass

MIN_GROWTH_BYTES = 128 << 20
MIN_GROWTH_FRACTION = 0.1
"""Of the memory at the beginning."""
MIN_GROWTH_PER_HALF = 0.2
"""Of the growth, in each half of the steps."""
_MAX_SAMPLES = 64
_LATE_SAMPLES = 3  # the killed process is missing from those that were taken after its end


@dataclass(frozen=True, slots=True)
class _Sample:
    step: int
    size: int


class MemoryHistory:
    """The memory of one worker and of the processes below it. Its own size does not depend on the worker's age."""

    def __init__(self) -> None:
        self._samples: dict[Hashable, list[_Sample]] = {}
        self._recent_processes: deque[frozenset[Hashable]] = deque(maxlen=_LATE_SAMPLES)

    def add(self, step: int, sizes: Mapping[Hashable, int]) -> None:
        """Note the bytes of each living process after this step."""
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
        """Return how the memory has grown, in words; empty if it has not grown steadily."""
        growing = [samples for samples in self._samples.values() if _grows_steadily(samples)]
        before = sum(samples[0].size for samples in growing)
        after = sum(samples[-1].size for samples in growing)
        if after - before < MIN_GROWTH_BYTES:
            return ""
        steps = max(samples[-1].step - samples[0].step for samples in growing)
        return f"grew from {before / 1e9:.1f} to {after / 1e9:.1f} GB in {steps} steps"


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
