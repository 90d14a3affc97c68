"""What a program wraps its model and its optimizer in, so that they use the manager. The names are torchft's."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import Work
from torch.nn import parallel

from lmres.quorum.edge.gradients import GradientGroup, make_refillable
from lmres.quorum.edge.manager import Manager
from lmres.quorum.edge.program_group import REFUSED, in_backward


class _Gradients(GradientGroup):
    """The gradients of a model that is wrapped for this manager. They count only if this replica has got samples."""

    def __init__(self, manager: Manager) -> None:
        super().__init__(None, 0, 1, replicas=manager.replicas)
        self._manager = manager

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> Work:
        if not in_backward():
            return super().allreduce(tensors, opts)
        self._manager.wait_quorum()
        dealer = self._manager.dealer
        if dealer is None or not self._elements or self.ddp._comm_hooks:
            return super().allreduce(tensors, opts)
        is_first = not self._reductions
        if dealer.is_idle and tensors[0].is_floating_point():
            tensors[0].zero_()
        work = super().allreduce(tensors, opts)
        if is_first:
            self._reductions.start(dealer.count())
        return work

    def _missing(self, living: int) -> float:
        dealer = self._manager.dealer
        return 1.0 / dealer.contributors() if dealer is not None else super()._missing(living)

    def _fill(self, flat: torch.Tensor, index: int) -> None:
        if self._manager.dealer is not None and self._manager.dealer.is_idle:
            flat.zero_()
        else:
            super()._fill(flat, index)


class DistributedDataParallel(parallel.DistributedDataParallel):  # type: ignore[misc]
    """``torch.nn.parallel.DistributedDataParallel`` over the replicas. Buffers are not synchronized, as in torchft."""

    def __init__(self, manager: Manager, module: torch.nn.Module, **settings: Any) -> None:
        group = _Gradients(manager)
        # A new replica could not follow if the buckets were ordered anew after the first step.
        settings["find_unused_parameters"] = True
        make_refillable(settings)
        super().__init__(module, process_group=group, **settings)
        group.serve(self)

    def will_sync_module_buffers(self) -> bool:
        """Return False. torch asks before and after each forward. ``broadcast_buffers`` is going to be removed."""
        return False


class PureDistributedDataParallel(nn.Module):  # type: ignore[misc]
    """Averages each gradient by itself, without torch's reducer. ``DistributedDataParallel`` is faster."""

    def __init__(self, manager: Manager, module: nn.Module) -> None:
        super().__init__()
        self.module = module

        def average(parameter: torch.Tensor) -> None:
            manager.allreduce(parameter.grad)

        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(average)

    def forward(self, *args: Any, **settings: Any) -> Any:
        return self.module(*args, **settings)


class Optimizer(torch.optim.Optimizer):  # type: ignore[misc]
    """Wraps an optimizer: ``zero_grad`` begins a step with all living replicas, ``step`` ends it.

    Call ``zero_grad`` before the forward, because a new replica gets its state there. If there are several optimizers,
    only the one that is used first begins and ends steps.
    """

    def __init__(self, manager: Manager, optim: torch.optim.Optimizer) -> None:
        self.manager = manager
        self.optim = optim

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.optim.add_param_group(param_group)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.optim.load_state_dict(state_dict)

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self.optim.state_dict()
        return state

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.manager.first = self.manager.first or self
        if self.manager.first is self:
            self.manager.start_quorum()
        self.optim.zero_grad(set_to_none)

    def step(self, closure: None = None) -> None:
        if closure is not None:
            raise ValueError("an optimizer with a closure can not be used in quorum mode")
        if self.manager.should_commit() if self.manager.first is self else self.manager.is_complete():
            self.optim.step()

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        groups: list[dict[str, Any]] = self.optim.param_groups
        return groups

    @property
    def state(self) -> Any:
        return self.optim.state


class ManagedProcessGroup(dist.ProcessGroup):  # type: ignore[misc]
    """A group of the living replicas for ``torch.distributed.all_reduce(..., group=...)``. FSDP2 uses it through
    ``set_all_reduce_hook``. Other collectives raise RuntimeError."""

    def __init__(self, manager: Manager) -> None:
        super().__init__(0, 1)
        self._manager = manager
        self._name = ""

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> Work:
        (tensor,) = tensors
        return self._manager.allreduce(tensor, reduce_op=getattr(opts, "reduceOp", opts or dist.ReduceOp.SUM))

    def register(self, name: str) -> dist.ProcessGroup:
        """Let torch find this group by its name. Functional collectives need that, and so does torchtitan."""
        devices = ["cpu", "cuda"] if torch.cuda.is_available() else ["cpu"]
        dist.Backend.register_backend(f"lmres-{name}", lambda *place: self, devices=devices)
        return dist.new_group([dist.get_rank()], backend=f"lmres-{name}", group_desc=name)

    @property
    def group_name(self) -> str:
        """Return the name that torch has given."""
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name

    def unregister(self) -> None:
        """Undo ``register``."""
        dist.destroy_process_group(self)

    def size(self) -> int:
        """Return the number of living replicas."""
        return self._manager.num_participants()

    def getBackendName(self) -> str:
        return "gloo"


def _refuse(name: str) -> Callable[..., None]:
    def refuse(self: ManagedProcessGroup, *args: Any, **settings: Any) -> None:
        raise RuntimeError(f"ManagedProcessGroup supports all_reduce only, the program calls {name!r}")

    return refuse


for _name in (
    *REFUSED,
    "_allgather_base",
    "all_gather_single",
    "allgather",
    "barrier",
    "broadcast",
    "gather",
    "reduce",
    "scatter",
):
    setattr(ManagedProcessGroup, _name, _refuse(_name))
