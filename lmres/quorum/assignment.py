"""Pure functions that assign samples to replicas, so that each sample is used exactly once per pass over the dataset.

All replicas draw round-robin from the same pool: with three members, the first gets entries 0, 3, 6 and so on. A sample
leaves the pool once a step has used it. In each step, the replicas all-reduce a *tally* of how many samples each
replica drew. The tally is in the same collective unit as the gradients. If a replica dies and the step finishes without
it, its samples are therefore missing from the tally, stay in the pool, and are reassigned.

A joining replica receives the pool with the training state. It gets no samples until it appears in a tally, because the
other replicas began their step without knowing about it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplePool:
    """The samples that no completed step has used, identified by their position in the order of the current pass.

    The pool is a sequence: ``returned``, followed by ``range(first, size)``.

    Attributes:
        size: The number of samples in the dataset.
        first: The position from which on all samples are unused.
        returned: The unused positions below ``first``.
        members: The slots that share the samples. Empty before the first step.
    """

    size: int
    first: int = 0
    returned: tuple[int, ...] = ()
    members: tuple[int, ...] = ()

    def __len__(self) -> int:
        return len(self.returned) + self.size - self.first

    def __getitem__(self, i: int) -> int:
        if i < len(self.returned):
            return self.returned[i]
        return self.first + i - len(self.returned)


def next_sample(pool: SamplePool, slot: int, num_drawn: int) -> int | None:
    """Return the position of a replica's next sample, or None if the pool has no sample for it.

    Args:
        pool: The pool at the start of the step.
        slot: The slot of the replica.
        num_drawn: The number of samples that the replica has already drawn in this step.
    """
    if slot not in pool.members:
        return None
    index = pool.members.index(slot) + num_drawn * len(pool.members)
    if index >= len(pool):
        return None
    return pool[index]


def remove_used_samples(pool: SamplePool, samples_by_slot: Mapping[int, int]) -> SamplePool:
    """Return the pool without the samples that a step has used.

    Args:
        pool: The pool at the start of the step.
        samples_by_slot: The number of samples that each participant used, which may be 0. These slots become the
            members of the new pool.
    """
    stride = len(pool.members)
    used: set[int] = set()
    for offset, slot in enumerate(pool.members):
        num_samples = samples_by_slot.get(slot, 0)
        used.update(range(offset, offset + num_samples * stride, stride))

    end = max(used, default=-1) + 1
    returned = tuple(pool[i] for i in range(max(end, len(pool.returned))) if i not in used)
    first = pool.first + max(0, end - len(pool.returned))
    return replace(pool, first=first, returned=returned, members=tuple(sorted(samples_by_slot)))
