"""Convert the values of a training state to JSON and back, with their exact types.

Nothing is pickled. ``None``, booleans, strings, integers, finite floats and lists are written as they are (JSON keeps
floats exact). Everything else is an object with one key, which names its kind:

| kind | holds |
| --- | --- |
| ``float`` | ``"nan"``, ``"inf"`` or ``"-inf"`` |
| ``tuple``, ``set``, ``frozenset``, ``size`` | a list |
| ``dict``, ``ordered``, ``counter`` | pairs of key and value, in order |
| ``deque`` | its maximum length, then its elements |
| ``bytes``, ``bytearray``, ``buffer`` (a ``BytesIO``) | hexadecimal digits |
| ``dtype``, ``device`` | its name |
| ``numpy`` | type, shape or null (a scalar), hexadecimal digits |
| ``object`` | module and name of a plain class, then the attributes. Only in an optimizer's state, as GaLore has them |
| ``tensor`` | the name of the item that has the bytes |

A value of any other type raises an error that says where it was found.
"""

import functools
import io
import math
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NoReturn, TypeAlias

import torch

from lmres.adapters.capture.tensors import DTYPES
from lmres.errors import CaptureError

Json: TypeAlias = "bool | int | float | str | Sequence[Json] | Mapping[str, Json] | None"
Path = tuple[object, ...]
Put = Callable[[torch.Tensor, Path], str]
Get = Callable[[str, object], torch.Tensor]

MAX_DEPTH = 64
_AS_IS = (type(None), bool, int, str)
_SEQUENCES: dict[type, str] = {tuple: "tuple", frozenset: "frozenset", set: "set", torch.Size: "size"}
_MAPPINGS: dict[type, str] = {dict: "dict", OrderedDict: "ordered", Counter: "counter"}
_MAKE = {name: made for made, name in (_SEQUENCES | _MAPPINGS).items()}
_FROM_TEXT = {"float": float, "bytes": bytes.fromhex, "bytearray": bytearray.fromhex, "device": torch.device}
_NUMPY_KINDS = "biufc"


def spelled(path: Path) -> str:
    """Return a path as text for messages."""
    return ": ".join(str(part) for part in path)


def _no_tensor(*_: object) -> NoReturn:
    raise TypeError("the state holds a tensor, where only plain values are expected")


def encode(value: Any, path: Path, put: Put = _no_tensor, depth: int = 0, *, with_objects: bool = False) -> Json:
    """Return a value as JSON. ``put`` stores a tensor and returns the name of its item."""
    kind: type = type(value)
    if kind in _AS_IS:
        plain: Json = value
        return plain
    if isinstance(value, torch.Tensor):
        return {"tensor": put(value, path)}
    if kind is float:
        return value if math.isfinite(value) else {"float": repr(value)}
    if depth >= MAX_DEPTH:
        raise CaptureError(f"{spelled(path)} is nested deeper than {MAX_DEPTH} levels, or contains itself")
    inner = functools.partial(encode, put=put, depth=depth + 1, with_objects=with_objects)
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        # The elements of a set have no order of their own.
        parts: Iterable[object] = sorted(value, key=repr) if isinstance(value, (set, frozenset)) else value
        encoded = [inner(part, (*path, index)) for index, part in enumerate(parts)]
        if kind is list:
            return encoded
        if isinstance(value, deque):
            return {"deque": [value.maxlen, encoded]}
        if kind in _SEQUENCES:
            return {_SEQUENCES[kind]: encoded}
    if kind in _MAPPINGS:
        pairs = [[inner(key, (*path, "key")), inner(part, (*path, key))] for key, part in value.items()]
        return {_MAPPINGS[kind]: pairs}
    if kind in (bytes, bytearray):
        return {"bytes" if kind is bytes else "bytearray": value.hex()}
    if kind is io.BytesIO:
        return {"buffer": value.getvalue().hex()}
    if isinstance(value, torch.dtype):
        return {"dtype": str(value).removeprefix("torch.")}
    if isinstance(value, torch.device):
        return {"device": str(value)}
    if with_objects and depth and _plain_class(kind.__module__, kind.__qualname__) is kind:
        return {"object": [kind.__module__, kind.__qualname__, inner(vars(value), path)]}
    numpy = sys.modules.get("numpy")
    if numpy and (kind is numpy.ndarray or isinstance(value, numpy.generic)) and value.dtype.kind in _NUMPY_KINDS:
        shape = list(value.shape) if kind is numpy.ndarray else None
        return {"numpy": [value.dtype.str, shape, value.tobytes().hex()]}
    raise CaptureError(
        f"{spelled(path)} is a {kind.__module__}.{kind.__qualname__}: only tensors, numbers, text, None and "
        "lists, tuples, sets and dictionaries of those can be captured"
    )


def _plain_class(module: str, name: str) -> Any:
    """Return an imported class whose objects are nothing but their attributes, so that making one runs no code."""
    is_allowed = module.partition(".")[0] not in (*sys.stdlib_module_names, "torch", "lmres")
    kind: Any = getattr(sys.modules.get(module), "__dict__", {}).get(name) if is_allowed else None
    is_plain = getattr(kind, "__new__", None) is object.__new__ and type(kind) is type and kind.__dictoffset__
    if is_plain and not any(hasattr(kind, each) for each in ("__slots__", "__del__")):
        return kind
    return None


def decode(value: Any, get: Get = _no_tensor, into: object = None) -> Any:
    """Return the original value. ``get(item, into)`` provides a tensor; ``into`` is the object now in its place."""
    if isinstance(value, list):
        places = dict(enumerate(into)) if isinstance(into, (list, tuple)) else {}
        return [decode(part, get, places.get(index)) for index, part in enumerate(value)]
    if not isinstance(value, dict):
        return value
    ((kind, body),) = value.items()
    match kind:
        case "tensor":
            return get(body, into)
        case _ if kind in _FROM_TEXT:
            return _FROM_TEXT[kind](body)
        case "tuple" | "set" | "frozenset" | "size":
            return _MAKE[kind](decode(body, get, into if kind == "tuple" else None))
        case "dict" | "ordered" | "counter":
            keys = [decode(key, get) for key, _ in body]
            current: dict[object, object] = into if isinstance(into, dict) else {}
            items = {key: decode(part, get, current.get(key)) for key, (_, part) in zip(keys, body, strict=True)}
            return _MAKE[kind](items)
        case "deque":
            return deque(decode(body[1], get), maxlen=body[0])
        case "buffer":
            return io.BytesIO(bytes.fromhex(body))
        case "dtype":
            if body in DTYPES:
                return DTYPES[body]
            return getattr(torch, body)
        case "object":
            if (made := _plain_class(*body[:2])) is None:
                raise CaptureError(f"the state has a {body[1]} of the module {body[0]}, which is not imported")
            vars(made := object.__new__(made)).update(decode(body[2], get, getattr(into, "__dict__", None)))
            return made
        case "numpy":
            import numpy

            array = numpy.frombuffer(bytes.fromhex(body[2]), dtype=body[0])
            if body[1] is None:
                return array[0]
            return array.reshape(body[1]).copy()
    raise CaptureError(f"'{kind}' is not a kind of value in this format")
