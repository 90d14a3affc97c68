"""Finds changes to a few items of the setup's large objects, which the baseline's samples would miss.

Each such object is hashed in full at the end of the setup, and again for snapshots. An object that has changed is
stored from then on. A dataset never changes, so the checks must stay cheap:

1. Each snapshot checks as many objects as ``ALLOWANCE_S`` permits.
2. An object that the program has passed to a user checkpoint is checked for every snapshot.
3. Any other object is checked at growing intervals, and sooner after the program has saved a checkpoint.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import math
import pickle
import sys
import time
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
import xxhash

from lmres.adapters.capture.tensors import is_freed, plain_tensor_ops
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.variables import pickling, views
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import Kind

ALLOWANCE_S = 0.02
"""The processor time that one snapshot spends on checks that are not due."""
INTERVAL_FACTOR = 200
"""The longest interval between two checks of an object, as a multiple of the time to check all objects."""
INTERVAL_FACTOR_AFTER_SAVE = 10
SETUP_BUDGET_S = 3.0
"""The processor time for the first hashes. After that, an object is only sampled if it takes over ``ALLOWANCE_S``."""
MAX_FOREIGN_BYTES = 64 << 20
"""Maximum size of a hashed tensor whose memory torch does not own, and which may therefore be a mapped file."""
_BACKOFF_FACTOR = 3
_CHUNK_BYTES = 16 << 20
_CHUNK_ITEMS = 1024
_CODE_TYPES = (type, types.FunctionType, types.BuiltinFunctionType, types.ModuleType)
_KINDS_WITH_CONTENTS = (Kind.OBJECT, Kind.TUPLE, Kind.VALUE, Kind.STATE, Kind.ITERATOR, Kind.GENERATOR)
IsTracked = Callable[[object], bool]
"""Returns whether changes to an object are found separately, so that only its identity is hashed."""


@dataclass(slots=True)
class _Watch:
    digest: int
    cost_s: float
    checked_s: float
    is_saved: bool = False


class FullChecks:
    """Schedules the checks of one baseline's objects. It keeps none of them alive."""

    def __init__(self, is_tracked: IsTracked) -> None:
        self._is_tracked = is_tracked
        self._watches: dict[int, _Watch] = {}
        self._began_s = 0.0
        self._total_cost_s = 0.0
        self._last_save_s = -math.inf
        self._allowance_s: float | None = None
        """What is left of ``ALLOWANCE_S``, or None unless the running walk is for a snapshot."""

    def watch(self, objects: Iterable[object]) -> None:
        """Hash the objects at the end of the setup."""
        self._began_s = time.monotonic()
        deadline_s = time.thread_time() + SETUP_BUDGET_S
        for value in objects:
            start_s = time.thread_time()
            digest = full_digest(value, self._is_tracked, max(deadline_s, start_s + ALLOWANCE_S))
            if digest is not None:
                self._watches[id(value)] = _Watch(digest, time.thread_time() - start_s, self._began_s)
        self._total_cost_s = sum(watch.cost_s for watch in self._watches.values())

    def on_save(self, saved: Iterable[object]) -> None:
        """Record the objects that the program is passing to a user checkpoint."""
        self._last_save_s = time.monotonic()
        for value in saved:
            if id(value) in self._watches:
                self._watches[id(value)].is_saved = True

    @contextlib.contextmanager
    def for_snapshot(self) -> Iterator[None]:
        """Let the walk in this block run the checks. Other walks rely on the samples."""
        self._allowance_s = ALLOWANCE_S
        try:
            yield
        finally:
            self._allowance_s = None

    def has_changed(self, value: object) -> bool:
        """Check an object if that is affordable or due, and return whether a change was found."""
        watch = self._watches.get(id(value))
        if watch is None or self._allowance_s is None:
            return False
        if watch.cost_s <= self._allowance_s:
            self._allowance_s -= watch.cost_s
        elif not self._is_due(watch):
            return False
        return bool(self.check_now(value))

    def check_now(self, value: object) -> bool | None:
        """Return whether an object has changed, or None if it has no first hash."""
        watch = self._watches.get(id(value))
        if watch is None:
            return None
        start_s = time.thread_time()
        digest = full_digest(value, self._is_tracked)
        watch.cost_s = time.thread_time() - start_s
        watch.checked_s = time.monotonic()
        return digest not in (None, watch.digest)

    def _is_due(self, watch: _Watch) -> bool:
        factor = INTERVAL_FACTOR_AFTER_SAVE if self._last_save_s > watch.checked_s else INTERVAL_FACTOR
        interval_s = min(factor * self._total_cost_s, _BACKOFF_FACTOR * (watch.checked_s - self._began_s))
        return watch.is_saved or time.monotonic() >= watch.checked_s + interval_s


def full_digest(value: object, is_tracked: IsTracked = lambda _: False, deadline_s: float = math.inf) -> int | None:
    """Hash everything that an object holds. The result depends on ids, so it is only valid in this process.

    Returns:
        None if the object cannot be read, or if ``time.thread_time`` passes the deadline first.
    """
    try:
        with plain_tensor_ops():
            return _ContentHasher(is_tracked, deadline_s).digest(value)
    except Exception as error:  # reading an object of an unknown class can raise any exception
        reraise_if_from_signal(error)
        return None


class _ContentHasher(pickle.Pickler):
    """Hashes built-in containers at the speed of ``pickle``, and other objects as a walk reads them."""

    def __init__(self, is_tracked: IsTracked, deadline_s: float) -> None:
        self._hasher = xxhash.xxh3_64()
        output = types.SimpleNamespace(write=self._hash_output)
        super().__init__(output, pickle.HIGHEST_PROTOCOL, buffer_callback=self._hash_output)
        self._is_tracked = is_tracked
        self._deadline_s = deadline_s
        self._root: object = None

    def digest(self, value: Any) -> int:
        self._root = value
        if type(value) in (list, tuple, deque, set):
            self._dump_items(value)
        elif type(value) is dict:
            self._dump_items(itertools.chain(value, value.values()))
        elif type(value).__name__ == "ndarray" and value.dtype == object:
            self._dump_items(value.flat)
        else:
            self.dump(value)
        return self._hasher.intdigest()

    def _hash_output(self, data: Any) -> None:
        self._hasher.update(self._hash_bytes(data).to_bytes(8, "little"))

    def _dump_items(self, items: Iterable[object]) -> None:
        remaining = iter(items)
        while chunk := list(itertools.islice(remaining, _CHUNK_ITEMS)):
            self._check_deadline()
            self.dump(chunk)
            self.clear_memo()

    def _check_deadline(self) -> None:
        if self._deadline_s < math.inf and time.thread_time() > self._deadline_s:
            raise TimeoutError

    def reducer_override(self, value: Any) -> Any:
        """Replace an object that is not built in with its contents. The pickle is never loaded."""
        if value is tuple:
            return NotImplemented
        if issubclass(type(value), _CODE_TYPES) or (value is not self._root and self._is_tracked(value)):
            return tuple, (id(value),)
        return tuple, (), self._contents(value)  # as the state, which may refer back to the object

    def _contents(self, value: Any) -> object:
        if issubclass(type(value), torch.Tensor):
            return self._tensor_contents(value)
        node = views.to_node(value)
        if node.kind is Kind.ARRAY:
            return self._array_contents(value)
        if node.kind is Kind.PICKLED and isinstance(reduction := pickling.reduce(value), tuple):
            return label_of(reduction[0]), reduction[1], pickling.contents_of(reduction)
        if node.kind is Kind.UNKNOWN and node.data is not None:
            return node.data
        if node.kind in _KINDS_WITH_CONTENTS:
            return node.names, node.values, node.keys, node.items, node.data
        return id(value)

    def _tensor_contents(self, tensor: torch.Tensor) -> object:
        is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
        is_readable = is_plain and tensor.is_cpu and not tensor.is_cuda and tensor.is_contiguous()
        has_memory = is_readable and tensor.data_ptr() and not is_freed(tensor)
        if has_memory and (tensor.nbytes <= MAX_FOREIGN_BYTES or tensor.untyped_storage().resizable()):
            # ``Tensor.numpy`` would make the storage unresizable.
            return self._hash_bytes((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr()))
        return id(tensor), tensor.is_inference() or tensor._version

    def _array_contents(self, array: Any) -> object:
        if type(array).__name__ != "ndarray":
            return self._hash_bytes(array)
        if views.is_mapped(array) or not array.size:
            return id(array)
        if array.dtype == object and array.size > _CHUNK_ITEMS:  # in chunks, because one memo would fill the memory
            return array.shape, _ContentHasher(self._is_tracked, self._deadline_s).digest(array)
        if array.dtype.hasobject:
            return array.shape, array.tolist()
        if array.flags.forc:
            return self._hash_bytes(array.ravel("K").view("u1"))
        flags = ["external_loop", "buffered"]
        chunks = sys.modules["numpy"].nditer(array, flags, buffersize=_CHUNK_BYTES // array.itemsize)
        return [self._hash_bytes(chunk.tobytes()) for chunk in chunks]

    def _hash_bytes(self, buffer: Any) -> int:
        raw = pickle.PickleBuffer(buffer).raw()
        hasher = xxhash.xxh3_64()
        for start in range(0, len(raw), _CHUNK_BYTES):
            self._check_deadline()
            hasher.update(raw[start : start + _CHUNK_BYTES])
        return hasher.intdigest()
