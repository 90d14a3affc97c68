"""Seeded rounding noise: the last bit of some results differs between processes.

On a GPU, each process may select other kernels for a layer, and atomic additions have no fixed order. So the noise is
in the forward and backward of layers, and in scattered sums. Elementwise kernels, reductions, collectives, and matrix
products in optimizers and communication hooks have none, so replicas stay identical.

The noise is a function of the value and the process. Additional kernels or another timing therefore do not change it.
``torch.use_deterministic_algorithms`` and ``FAKECUDA_NOISE=0`` turn it off.
"""

from __future__ import annotations

import os
from functools import cache
from typing import Any

import torch
from torch._ops import OpOverload

from . import seeds

_PRODUCTS = frozenset({"aten::mm", "aten::bmm"})
"""Noisy only as the derivative of a matrix product."""
_PRODUCT_NODES = ("MmBackward0", "AddmmBackward0", "BmmBackward0")
_NOISY = frozenset(
    f"aten::{name}"
    for name in (
        "addmm",
        "_slow_conv2d_forward",
        "_slow_conv2d_backward",
        "embedding_dense_backward",
        "index_add",
        "scatter_add",
    )
)
_FORMATS = {
    torch.float64: (torch.int64, 3),
    torch.float32: (torch.int32, 3),
    torch.float16: (torch.int16, 1021),
    torch.bfloat16: (torch.int16, 1021),
}
"""The integer type of the same size, and N: of N values, one is rounded up and one down. Kernels accumulate 16-bit
floats in ``float32``, so few of those results differ."""


@cache
def _salt() -> int:
    """Return the number that selects the noise of this process, or 0 for no noise."""
    if not seeds.is_set() or os.environ.get("FAKECUDA_NOISE") == "0":
        return 0
    return seeds.for_process("noise").getrandbits(62) | 1


def affects(op: OpOverload) -> bool:
    """Return whether the kernel that this thread launches now is noisy."""
    if not _salt() or torch.are_deterministic_algorithms_enabled():
        return False
    name = op._schema.name
    if name in _PRODUCTS:
        node = torch._C._current_autograd_node()
        return node is not None and node.name() in _PRODUCT_NODES
    return name in _NOISY


def add(results: Any) -> None:
    """Change the last bit of some elements of these host tensors. Zeros and non-finite values stay."""
    for tensor in results:
        if isinstance(tensor, torch.Tensor) and tensor.dtype in _FORMATS:
            integer, period = _FORMATS[tensor.dtype]
            draws = (tensor.view(integer).long() * _salt() >> 32) % period
            towards = torch.where(draws > 1, tensor, tensor * (2 * draws))
            tensor.copy_(torch.where(tensor.isinf(), tensor, tensor.nextafter(towards)))
