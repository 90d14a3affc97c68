"""Flatten and rebuild wrapper tensor subclasses through torch's ``__tensor_flatten__`` protocol.

A ``ShardedTensor`` lacks that protocol. Its local shards are its inner tensors, and their offsets are its context.

The first inner tensor represents the subclass among a snapshot's items. That item's metadata has a ``wrapper`` entry:

| key | value |
| --- | --- |
| ``class``, ``shape``, ``stride`` | the properties of the outer tensor |
| ``inner`` | ``[attribute, item name]`` per inner tensor; the name is None for the first, which is this item |
| ``context`` | a list with the context for ``__tensor_unflatten__``; empty if the context cannot be encoded |
| ``is_packed`` | true if the first inner tensor alone may not hold the outer tensor's values, as with quantization |
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch

from lmres.adapters.capture.tensors import dtensor_class, to_local
from lmres.adapters.capture.values import decode, encode
from lmres.adapters.schema.header import Json
from lmres.errors import CaptureError, UnsupportedState
from lmres.system.classes import subclasses

_NO_SHARD = torch.empty(0, device="cpu")


def wrapper_subclass_of(tensor: torch.Tensor) -> Any:
    """Return the tensor, or a DTensor's local shard, if it is a wrapper subclass. Otherwise return None."""
    cls = type(tensor)
    if not hasattr(cls, "__tensor_flatten__") or cls.__name__ == "AsyncCollectiveTensor":
        return tensor if is_sharded_class(cls) else None
    if issubclass(cls, dtensor_class() or ()):
        return wrapper_subclass_of(tensor._local_tensor)
    return tensor


def is_sharded_class(cls: type) -> bool:
    """Return whether a tensor class is a ``ShardedTensor``."""
    return hasattr(cls, "local_shards") and not hasattr(cls, "__tensor_flatten__")


def local_shards(tensor: Any) -> list[torch.Tensor]:
    """Return the local shards of a ``ShardedTensor``, or any other tensor by itself."""
    if is_sharded_class(type(tensor)):
        return [shard.tensor for shard in tensor.local_shards()]
    return [tensor]


def inner_tensors(wrapper: Any) -> dict[str, Any]:
    if is_sharded_class(type(wrapper)):
        shards = {f"shard{number}": shard for number, shard in enumerate(local_shards(wrapper))}
        return shards or {"none": _NO_SHARD}
    names, _ = wrapper.__tensor_flatten__()
    return {name: getattr(wrapper, name) for name in names}


def primary_tensor(tensor: torch.Tensor, where: str) -> torch.Tensor:
    """Return the plain local tensor that holds a tensor's data: for a wrapper subclass, the first inner tensor.

    Raises:
        CaptureError: The tensor cannot be captured. The message refers to it as ``where``.
    """
    wrapper = wrapper_subclass_of(tensor)
    if wrapper is None:
        return to_local(tensor, where)

    inner = inner_tensors(wrapper)
    first = next(iter(inner.values()), tensor)
    if inner and wrapper_subclass_of(first) is not None:
        raise UnsupportedState(
            f"{where} is a {_qualified_name(type(wrapper))} around another tensor subclass;"
            " nested subclasses cannot be captured"
        )
    return to_local(first, where)


def describe(wrapper: torch.Tensor, add_tensor: Callable[[str, torch.Tensor], str]) -> dict[str, Any]:
    """Build the ``wrapper`` metadata for an instance of a tensor subclass.

    Args:
        wrapper: The tensor to describe.
        add_tensor: Called with the name and value of each inner tensor after the first. Returns the item name.
    """
    (first_name, _), *remaining = inner_tensors(wrapper).items()
    return {
        "class": _qualified_name(type(wrapper)),
        "shape": list(wrapper.shape),
        "stride": list(wrapper.stride()),
        "inner": [[first_name, None], *([name, add_tensor(name, tensor)] for name, tensor in remaining)],
        "context": _encode_context(wrapper),
        "is_packed": _is_packed(wrapper),
    }


def _encode_context(wrapper: Any) -> list[Json]:
    if is_sharded_class(type(wrapper)):
        return [[list(shard.metadata.shard_offsets) for shard in wrapper.local_shards()]]
    try:
        _, context = wrapper.__tensor_flatten__()
        return [encode(context, ())]
    except (CaptureError, TypeError):  # the context is required only if a restore has to create the tensor
        return []


def _is_packed(wrapper: torch.Tensor) -> bool:
    first, *others = inner_tensors(wrapper).values()
    return bool(others or first.shape != wrapper.shape or first.dtype != wrapper.dtype)


def describe_mismatch(metadata: Mapping[str, Any] | None, tensor: torch.Tensor) -> str:
    """Return why an item with this ``wrapper`` metadata cannot be copied into ``tensor``, or an empty string."""
    wrapper = wrapper_subclass_of(tensor)
    saved_class = metadata["class"] if metadata else "plain tensor"
    current_class = "plain tensor" if wrapper is None else _qualified_name(type(wrapper))
    if saved_class != current_class:
        is_packed = (metadata is not None and metadata["is_packed"]) or (wrapper is not None and _is_packed(wrapper))
        is_alias = any(name.endswith(".ShardedTensor") for name in (saved_class, current_class))  # of its only shard
        if not is_packed or is_alias:
            return ""
        return f"was captured as a {saved_class}, but here it is a {current_class}"

    if metadata is not None:
        context = _encode_context(wrapper)
        if metadata["context"] != context:
            return f"was captured with the settings {metadata['context']}, but here it has {context}"
    return ""


def rebuild(metadata: Mapping[str, Any], inner: dict[str, torch.Tensor]) -> torch.Tensor | None:
    """Create an instance of a tensor subclass from its ``wrapper`` metadata and its inner tensors.

    Returns:
        The tensor, or None if its context was not captured or its class is not imported. This never imports a module.
    """
    cls: Any = next(
        (subclass for subclass in subclasses(torch.Tensor) if _qualified_name(subclass) == metadata["class"]), None
    )
    if not hasattr(cls, "__tensor_unflatten__") or not metadata["context"]:
        return None
    context = decode(metadata["context"][0], lambda *_: torch.empty(0))
    tensor: torch.Tensor = cls.__tensor_unflatten__(
        inner, context, torch.Size(metadata["shape"]), tuple(metadata["stride"])
    )
    return tensor


def _qualified_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
