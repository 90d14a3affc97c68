"""DDP's ``join()``: ranks that have used their data answer the collectives of those that still train.

The living replicas always continue. A new replica can join them only while all ranks have made the same steps, because
the step of another rank does not show where its own loop would be.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join
from torch.nn.parallel.distributed import DistributedDataParallel, _DDPJoinHook

from lmres.adapters.interpose import patches, table
from lmres.adapters.program.engine import ProgramEngine
from lmres.errors import ProgramError
from lmres.quorum.collectives.gradients import GradientGroup
from lmres.quorum.collectives.replicas import Replicas

UNEVEN = (
    "the ranks have made different numbers of steps within join(), so a lost replica can not come back; the others"
    " continue without it. Give all ranks the same number of batches, for example with DistributedSampler"
)


class JoinBlock:
    """The ``with model.join()`` blocks of this process."""

    def __init__(self, engine: ProgramEngine, replicas: Replicas) -> None:
        self._engine, self._replicas = engine, replicas
        self._idle = 0
        """How many forwards of other ranks this one has only answered."""

    def begin(self) -> None:
        """Raises RuntimeError if the policy needs collectives between two steps, which idle ranks do not answer."""
        replicas = self._replicas
        if replicas.trains_alone or (replicas.local is not None and replicas.least > 1):
            raise ProgramError(
                "join() needs quorum.algorithm: ddp, and quorum.min_replicas: 1 if a replica has several ranks. Or give"
                " all ranks the same number of batches, for example with DistributedSampler"
            )
        self._idle, replicas.uneven = 0, UNEVEN

    def note_uneven(self, *, is_idle: bool) -> None:
        self._idle += is_idle
        if self._engine.checkpointer is not None:
            self._engine.give_up(UNEVEN)

    def newest_rank(self, ddp: Any) -> int:
        """Return the living rank that has trained longest. torch's own choice fails if the last one has died."""
        group = ddp.process_group
        order = torch.tensor([group.rank() - self._idle * group.size()], device="cpu")
        dist.all_reduce(order, dist.ReduceOp.MAX, group)
        with self._engine.ours:
            return int(order) % int(group.size())


def install(engine: ProgramEngine, replicas: Replicas) -> None:
    """Adapt ``join()`` of those DDP modules that join replicas."""
    block = JoinBlock(engine, replicas)
    enter, notify = Join.__enter__, Join.notify_join_context
    answer, find_rank = _DDPJoinHook.main_hook, DistributedDataParallel._find_common_rank

    def begin(self: Any) -> Any:
        if self._enable and isinstance(self._process_group, GradientGroup):
            block.begin()
        return enter(self)

    def answer_others(self: Any) -> None:
        if isinstance(self.ddp.process_group, GradientGroup):
            block.note_uneven(is_idle=True)
        answer(self)

    def find_living(self: Any, rank: int, is_candidate: bool) -> Any:
        is_ours = isinstance(self.process_group, GradientGroup)
        return block.newest_rank(self) if is_ours else find_rank(self, rank, is_candidate)

    def count_training(joinable: Any) -> Any:
        work = notify(joinable)
        if work is None or not isinstance(joinable.join_process_group, GradientGroup):
            return work
        joinable.join_process_group.keep_weight()
        with engine.ours:
            if int(work.result()[0]) < joinable.join_process_group.size():
                block.note_uneven(is_idle=False)
        # The reducer can not read the result of a work that is written in Python.
        return torch._C._distributed_c10d._create_work_from_future(work.get_future())

    patches.put(table.ELASTIC_DDP, Join, "__enter__", begin)
    patches.put(table.ELASTIC_DDP, Join, "notify_join_context", staticmethod(count_training))
    patches.put(table.ELASTIC_DDP, _DDPJoinHook, "main_hook", answer_others)
    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "_find_common_rank", find_living)
