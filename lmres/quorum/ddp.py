"""Model wrappers that average gradients across replicas through the ``Manager``. Mirrors ``torchft.ddp``."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import Work
from torch.nn import parallel

from lmres.adapters.runtime.device_waits import is_in_backward
from lmres.quorum.collectives.gradients import GradientGroup, make_refillable
from lmres.quorum.manager import Manager


class _ManagedGradientGroup(GradientGroup):
    """The process group through which DDP averages gradients under a ``Manager``.

    If the manager has a sample assigner, the group also reduces the sample tally, and excludes the gradients of idle
    replicas from the average.
    """

    def __init__(self, manager: Manager) -> None:
        super().__init__(None, 0, 1, replicas=manager.replicas)
        self._manager = manager

    def allreduce(self, tensors: list[torch.Tensor], opts: dist.AllreduceOptions = None) -> Work:
        if not is_in_backward():
            return super().allreduce(tensors, opts)
        self._manager.wait_quorum()
        assigner = self._manager.assigner
        if assigner is None or not self._total_elements or self.ddp._comm_hooks:
            return super().allreduce(tensors, opts)

        is_first_bucket = not self._reductions
        if assigner.is_idle and tensors[0].is_floating_point():
            tensors[0].zero_()
        work = super().allreduce(tensors, opts)
        if is_first_bucket:
            self._reductions.start(assigner.count())
        return work

    def _gradient_scale(self, num_replicas: int) -> float:
        assigner = self._manager.assigner
        if assigner is not None:
            return 1.0 / assigner.contributors()
        return super()._gradient_scale(num_replicas)

    def _refill_bucket(self, flat: torch.Tensor, index: int) -> None:
        if self._manager.assigner is not None and self._manager.assigner.is_idle:
            flat.zero_()
        else:
            super()._refill_bucket(flat, index)


class DistributedDataParallel(parallel.DistributedDataParallel):  # type: ignore[misc]
    """A ``torch.nn.parallel.DistributedDataParallel`` that averages gradients across the live replicas.

    As in torchft, module buffers are not synchronized.

    Args:
        manager: The manager of this process.
        module: The model to wrap.
        **settings: Further arguments for torch's class, except ``process_group``. ``find_unused_parameters`` is always
            enabled.
    """

    def __init__(self, manager: Manager, module: torch.nn.Module, **settings: object) -> None:
        group = _ManagedGradientGroup(manager)
        # This keeps DDP from reordering its buckets after the first step. A joining replica would not know the new
        # order.
        settings["find_unused_parameters"] = True
        make_refillable(module, settings)
        super().__init__(module, process_group=group, **settings)
        group.bind_module(self)
        manager._prefault_on_join(group.reserve_host_memory())

    def will_sync_module_buffers(self) -> bool:
        """Return False to disable buffer synchronization.

        DDP calls this before and after each forward pass. It is used instead of the ``broadcast_buffers`` argument,
        which torch is going to remove.
        """
        return False


class PureDistributedDataParallel(nn.Module):  # type: ignore[misc]
    """A model wrapper that all-reduces each gradient separately, without torch's reducer.

    Prefer ``DistributedDataParallel``, which is faster.
    """

    def __init__(self, manager: Manager, module: nn.Module) -> None:
        super().__init__()
        self.module = module

        def allreduce_gradient(parameter: torch.Tensor) -> None:
            manager.allreduce(parameter.grad)

        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(allreduce_gradient)

    def forward(self, *args: object, **settings: object) -> Any:
        return self.module(*args, **settings)
