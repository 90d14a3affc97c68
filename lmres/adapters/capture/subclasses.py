"""Take a tensor subclass apart and put it together again, by torch's protocol ``__tensor_flatten__``.

Its first inner tensor stands in its place among the items. The note of that item has the *wrapper*:

| key | holds |
| --- | --- |
| ``class``, ``shape``, ``stride`` | of the outer tensor |
| ``inner`` | pairs of an attribute and its item; None for the first, which is this item |
| ``context`` | a list with what the class needs to be made again; empty if that is no plain value |
| ``is_packed`` | the first inner tensor alone may not hold the outer one's values, as with quantization |
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch

from lmres.adapters.capture.tensors import dtensor_class, local
from lmres.adapters.capture.values import Json, decode, encode
from lmres.errors import CaptureError, UnsupportedState
from lmres.system.classes import subclasses


def wrapper_in(tensor: torch.Tensor) -> Any:
    """Return the tensor of such a subclass that this is, or that is its shard. None if there is none."""
    cls = type(tensor)
    if not hasattr(cls, "__tensor_flatten__") or cls.__name__ == "AsyncCollectiveTensor":
        return None
    if issubclass(cls, dtensor_class() or ()):
        return wrapper_in(tensor._local_tensor)
    return tensor


def inner_of(wrapper: torch.Tensor) -> dict[str, Any]:
    names, _ = wrapper.__tensor_flatten__()
    return {name: getattr(wrapper, name) for name in names}


def first_part(tensor: torch.Tensor, where: str) -> torch.Tensor:
    """Return ``local(tensor)``, or the plain tensor that stands for a subclass. Raises CaptureError."""
    wrapper = wrapper_in(tensor)
    if wrapper is None:
        return local(tensor, where)

    inner = inner_of(wrapper)
    first = next(iter(inner.values()), tensor)
    if inner and wrapper_in(first) is not None:
        raise UnsupportedState(
            f"{where} is a {_label(type(wrapper))} around another tensor subclass; nested subclasses cannot be captured"
        )
    return local(first, where)


def describe(wrapper: torch.Tensor, put: Callable[[str, torch.Tensor], str]) -> dict[str, Any]:
    """Return the note. ``put`` stores a further inner tensor, and returns its item."""
    (first_name, _), *remaining = inner_of(wrapper).items()
    return {
        "class": _label(type(wrapper)),
        "shape": list(wrapper.shape),
        "stride": list(wrapper.stride()),
        "inner": [[first_name, None], *([name, put(name, tensor)] for name, tensor in remaining)],
        "context": _context(wrapper),
        "is_packed": _is_packed(wrapper),
    }


def _context(wrapper: torch.Tensor) -> list[Json]:
    try:
        _, context = wrapper.__tensor_flatten__()
        return [encode(context, ())]
    except (CaptureError, TypeError):  # it is needed only where the program has no such tensor yet
        return []


def _is_packed(wrapper: torch.Tensor) -> bool:
    first, *others = inner_of(wrapper).values()
    return bool(others or first.shape != wrapper.shape or first.dtype != wrapper.dtype)


def misfit(note: Mapping[str, Any] | None, tensor: torch.Tensor) -> str:
    """Return why the item with this note cannot be copied into a tensor; empty if it can."""
    wrapper = wrapper_in(tensor)
    saved_class = note["class"] if note else "plain tensor"
    current_class = "plain tensor" if wrapper is None else _label(type(wrapper))
    if saved_class != current_class:
        is_packed = (note is not None and note["is_packed"]) or (wrapper is not None and _is_packed(wrapper))
        if not is_packed:
            return ""
        return f"was captured as a {saved_class}, but here it is a {current_class}"

    if note is not None:
        context = _context(wrapper)
        if note["context"] != context:
            return f"was captured with the settings {note['context']}, but here it has {context}"
    return ""


def made_of(note: Mapping[str, Any], inner: dict[str, torch.Tensor]) -> torch.Tensor | None:
    """Return a new tensor. None if that is not possible: nothing is imported for it."""
    cls: Any = next((subclass for subclass in subclasses(torch.Tensor) if _label(subclass) == note["class"]), None)
    if cls is None or not note["context"]:
        return None
    context = decode(note["context"][0], lambda *_: torch.empty(0))
    tensor: torch.Tensor = cls.__tensor_unflatten__(inner, context, torch.Size(note["shape"]), tuple(note["stride"]))
    return tensor


def _label(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
