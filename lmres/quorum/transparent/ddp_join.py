"""DDP's ``join()``: ranks that have used their data answer the collectives of those that still train.

The living replicas always continue. A new replica can join them only while all ranks have made the same steps, because
the step of another rank does not show where its own loop would be.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join, Joinable
from torch.nn.parallel.distributed import DistributedDataParallel, _DDPJoinHook

from lmres.adapters.interpose import patches, table
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.errors import ProgramError
from lmres.quorum.collectives.gradients import GradientGroup
from lmres.quorum.collectives.replicas import Replicas

UNEVEN = (
    "the ranks have made different numbers of steps within join(), so a lost replica can not come back; the others"
    " continue without it. Give all ranks the same number of batches, for example with DistributedSampler"
)


def install(engine: ReplicaEngine, replicas: Replicas) -> None:
    """Adapt ``join()`` of those DDP modules that join replicas."""
    enter, notify = Join.__enter__, Join.notify_join_context
    answer, find_rank = _DDPJoinHook.main_hook, DistributedDataParallel._find_common_rank
    idle = 0  # how many forwards of other ranks this one has only answered, in the present block

    def begin(self: Join) -> object:
        nonlocal idle
        if self._enable and isinstance(self._process_group, GradientGroup):
            # Idle ranks do not answer the collectives between two steps.
            if replicas.rules.trains_alone or (replicas.ranks.size > 1 and replicas.rules.least > 1):
                raise ProgramError(
                    "join() needs quorum.algorithm: ddp, and quorum.min_replicas: 1 if a replica has several ranks. Or"
                    " give all ranks the same number of batches, for example with DistributedSampler"
                )
            idle = 0
            engine.require_even(UNEVEN)
        return enter(self)

    def answer_others(self: _DDPJoinHook) -> None:
        nonlocal idle
        if isinstance(self.ddp.process_group, GradientGroup):
            idle += 1
            engine.end_protection(UNEVEN)
        answer(self)

    def find_living(self: DistributedDataParallel, rank: int, is_candidate: bool) -> object:
        """Return the living rank that has trained longest. torch's own choice fails if the last one has died."""
        group = self.process_group
        if not isinstance(group, GradientGroup):
            return find_rank(self, rank, is_candidate)
        order = torch.tensor([group.rank() - idle * group.size()], device="cpu")
        dist.all_reduce(order, dist.ReduceOp.MAX, group)
        with engine.ours:
            return int(order) % int(group.size())

    def count_training(joinable: Joinable) -> dist.Work:
        work = notify(joinable)
        if work is None or not isinstance(joinable.join_process_group, GradientGroup):
            return work
        joinable.join_process_group.keep_weight()
        with engine.ours:
            if int(work.result()[0]) < joinable.join_process_group.size():
                engine.end_protection(UNEVEN)
        # The reducer can not read the result of a work that is written in Python.
        return torch._C._distributed_c10d._create_work_from_future(work.get_future())

    patches.put(table.ELASTIC_DDP, Join, "__enter__", begin)
    patches.put(table.ELASTIC_DDP, Join, "notify_join_context", staticmethod(count_training))
    patches.put(table.ELASTIC_DDP, _DDPJoinHook, "main_hook", answer_others)
    patches.put(table.ELASTIC_DDP, DistributedDataParallel, "_find_common_rank", find_living)
