"""Defer reading the tensors of a user checkpoint, because the restore will overwrite most of them.

The ``torch.distributed.checkpoint`` reader loads only small tensors and non-tensor objects immediately. For every other
item, only the destination tensor is recorded. The program must not notice this, so a deferred tensor is read:

- before a torch operator, or a method such as ``numpy``, reads or modifies it;
- together with all others, before the program saves a checkpoint or runs code whose operators cannot be intercepted: a
  module or compiled function (whose kernels bypass the dispatcher), a user thread, or a C++ extension;
- at the end of the setup, unless it belongs to a model or an optimizer of the snapshot;
- before the restore copies the snapshot, unless the restore overwrites the tensor completely;
- when the program continues without a restore.

``torch.load`` and safetensors are not deferred. They return new tensors, which the program copies immediately.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import importlib.machinery
import itertools
import mmap
import os
import sys
import threading
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from types import FrameType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.interpose import patches, profile_hook, table, training_thread
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.variables import frames
from lmres.adapters.variables.scopes import is_user_file, module_of
from lmres.errors import ResumeError
from lmres.system.thread_frames import current_frames

if TYPE_CHECKING:
    from torch.distributed.checkpoint import FileSystemReader, LoadPlan, LoadPlanner, ReadItem

MAX_EAGER_BYTES = 8 << 10
"""Tensors up to this size are read immediately. That covers counters and RNG states, which the setup needs."""
MIN_MEAN_BYTES = 256 << 10
"""A load with a smaller mean tensor size is not deferred, because guarding has a cost per tensor."""
_RAW_MEMORY_METHODS = ("data_ptr", "untyped_storage", "numpy", "tolist", "__dlpack__")
"""Methods that reach a tensor's memory without an operator. Pickles and deep copies use them."""
_ADDRESS_ONLY_MODULES = ("lmres.", "torch.distributed.fsdp._fully_shard._fsdp_param")
_METADATA_OPS = ("aten::detach", "aten::alias", "aten::empty_like", "aten::zeros_like")
"""Operators that do not need a tensor's values."""
_VIEW_OPS = ("aten::view", "aten::slice", "aten::select", "aten::new_zeros")
"""Operators that do not need a plain tensor's values, but for which a DTensor may send its shard."""
_THREAD_DISPATCH_NAMES = frozenset({"start", "submit", "_check_running"})
"""The functions that start a thread, or submit work to an executor or a pool."""
_LIBRARY_SCAN_BYTES = 16 << 20
"""How much of a shared object is searched for ``libtorch``. Its dependencies are listed near the beginning."""
_THREADING_MODULES = ("threading", "concurrent.futures", "multiprocessing.pool")


class _Load(NamedTuple):
    """One call of ``FileSystemReader.read_data`` with deferred items.

    Attributes:
        number: The sequence number of the call.
        reader: A copy of the reader.
        plan: The complete load plan.
        save_id: The checkpoint's save id, used to detect that the checkpoint was replaced.
        metadata_version: The result of ``_metadata_version`` at the time of the call.
    """

    number: int
    reader: FileSystemReader
    plan: LoadPlan
    save_id: object
    metadata_version: object


class _PendingRead(NamedTuple):
    """A checkpoint item that has yet to be read into the tensor ``target``."""

    load: _Load
    item: ReadItem
    target: torch.Tensor


class DeferredReads:
    """Defers the tensor reads of the setup's checkpoint loads, and performs each read before the tensor's first use.

    An instance is truthy while any read is pending.

    Args:
        watch_all_calls: Arranges that ``on_call`` sees all later calls in the training thread, and returns whether that
            succeeded.
        fail_on_error: Returns a context manager for a deferred read that terminates the process on an exception.
    """

    WATCHED = frozenset({"_call_impl", "compile_wrapper", *_THREAD_DISPATCH_NAMES})
    """The names of the functions whose calls must be reported to ``on_call``."""

    def __init__(
        self, watch_all_calls: Callable[[], bool], fail_on_error: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._watch_all_calls = watch_all_calls
        self._fail_on_error = fail_on_error
        self._pending: dict[int, list[_PendingRead]] = {}
        """The pending reads, by the storage id of their target."""
        self._load_numbers = itertools.count()
        self._lock = threading.RLock()
        self._mode: _ReadBeforeUseMode | None = None
        self._original_read_data: Any = None
        self._is_reading = False
        self._has_ended = False
        skip_compilation(DeferredReads._on_profile.__code__, recursive=True)

    def __bool__(self) -> bool:
        return bool(self._pending)

    def install(self) -> None:
        """Patch ``FileSystemReader.read_data`` to defer reads, as soon as its module is imported."""

        def patch(module: ModuleType) -> None:
            if not self._has_ended:
                self._original_read_data = module.FileSystemReader.read_data
                patches.wrap(table.DEFERRED_READS, module.FileSystemReader, "read_data", self._wrap_read_data)

        when_imported("torch.distributed.checkpoint.filesystem", patch, "the program's own checkpoint is read in full")

    def _wrap_read_data(self, original: Callable[..., object]) -> Callable[..., object]:
        def read_data(reader: FileSystemReader, plan: LoadPlan, planner: LoadPlanner) -> object:
            if getattr(reader, "use_collectives", True):
                save_id = _save_id(getattr(planner, "metadata", None))
            else:
                save_id = None
            if save_id is None or not self._can_defer(planner):
                return original(reader, plan, planner)

            load = _Load(next(self._load_numbers), copy.copy(reader), plan, save_id, _metadata_version(reader))
            immediate = []
            deferred = []
            for item in plan.items:
                target = planner.resolve_tensor(item) if item.type.name == "TENSOR" else None
                if target is not None and _should_defer(target, item):
                    # Use ``.data``, because a deferred read must not increment the tensor's version counter.
                    deferred.append(_PendingRead(load, item, target.data))
                else:
                    immediate.append(item)

            tensor_items = [item for item in plan.items if item.type.name == "TENSOR"]
            if sum(read.target.nbytes for read in deferred) < MIN_MEAN_BYTES * len(tensor_items):
                return original(reader, plan, planner)
            if not deferred or not self._watch_all_calls():  # asked last, because it slows the rest of the setup
                return original(reader, plan, planner)

            future = original(reader, dataclasses.replace(plan, items=immediate), planner)
            with self._lock:
                for read in deferred:
                    self._pending.setdefault(_storage_id(read.target), []).append(read)
            self._install_guards()
            return future

        return read_data

    def _can_defer(self, planner: LoadPlanner) -> bool:
        """Return whether the planner loads in place, and every later use of a tensor can be detected."""
        from torch.distributed.checkpoint import DefaultLoadPlanner

        has_default_commit = getattr(planner.commit_tensor, "__func__", None) is DefaultLoadPlanner.commit_tensor
        expected_modes = 0 if self._mode is None else 1
        has_other_modes = torch._C._len_torch_dispatch_stack() > expected_modes

        if not training_thread.is_current() or has_other_modes or profile_hook.has_native_profiler():
            return False
        return has_default_commit and not self._has_ended and not _has_program_thread()

    # -- detecting uses ------------------------------------------------------------------------------------------------

    def _install_guards(self) -> None:
        """Start intercepting operators, C calls and raw memory accesses, if reads are pending."""
        if self._pending and self._mode is None:
            self._mode = _ReadBeforeUseMode(self._read_before_use)
            os.register_at_fork(after_in_child=self._after_fork)
            # Push the mode directly, because ``with`` blocks would have to exit in nesting order.
            torch._C._push_on_torch_dispatch_stack(self._mode)
            profile_hook.add(self._on_profile)
            for name in _RAW_MEMORY_METHODS:
                patches.wrap(table.DEFERRED_MEMORY_ACCESS, torch.Tensor, name, self._wrap_raw_access)

    def _wrap_raw_access(self, original: Callable[..., object]) -> Callable[..., object]:
        def call(tensor: torch.Tensor, *args: object, **kwargs: object) -> object:
            if not module_of(sys._getframe(1)).startswith(_ADDRESS_ONLY_MODULES):
                self._read_before_use([tensor])
            return original(tensor, *args, **kwargs)

        return call

    def _read_before_use(self, tensors: Iterable[torch.Tensor]) -> None:
        with self._lock:
            if self._pending and not self._is_reading:
                storages = {_storage_id(plain) for tensor in tensors for plain in _plain_tensors(tensor)}
                self._read(storages & self._pending.keys())

    def on_call(self, frame: FrameType) -> None:
        """Perform all pending reads if a Python call runs code whose operators cannot be intercepted."""
        if self._mode is not None and _bypasses_dispatch_mode(frame):
            self.read_all()

    def on_c_call(self, function: object) -> None:
        """Perform all pending reads if a C function belongs to a torch extension."""
        if self._mode is not None and _is_torch_extension(getattr(function, "__module__", None)):
            self.read_all()

    def _on_profile(self, _: FrameType, event: str, function: object) -> None:
        if event == "c_call":
            self.on_c_call(function)

    # -- reading -------------------------------------------------------------------------------------------------------

    def _read(self, storages: Iterable[int]) -> None:
        reads_by_load: dict[int, list[_PendingRead]] = defaultdict(list)
        selected = list(storages)
        for storage in selected:
            for read in self._pending[storage]:
                reads_by_load[read.load.number].append(read)

        self._is_reading = True
        try:
            for _, reads in sorted(reads_by_load.items()):
                with self._fail_on_error(), plain_tensor_ops():
                    self._read_from_checkpoint(reads)
        finally:
            self._is_reading = False

        for storage in selected:
            del self._pending[storage]

    def _read_from_checkpoint(self, reads: list[_PendingRead]) -> None:
        """Perform reads that belong to one load. Raise ``ResumeError`` if the checkpoint has been replaced."""
        load = reads[0].load
        reader = load.reader
        if _metadata_version(reader) != load.metadata_version:
            save_id = _save_id(reader.read_metadata())
            if save_id != load.save_id:
                raise ResumeError(
                    f"the checkpoint {reader.path} was replaced while the program was loading it: found save id"
                    f" {save_id}, expected {load.save_id}"
                )

        targets = {id(read.item): read.target for read in reads}
        planner = SimpleNamespace(resolve_tensor=lambda item: targets[id(item)], commit_tensor=lambda *_: None)
        plan = dataclasses.replace(load.plan, items=[read.item for read in reads])
        self._original_read_data(reader, plan, planner).wait()

    def read_all(self) -> None:
        """Perform all pending reads and remove the guards. Later loads are still deferred."""
        with self._lock:
            if self._is_reading:
                return
            self._read(self._pending)

        if self._mode is not None and training_thread.is_current():
            modes = [torch._C._pop_torch_dispatch_stack(None) for _ in range(torch._C._len_torch_dispatch_stack())]
            for mode in reversed(modes):
                if mode is not self._mode:
                    torch._C._push_on_torch_dispatch_stack(mode)
            if self._mode in modes:  # otherwise the program has temporarily disabled all modes
                self._mode = None
                patches.remove(table.DEFERRED_MEMORY_ACCESS)
                profile_hook.remove(self._on_profile)

    def read_all_except(self, tensors: Iterator[torch.Tensor]) -> None:
        """Perform all pending reads, except those into the storages of ``tensors``.

        The iterator is consumed only until all pending storages have been excluded.
        """
        with self._lock:
            to_read = set(self._pending)
            while to_read:
                tensor = next(tensors, None)
                if tensor is None:
                    break
                to_read -= set(map(_storage_id, _plain_tensors(tensor)))
            self._read(to_read)

    def before_overwrite(self, tensors: Iterable[torch.Tensor]) -> None:
        """Drop the pending reads into the plain tensors that the restore will overwrite, and perform the rest."""
        with self._lock:
            tensors_by_storage = defaultdict(list)
            if self._pending:
                for tensor in tensors:
                    tensors_by_storage[_storage_id(tensor)].append(tensor)

            for storage, reads in self._pending.items():
                restored = tensors_by_storage[storage]
                reads[:] = [read for read in reads if not any(_covers(tensor, read.target) for tensor in restored)]
            self._read(self._pending)

    def _after_fork(self) -> None:
        """Stop guarding in a forked child, such as a loader worker, if only CUDA tensors are pending.

        The child cannot use a device, so it needs the guards only for host memory.
        """
        self._lock = threading.RLock()
        if all(read.target.is_cuda for reads in self._pending.values() for read in reads):
            self._pending = {}
            self.end()

    def end(self) -> None:
        """Perform all pending reads, and stop deferring later loads."""
        self._has_ended = True
        self.read_all()
        patches.remove(table.DEFERRED_READS)


class _ReadBeforeUseMode(TorchDispatchMode):  # type: ignore[misc]
    """A dispatch mode that passes an operator's tensors to ``on_use`` if the operator needs their values."""

    supports_higher_order_operators = True

    def __init__(self, on_use: Callable[[Iterable[torch.Tensor]], None]) -> None:
        super().__init__()
        self._on_use = on_use

    def __torch_dispatch__(
        self, func: torch._ops.OpOverload, types: object, args: Any = (), kwargs: Any = None
    ) -> object:
        """Report the tensors whose values an operator needs, then run the operator.

        Args:
            func: The operator.
            types: The tensor subclasses among the arguments. Unused.
            args: The operator's positional arguments.
            kwargs: The operator's keyword arguments, or None.
        """
        name = func.name().partition(".")[0]
        is_view = name in _VIEW_OPS and not _is_wrapper(args[0])
        is_self_copy = name == "aten::copy_" and _is_self_copy(*args[:2])
        if not (is_view or is_self_copy or name in _METADATA_OPS):
            self._on_use(leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor))
        return func(*args, **(kwargs or {}))


def _metadata_version(reader: FileSystemReader) -> object:
    """Return a token that changes with the checkpoint's metadata file, which may be too large to reread per tensor."""
    try:
        path = reader.fs.concat_path(reader.path, ".metadata")
        if (remote := getattr(reader.fs, "fs", None)) is not None:  # an fsspec file system
            remote.invalidate_cache(path)
            return remote.ukey(path)
        status = os.stat(path)  # noqa: PTH116
    except Exception as error:  # a unique token forces the metadata to be reread
        reraise_if_from_signal(error)
        return object()
    return status.st_ino, status.st_mtime_ns, status.st_size


def _should_defer(target: torch.Tensor, item: ReadItem) -> bool:
    """Return whether an item's target is a large, plain tensor whose read can be deferred.

    A shape mismatch is left to the reader, which reports it. Storages that NumPy shares are excluded; they are
    recognized by not being resizable.
    """
    if type(target) not in (torch.Tensor, torch.nn.Parameter) or target.layout is not torch.strided:
        return False
    if not (target.is_cpu or target.is_cuda) or not target.untyped_storage().resizable():
        return False
    return bool(target.shape == item.lengths and target.nbytes > MAX_EAGER_BYTES)


def _is_wrapper(tensor: torch.Tensor) -> bool:
    return type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__


def _plain_tensors(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the plain tensors that hold a tensor's memory, such as the local shard of a DTensor."""
    if not _is_wrapper(tensor):
        return [tensor] if torch._C._has_storage(tensor) else []

    if hasattr(tensor, "__tensor_flatten__"):
        names = tensor.__tensor_flatten__()[0]
    else:
        names = vars(tensor)
    inner = pytree.tree_leaves([getattr(tensor, name) for name in names])
    return [part for leaf in inner if isinstance(leaf, torch.Tensor) for part in _plain_tensors(leaf)]


def _storage_id(tensor: torch.Tensor) -> int:
    return int(torch._C._storage_id(tensor))


def _memory_layouts(tensor: torch.Tensor) -> list[tuple[object, ...]]:
    return [
        (_storage_id(part), part.storage_offset(), part.shape, part.stride(), part.dtype)
        for part in _plain_tensors(tensor)
    ]


def _is_self_copy(target: torch.Tensor, source: object) -> bool:
    """Return whether a tensor is copied onto itself, as ``load_state_dict`` does after an in-place load."""
    if not isinstance(source, torch.Tensor) or getattr(target, "_spec", None) != getattr(source, "_spec", None):
        return False
    layouts = _memory_layouts(target)
    return layouts == _memory_layouts(source) and bool(layouts)


def _covers(whole: torch.Tensor, part: torch.Tensor) -> bool:
    """Return whether ``whole`` includes all memory of ``part``. Both tensors must share one storage."""

    def byte_range(tensor: torch.Tensor) -> tuple[int, int]:
        first = tensor.storage_offset()
        last = first + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        return first * tensor.element_size(), (last + 1) * tensor.element_size()

    whole_start, whole_end = byte_range(whole)
    part_start, part_end = byte_range(part)
    is_dense = whole_end - whole_start == whole.nbytes
    return is_dense and whole_start <= part_start and part_end <= whole_end


def _bypasses_dispatch_mode(frame: FrameType) -> bool:
    """Return whether a call runs code whose operators the dispatch mode may miss.

    Modules without parameters, such as data transforms, do not count.
    """
    name = frame.f_code.co_name
    if name in _THREAD_DISPATCH_NAMES:
        caller = frame
        while module_of(caller).startswith(_THREADING_MODULES) and caller.f_back is not None:
            caller = caller.f_back
        return caller is not frame and is_user_file(caller.f_code.co_filename)

    if not module_of(frame).startswith("torch."):
        return False
    if name != "_call_impl":
        return True
    module = frames.variables(frame)["self"]
    return next(module.parameters(), None) is not None


def _has_program_thread() -> bool:
    """Return whether another thread is in the program's own code."""
    top_frames = (top for ident, top in current_frames().items() if ident != threading.get_ident())
    files = (frame.f_code.co_filename for top in top_frames for frame, _ in traceback.walk_stack(top))
    return any(not file.startswith("<") and is_user_file(file) for file in files)


def _save_id(metadata: object) -> object:
    return getattr(getattr(metadata, "storage_meta", None), "save_id", None)


@functools.cache
def _is_torch_extension(module: str | None) -> bool:
    """Return whether the module of a C function links against libtorch without being part of torch."""
    if not module or module.partition(".")[0] == "torch":
        return False

    file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__")
    if not isinstance(file, str):  # built in, a submodule, or loaded by ``torch.utils.cpp_extension``
        is_known = module in sys.modules or "." in module
        if is_known:
            return _is_torch_extension(module.rpartition(".")[0])
        return True

    if not file.endswith(tuple(importlib.machinery.EXTENSION_SUFFIXES)):
        return False
    try:
        with Path(file).open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as data:
            return data.find(b"libtorch", 0, _LIBRARY_SCAN_BYTES) >= 0
    except OSError:
        return True
