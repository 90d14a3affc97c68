"""Reduce all DDP gradient buckets of one backward pass as a single collective unit.

DDP's reducer starts an all-reduce for each bucket while the backward pass is still running. ``GradientGroup`` launches
each one immediately, but completes them together, in an autograd callback that runs before the reducer's own callback.
Until then, each parameter's ``grad`` still holds the local gradient. If a replica dies, the buckets are refilled from
``grad``, so no backup is needed.

With ``gradient_as_bucket_view=True``, ``grad`` aliases the bucket. On the CPU, that option is turned off. On a GPU,
turning it off would cost memory for a second set of gradients, so each bucket is backed up to the host instead.

Reentrant activation checkpointing runs nested backward passes, each with its own callbacks. The reducer queues its
callback with the last bucket, so the group does the same.
"""

import contextlib
import functools
import weakref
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
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reductions import Reduction, ReductionBatch, local_shard, no_scaling
from lmres.quorum.collectives.works import LaterWork

_BROADCAST_BYTES = 1 << 24


class GradientGroup(ProgramGroup):
    """The process group of one DDP module, which averages gradients over the live replicas."""

    has_equal_values = True
    serves_program = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._ddp_ref: weakref.ref[DistributedDataParallel] | None = None
        self._reductions = ReductionBatch(self.replicas, self.tracker, local_group=self._local_group)
        self._next_bucket = 0
        self._bucket_params: list[list[torch.Tensor]] = []
        self._first_backward_id: int | None = None
        self._total_elements = 0
        """The number of elements in all buckets.

        0 if ``_refill_bucket`` cannot refill them. Each bucket is then a separate unit, and is backed up first.
        """
        self._elements_left = 0
        self._active_ranks = 1.0

    @property
    def ddp(self) -> DistributedDataParallel:
        """The module, or None before it is bound and after the program has discarded it. The group stays registered."""
        return self._ddp_ref() if self._ddp_ref is not None else None

    def bind_module(self, ddp: DistributedDataParallel) -> None:
        """Attach the fully constructed DDP module whose gradients this group reduces."""
        self._ddp_ref = weakref.ref(ddp)
        self.keeps_local_values = self.replicas.config.uses_local_steps
        parameters, expect_sparse = ddp._build_params_for_reducer()
        if any(expect_sparse) or ddp._delay_all_reduce_params:
            return
        if all(map(_has_bucket_layout, parameters)):
            self._total_elements = sum(parameter.numel() for parameter in parameters)

    def reserve_host_memory(self) -> list[torch.Tensor]:
        """Return the untouched CPU memory that the first backward pass writes: the buckets, and their saved copies."""
        if not self._total_elements or self.ddp.device_type != "cpu":
            return []
        with _SkipZerosLikeMode():
            buckets = [bucket.buffer() for bucket in self.ddp.reducer._get_zeros_like_grad_buckets()]
        return [*buckets, *self.tracker.saved.reserve(buckets)]

    def allreduce(self, tensors: list[torch.Tensor], opts: dist.AllreduceOptions = None) -> Work:
        """Add a bucket to the backward pass's unit, or run a blocking all-reduce if batching is not possible."""
        is_unit_per_bucket = not self._total_elements or self.ddp._comm_hooks or self.replicas.config.uses_local_steps
        if is_in_backward() and self.ddp._join_config.enable:
            self._undo_truncation(tensors)
        # Once ``join()`` has been used, a rank that is out of data shadows each bucket with a separate all-reduce.
        if not is_in_backward() or is_unit_per_bucket or self.ddp._join_config.enable:
            return super().allreduce(tensors, opts)
        if self.ddp.static_graph and self._first_backward_id is None:
            self._first_backward_id = torch._C._current_graph_task_id()
        # In the first backward pass of a static graph, the reducer waits for each bucket immediately.
        if self._first_backward_id == torch._C._current_graph_task_id():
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

        return self._reductions.start(
            Reduction(
                tensor=tensor,
                options=opts,
                restore=restore,
                scale=scale,
                # The reducer copies the gradients from the future's value, as it does for a communication hook.
                accepts_copy=tensor.is_cpu and not self.ddp.gradient_as_bucket_view,
                result_work=LaterWork(tensors),
                value=tensors,
            )
        )

    def set_active_ranks(self, count: float) -> None:
        """Note the sum by which ``join()`` has counted the ranks that take part in the next backward pass."""
        self._active_ranks = count

    def _undo_truncation(self, tensors: list[torch.Tensor]) -> None:
        """Correct gradients that the reducer has divided by the number of active ranks under ``join()``.

        While a replica is missing, that number is an estimate such as 1.5, of which the reducer takes the whole part.
        """
        count = self._active_ranks
        if count.is_integer() or self.ddp._divide_by_initial_world_size or self.ddp._comm_hooks:
            return
        for tensor in tensors:
            if tensor.is_floating_point():  # not the map of used parameters
                tensor.mul_(int(count) / count)

    def _gradient_scale(self, num_replicas: int) -> float:
        """Return the factor that turns DDP's division by all replicas into a mean over the live replicas."""
        return self._num_slots / num_replicas

    def _refill_bucket(self, flat: torch.Tensor, index: int) -> None:
        """Refill ``flat``, the buffer of bucket ``index``, from the local gradients, as the reducer filled it."""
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
    """A dispatch mode in which ``zeros_like`` allocates nothing.

    The reducer exposes its bucket layout only through a method that would allocate zeros for all gradients.
    """

    def __torch_dispatch__(
        self,
        function: Callable[..., object],
        types: object,
        args: tuple[object, ...] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        """Return the input tensor for ``zeros_like``, and run any other operator unchanged.

        Args:
            function: The dispatched operator.
            types: Unused.
            args: The operator's positional arguments.
            kwargs: The operator's keyword arguments.
        """
        if function is torch.ops.aten.zeros_like.default:
            return args[0]
        return function(*args, **(kwargs or {}))


def _has_bucket_layout(parameter: torch.Tensor) -> bool:
    """Return whether a DDP bucket holds this parameter's gradient with the parameter's own dtype and strides."""
    is_dense = torch.empty_like(parameter, device="meta").stride() == parameter.stride()
    return is_dense and not parameter.is_complex()


def make_refillable(module: torch.nn.Module, ddp_kwargs: dict[str, object]) -> None:
    """Adjust DDP's constructor arguments in place, so that its buckets can be refilled after a replica fails."""
    if not any(parameter.is_cuda for parameter in module.parameters()):
        ddp_kwargs["gradient_as_bucket_view"] = False
    ddp_kwargs.pop("skip_all_reduce_unused_params", None)  # buckets are identified by their order
    ddp_kwargs.pop("lazy_bucket_allocation", None)  # buckets must stay allocated until all replicas have the result


def ddp_modules() -> dict[int, DistributedDataParallel]:
    """Return the DDP modules that span replicas, by group id.

    They are found through their process groups, because the program may never call them: ``replicate()`` hides its DDP
    module.
    """
    groups = (group for group in distributed_c10d._world.pg_map if isinstance(group, GradientGroup))
    return {group.tracker.group_id: ddp for group in groups if (ddp := group.ddp) is not None}


def sync_replicated_dtensors(tensors: Iterable[torch.Tensor]) -> None:
    """Make replicated DTensors identical on the ranks of this replica. Other tensors are ignored.

    Each DTensor is broadcast along every mesh dimension that replicates it within the replica, using the program's own
    process groups. All ranks of the mesh must call this.

    With tensor parallelism, several ranks of a replica hold the same parameter, such as the weight of a norm, and each
    reduces the gradient in its own lane. A dying replica may be included in one lane's mean but not in another's, and
    the copies would then differ for the rest of the run. The broadcast is unconditional, because asking the other ranks
    whether it is needed would block the host.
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
            device_types = {device.type for device in group._device_types}  # NCCL cannot send CPU tensors
            shards = map(local_shard, dtensors)
            sendable = [shard for shard in shards if shard.numel() and shard.device.type in device_types]
            dist._broadcast_coalesced(group, sendable, _BROADCAST_BYTES, 0)
