"""Assign the samples of a dataset to replicas."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, Dataset, distributed
from torch.utils.data.dataloader import _BaseDataLoaderIter

from lmres.errors import ConfigError
from lmres.quorum.manager import Manager
from lmres.quorum.sampling.sample_assigner import SampleAssigner


class DistributedSampler(distributed.DistributedSampler[int]):  # type: ignore[misc]
    """torch's ``DistributedSampler`` over all ranks of all replicas.

    The samples of a missing replica are not used while it is away.

    With ``manager`` each sample is used exactly once in a pass, whichever replicas die or join. The living replicas
    then share the samples, so the other numbers only have an effect on ``len``. This needs a ``DataLoader`` with
    ``num_workers=0``, and one backward of a ``DistributedDataParallel`` for each batch. A new replica runs through the
    passes that are over without any batch. If there is no sample for a replica, it gets a batch whose gradients do not
    count: ``Manager.is_participating()`` is then False.

    Args:
        dataset: What the loader reads.
        replica_rank: The slot of this replica.
        num_replica_groups: The number of slots.
        group_rank: The rank within the replica; by default that in torch's default group, or else in the environment.
        num_replicas: The number of ranks in a replica, with the same default.
        manager: Assigns the samples to the living replicas.
        **settings: Those of torch's sampler.

    Raises:
        ConfigError: With ``manager``: a replica has several ranks, or the loader has workers or drops the last batch.
    """

    def __init__(
        self,
        dataset: Dataset[object],
        replica_rank: int = 0,
        num_replica_groups: int = 1,
        group_rank: int | None = None,
        num_replicas: int | None = None,
        *,
        manager: Manager | None = None,
        **settings: object,
    ) -> None:
        known = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
        if dist.is_initialized():  # perhaps without these variables
            known = dist.get_rank(), dist.get_world_size()
        rank = group_rank if group_rank is not None else known[0]
        ranks = num_replicas if num_replicas is not None else known[1]
        self.global_rank = rank + ranks * replica_rank
        self.global_world_size = ranks * num_replica_groups
        super().__init__(dataset, rank=self.global_rank, num_replicas=self.global_world_size, **settings)
        self._assigner = SampleAssigner(manager, len(dataset)) if manager is not None else None
        self._passes = 0

    def set_epoch(self, epoch: int) -> None:
        super().set_epoch(epoch)
        self._passes = 0

    def __iter__(self) -> Iterator[int]:
        if self._assigner is None:
            return iter(super().__iter__())
        order = list(range(len(self.dataset)))
        if self.shuffle:
            generator = torch.Generator().manual_seed(self.seed + self.epoch)
            order = torch.randperm(len(order), generator=generator, device="cpu").tolist()
        self._passes += 1
        return _Pass(self._assigner, order, (self.epoch, self._passes))


class _Pass:
    """The samples of one pass. Unlike other iterators it continues after ``StopIteration``, which also ends a batch
    that is smaller than the others."""

    def __init__(self, assigner: SampleAssigner, order: list[int], number: tuple[int, int]) -> None:
        self._assigner, self._order, self._number = assigner, order, number
        self._batch_size = _batch_size()
        assigner.reset()

    def __iter__(self) -> Iterator[int]:
        return self

    def __next__(self) -> int:
        place = self._assigner.draw(self._number, self._batch_size)
        if place is None:
            raise StopIteration
        return self._order[place]


def _batch_size() -> int | None:
    """Return the batch size of the loader that asks for samples, None if there is no loader. A sampler does not know
    its loader, so this looks at the callers.

    Raises ConfigError if the loader fetches batches ahead, or drops the last ones.
    """
    frame, found = sys._getframe(), None
    while frame.f_back is not None:
        frame = frame.f_back
        caller = frame.f_locals.get("self")
        if isinstance(caller, _BaseDataLoaderIter) and caller._num_workers:
            raise ConfigError("DistributedSampler(manager=...) needs DataLoader(num_workers=0): workers fetch ahead")
        if isinstance(caller, BatchSampler):
            if caller.drop_last:
                raise ConfigError("DistributedSampler(manager=...) uses each sample: it can not have drop_last=True")
            found = caller.batch_size
    return found
