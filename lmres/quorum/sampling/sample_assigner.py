"""Assign samples to this process, and count with the gradients which ones were used (``assignment.py``)."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

import torch
import torch.distributed as dist

from lmres.errors import ConfigError, ProgramError
from lmres.quorum.collectives.device import restorer
from lmres.quorum.collectives.reductions import Reduction
from lmres.quorum.collectives.works import LaterWork
from lmres.quorum.manager import Manager
from lmres.quorum.sampling.assignment import SamplePool, after_step, assigned

MAX_SLOTS = 1024
_IDLE_SAMPLES = 2
"""Batch normalization needs two."""


class SampleAssigner:
    """Draws the samples of one replica from a dataset with ``size`` samples.

    A replica for which there is no sample is *idle*: it computes a step with any samples, and its gradients do not
    count.
    """

    def __init__(self, manager: Manager, size: int) -> None:
        if manager.replicas.ranks.size > 1:
            raise ConfigError("DistributedSampler(manager=...) supports only replicas of one process")
        self._manager = manager
        self._pass = (-1, 0)
        self._pool = SamplePool(size=size)
        self._step = -1
        self._drawn = 0
        self.is_idle = False
        self._tally = torch.zeros(MAX_SLOTS, dtype=torch.int64, device="cpu")
        self._counted: LaterWork | None = None
        manager.register_state_dict_fn("sampler", self._load, self._state)
        manager.assign_with(self)

    def _load(self, state: tuple[tuple[int, int], dict[str, Any]]) -> None:
        self._pass, self._pool = state[0], SamplePool(**state[1])

    def _state(self) -> object:
        self._settle()
        return self._pass, asdict(self._pool)

    # -- samples -------------------------------------------------------------------------------------------------------

    def reset(self) -> None:
        """Forget what was fetched and not used: a new pass begins."""
        self._settle()
        self._drawn = 0

    def skip(self) -> None:
        """Let the samples of this step count as not used."""
        self._counted, self._drawn = None, 0

    def draw(self, number: tuple[int, int], batch_size: int | None) -> int | None:
        """Return the place of the next sample in the order of this pass, None if the batch or the pass is over.

        ``number``: that of the pass. It grows, and is the same on all replicas. Raises RuntimeError if a second batch
        is fetched before the gradients of the first are averaged.
        """
        self._settle()
        if not self._drawn:
            self._begin_step()
            if number > self._pass:
                self._pass, self._pool = number, replace(self._pool, first=0, returned=())
        if number < self._pass or not len(self._pool):  # a new replica also runs through passes that are over
            return None
        if self._drawn == batch_size:
            raise ProgramError(
                "a batch was fetched before the gradients of the last one were averaged. With DistributedSampler("
                "manager=...), each batch needs its own backward, in a lmres.quorum.DistributedDataParallel"
            )
        if not self._pool.members:
            self._call_roll()
        if not self._drawn:
            self.is_idle = assigned(self._pool, self._manager.replicas.slot, 0) is None
        if self.is_idle:
            place = 0 if self._drawn < _IDLE_SAMPLES else None
        else:
            place = assigned(self._pool, self._manager.replicas.slot, self._drawn)
        self._drawn += place is not None
        return place

    def _begin_step(self) -> None:
        """Let new replicas join before the samples of a step are assigned."""
        if self._manager.current_step() != self._step or self._manager.errored() is not None:
            self._manager.start_quorum()
            self._step = self._manager.current_step()
            if self._manager.replicas.slot >= MAX_SLOTS:
                raise ConfigError(f"DistributedSampler(manager=...) supports slots below {MAX_SLOTS}")

    def _call_roll(self) -> None:
        """Find out which replicas begin the first step."""
        present = torch.zeros(MAX_SLOTS, dtype=torch.int64, device="cpu")
        present[self._manager.replicas.slot] = 1
        self._manager.allreduce(present, reduce_op=dist.ReduceOp.SUM).wait()
        self._pool = replace(self._pool, members=tuple(present.nonzero().flatten().tolist()))

    # -- the tally -----------------------------------------------------------------------------------------------------

    def count(self) -> Reduction:
        """Return the sum that tells what each replica has used: 1 for an idle one, else 2 more than the number of its
        samples. It must be a part of the gradients' unit."""
        self._tally.zero_()
        self._tally[self._manager.replicas.slot] = 1 if self.is_idle else 2 + self._drawn
        self._counted = LaterWork()
        return Reduction(tensor=self._tally, restore=restorer(self._tally), answer=self._counted)

    def contributors(self) -> int:
        """Return how many gradients are in the sum that has just been computed."""
        return max(1, int((self._tally > 1).sum()))

    def check_counted(self) -> None:
        """Raise RuntimeError if a step ends whose samples are not in a tally."""
        self._settle()
        if self._drawn:
            raise ProgramError(
                "it is not known which samples this step has used: DistributedSampler(manager=...) needs a model in"
                " lmres.quorum.DistributedDataParallel without a communication hook, and without sparse, complex or"
                " strided parameters"
            )

    def _settle(self) -> None:
        """Take what the last step has used out of the pool."""
        if self._counted is not None and self._counted.is_completed():
            self._counted = None
            counts = enumerate(self._tally.tolist())
            self._pool = after_step(self._pool, {slot: max(0, count - 2) for slot, count in counts if count})
            self._drawn = 0
