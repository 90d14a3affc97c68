"""Describe the items of a pickle, such as a checkpoint, without importing or running anything that it names.

Each class and function is replaced by a stand-in that keeps its arguments. Tensors are described by their elements,
because a restored tensor may be another view of another storage. An object that a library reduces in its own way, and
a private text in a library's object, are *opaque*: they can show a cache, a memory layout or an id, so only the library
could tell whether two different ones are equal. They get an item of their own, whose name ends with ``OPAQUE``.
"""

import codecs
import contextlib
import functools
import io
import pickle
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import IO, Any

import xxhash

OPAQUE = " (opaque)"
MAX_NAMED_DEPTH = 4
MAX_NAMED_ITEMS = 100
"""The items of a longer sequence get one description together."""
_MAX_SHOWN_CHARS = 60
_CHUNK_BYTES = 1 << 20
_PLAIN_MODULES = re.compile(r"__builtin__|__main__|copy_reg|torch(\..*)?|numpy(\.(_?core|random)\..*)?")
_PICKLES_IN_STORAGE = 5
"""A storage in a plain pickle begins with pickles of a magic number, a version, the platform, itself and its key."""


class _StandIn:
    """The result of a call in a pickle, with all that the pickle then puts into it."""

    def __new__(cls, *args: object, **kwargs: object) -> "_StandIn":
        self = super().__new__(cls)
        self.arguments = [*args, kwargs] if kwargs else list(args)
        self.items = {}
        self.state = None
        return self

    is_of_library = False
    arguments: list[object]
    items: dict[object, object]
    state: Any

    def __init__(self, *args: object, **kwargs: object) -> None:
        """Accept the arguments that ``__new__`` has kept."""

    def __call__(self, *args: object) -> "_StandIn":
        return _StandIn(self, *args)

    def __setstate__(self, state: object) -> None:
        self.state = state
        if self.is_of_library and isinstance(state, dict):
            private = (key for key, value in state.items() if str(key).startswith("_") and isinstance(value, str))
            self.state = state | {key: _PrivateText(state[key]) for key in private}

    def __setitem__(self, key: object, value: object) -> None:
        self.items[key] = value

    def extend(self, values: Iterable[object]) -> None:
        self.items.update(enumerate(values, len(self.items)))


class _PrivateText(_StandIn):
    is_of_library = True


@dataclass(frozen=True)
class _Storage:
    kind: str
    elements: int
    read: Callable[[], bytes]


class _Tensor(_StandIn):
    """Keeps only the description of a tensor, so that its storage can be freed."""


def _rebuild_tensor(storage: _Storage, offset: int, size: Sequence[int], stride: Sequence[int], *_: object) -> _Tensor:
    import torch  # most files need no torch, whose import takes seconds

    from lmres.adapters.capture.tensors import readonly_view

    digest = xxhash.xxh3_64(storage.kind.encode())
    if all(size):
        data = torch.frombuffer(bytearray(storage.read()), dtype=torch.uint8)
        width = len(data) // storage.elements
        elements = data.as_strided((*size, width), (*(each * width for each in stride), 1), offset * width).contiguous()
        digest.update(readonly_view(elements))
    return _Tensor(f"a tensor {list(size)} ({digest.hexdigest()[:8]})")


def _load_storage(data: bytes) -> _Storage:
    stream = io.BytesIO(data)
    parts = [_Unpickler(stream, lambda _: b"").load() for _ in range(_PICKLES_IN_STORAGE)]
    storage: _Storage = parts[3]
    return _Storage(storage.kind, storage.elements, lambda: data[stream.tell() + 8 :])  # its length comes first


_UNDERSTOOD: dict[str, Callable[..., object]] = {
    "torch._utils._rebuild_tensor_v2": _rebuild_tensor,
    "torch.storage._load_from_bytes": _load_storage,
    "_codecs.encode": lambda text, _: codecs.encode(text, "latin1"),
    "builtins.set": set,
    "__builtin__.set": set,
}


@functools.cache
def _stand_in(module: str, name: str) -> type[_StandIn]:
    is_plain = module.partition(".")[0] in sys.stdlib_module_names or _PLAIN_MODULES.fullmatch(module)
    return type(name, (_StandIn,), {"is_of_library": not is_plain})


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: IO[bytes], read_storage: Callable[[str], bytes]) -> None:
        super().__init__(file)
        self._read_storage = read_storage

    def find_class(self, module: str, name: str) -> Any:
        return _UNDERSTOOD.get(f"{module}.{name}") or _stand_in(module, name)

    def persistent_load(self, pid: Any) -> _Storage:
        _, kind, key, _, elements, *_ = pid
        return _Storage(kind.__name__, elements, functools.partial(self._read_storage, key))


def is_pickle(data: bytes) -> bool:
    return len(data) > 2 and data[0] == pickle.PROTO[0] and 2 <= data[1] <= pickle.HIGHEST_PROTOCOL


def _no_storage(key: str) -> bytes:
    raise pickle.UnpicklingError(f"the storage {key} is not in the file")


def read_items(file: IO[bytes], read_storage: Callable[[str], bytes] = _no_storage) -> dict[str, str]:
    """Describe each item of a pickle, by a name such as ``optimizer.state.0.exp_avg``. A damaged one raises any error.

    Args:
        file: The pickle. Whatever follows it is described as one more item.
        read_storage: Returns the bytes of a storage that the pickle refers to by its key.
    """
    descriptions: dict[int, str] = {}
    with_opaque: dict[int, str] = {}
    root = _Unpickler(file, read_storage).load()
    items: dict[str, str] = {}
    for name, value in _named_items("", root, MAX_NAMED_DEPTH):
        if isinstance(value, bytes):
            items |= {".".join(filter(None, (name, part))): text for part, text in _read_nested(value).items()}
            continue
        items[name] = describe(value, descriptions)
        if (whole := describe(value, with_opaque, is_whole=True)) != items[name]:
            items[name + OPAQUE] = whole
    if file.read(1):
        items["the rest"] = describe_bytes(file)
    return items


def _has_only_attributes(value: _StandIn) -> bool:
    return not value.arguments and isinstance(value.state, dict | None)


def _named_items(name: str, value: object, depth: int) -> Iterator[tuple[str, object]]:
    children: list[tuple[object, object]] = []
    if isinstance(value, dict):
        children = list(value.items())
    elif isinstance(value, list | tuple) and len(value) <= MAX_NAMED_ITEMS:
        children = list(enumerate(value))
    elif isinstance(value, _StandIn) and _has_only_attributes(value):
        children = [*value.items.items(), *(value.state or {}).items()]
    if not children or not depth:
        yield name, value
        return
    for key, child in children:
        label = key if isinstance(key, str) else describe(key)
        yield from _named_items(f"{name}.{label}".removeprefix("."), child, depth - 1)


def describe(value: object, known: dict[int, str] | None = None, *, is_whole: bool = False) -> str:
    """Return a short text that is equal for equal values.

    Args:
        value: What the unpickler has built.
        known: Keeps the texts of the objects seen, by id.
        is_whole: Whether opaque parts count.
    """
    known = {} if known is None else known
    describe_part = functools.partial(describe, known=known, is_whole=is_whole)
    if isinstance(value, _Tensor):
        return str(value.arguments[0])
    if isinstance(value, _StandIn) and value.is_of_library and not (is_whole or _has_only_attributes(value)):
        return f"a library's {type(value).__name__}"
    if isinstance(value, _Storage):
        return describe_bytes(io.BytesIO(value.read()))
    if isinstance(value, bytes | bytearray):
        nested = sorted(_read_nested(bytes(value)).items())
        return ", ".join(f"{name} {text}" for name, text in nested if is_whole or not name.endswith(OPAQUE)).strip()
    if callable(value) and not isinstance(value, _StandIn):
        return str(getattr(value, "__name__", ""))
    if not isinstance(value, dict | list | tuple | set | frozenset | _StandIn):
        text = repr(value)
        half = _MAX_SHOWN_CHARS // 2
        return text if len(text) <= _MAX_SHOWN_CHARS else f"{text[:half]}..{text[-half:]} ({_digest([text])})"

    if id(value) not in known:
        known[id(value)] = "a cycle"
        if isinstance(value, dict):
            parts = sorted(f"{describe_part(key)}: {describe_part(item)}" for key, item in value.items())
        elif isinstance(value, _StandIn):
            parts = [describe_part(part) for part in (value.arguments, value.items, value.state)]
        else:
            parts = [describe_part(item) for item in value]
        digest = _digest(sorted(parts) if isinstance(value, set | frozenset) else parts)
        known[id(value)] = f"a {type(value).__name__} ({digest})"
    return known[id(value)]


def _read_nested(data: bytes) -> dict[str, str]:
    """Describe bytes, which are another pickle if the program has pickled an object into its checkpoint."""
    if is_pickle(data):
        with contextlib.suppress(Exception):  # other data begins in the same way by chance
            return read_items(io.BytesIO(data))
    return {"": describe_bytes(io.BytesIO(data))}


def _digest(parts: Sequence[str]) -> str:
    return xxhash.xxh3_64_hexdigest(ascii(parts).encode())[:8]


def describe_bytes(file: IO[bytes]) -> str:
    digest = xxhash.xxh3_64()
    size = 0
    while chunk := file.read(_CHUNK_BYTES):
        digest.update(chunk)
        size += len(chunk)
    return f"{size} bytes ({digest.hexdigest()[:8]})"
