"""Encode the values of a training state as JSON, and decode them with their exact types.

Nothing is pickled. ``None``, booleans, strings, integers, finite floats and lists are written directly (JSON preserves
floats exactly). Any other value becomes an object whose single key is a type tag:

| tag | value |
| --- | --- |
| ``float`` | ``"nan"``, ``"inf"`` or ``"-inf"`` |
| ``tuple``, ``set``, ``frozenset``, ``size`` | the list of elements |
| ``dict``, ``ordered``, ``counter`` | the key-value pairs, in order |
| ``deque`` | the maximum length and the elements |
| ``bytes``, ``bytearray``, ``buffer`` (a ``BytesIO``) | a hex string |
| ``dtype``, ``device`` | the name |
| ``numpy`` | the dtype, the shape (null for a scalar) and a hex string |
| ``object`` | the module and name of a plain class, and the attributes; only in optimizer state, such as GaLore's |
| ``tensor`` | the name of the item that holds the data |

A value of any other type raises an error that names its location.
"""

import functools
import io
import math
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from typing import Any, NoReturn

import torch

from lmres.adapters.capture.tensors import DTYPES
from lmres.adapters.schema.header import Json
from lmres.errors import CaptureError

ValuePath = tuple[object, ...]
PutTensor = Callable[[torch.Tensor, ValuePath], str]
GetTensor = Callable[[str, object], torch.Tensor]

MAX_DEPTH = 64
_JSON_SCALARS = (type(None), bool, int, str)
_SEQUENCE_TAGS: dict[type, str] = {tuple: "tuple", frozenset: "frozenset", set: "set", torch.Size: "size"}
_MAPPING_TAGS: dict[type, str] = {dict: "dict", OrderedDict: "ordered", Counter: "counter"}
_CONTAINER_BY_TAG = {name: cls for cls, name in (_SEQUENCE_TAGS | _MAPPING_TAGS).items()}
_PARSER_BY_TAG = {"float": float, "bytes": bytes.fromhex, "bytearray": bytearray.fromhex, "device": torch.device}
_NUMPY_KINDS = "biufc"


def format_path(path: ValuePath) -> str:
    """Return a path as text for messages."""
    return ": ".join(str(part) for part in path)


def _reject_tensor(*_: object) -> NoReturn:
    raise TypeError("the state holds a tensor, where only plain values are expected")


def encode(
    value: Any, path: ValuePath, put: PutTensor = _reject_tensor, depth: int = 0, *, with_objects: bool = False
) -> Json:
    """Encode a nested value as JSON.

    Args:
        value: The value to encode.
        path: The location of the value, for error messages and for ``put``.
        put: Called with each tensor and its path. Returns the item name. By default, a tensor raises TypeError.
        depth: The current nesting depth.
        with_objects: Also encode nested instances of plain classes, by their attributes.

    Raises:
        CaptureError: The value contains an unsupported type, or is nested too deeply.
    """
    cls: type = type(value)
    if cls in _JSON_SCALARS:
        plain: Json = value
        return plain
    if isinstance(value, torch.Tensor):
        return {"tensor": put(value, path)}
    if cls is float:
        return value if math.isfinite(value) else {"float": repr(value)}

    if depth >= MAX_DEPTH:
        raise CaptureError(f"{format_path(path)} is nested deeper than {MAX_DEPTH} levels, or contains itself")
    encode_child = functools.partial(encode, put=put, depth=depth + 1, with_objects=with_objects)
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        children: Iterable[object] = value
        if isinstance(value, (set, frozenset)):
            # Sets are unordered, so sort them for a deterministic encoding.
            children = sorted(value, key=repr)
        encoded = [encode_child(child, (*path, index)) for index, child in enumerate(children)]
        if cls is list:
            return encoded
        if isinstance(value, deque):
            return {"deque": [value.maxlen, encoded]}
        if cls in _SEQUENCE_TAGS:
            return {_SEQUENCE_TAGS[cls]: encoded}
    if cls in _MAPPING_TAGS:
        pairs = [[encode_child(key, (*path, "key")), encode_child(child, (*path, key))] for key, child in value.items()]
        return {_MAPPING_TAGS[cls]: pairs}

    if cls is bytes:
        return {"bytes": value.hex()}
    if cls is bytearray:
        return {"bytearray": value.hex()}
    if cls is io.BytesIO:
        return {"buffer": value.getvalue().hex()}
    if isinstance(value, torch.dtype):
        return {"dtype": str(value).removeprefix("torch.")}
    if isinstance(value, torch.device):
        return {"device": str(value)}
    if with_objects and depth and _find_plain_class(cls.__module__, cls.__qualname__) is cls:
        return {"object": [cls.__module__, cls.__qualname__, encode_child(vars(value), path)]}

    numpy = sys.modules.get("numpy")
    if numpy and (cls is numpy.ndarray or isinstance(value, numpy.generic)) and value.dtype.kind in _NUMPY_KINDS:
        shape = list(value.shape) if cls is numpy.ndarray else None
        return {"numpy": [value.dtype.str, shape, value.tobytes().hex()]}
    raise CaptureError(
        f"{format_path(path)} is a {cls.__module__}.{cls.__qualname__}: only tensors, numbers, text, None and "
        "lists, tuples, sets and dictionaries of those can be captured"
    )


def _find_plain_class(module: str, name: str) -> Any:
    """Look up an already imported class, and return it if it is plain. Otherwise return None.

    An instance of a plain class consists only of its ``__dict__``, so it can be recreated without running any code.
    """
    package = module.partition(".")[0]
    if package in sys.stdlib_module_names or package in ("torch", "lmres"):
        return None

    cls: Any = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    is_plain = getattr(cls, "__new__", None) is object.__new__ and type(cls) is type and cls.__dictoffset__
    if not is_plain or hasattr(cls, "__slots__") or hasattr(cls, "__del__"):
        return None
    return cls


def decode(value: Any, get: GetTensor = _reject_tensor, into: object = None) -> Any:
    """Rebuild a value from the result of ``encode``.

    Args:
        value: The encoded value.
        get: Returns the tensor for an item name. Its second argument is the object at the same position in ``into``.
        into: The live value that the result will replace, so that ``get`` can reuse its tensors.
    """
    if isinstance(value, list):
        current_by_index = dict(enumerate(into)) if isinstance(into, (list, tuple)) else {}
        return [decode(child, get, current_by_index.get(index)) for index, child in enumerate(value)]
    if not isinstance(value, dict):
        return value

    ((kind, body),) = value.items()
    match kind:
        case "tensor":
            return get(body, into)
        case _ if kind in _PARSER_BY_TAG:
            return _PARSER_BY_TAG[kind](body)
        case "tuple":
            return tuple(decode(body, get, into))
        case "set" | "frozenset" | "size":
            return _CONTAINER_BY_TAG[kind](decode(body, get))
        case "dict" | "ordered" | "counter":
            keys = [decode(key, get) for key, _ in body]
            current: dict[object, object] = into if isinstance(into, dict) else {}
            items = {key: decode(child, get, current.get(key)) for key, (_, child) in zip(keys, body, strict=True)}
            return _CONTAINER_BY_TAG[kind](items)
        case "deque":
            maxlen, elements = body
            return deque(decode(elements, get), maxlen=maxlen)
        case "buffer":
            return io.BytesIO(bytes.fromhex(body))
        case "dtype":
            if body in DTYPES:
                return DTYPES[body]
            return getattr(torch, body)
        case "object":
            module_name, class_name, attributes = body
            cls = _find_plain_class(module_name, class_name)
            if cls is None:
                raise CaptureError(
                    f"the saved state has a {class_name} of the module {module_name}, which is not imported"
                )
            instance = object.__new__(cls)
            vars(instance).update(decode(attributes, get, getattr(into, "__dict__", None)))
            return instance
        case "numpy":
            import numpy

            dtype, shape, hex_data = body
            array = numpy.frombuffer(bytes.fromhex(hex_data), dtype=dtype)
            if shape is None:
                return array[0]
            return array.reshape(shape).copy()
    raise CaptureError(f"the saved state has a value of the unknown type '{kind}'")
