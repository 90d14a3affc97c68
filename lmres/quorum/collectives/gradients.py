"""DDP's gradients as one unit for each backward.

DDP's reducer starts a collective for each bucket of gradients while the backward still computes. The program's group
passes them on at once, but answers all of them together, in a callback at the end of the backward that runs before the
reducer's own. Until then each parameter's ``grad`` still holds the local gradient. So if a replica dies, the buckets
are filled again from there, without having kept a copy.

With ``gradient_as_bucket_view=True``, ``grad`` lies in the bucket. On the CPU that setting is turned off. On a GPU that
would take memory for a second set of gradients, so each bucket is copied to the host instead.

Reentrant activation checkpointing runs backwards within the backward, each with its own callbacks. The reducer queues
its callback with the last bucket, so the group does that too.
"""

import contextlib
import functools
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Work
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

from lmres.adapters.runtime.device_waits import is_in_backward
from lmres.quorum.collectives.device import make_restore_fn
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reductions import Reduction, ReductionBatch, local_shard, no_scaling
from lmres.quorum.collectives.works import LaterWork

_BROADCAST_BYTES = 1 << 24


class GradientGroup(ProgramGroup):
    """The process group of one DDP module."""

    has_equal_values = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.ddp: DistributedDataParallel = None
        self._reductions = ReductionBatch(self.replicas, self.tracker, local_group=self._local_group)
        self._next_bucket = 0
        self._bucket_params: list[list[torch.Tensor]] = []
        self._first_backward_id: int | None = None
        self._total_elements = 0
        """The size of all buckets. 0 if ``_refill_bucket`` can not fill them: then each is a unit, and is copied first."""
        self._elements_left = 0
        self._last_weight = 1.0
        self._pinned_weight = 1.0

    def bind_module(self, ddp: DistributedDataParallel) -> None:
        """Reduce the gradients of this module, which is complete now."""
        self.ddp = ddp
        self.keeps_local_values = self.replicas.config.uses_local_steps
        parameters, expect_sparse = ddp._build_params_for_reducer()
        if any(expect_sparse) or ddp._delay_all_reduce_params:
            return
        if all(map(_has_bucket_layout, parameters)):
            self._total_elements = sum(parameter.numel() for parameter in parameters)

    def allreduce(self, tensors: list[torch.Tensor], opts: dist.AllreduceOptions = None) -> Work:
        is_unit_per_bucket = not self._total_elements or self.ddp._comm_hooks or self.replicas.config.uses_local_steps
        # Once ``join()`` has been used, a rank without data answers each bucket by itself.
        if not is_in_backward() or is_unit_per_bucket or self.ddp._join_config.enable:
            return super().allreduce(tensors, opts)
        if self.ddp.static_graph and self._first_backward_id is None:
            self._first_backward_id = torch._C._current_graph_task_id()
        if (
            self._first_backward_id == torch._C._current_graph_task_id()
        ):  # there the reducer waits for each bucket at once
            return super().allreduce(tensors, opts)

        is_first_bucket = not self._reductions
        if is_first_bucket:
            self._next_bucket = 0
            self._bucket_params = []
            self._elements_left = self._total_elements

        (tensor,) = tensors
        if tensor.is_floating_point():
            scale: Callable[[int], float] = self._gradient_scale
            if self.ddp.gradient_as_bucket_view:
                restore = make_restore_fn(tensor)
            else:
                restore = functools.partial(self._refill_bucket, tensor, self._next_bucket)
            self._next_bucket += 1
            self._elements_left -= tensor.numel()
            if self._elements_left <= 0:
                torch.autograd.Variable._execution_engine.queue_callback(self._reductions.finish)
        else:  # the map of used parameters
            restore = make_restore_fn(tensor)
            scale = no_scaling

        work = LaterWork(tensors)
        return self._reductions.start(
            Reduction(tensor=tensor, options=opts, restore=restore, scale=scale, result_work=work, value=tensors)
        )

    def pin_weight(self) -> None:
        """Count this member in the next backward as in the last sum, because the reducer divides by that sum."""
        self._pinned_weight = self._last_weight

    def _sum_weight(self, group: GlooGroup, tensor: torch.Tensor) -> float:
        if is_in_backward() and self.ddp._join_config.enable and not self.ddp._divide_by_initial_world_size:
            return self._pinned_weight
        self._last_weight = super()._sum_weight(group, tensor)
        return self._last_weight

    def _gradient_scale(self, num_replicas: int) -> float:
        """Return what makes a mean over the living replicas of a sum that was divided by the number of all."""
        return self._num_slots / num_replicas

    def _refill_bucket(self, flat: torch.Tensor, index: int) -> None:
        """Fill a bucket as the reducer did."""
        if not self._bucket_params:
            dispatch_mode = _SkipZerosLikeMode() if flat.is_cuda else contextlib.nullcontext()
            with dispatch_mode:
                self._bucket_params = [
                    bucket.parameters() for bucket in self.ddp.reducer._get_zeros_like_grad_buckets()
                ]

        offset = 0
        for parameter in self._bucket_params[index]:
            bucket_view = flat.as_strided(parameter.shape, parameter.stride(), offset)
            if parameter.grad is None:
                bucket_view.zero_()
            else:
                torch.mul(parameter.grad, 1.0 / self.size(), out=bucket_view)
            offset += parameter.numel()


class _SkipZerosLikeMode(TorchDispatchMode):  # type: ignore[misc]
    """The reducer shows its buckets only with new zeros for all gradients. In this mode it allocates none."""

    def __torch_dispatch__(
        self,
        function: Callable[..., object],
        types: object,
        args: tuple[object, ...] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        if function is torch.ops.aten.zeros_like.default:
            return args[0]
        return function(*args, **(kwargs or {}))


def _has_bucket_layout(parameter: torch.Tensor) -> bool:
    """Return whether a DDP bucket holds this parameter's gradient with the parameter's own dtype and strides."""
    is_dense = torch.empty_like(parameter, device="meta").stride() == parameter.stride()
    return is_dense and not parameter.is_complex()


def make_refillable(module: torch.nn.Module, ddp_kwargs: dict[str, object]) -> None:
    """Change the arguments of a DDP module, so that its buckets can be filled again after a death."""
    if not any(parameter.is_cuda for parameter in module.parameters()):
        ddp_kwargs["gradient_as_bucket_view"] = False
    ddp_kwargs.pop("skip_all_reduce_unused_params", None)  # buckets are known by their order
    ddp_kwargs.pop("lazy_bucket_allocation", None)  # they must stay until the others have the result


def ddp_modules() -> dict[int, DistributedDataParallel]:
    """Return the DDP modules that join replicas, by the number of their group. The program may never call them:
    ``replicate()`` hides its one."""
    groups = (group for group in distributed_c10d._world.pg_map if isinstance(group, GradientGroup))
    return {group.tracker.group_id: group.ddp for group in groups if group.ddp is not None}


def sync_replicated_dtensors(tensors: Iterable[torch.Tensor]) -> None:
    """Broadcast the DTensors among these along each dimension of their mesh that replicates them within this replica.
    That uses the program's own process groups. All ranks of a mesh must call this.

    With tensor parallelism several ranks of a replica have the same parameter, such as the weight of a norm. Each
    reduces its gradient by itself. A replica that dies meanwhile may be in the mean of one rank and not in that of
    another, and the copies would differ for the rest of the run. To ask the others would make the host wait.
    """
    by_layout = defaultdict(list)
    for tensor in tensors:
        if hasattr(tensor, "device_mesh"):
            by_layout[tensor.device_mesh, tensor.placements].append(tensor)

    for (mesh, placements), dtensors in by_layout.items():
        for mesh_dim, placement in enumerate(placements):
            if not placement.is_replicate() or mesh.size(mesh_dim) <= 1:
                continue
            group = mesh.get_group(mesh_dim)
            if isinstance(group, ProgramGroup):
                continue
            device_types = {device.type for device in group._device_types}  # NCCL cannot send what is on the host
            shards = map(local_shard, dtensors)
            sendable = [shard for shard in shards if shard.numel() and shard.device.type in device_types]
            dist._broadcast_coalesced(group, sendable, _BROADCAST_BYTES, 0)
