"""The operators of ``c10d`` for device tensors, and the methods of torch's process group that C++ would keep to itself.

Each function here has the name and the arguments of an operator, with the backend in place of the process group.
"""

from __future__ import annotations

import copy
import functools
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves, tree_map

from ..streams import current_stream
from ..tensors import CPU, host
from . import kernels
from .group import Operation, ProcessGroupNCCL, Tensors, all_reduce
from .links import Links
from .work import WorkNCCL, boxed

_CUDA = torch.device("cuda")
_libraries: list[torch.library.Library] = []
_Plan = Callable[[Links, Tensors, Tensors], tuple[Sequence[Any], Any]]
"""Given the inputs and outputs, returns what goes to each rank, and where that goes which comes from them."""


def _moving(name: str, inputs: Tensors, outputs: Tensors, plan: _Plan) -> Operation:
    return Operation(name, inputs, outputs, lambda links, i, o: kernels.move(links, name, *plan(links, i, o)))


def _reducing(name: str, inputs: Tensors, outputs: Tensors, operation: Any, plan: _Plan) -> Operation:
    by = kernels.Reducer.of(operation)
    return Operation(name, inputs, outputs, lambda links, i, o: kernels.reduce(links, name, *plan(links, i, o), by))


def _only(links: Links, rank: int, tensor: torch.Tensor) -> list[torch.Tensor | None]:
    return [tensor if peer == rank else None for peer in range(links.size)]


def _parts(links: Links, tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    return tensor.view(links.size, tensor.numel() // links.size).unbind()


def _check_sizes(group: ProcessGroupNCCL, whole: torch.Tensor, part: torch.Tensor, message: str) -> None:
    if whole.dtype != part.dtype:
        raise TypeError("output tensor must have the same type as input tensor")
    if whole.numel() != part.numel() * group.size():
        raise ValueError(message)


def _gathering(group: ProcessGroupNCCL, output: torch.Tensor, own: torch.Tensor) -> Operation:
    _check_sizes(group, output, own, "output tensor size must be equal to world_size times input tensor size")
    return _moving("_all_gather_base", [own], [output], lambda links, i, o: (i * links.size, _parts(links, o[0])))


def _scattering(group: ProcessGroupNCCL, output: torch.Tensor, whole: torch.Tensor, operation: Any) -> Operation:
    _check_sizes(group, whole, output, "input tensor must be the same size as output size times world size")
    return _reducing("_reduce_scatter_base", [whole], [output], operation, lambda k, i, o: (_parts(k, i[0]), o[0]))


def allreduce_(tensors: Tensors, group: Any, operation: Any, *_: Any) -> Operation:
    return all_reduce(tensors[0], operation)


def allreduce_coalesced_(tensors: Tensors, group: Any, operation: Any, *_: Any) -> list[Operation]:
    return [all_reduce(tensor, operation) for tensor in tensors]


def barrier(tensor: torch.Tensor, *_: Any) -> Operation:
    return all_reduce(torch.zeros(1, device=tensor.device), dist.ReduceOp(dist.ReduceOp.SUM), "all_reduce_barrier")


def broadcast_(tensors: Tensors, group: Any, root: int, *_: Any) -> Operation:
    def plan(links: Links, inputs: Tensors, outputs: Tensors) -> Any:
        return [inputs[0] if links.rank == root else None] * links.size, _only(links, root, outputs[0])

    return _moving("broadcast", tensors, tensors, plan)


def reduce_(tensors: Tensors, group: Any, operation: Any, root: int, *_: Any) -> Operation:
    def plan(links: Links, inputs: Tensors, outputs: Tensors) -> Any:
        return _only(links, root, inputs[0]), outputs[0] if links.rank == root else None

    return _reducing("reduce", tensors, tensors, operation, plan)


def allgather_(outputs: list[Tensors], inputs: Tensors, *_: Any) -> Operation:
    return _moving("all_gather", inputs, outputs[0], lambda links, i, o: (i * links.size, o))


def _allgather_base_(output: torch.Tensor, own: torch.Tensor, group: Any, *_: Any) -> Operation:
    return _gathering(group, output, own)


def allgather_into_tensor_coalesced_(outputs: Tensors, inputs: Tensors, group: Any, *_: Any) -> list[Operation]:
    return [_gathering(group, *pair) for pair in zip(outputs, inputs, strict=True)]


def reduce_scatter_(outputs: Tensors, inputs: list[Tensors], group: Any, operation: Any, *_: Any) -> Operation:
    return _reducing("reduce_scatter", inputs[0], outputs, operation, lambda links, i, o: (i, o[0]))


def _reduce_scatter_base_(output: torch.Tensor, whole: torch.Tensor, group: Any, operation: Any, *_: Any) -> Operation:
    return _scattering(group, output, whole, operation)


def reduce_scatter_tensor_coalesced_(
    outputs: Tensors, inputs: Tensors, group: Any, operation: Any, *_: Any
) -> list[Operation]:
    return [_scattering(group, *pair, operation) for pair in zip(outputs, inputs, strict=True)]


def gather_(outputs: list[Tensors], inputs: Tensors, group: Any, root: int, *_: Any) -> Operation:
    return _moving(
        "gather", inputs, tree_leaves(outputs), lambda links, i, o: (_only(links, root, i[0]), o or [None] * links.size)
    )


def scatter_(outputs: Tensors, inputs: list[Tensors], group: Any, root: int, *_: Any) -> Operation:
    return _moving(
        "scatter",
        tree_leaves(inputs),
        outputs,
        lambda links, i, o: (i or [None] * links.size, _only(links, root, o[0])),
    )


def alltoall_(outputs: Tensors, inputs: Tensors, *_: Any) -> Operation:
    return _moving("all_to_all", inputs, outputs, lambda links, i, o: (i, o))


def alltoall_base_(
    output: torch.Tensor, own: torch.Tensor, group: Any, output_sizes: list[int], input_sizes: list[int], *_: Any
) -> Operation:
    def plan(links: Links, inputs: Tensors, outputs: Tensors) -> Any:
        sides = (inputs[0], input_sizes), (outputs[0], output_sizes)
        return [tensor.split(sizes) if sizes else _parts(links, tensor) for tensor, sizes in sides]

    return _moving("all_to_all", [own], [output], plan)


def send(tensors: Tensors, group: Any, peer: int, *_: Any) -> Operation:
    return Operation(f"send {group.rank()}->{peer}", tensors, [], peer=peer)


def recv_(tensors: Tensors, group: Any, peer: int, *_: Any) -> Operation:
    return Operation(f"recv {group.rank()}<-{peer}", [], tensors, peer=peer)


_OPERATORS = (
    *(allreduce_, allreduce_coalesced_, barrier, broadcast_, reduce_, gather_, scatter_, send, recv_),
    *(allgather_, _allgather_base_, allgather_into_tensor_coalesced_, alltoall_, alltoall_base_),
    *(reduce_scatter_, _reduce_scatter_base_, reduce_scatter_tensor_coalesced_),
)


def _nccl_of(process_group: dist.ProcessGroup) -> ProcessGroupNCCL | None:
    backend = process_group._get_backend(_CUDA) if _CUDA in process_group._device_types else None
    return backend if isinstance(backend, ProcessGroupNCCL) else None


def _with_gloo(op: Any, args: tuple[Any, ...]) -> dist.Work:
    """Run a collective of a gloo group, which copies device tensors through the host."""
    current_stream().synchronize()
    dist.Work.unbox(tree_leaves(op.redispatch(CPU, *tree_map(host, args)))[-1]).wait()
    future: Any = torch.futures.Future()
    future.set_result(tree_leaves(args[0]))
    return torch._C._distributed_c10d._create_work_from_future(future)


def _kernel(describe: Callable[..., Operation | list[Operation]]) -> Callable[..., Any]:
    op = getattr(torch.ops.c10d, describe.__name__).default
    names = [argument.name for argument in op._schema.arguments]
    group_at = names.index("process_group")

    def launch(group: ProcessGroupNCCL, args: tuple[Any, ...]) -> WorkNCCL | None:
        is_async = dict(zip(names, args, strict=False)).get("async_op", True)  # defaults are not passed
        found = describe(*args[:group_at], group, *args[group_at + 1 :])
        if isinstance(found, list):
            return group.launch(found, describe.__name__.strip("_"), is_async=is_async)
        work = group.start(found, is_async=is_async)
        if describe is barrier and work is None:
            current_stream().synchronize()
        elif describe is barrier:
            work.blocks_host = True
        return work

    def kernel(*args: Any) -> Any:
        group = _nccl_of(dist.ProcessGroup.unbox(args[group_at]))
        work = boxed(_with_gloo(op, args) if group is None else launch(group, args))
        return (args[0], work) if len(op._schema.returns) == 2 else work

    return kernel


def _forward(name: str, *, skipped: int = 0) -> None:
    """Let a method of torch's process group reach the NCCL backend, without its first ``skipped`` arguments."""
    original = getattr(dist.ProcessGroup, name)

    @functools.wraps(original)
    def method(self: dist.ProcessGroup, *args: Any) -> Any:
        group = _nccl_of(self)
        return original(self, *args) if group is None else getattr(group, name)(*args[skipped:])

    setattr(dist.ProcessGroup, name, method)


def _set_group_desc(self: dist.ProcessGroup, text: str, original: Any = dist.ProcessGroup._set_group_desc) -> None:
    original(self, text)
    if (group := _nccl_of(self)) is not None:
        group.description = text


def _split_group(
    self: dist.ProcessGroup, ranks: list[int], original: Any = dist.ProcessGroup.split_group, **settings: Any
) -> dist.ProcessGroup | None:
    parent = _nccl_of(self)
    if parent is None:
        return original(self, ranks, **settings)
    if self.rank() not in ranks:
        return None
    name, place = settings["group_name"], (ranks.index(self.rank()), len(ranks))
    options = copy.copy(settings["opts"])
    everyone = parent.options.global_ranks_in_group or range(self.size())
    options.group_name, options.global_ranks_in_group = name, [everyone[rank] for rank in ranks]
    options._timeout = settings["timeout"]
    store = dist.PrefixStore(f"{name}/", self.get_group_store())
    made, backend = dist.ProcessGroup(store, *place), ProcessGroupNCCL(store, *place, options)
    made._set_default_backend(dist.ProcessGroup.BackendType.NCCL)
    made._register_backend(_CUDA, dist.ProcessGroup.BackendType.NCCL, backend)
    made._set_group_name(name)
    made._set_group_desc(settings["group_desc"] or "undefined")
    backend.eager_connect_single_device(_CUDA)
    return made


def install() -> None:
    library = torch.library.Library("c10d", "IMPL")
    _libraries.append(library)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about kernels that are replaced
        for describe in _OPERATORS:
            library.impl(describe.__name__, _kernel(describe), "CUDA", allow_override=True)
    for name in ("abort", "shutdown", "set_timeout", "_enable_collectives_timing", "_get_sequence_number_for_group"):
        _forward(name)
    for name in ("_start_coalescing", "_end_coalescing"):
        _forward(name, skipped=1)
    dist.ProcessGroup._set_group_desc, dist.ProcessGroup.split_group = _set_group_desc, _split_group
