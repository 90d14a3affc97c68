"""Support for ``DistributedDataParallel``: capture and restore the layout of its gradient buckets.

DDP rebuilds its buckets once, in the order in which the first gradients became ready. With three or more ranks, a
gradient's position in its bucket determines the order of summation, and so the rounding. The layout is therefore part
of the training state. The state of a communication hook, such as PowerSGD, is captured with the program's variables.

The reducer has no API for setting its buckets, but during a rebuild it adopts whatever the first rank broadcasts
(``Reducer::sync_bucket_indices`` in torch). To restore a layout, this module temporarily gives the reducer a fake
process group that answers those broadcasts locally.

A *bucket order* is a list of buckets, each of which is a list of the reducer's parameter indices. With
``static_graph``, an empty row follows, and then two rows that the reducer recorded in its first backward pass: how
often each gradient is accumulated on this rank, and how many ranks use each parameter.
"""

from __future__ import annotations

import contextlib
import itertools
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch._ops import OpOverload
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework
from lmres.system.torch_support import MAX_TORCH_VERSION, MIN_TORCH_VERSION

_ZERO_MODULE = "torch.distributed.optim.zero_redundancy_optimizer"
_order_cache = weakref.WeakKeyDictionary[DistributedDataParallel, list[list[int]]]()
"""The bucket order of each module that has rebuilt its buckets. DDP does not change the order again."""


class Ddp(Framework):
    """The framework adapter for ``DistributedDataParallel``."""

    name = "ddp"
    packages: ClassVar = {"torch": "torch"}
    versions = (MIN_TORCH_VERSION, MAX_TORCH_VERSION)
    sharded_by: ClassVar = {"ZeroRedundancyOptimizer": "ZeroRedundancyOptimizer"}

    def manages(self, module: Module) -> bool:
        return isinstance(module, DistributedDataParallel)

    def install(self, engine: Engine, forwards: Forwards) -> None:
        self.after_import(engine, _ZERO_MODULE, lambda module: _refuse_overlapped_zero(engine, module))

    def why_replicas_differ(self, module: Module) -> str:
        if module._join_config.enable:
            return "with DDP's join(), its ranks may run different numbers of steps"

        for _, state in module._comm_hooks:
            is_averaging = (
                state is None or isinstance(state, dist.ProcessGroup) or type(state).__name__ == "PowerSGDState"
            )
            if not is_averaging:
                return f"its DDP communication hook has a state ({type(state).__name__}), and may not average all ranks"

        num_trainable = sum(parameter.requires_grad for parameter in module._module_parameters)
        if hasattr(module, "reducer") and num_trainable > len(module.reducer.get_backward_stats()):
            return "it trains parameters that were frozen when DDP wrapped the model, whose gradients are not averaged"
        return ""

    def internals(self, module: Module) -> object:
        """Return ``[order, is_agreed]``: the bucket order, and False if it is still only this rank's proposal."""
        order = bucket_order(module)
        if order is not None:
            return [order, True]
        return [pending_bucket_order(module), False]

    def restore_internals(self, module: Module, state: Any) -> None:
        order, is_agreed = state
        if order is not None:
            restore_bucket_order(module, order, is_agreed=is_agreed)
        move_gradients_into_buckets(module)

    def inner(self, root: Module) -> Module:
        return root.module


def _refuse_overlapped_zero(engine: Engine, module: ModuleType) -> None:
    """Patch ``ZeroRedundancyOptimizer`` to end protection if DDP's communication hook is going to run its update.

    The moments are then in a functional optimizer, which is only created after DDP has rebuilt its buckets.
    """
    original_init = module.ZeroRedundancyOptimizer.__init__

    @patches.replacing(table.ZERO_OVERLAP, module.ZeroRedundancyOptimizer, "__init__")
    def __init__(self: Any, *args: object, **kwargs: object) -> None:
        original_init(self, *args, **kwargs)
        if self._overlap_with_ddp:
            engine.refuse(
                "the state of a ZeroRedundancyOptimizer that updates during the backward pass cannot be captured;"
                " create it with overlap_with_ddp=False"
            )


def bucket_order(ddp: DistributedDataParallel) -> list[list[int]] | None:
    """Return the module's bucket order, or None if DDP has not rebuilt its buckets. Do not modify the result."""
    if not getattr(ddp, "_has_rebuilt_buckets", False):
        _order_cache.pop(ddp, None)
        return None

    if ddp not in _order_cache:
        buckets = [bucket.parameters() for bucket in _buckets(ddp)]
        reduced_ids = {id(parameter) for bucket in buckets for parameter in bucket}
        # The program may have changed ``requires_grad`` since DDP chose its parameters.
        ordered_ids = [id(parameter) for parameter in ddp._module_parameters if id(parameter) in reduced_ids]
        indices = {parameter_id: index for index, parameter_id in enumerate(ordered_ids)}
        if not reduced_ids or len(indices) < len(reduced_ids):
            return None
        bucket_indices = [[indices[id(parameter)] for parameter in bucket] for bucket in buckets]
        _order_cache[ddp] = _with_static_graph(ddp, bucket_indices)
    return _order_cache[ddp]


def pending_bucket_order(ddp: DistributedDataParallel) -> list[list[int]] | None:
    """Return the bucket order that this rank will propose in its next forward pass, or None if no rebuild is pending.

    Only the proposal of the group's first rank takes effect, so restore the result with ``is_agreed=False``. This
    function runs no collective.
    """
    if getattr(ddp, "_has_rebuilt_buckets", True) or not _can_rebuild_buckets(ddp):
        return None
    broadcasts: list[list[int]] = []

    def record_broadcast(tensor: torch.Tensor) -> None:
        broadcasts.append(tensor.tolist())
        if len(broadcasts) % 2 == 0:
            raise _AbortRebuild

    with _intercept_collectives(ddp, record_broadcast), _ForceCpuMode():
        for _ in range(2):  # with DDP_SET_LAST_BUCKET_CAP, each call reverses the reducer's recorded order
            with contextlib.suppress(_AbortRebuild):
                ddp.reducer._rebuild_buckets()
    if not broadcasts:
        return None

    if ddp.static_graph:
        ddp.logger.set_runtime_stats_and_log()  # otherwise only the next forward logs the last backward
    indices, sizes = broadcasts[:2]
    return _with_static_graph(ddp, _split_into_buckets(indices, sizes))


def restore_bucket_order(ddp: DistributedDataParallel, order: list[list[int]], *, is_agreed: bool = True) -> None:
    """Put a new DDP module into the state that it would have after rebuilding its buckets in the given order.

    Call this between steps. Gradients keep their values, so restore them first.

    Args:
        ddp: The module to modify.
        order: The result of ``bucket_order`` or ``pending_bucket_order``.
        is_agreed: Whether all ranks have the same order, so that no collective is needed. If False, the group's first
            rank broadcasts its buckets.

    Raises:
        ValueError: If the order does not fit the module.
    """
    buckets = list(itertools.takewhile(bool, order))
    graph_rows = order[len(buckets) + 1 :]
    if not _can_rebuild_buckets(ddp):
        raise ValueError("the snapshot has a DDP bucket order, but this DDP module never rebuilds its buckets")

    num_parameters = len(ddp.reducer.get_backward_stats())
    buckets_match = sorted(itertools.chain(*buckets)) == list(range(num_parameters))
    graph_matches = not graph_rows or [len(row) for row in graph_rows] == [num_parameters, num_parameters]
    if not buckets_match or not graph_matches:
        raise ValueError(f"the DDP bucket order in the snapshot does not fit a module with {num_parameters} parameters")

    if not is_agreed:
        sizes = [len(bucket) for bucket in buckets] + [0] * (num_parameters - len(buckets))
        rows = torch.tensor([list(itertools.chain(*buckets)), sizes], device=ddp.device)
        dist.broadcast(rows, group=ddp.process_group, group_src=0)
        buckets = _split_into_buckets(*rows.tolist())
    order = [*buckets, [], *graph_rows] if graph_rows else buckets
    if bucket_order(ddp) == order:
        return

    if not ddp.static_graph:
        ddp.reducer._reset_state()  # setup may have run a forward pass without a backward pass
    elif graph_rows and not ddp._static_graph_delay_allreduce_enqueued:
        with _without_comm_hook(ddp):
            _restore_static_graph(ddp, *graph_rows)

    # The reducer makes two broadcasts: the parameter indices followed by the bucket count, then the bucket sizes.
    indices = [*itertools.chain(*buckets), len(buckets)]
    sizes = [len(bucket) for bucket in buckets]
    broadcasts = iter((indices, sizes))
    with _intercept_collectives(ddp, lambda tensor: tensor.copy_(torch.tensor(next(broadcasts), device="cpu"))):
        ddp.reducer._push_all_rebuilt_params()
        if ddp.reducer._rebuild_buckets():
            ddp._has_rebuilt_buckets = True
            _order_cache[ddp] = order


def move_gradients_into_buckets(ddp: DistributedDataParallel) -> None:
    """Turn restored gradients back into views of the buckets, if DDP uses ``gradient_as_bucket_view``.

    The reducer divides a view by the world size, but multiplies any other gradient by the reciprocal, which rounds
    differently. This matters with ``zero_grad(set_to_none=False)``, where the views persist across steps.
    """
    if not ddp.gradient_as_bucket_view or not hasattr(ddp, "reducer"):
        return
    for bucket in _buckets(ddp):
        # A sparse gradient has no view in its bucket.
        for parameter, bucket_view in zip(bucket.parameters(), bucket.gradients(), strict=False):
            if parameter.grad is None or parameter.grad.dtype != bucket_view.dtype:
                continue
            is_dense = torch.empty_like(parameter, device="meta").stride() == parameter.stride()
            if is_dense:
                view = bucket_view.as_strided(parameter.shape, parameter.stride())
            else:
                view = bucket_view
            parameter.grad = view.copy_(parameter.grad.detach())


def _can_rebuild_buckets(ddp: DistributedDataParallel) -> bool:
    return hasattr(ddp, "reducer") and (ddp.static_graph or not ddp.find_unused_parameters)


def _split_into_buckets(indices: list[int], sizes: list[int]) -> list[list[int]]:
    remaining = iter(indices)
    return [list(itertools.islice(remaining, size)) for size in sizes if size]


def _with_static_graph(ddp: DistributedDataParallel, buckets: list[list[int]]) -> list[list[int]]:
    """Append the static graph rows to a bucket order, if the module uses ``static_graph``.

    The number of times each gradient became ready is only available from DDP's logging data.
    """
    if not ddp.static_graph:
        return buckets
    ready_order = ddp._get_ddp_logging_data().get("prev_iteration_grad_ready_order_indices")
    if not ready_order:
        return buckets

    times_ready = Counter(map(int, ready_order.split(",")))
    used_map = ddp.reducer._get_local_used_map().tolist()
    ready_counts = [times_ready[index] for index in range(len(used_map))]
    return [*buckets, [], ready_counts, used_map]


def _restore_static_graph(ddp: DistributedDataParallel, ready_counts: list[int], used_map: list[int]) -> None:
    """Simulate a static graph's first backward pass, which has an extra collective and does not allow ``no_sync``."""
    saved_gradients = [(parameter, parameter.grad) for parameter in ddp._module_parameters]
    for parameter, _ in saved_gradients:
        parameter.grad = None
    parameters, are_sparse = ddp._build_params_for_reducer()
    for parameter in itertools.compress(parameters, are_sparse):  # the reducer needs each sparse gradient
        parameter.grad = torch.zeros_like(parameter, layout=torch.sparse_coo)

    def fill_used_map(tensor: torch.Tensor) -> None:
        if tensor.dtype == torch.int32:  # the map of used parameters; all other tensors are gradient buckets
            tensor.copy_(torch.tensor(used_map, device="cpu"))

    try:
        with _intercept_collectives(ddp, fill_used_map):
            ddp.reducer.prepare_for_forward()
            ddp.reducer.prepare_for_backward([])
            for index, count in enumerate(ready_counts):
                for _ in range(count):
                    ddp.reducer._autograd_hook(index)
            ddp.reducer._delay_all_reduce()
        ddp._static_graph_delay_allreduce_enqueued = True
    finally:
        for parameter, gradient in saved_gradients:
            parameter.grad = gradient


@contextlib.contextmanager
def _without_comm_hook(ddp: DistributedDataParallel) -> Iterator[None]:
    """Replace the module's reducer with a new one, and register the communication hooks only after the block.

    A hook may have side effects, such as counting iterations or stepping an optimizer.
    """
    parameters, are_sparse = ddp._build_params_for_reducer()
    if not ddp._comm_hooks or len(parameters) != len(ddp.reducer.get_backward_stats()):
        yield
        return

    ddp.reducer._remove_autograd_hooks()
    ddp._ddp_init_helper(parameters, are_sparse, ddp._build_debug_param_to_name_mapping(parameters), True)
    ddp.reducer._set_static_graph()
    ddp.logger._set_static_graph()
    try:
        yield
    finally:
        for hook, state in ddp._comm_hooks:
            dist._register_comm_hook(ddp.reducer, state, hook)
        if ddp.mixed_precision is not None:
            ddp.reducer._set_mixed_precision_param_dtype(ddp.mixed_precision.param_dtype)
        if ddp._lazy_init_ran and any(hasattr(parameter, "_in_backward_optimizers") for parameter in parameters):
            ddp.reducer._set_optimizer_in_backward()


class _AbortRebuild(Exception):
    """Raised from an intercepted broadcast to stop the reducer before it changes its buckets."""


class _LocalGroup(dist.ProcessGroup):  # type: ignore[misc]
    """A fake process group that completes a reducer's collectives without communicating.

    Args:
        rank: This process's rank in the real group.
        size: The size of the real group.
        on_collective: Called with the tensor of each broadcast or all-reduce. It may modify the tensor.
    """

    def __init__(self, rank: int, size: int, on_collective: Callable[[torch.Tensor], object]) -> None:
        super().__init__(rank, size)
        self._on_collective = on_collective

    def broadcast(self, tensors: list[torch.Tensor], opts: object = None) -> dist.Work:
        self._on_collective(tensors[0])
        future = torch.futures.Future()
        future.set_result(tensors)
        return torch._C._distributed_c10d._create_work_from_future(future)

    allreduce = broadcast


@contextlib.contextmanager
def _intercept_collectives(
    ddp: DistributedDataParallel, on_collective: Callable[[torch.Tensor], object]
) -> Iterator[None]:
    """Temporarily pass the tensors of the reducer's collectives to ``on_collective`` instead of communicating."""
    group = _LocalGroup(ddp.process_group.rank(), ddp.process_group.size(), on_collective)
    ddp.reducer._update_process_group(group)
    try:
        yield
    finally:
        ddp.reducer._update_process_group(ddp.process_group)


class _AliasBucketsMode(TorchDispatchMode):  # type: ignore[misc]
    """Makes the reducer return its actual buckets, which it otherwise only exposes as ``zeros_like`` copies."""

    def __torch_dispatch__(
        self, function: OpOverload, types: object, args: Sequence[object] = (), kwargs: dict[str, object] | None = None
    ) -> object:
        """Make ``zeros_like`` return its input, and run all other operators unchanged.

        Args:
            function: The operator being dispatched.
            types: The tensor subclasses among the arguments. Unused.
            args: The operator's positional arguments.
            kwargs: The operator's keyword arguments.
        """
        if function is torch.ops.aten.zeros_like.default:
            return args[0]
        return function(*args, **(kwargs or {}))


class _ForceCpuMode(TorchDispatchMode):  # type: ignore[misc]
    """Keeps the reducer's bucket indices on the CPU. Copying them through the device would block the host."""

    def __torch_dispatch__(
        self, function: OpOverload, types: object, args: Sequence[object] = (), kwargs: dict[str, object] | None = None
    ) -> object:
        """Run an operator with its ``device`` argument, if any, replaced by the CPU.

        Args:
            function: The operator being dispatched.
            types: The tensor subclasses among the arguments. Unused.
            args: The operator's positional arguments.
            kwargs: The operator's keyword arguments.
        """
        kwargs = dict(kwargs or {})
        if "device" in kwargs:
            kwargs["device"] = "cpu"
        return function(*args, **kwargs)


def _buckets(ddp: DistributedDataParallel) -> list[dist.GradBucket]:
    """Return the reducer's buckets, or an empty list while it has a new sparse bucket, which it cannot expose."""
    with contextlib.suppress(RuntimeError), _AliasBucketsMode():
        return list(ddp.reducer._get_zeros_like_grad_buckets())
    return []
