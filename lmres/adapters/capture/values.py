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
| ``packed`` | the type, its maximum length, the blocks and the leaves; only in registered states (``packed_states``) |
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

from lmres.adapters.capture import packed_states
from lmres.adapters.capture.tensors import DTYPES
from lmres.adapters.schema.header import Json
from lmres.errors import CaptureError

ValuePath = tuple[object, ...]
PutTensor = Callable[[torch.Tensor, ValuePath], str]
PutRows = Callable[[list[torch.Tensor], ValuePath], str]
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
    value: Any,
    path: ValuePath,
    put: PutTensor = _reject_tensor,
    depth: int = 0,
    *,
    with_objects: bool = False,
    put_rows: PutRows | None = None,
) -> Json:
    """Encode a nested value as JSON.

    Args:
        value: The value to encode.
        path: The location of the value, for error messages and for ``put``.
        put: Called with each tensor and its path. Returns the item name. By default, a tensor raises TypeError.
        depth: The current nesting depth.
        with_objects: Also encode nested instances of plain classes, by their attributes.
        put_rows: Like ``put``, for tensors that are stacked into one item. If given, long containers are packed, and
            named tuples and dataclasses are accepted.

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
    if cls is dict and "param_groups" in value:  # an export reads the state of an optimizer by its items
        put_rows = None
    encode_child = functools.partial(encode, put=put, depth=depth + 1, with_objects=with_objects, put_rows=put_rows)
    if put_rows is not None and (packed := _pack(value)) is not None:
        kind, blocks, leaves = packed
        items = [
            put_rows(block, (*path, number)) if isinstance(block, list) else put(block, (*path, number))
            for number, block in enumerate(blocks)
        ]
        encoded_leaves = [encode_child(leaf, (*path, f"part {number}")) for number, leaf in enumerate(leaves)]
        return {"packed": [kind, value.maxlen if cls is deque else None, items, encoded_leaves]}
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


def _pack(value: Any) -> tuple[str, list[packed_states.Block], list[object]] | None:
    """Return the type, the blocks and the leaves of a record or a long container, or None if it is not packed."""
    if packed_states.is_worth_packing(value):
        kind = type(value).__name__
        packed = packed_states.pack(value, value.values()) if kind == "dict" else packed_states.pack(value)
    elif packed_states.is_record_class(type(value)):
        kind = "record"
        packed = packed_states.pack([value])
    else:
        return None
    return None if packed is None else (kind, *packed)


def _unpack(kind: str, maxlen: int | None, blocks: list[torch.Tensor], leaves: list[object]) -> object:
    columns = packed_states.unpack(blocks, leaves)
    if kind == "dict":
        return dict(zip(*columns, strict=True))
    if kind == "deque":
        return deque(columns[0], maxlen)
    return columns[0][0] if kind == "record" else columns[0]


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


def decode(value: Any, get: GetTensor = _reject_tensor, into: object = None, *, unpacks: bool = True) -> Any:
    """Rebuild a value from the result of ``encode``.

    Args:
        value: The encoded value.
        get: Returns the tensor for an item name. Its second argument is the object at the same position in ``into``.
        into: The live value that the result will replace, so that ``get`` can reuse its tensors.
        unpacks: Whether ``get`` returns real tensors. If not, it still sees all items, but a packed value becomes
            ``...``.
    """
    if not isinstance(value, (list, dict)):
        return value
    decode_child = functools.partial(decode, get=get, unpacks=unpacks)
    if isinstance(value, list):
        current_by_index = dict(enumerate(into)) if isinstance(into, (list, tuple)) else {}
        return [decode_child(child, into=current_by_index.get(index)) for index, child in enumerate(value)]

    ((kind, body),) = value.items()
    match kind:
        case "tensor":
            return get(body, into)
        case _ if kind in _PARSER_BY_TAG:
            return _PARSER_BY_TAG[kind](body)
        case "tuple":
            return tuple(decode_child(body, into=into))
        case "set" | "frozenset" | "size":
            return _CONTAINER_BY_TAG[kind](decode_child(body))
        case "dict" | "ordered" | "counter":
            keys = [decode_child(key) for key, _ in body]
            current: dict[object, object] = into if isinstance(into, dict) else {}
            items = {
                key: decode_child(child, into=current.get(key)) for key, (_, child) in zip(keys, body, strict=True)
            }
            return _CONTAINER_BY_TAG[kind](items)
        case "deque":
            maxlen, elements = body
            return deque(decode_child(elements), maxlen=maxlen)
        case "packed":
            container, maxlen, names, encoded_leaves = body
            blocks = [get(name, None) for name in names]
            leaves = decode_child(encoded_leaves)
            return _unpack(container, maxlen, blocks, leaves) if unpacks else ...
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
            vars(instance).update(decode_child(attributes, into=getattr(into, "__dict__", None)))
            return instance
        case "numpy":
            import numpy

            dtype, shape, hex_data = body
            array = numpy.frombuffer(bytes.fromhex(hex_data), dtype=dtype)
            if shape is None:
                return array[0]
            return array.reshape(shape).copy()
    raise CaptureError(f"the saved state has a value of the unknown type '{kind}'")
