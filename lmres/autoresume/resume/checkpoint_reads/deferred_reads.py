"""Defer reading the tensors of a user checkpoint, because the restore will overwrite most of them.

The ``torch.distributed.checkpoint`` reader loads only small tensors and non-tensor objects immediately. For every other
item, only the destination tensor is recorded. The program must not notice this, so a deferred tensor is read:

- before a torch operator, or a method such as ``numpy``, reads or modifies it. ``copy_`` and ``cat`` only pass the read
  on to their result (see ``pending_reads``);
- together with all others, before the program saves a checkpoint or runs code whose operators cannot be intercepted: a
  module or compiled function (whose kernels bypass the dispatcher), a user thread, or a C++ extension;
- at the end of the setup, unless it belongs to a model or an optimizer of the snapshot;
- before the restore copies the snapshot, unless the restore overwrites the tensor completely;
- when the program continues without a restore.

The planner commits a deferred tensor at once, under the same guards as the program. Any planner therefore works.

``torch.load`` and safetensors are not deferred. They return new tensors, which the program copies immediately.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import gc
import importlib.machinery
import math
import mmap
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, Any

import torch
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.interpose import patches, table, training_thread
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime.call_stack import is_user_file, module_of
from lmres.adapters.variables import frames
from lmres.autoresume.interpose import profile_hook
from lmres.autoresume.resume.checkpoint_reads.pending_reads import (
    Load,
    PendingReads,
    Region,
    metadata_version,
    save_id_of,
    storage_id,
)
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
_VIEW_OPS = (
    *("aten::view", "aten::slice", "aten::select", "aten::split", "aten::split_with_sizes", "aten::unbind"),
    *("aten::squeeze", "aten::unsqueeze", "aten::t", "aten::transpose", "aten::permute", "aten::new_zeros"),
)
"""Operators that do not need a plain tensor's values, but for which a DTensor may send its shard."""
_THREAD_DISPATCH_NAMES = frozenset({"start", "submit", "_check_running"})
"""The functions that start a thread, or submit work to an executor or a pool."""
_LIBRARY_SCAN_BYTES = 16 << 20
"""How much of a shared object is searched for ``libtorch``. Its dependencies are listed near the beginning."""
_THREADING_MODULES = ("threading", "concurrent.futures", "multiprocessing.pool")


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
        self._pending = PendingReads(self._perform)
        self._lock = threading.RLock()
        self._mode: _ReadBeforeUseMode | None = None
        self._is_reading = False
        self._has_ended = False
        skip_compilation(DeferredReads._on_profile.__code__, recursive=True)

    def __bool__(self) -> bool:
        return bool(self._pending)

    def install(self) -> None:
        """Patch ``FileSystemReader.read_data`` to defer reads, as soon as its module is imported."""

        def patch(module: ModuleType) -> None:
            if not self._has_ended:
                patches.wrap(table.DEFERRED_READS, module.FileSystemReader, "read_data", self._wrap_read_data)

        when_imported("torch.distributed.checkpoint.filesystem", patch, "the program's own checkpoint is read in full")

    def _wrap_read_data(self, original: Callable[..., object]) -> Callable[..., object]:
        def read_data(reader: FileSystemReader, plan: LoadPlan, planner: LoadPlanner) -> object:
            metadata = getattr(planner, "metadata", None)
            save_id = save_id_of(metadata) if getattr(reader, "use_collectives", True) else None
            if save_id is None or not self._can_defer():
                return original(reader, plan, planner)

            sizes = [_tensor_bytes(item, metadata) for item in plan.items]
            large_bytes = sum(size for size in sizes if size > MAX_EAGER_BYTES)
            tensor_count = sum(item.type.name == "TENSOR" for item in plan.items)
            if not large_bytes or large_bytes < MIN_MEAN_BYTES * tensor_count:
                return original(reader, plan, planner)
            if not self._watch_all_calls():  # asked last, because it slows the rest of the setup
                return original(reader, plan, planner)

            small = [item for item, size in zip(plan.items, sizes, strict=True) if size <= MAX_EAGER_BYTES]
            future = original(reader, dataclasses.replace(plan, items=small), planner)
            load = Load(original, copy.copy(reader), plan, save_id, metadata_version(reader))
            for item, size in zip(plan.items, sizes, strict=True):
                if size > MAX_EAGER_BYTES:
                    self._defer(load, item, planner)
            return future

        return read_data

    def _defer(self, load: Load, item: ReadItem, planner: LoadPlanner) -> None:
        """Defer the read of one item if possible. A planner may rely on one resolve and one commit for each item."""
        target = planner.resolve_tensor(item)
        # A shape mismatch is left to the reader, which reports it.
        if _can_stay_unread(target) and target.shape == item.lengths:
            with self._lock:
                self._pending.add(load, item, target)
            self._install_guards()
            planner.commit_tensor(item, target.detach())
        else:
            load.read([item], lambda _: target, planner.commit_tensor)

    def _can_defer(self) -> bool:
        """Return whether every later use of a tensor can be detected."""
        expected_modes = 0 if self._mode is None else 1
        has_other_modes = torch._C._len_torch_dispatch_stack() > expected_modes

        if not training_thread.is_current() or has_other_modes or profile_hook.has_native_profiler():
            return False
        return not self._has_ended and not _has_program_thread()

    # -- detecting uses ------------------------------------------------------------------------------------------------

    def _install_guards(self) -> None:
        """Start intercepting operators, C calls and raw memory accesses."""
        if self._mode is None:
            self._mode = _ReadBeforeUseMode(self._run_operator)
            os.register_at_fork(after_in_child=self._after_fork)
            # Push the mode directly, because ``with`` blocks would have to exit in nesting order.
            torch._C._push_on_torch_dispatch_stack(self._mode)
            profile_hook.add(self._on_profile)
            for name in _RAW_MEMORY_METHODS:
                patches.wrap(table.DEFERRED_MEMORY_ACCESS, torch.Tensor, name, self._wrap_raw_access)

    def _wrap_raw_access(self, original: Callable[..., object]) -> Callable[..., object]:
        def call(tensor: torch.Tensor, *args: object, **kwargs: object) -> object:
            if not module_of(sys._getframe(1)).startswith(_ADDRESS_ONLY_MODULES):
                with self._lock:
                    if not self._is_reading:
                        self._pending.read_storages(map(storage_id, _plain_tensors(tensor)))
            return original(tensor, *args, **kwargs)

        return call

    def _run_operator(self, func: torch._ops.OpOverload, args: Any, kwargs: Any) -> object:
        """Run an operator, after reading the tensors whose values it needs."""
        with self._lock:
            if not self._is_reading and _needs_values(func, args):
                if func is torch.ops.aten.copy_.default and _is_plain_copy(*args, **kwargs):
                    return self._copy(*args[:2])
                if func is torch.ops.aten.cat.default and _is_plain_cat(args[0]):
                    return self._cat(*args, **kwargs)
                tensors = (leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor))
                self._pending.read_tensors(plain for tensor in tensors for plain in _plain_tensors(tensor))
        return func(*args, **kwargs)

    def _copy(self, destination: torch.Tensor, source: torch.Tensor) -> object:
        self._pending.prepare_copy(source, is_destination_contiguous=destination.is_contiguous())
        self._pending.overwrite([destination])
        result = torch.ops.aten.copy_.default(destination, source)
        self._pending.forward(source, destination)
        return result

    def _cat(self, tensors: Sequence[torch.Tensor], dim: int = 0) -> object:
        is_flat = dim in (0, -tensors[0].dim()) and all(
            tensor.is_contiguous() and tensor.dim() < 4 for tensor in tensors
        )
        for tensor in tensors:  # a result with more dimensions may be in a channels-last format
            self._pending.prepare_copy(tensor, is_destination_contiguous=is_flat)
        result = torch.ops.aten.cat.default(tensors, dim)
        for source, part in zip(tensors, result.split([tensor.size(dim) for tensor in tensors], dim), strict=True):
            self._pending.forward(source, part)
        return result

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

    def _perform(self, read: Callable[[], None]) -> None:
        self._is_reading = True
        try:
            with self._fail_on_error(), plain_tensor_ops():
                read()
        finally:
            self._is_reading = False

    def read_all(self) -> None:
        """Perform all pending reads and remove the guards. Later loads are still deferred."""
        with self._lock:
            if self._is_reading:
                return
            self._pending.read_storages(self._pending.storage_ids())
        self._remove_guards()

    def suspend(self) -> None:
        """Let the program use the unread tensors as the setup has initialized them, and stop deferring later loads."""
        self._has_ended = True
        self._remove_guards()

    def _remove_guards(self) -> None:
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
            to_read = self._storages_except(tensors)
            if to_read:
                gc.collect()  # the temporary tensors of a load may be garbage
            self._pending.read_storages(to_read)

    def is_limited_to(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Return whether all pending reads are into the storages of ``tensors``."""
        with self._lock:
            return not self._storages_except(iter(tensors))

    def _storages_except(self, tensors: Iterator[torch.Tensor]) -> set[int]:
        remaining = self._pending.storage_ids()
        while remaining and (tensor := next(tensors, None)) is not None:
            remaining -= set(map(storage_id, _plain_tensors(tensor)))
        return remaining

    def is_unread(self, tensor: torch.Tensor) -> bool:
        with self._lock:
            return any(map(self._pending.is_unread, _plain_tensors(tensor)))

    def before_overwrite(self, tensors: Iterable[torch.Tensor]) -> None:
        """Drop the pending reads into the plain tensors that the restore will overwrite, and perform the rest."""
        with self._lock:
            if self._pending:
                self._pending.overwrite(tensors)
                self._pending.read_storages(self._pending.storage_ids())

    def _after_fork(self) -> None:
        """Stop guarding in a forked child, such as a loader worker, if only CUDA tensors are pending.

        The child cannot use a device, so it needs the guards only for host memory.
        """
        self._lock = threading.RLock()
        if self._pending.is_all_on_device():
            self._pending.clear()
            self.end()

    def end(self) -> None:
        """Perform all pending reads, and stop deferring later loads."""
        self._has_ended = True
        self.read_all()
        patches.remove(table.DEFERRED_READS)


class _ReadBeforeUseMode(TorchDispatchMode):  # type: ignore[misc]
    """A dispatch mode that lets ``run`` execute each operator."""

    supports_higher_order_operators = True

    def __init__(self, run: Callable[[torch._ops.OpOverload, Any, Any], object]) -> None:
        super().__init__()
        self._run = run

    def __torch_dispatch__(
        self, func: torch._ops.OpOverload, types: object, args: Any = (), kwargs: Any = None
    ) -> object:
        """Run an operator.

        Args:
            func: The operator.
            types: The tensor subclasses among the arguments. Unused.
            args: The operator's positional arguments.
            kwargs: The operator's keyword arguments, or None.
        """
        return self._run(func, args, kwargs or {})


def _needs_values(func: torch._ops.OpOverload, args: Any) -> bool:
    name = func.name().partition(".")[0]
    is_view = name in _VIEW_OPS and not _is_wrapper(args[0])
    is_self_copy = name == "aten::copy_" and _is_self_copy(*args[:2])
    return not (is_view or is_self_copy or name in _METADATA_OPS)


def _tensor_bytes(item: ReadItem, metadata: Any) -> int:
    """Return the size of an item in the checkpoint, or 0 if it is no tensor."""
    stored = metadata.state_dict_metadata.get(item.storage_index.fqn)
    if item.type.name != "TENSOR" or not hasattr(stored, "properties"):
        return 0
    return int(math.prod(item.lengths) * stored.properties.dtype.itemsize)


def _can_stay_unread(tensor: object) -> bool:
    """Return whether a value is a plain tensor, all of whose uses can be detected.

    Storages that NumPy shares are excluded; they are recognized by not being resizable.
    """
    if not isinstance(tensor, torch.Tensor) or type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        return False
    if tensor.layout is not torch.strided or tensor.is_nested or tensor.is_quantized:
        return False
    if tensor.is_conj() or tensor.is_neg():
        return False
    return bool((tensor.is_cpu or tensor.is_cuda) and tensor.untyped_storage().resizable())


def _is_plain_copy(destination: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> bool:
    """Return whether ``copy_`` only moves bytes into another storage, and has finished with them when it returns."""
    if non_blocking or not (_can_stay_unread(destination) and _can_stay_unread(source)):
        return False
    is_same_type = (destination.shape, destination.dtype) == (source.shape, source.dtype)
    return is_same_type and storage_id(destination) != storage_id(source)


def _is_plain_cat(tensors: Sequence[torch.Tensor]) -> bool:
    """Return whether ``cat`` only moves bytes."""
    return all(map(_can_stay_unread, tensors)) and len({(tensor.dtype, tensor.dim()) for tensor in tensors}) == 1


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


def _memory_layouts(tensor: torch.Tensor) -> list[tuple[int, Region]]:
    return [(storage_id(part), Region.of(part)) for part in _plain_tensors(tensor)]


def _is_self_copy(target: torch.Tensor, source: object) -> bool:
    """Return whether a tensor is copied onto itself, as ``load_state_dict`` does after an in-place load."""
    if not isinstance(source, torch.Tensor) or getattr(target, "_spec", None) != getattr(source, "_spec", None):
        return False
    layouts = _memory_layouts(target)
    return layouts == _memory_layouts(source) and bool(layouts)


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
