"""Store a sample of the batch that follows a snapshot, so that every resume can check the position in the data.

Repeated steps would show that too, but a planned stop or a next job has none.
"""

import torch

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.steps.listeners import ForwardArguments

NEXT_BATCH = "sample of the next batch"
"""The name of the sample among a snapshot's tensors."""
_TENSORS = 4
_ELEMENTS = 64
_TOLERANCE = 0.02
"""Inputs may come from a frozen model on a GPU, whose last bits differ between processes."""


def sample_batch(arguments: ForwardArguments) -> torch.Tensor | None:
    """Return some elements of a forward's inputs, without waiting for their device.

    Returns:
        None if there are no plain tensors, or if they are the activations of a pipeline, which depend on the weights.
    """
    args, kwargs = arguments
    tensors = [leaf for leaf in nested_items((*args, *kwargs.values()), 3) if isinstance(leaf, torch.Tensor)]
    plain = list(filter(_is_plain, tensors))[:_TENSORS]
    if not plain or any(tensor.requires_grad for tensor in tensors):
        return None
    with plain_tensor_ops():
        parts = [_spread_elements(tensor).float() for tensor in plain if tensor.device == plain[0].device]
        return torch.cat(parts).nan_to_num(0.0, 0.0, 0.0)


def is_same_sample(stored: torch.Tensor, current: torch.Tensor) -> bool:
    return stored.shape == current.shape and bool(torch.allclose(stored.cpu(), current.cpu(), _TOLERANCE, _TOLERANCE))


def _is_plain(tensor: torch.Tensor) -> bool:
    is_dense = type(tensor) is torch.Tensor and tensor.layout is torch.strided and not tensor.is_nested
    return is_dense and tensor.numel() > 0 and not (tensor.is_meta or tensor.is_complex() or tensor.is_quantized)


def _spread_elements(tensor: torch.Tensor) -> torch.Tensor:
    stride = tensor.numel() // _ELEMENTS | 1  # an odd stride does not stay in one column
    return tensor.reshape(-1)[::stride][:_ELEMENTS]
