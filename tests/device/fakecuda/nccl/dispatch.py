"""The kernels of the ``c10d`` operators for device tensors. They choose between NCCL and gloo."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch._ops import OpOverload
from torch.utils._pytree import tree_leaves, tree_map

from ..streams import current_stream
from ..tensors import CPU, host
from .communicator import nccl_of
from .operations import OPERATORS
from .work import boxed

_libraries: list[torch.library.Library] = []


def _with_gloo(op: OpOverload, args: tuple[Any, ...]) -> Any:
    """Run a collective of a gloo group, which copies device tensors through the host."""
    if op is not torch.ops.c10d.barrier.default:  # its tensor only selects the backend
        current_stream().synchronize()
    dist.Work.unbox(tree_leaves(op.redispatch(CPU, *tree_map(host, args)))[-1]).wait()
    future: Any = torch.futures.Future()
    future.set_result(tree_leaves(args[0]))
    work = boxed(torch._C._distributed_c10d._create_work_from_future(future))
    return (args[0], work) if len(op._schema.returns) == 2 else work


def _choosing(op: OpOverload, with_nccl: Callable[..., Any]) -> Callable[..., Any]:
    group_at = [argument.name for argument in op._schema.arguments].index("process_group")

    def kernel(*args: Any) -> Any:
        return _with_gloo(op, args) if nccl_of(dist.ProcessGroup.unbox(args[group_at])) is None else with_nccl(*args)

    return kernel


def install(make_kernel: Callable[[OpOverload], Callable[..., Any]]) -> None:
    """``make_kernel`` returns the kernel of an operator for NCCL groups."""
    library = torch.library.Library("c10d", "IMPL")
    _libraries.append(library)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about kernels that are replaced
        for name in OPERATORS:
            op = getattr(torch.ops.c10d, name).default
            library.impl(name, _choosing(op, make_kernel(op)), "CUDA", allow_override=True)
