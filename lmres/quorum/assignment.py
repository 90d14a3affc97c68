"""Which replica trains which samples, so that each sample is used exactly once in a pass over the dataset.

All replicas draw from the same pool, as at a card table: with three members, the first gets the samples 0, 3, 6 … of
the pool. A sample leaves the pool when a step has used it. With the gradients of each step the replicas sum up a
*tally*: the number of samples from each replica. It has the same fate as the gradients. So if a replica dies, and the
others finish the step without it, its samples are missing in the tally, stay in the pool, and are assigned again.

A new replica gets the pool with the training state. It is assigned no samples until a tally names it, because the
others have begun their step without knowing of it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplePool:
    """The samples that no complete step has used, by their place in the order of this pass.

    These are ``returned``, then all from ``first`` to ``size``. ``members``: the slots to which they are assigned; none
    if the first step has not begun.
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
    """Return the next sample of a replica that has taken ``count`` in this step, None if there is none for it."""
    if slot not in pool.members:
        return None
    index = pool.members.index(slot) + num_drawn * len(pool.members)
    if index >= len(pool):
        return None
    return pool[index]


def remove_used_samples(pool: SamplePool, samples_by_slot: Mapping[int, int]) -> SamplePool:
    """Return the pool after a step. ``tally``: the number of samples that each slot has used, 0 for one that took part
    without any."""
    stride = len(pool.members)
    used: set[int] = set()
    for offset, slot in enumerate(pool.members):
        num_samples = samples_by_slot.get(slot, 0)
        used.update(range(offset, offset + num_samples * stride, stride))

    end = max(used, default=-1) + 1
    returned = tuple(pool[i] for i in range(max(end, len(pool.returned))) if i not in used)
    first = pool.first + max(0, end - len(pool.returned))
    return replace(pool, first=first, returned=returned, members=tuple(sorted(samples_by_slot)))
