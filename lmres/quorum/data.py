"""A sampler that shards a dataset across replicas, and can reassign the samples of a replica that fails."""

import os
import sys
from collections.abc import Iterator
from dataclasses import asdict, replace
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, Dataset, distributed
from torch.utils.data.dataloader import _BaseDataLoaderIter

from lmres.errors import ConfigError, ProgramError
from lmres.quorum.assignment import SamplePool, next_sample, remove_used_samples
from lmres.quorum.collectives.device import make_restore_fn
from lmres.quorum.collectives.reductions import Reduction
from lmres.quorum.collectives.works import LaterWork
from lmres.quorum.manager import Manager

MAX_SLOTS = 1024
_IDLE_SAMPLES = 2
"""The size of an idle replica's dummy batch. Batch normalization needs at least two samples."""
_TALLY_IDLE = 1
"""The tally entry of an idle replica. The entry of a missing replica is 0."""
_TALLY_OFFSET = 2
"""A replica that is not idle adds this offset to its sample count in the tally."""


class DistributedSampler(distributed.DistributedSampler[int]):  # type: ignore[misc]
    """A ``torch.utils.data.DistributedSampler`` that shards the dataset across all ranks of all replicas.

    By default the shards are fixed, so the samples of a replica are not used while it is down.

    If ``manager`` is given, each sample is used exactly once per pass over the dataset, even if replicas fail or join.
    The live replicas then share the samples, and the rank and size arguments only affect ``len``. This requires a
    ``DataLoader`` with ``num_workers=0``, and one backward pass through ``DistributedDataParallel`` per batch. For a
    joining replica, passes that have already finished yield no batches. If no sample is available for a replica, it
    gets a dummy batch whose gradients are ignored, and ``Manager.is_participating()`` returns False.

    Args:
        dataset: The dataset to sample from.
        replica_rank: The slot of this replica.
        num_replica_groups: The total number of slots.
        group_rank: The rank within the replica. Defaults to the rank in torch's default process group, or to ``RANK``
            if that group is not initialized.
        num_replicas: The number of ranks per replica. Defaults to the size of torch's default process group, or to
            ``WORLD_SIZE`` if that group is not initialized.
        manager: The manager of this process, to assign the samples dynamically to the live replicas.
        **settings: Further arguments for torch's sampler, such as ``shuffle`` and ``seed``.

    Raises:
        ConfigError: If ``manager`` is given and the replica has several ranks, or the loader has workers or drops the
            last batch.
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
        default_rank = int(os.environ.get("RANK", "0"))
        default_world_size = int(os.environ.get("WORLD_SIZE", "1"))
        if dist.is_initialized():  # the group may have been initialized without these variables
            default_rank = dist.get_rank()
            default_world_size = dist.get_world_size()
        if group_rank is None:
            group_rank = default_rank
        if num_replicas is None:
            num_replicas = default_world_size

        self.global_rank = group_rank + num_replicas * replica_rank
        self.global_world_size = num_replicas * num_replica_groups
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
        return _AssignedSampleIterator(self._assigner, order, (self.epoch, self._passes))


class SampleAssigner:
    """Draws this replica's samples from the pool that all replicas share (see ``assignment.py``).

    A replica for which no sample is available is *idle*: it runs the step on dummy samples, and its gradients are
    ignored.

    Args:
        manager: The manager of this process. The pool is registered as part of its state.
        size: The number of samples in the dataset.
    """

    def __init__(self, manager: Manager, size: int) -> None:
        if manager.replicas.ranks.size > 1:
            raise ConfigError("DistributedSampler(manager=...) supports only replicas of one process")
        self._manager = manager
        self._pass_id = (-1, 0)
        self._pool = SamplePool(size=size)
        self._step = -1
        self._num_drawn = 0
        self.is_idle = False
        self._tally = torch.zeros(MAX_SLOTS, dtype=torch.int64, device="cpu")
        self._tally_work: LaterWork | None = None
        manager.register_state_dict_fn("sampler", self._load_state, self._get_state)
        manager.assign_with(self)

    def _load_state(self, state: tuple[tuple[int, int], dict[str, Any]]) -> None:
        pass_id, pool_fields = state
        self._pool = SamplePool(**pool_fields)
        self._pass_id = pass_id

    def _get_state(self) -> object:
        self._apply_tally()
        return self._pass_id, asdict(self._pool)

    def reset(self) -> None:
        """Prepare for a new pass by forgetting the samples that were drawn but not used."""
        self._apply_tally()
        self._num_drawn = 0

    def skip(self) -> None:
        """Leave the samples of the current step in the pool, because this replica skips the step."""
        self._tally_work = None
        self._num_drawn = 0

    def draw(self, number: tuple[int, int], batch_size: int | None) -> int | None:
        """Draw this replica's next sample. The first draw of a step calls ``Manager.start_quorum``.

        Args:
            number: The id of the current pass. It increases with each pass, and is the same on all replicas.
            batch_size: The loader's batch size, or None if it is unknown.

        Returns:
            The sample's position in the order of this pass, or None at the end of a short batch or of the pass.

        Raises:
            RuntimeError: If a batch is fetched before the gradients of the previous batch were averaged.
        """
        self._apply_tally()
        manager = self._manager
        if not self._num_drawn:
            if manager.current_step() != self._step or manager.errored() is not None:
                manager.start_quorum()  # new replicas join before the samples of a step are assigned
                self._step = manager.current_step()
                if manager.replicas.slot >= MAX_SLOTS:
                    raise ConfigError(
                        f"DistributedSampler(manager=...) supports slots below {MAX_SLOTS}; "
                        "use a replica_id that ends in a smaller number"
                    )
            if number > self._pass_id:
                self._pass_id = number
                self._pool = replace(self._pool, first=0, returned=())

        # For a joining replica, the passes that the quorum has already finished are empty.
        if number < self._pass_id or not len(self._pool):
            return None
        if self._num_drawn == batch_size:
            raise ProgramError(
                "a batch was fetched before the gradients of the last one were averaged. With DistributedSampler("
                "manager=...), each batch needs its own backward, in a lmres.quorum.DistributedDataParallel"
            )

        slot = manager.replicas.slot
        if not self._pool.members:  # find out which replicas begin the first step
            present = torch.zeros(MAX_SLOTS, dtype=torch.int64, device="cpu")
            present[slot] = 1
            manager.allreduce(present, reduce_op=dist.ReduceOp.SUM).wait()
            self._pool = replace(self._pool, members=tuple(present.nonzero().flatten().tolist()))

        if not self._num_drawn:
            self.is_idle = next_sample(self._pool, slot, 0) is None
        if self.is_idle:
            position = 0 if self._num_drawn < _IDLE_SAMPLES else None
        else:
            position = next_sample(self._pool, slot, self._num_drawn)
        if position is not None:
            self._num_drawn += 1
        return position

    def count(self) -> Reduction:
        """Create the reduction that tallies how many samples each replica used in this step.

        The caller must start it in the same collective unit as the gradients.
        """
        self._tally.zero_()
        slot = self._manager.replicas.slot
        if self.is_idle:
            self._tally[slot] = _TALLY_IDLE
        else:
            self._tally[slot] = _TALLY_OFFSET + self._num_drawn
        self._tally_work = LaterWork()
        return Reduction(tensor=self._tally, restore=make_restore_fn(self._tally), result_work=self._tally_work)

    def contributors(self) -> int:
        """Return the number of replicas that contributed gradients according to the last tally, but at least 1."""
        return max(1, int((self._tally > _TALLY_IDLE).sum()))

    def check_counted(self) -> None:
        """Raise RuntimeError if the current step has drawn samples that no tally has counted."""
        self._apply_tally()
        if self._num_drawn:
            raise ProgramError(
                "cannot determine which samples this step used: DistributedSampler(manager=...) needs a model in"
                " lmres.quorum.DistributedDataParallel without a communication hook, and without sparse, complex or"
                " strided parameters"
            )

    def _apply_tally(self) -> None:
        """Remove the last step's samples from the pool, if its tally has been reduced."""
        if self._tally_work is not None and self._tally_work.is_completed():
            self._tally_work = None
            entries = enumerate(self._tally.tolist())
            samples_by_slot = {slot: max(0, entry - _TALLY_OFFSET) for slot, entry in entries if entry}
            self._pool = remove_used_samples(self._pool, samples_by_slot)
            self._num_drawn = 0


class _AssignedSampleIterator:
    """Iterates over the dataset indices that are assigned to this replica in one pass.

    Unlike a regular iterator, it can continue after ``StopIteration``, which also serves to end a short batch.
    """

    def __init__(self, assigner: SampleAssigner, order: list[int], pass_id: tuple[int, int]) -> None:
        self._assigner = assigner
        self._order = order
        self._pass_id = pass_id
        self._batch_size = _find_batch_size()
        assigner.reset()

    def __iter__(self) -> Iterator[int]:
        return self

    def __next__(self) -> int:
        position = self._assigner.draw(self._pass_id, self._batch_size)
        if position is None:
            raise StopIteration
        return self._order[position]


def _find_batch_size() -> int | None:
    """Return the batch size of the calling ``DataLoader``, or None if the caller is not a loader.

    A sampler has no reference to its loader, so this inspects the call stack.

    Raises:
        ConfigError: If the loader prefetches batches or drops the last batch.
    """
    frame = sys._getframe()
    batch_size = None
    while frame.f_back is not None:
        frame = frame.f_back
        caller = frame.f_locals.get("self")
        if isinstance(caller, _BaseDataLoaderIter) and caller._num_workers:
            raise ConfigError(
                "DistributedSampler(manager=...) needs DataLoader(num_workers=0): workers prefetch batches"
            )
        if isinstance(caller, BatchSampler):
            if caller.drop_last:
                raise ConfigError(
                    "DistributedSampler(manager=...) uses every sample, so it does not support drop_last=True"
                )
            batch_size = caller.batch_size
    return batch_size
