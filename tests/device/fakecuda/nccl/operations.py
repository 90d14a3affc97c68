"""What each operator of ``c10d`` moves between the ranks.

Each public function has the name and the arguments of an operator, with the backend in place of the process group. The
names of the operations are the profiling titles that the methods in ``ProcessGroupNCCL.cpp`` pass to ``collective`` and
``pointToPoint``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from . import kernels
from .links import Links

Tensors = list[torch.Tensor]
_Plan = Callable[[Links, Tensors, Tensors], tuple[Sequence[Any], Any]]
"""Given the inputs and outputs, returns what goes to each rank, and where that goes which comes from them."""


@dataclass
class Operation:
    """A collective, or a send or receive with its ``peer``. ``run`` gets the links, and the host's view of the inputs
    and the outputs."""

    name: str
    inputs: Tensors
    outputs: Tensors
    run: Callable[[Links, Tensors, Tensors], None] | None = None
    peer: int | None = None


def _all_reduce(tensor: torch.Tensor, operation: Any, name: str = "all_reduce") -> Operation:
    reducer = kernels.Reducer.of(operation)

    def run(links: Links, inputs: Tensors, outputs: Tensors) -> None:
        kernels.reduce(links, "all_reduce", inputs * links.size, outputs[0], reducer)

    return Operation(name, [tensor], [tensor], run)


def _moving(name: str, inputs: Tensors, outputs: Tensors, plan: _Plan) -> Operation:
    return Operation(name, inputs, outputs, lambda links, i, o: kernels.move(links, name, *plan(links, i, o)))


def _reducing(name: str, inputs: Tensors, outputs: Tensors, operation: Any, plan: _Plan) -> Operation:
    by = kernels.Reducer.of(operation)
    return Operation(name, inputs, outputs, lambda links, i, o: kernels.reduce(links, name, *plan(links, i, o), by))


def _only(links: Links, rank: int, tensor: torch.Tensor) -> list[torch.Tensor | None]:
    return [tensor if peer == rank else None for peer in range(links.size)]


def _parts(links: Links, tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    return tensor.view(links.size, tensor.numel() // links.size).unbind()


def _check_sizes(group: Any, whole: torch.Tensor, part: torch.Tensor, message: str) -> None:
    if whole.dtype != part.dtype:
        raise TypeError("output tensor must have the same type as input tensor")
    if whole.numel() != part.numel() * group.size():
        raise ValueError(message)


def _gathering(group: Any, output: torch.Tensor, own: torch.Tensor) -> Operation:
    _check_sizes(group, output, own, "output tensor size must be equal to world_size times input tensor size")
    return _moving("_all_gather_base", [own], [output], lambda links, i, o: (i * links.size, _parts(links, o[0])))


def _scattering(group: Any, output: torch.Tensor, whole: torch.Tensor, operation: Any) -> Operation:
    _check_sizes(group, whole, output, "input tensor must be the same size as output size times world size")
    return _reducing("_reduce_scatter_base", [whole], [output], operation, lambda k, i, o: (_parts(k, i[0]), o[0]))


def allreduce_(tensors: Tensors, group: Any, operation: Any, *_: Any) -> Operation:
    return _all_reduce(tensors[0], operation)


def allreduce_coalesced_(tensors: Tensors, group: Any, operation: Any, *_: Any) -> list[Operation]:
    return [_all_reduce(tensor, operation) for tensor in tensors]


def barrier(tensor: torch.Tensor, *_: Any) -> Operation:
    return _all_reduce(torch.zeros(1, device=tensor.device), dist.ReduceOp(dist.ReduceOp.SUM), "all_reduce_barrier")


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


_DESCRIBERS = (
    *(allreduce_, allreduce_coalesced_, barrier, broadcast_, reduce_, gather_, scatter_, send, recv_),
    *(allgather_, _allgather_base_, allgather_into_tensor_coalesced_, alltoall_, alltoall_base_),
    *(reduce_scatter_, _reduce_scatter_base_, reduce_scatter_tensor_coalesced_),
)
OPERATORS: dict[str, Callable[..., Any]] = {describe.__name__: describe for describe in _DESCRIBERS}
