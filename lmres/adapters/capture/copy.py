"""Copy a snapshot into a vault's memory while the program continues.

* The own part (random generators, buffers) may change at any moment, so it is copied at once. On a device, the copy
  is queued before the program's next work.
* The shared part (parameters, optimizer state) changes only in the optimizer step. A thread copies it during forward
  and backward, and ``before_step`` waits for the thread. Tensors on a device are copied through a separate stream, and
  only the device waits (``copy_cuda``).
* A program may change its parameters at unexpected moments, so each copy is checked. The version counters of all
  source tensors must be unchanged. A change through ``.data`` changes no counter, so values are compared too: a sample
  of them for each copy on the host, and all of them for the first copy, every 64th and one in each hour. A torn copy is
  reported and never used, and all later copies are made at once.
  Only the program's thread can check: torch raises a counter *after* a change.
* When the interpreter ends, it waits for the thread, since a thread that is stopped inside torch aborts the process.

The thread also checks in the copy whether the parameters, and the rest of the shared part, are finite. If a replica on
this host stores the shared part, that part is only read, for these checks and its ``checksum``.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from operator import is_
from typing import TypeAlias

import torch

from lmres.adapters.capture import checksum
from lmres.adapters.capture.copy_cuda import DeviceChecks, DeviceCopy
from lmres.adapters.capture.fingerprint import sample_of, spread
from lmres.adapters.capture.layout import Layout
from lmres.adapters.capture.pins import Pins, Place, place_of
from lmres.adapters.capture.state import CollectedState, Duties, Item, ItemCopy
from lmres.adapters.capture.tensors import bits, is_finite, quiet
from lmres.adapters.runtime import graphs
from lmres.errors import CaptureError

FULL_CHECK_EVERY = 64
FULL_CHECK_S = 3600.0
MAX_MEMORIES = 8
"""Of so many memories the tensors are kept."""
MAX_MASK_BYTES = 16 << 20
"""Larger masked parameters are not duplicated, since the program may need the memory."""
MAX_VECTOR_BYTES = 64 << 10
"""Biases and other vectors up to this size are compared completely in each copy on the host. Programs mask or clamp
single elements of them through ``.data``, which a sample would miss."""
UNTRACKED = "changed during the copy, in a way that torch does not track (such as '.data'), before the optimizer step"
_Views: TypeAlias = dict[Place, tuple[object, list[torch.Tensor]]]


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyResult:
    """The result of a copy.

    Attributes:
        torn: Why the snapshot must not be used; empty if it is valid.
        finite: All parameters are finite.
        all_finite: The optimizer state is finite too.
        blocking_ms: How long the program has waited.
        beside_s: The processor time of the copying thread.
        checksum: Of the shared part, if it was requested.
    """

    torn: str
    finite: bool
    all_finite: bool
    blocking_ms: float
    beside_s: float = 0.0
    checksum: str = ""


class Copier:
    """Copies snapshots, one after the other. ``blocking``: copy everything at once, nothing in the background."""

    def __init__(self, *, blocking: bool = False) -> None:
        self.blocking = blocking
        self._copies = 0
        self._checked_s = 0.0
        self._views: _Views = {}
        # One for each device. The class is looked up late, because a program may replace it after this.
        self._stream = functools.cache(lambda device: torch.cuda.Stream(device))  # noqa: PLW0108
        self._pins: Pins | None = None
        self._kept: Sequence[memoryview] = ()
        self._pending: PendingCopy | None = None
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="lmres-capture")

    def start(
        self,
        collected: CollectedState,
        layout: Layout,
        *,
        shared: memoryview,
        own: memoryview,
        stores_shared: bool = True,
        wants_checksum: bool = False,
    ) -> PendingCopy:
        """Start to copy a state into two buffers of at least the layout's lengths. Raises CaptureError.

        The previous copy must be finished. Without ``stores_shared`` a replica stores that part: it is only checked,
        and ``shared`` is not used. ``wants_checksum``: compute its checksum also if it is stored.
        """
        start_s = time.perf_counter()
        if self._pending is not None and not self._pending.finished:
            raise CaptureError("the previous snapshot copy is not finished")
        if (stores_shared and len(shared) < layout.shared_bytes) or len(own) < layout.own_bytes:
            raise CaptureError(
                f"the snapshot buffers are too small: they have {len(shared)} and {len(own)} bytes, but the state needs"
                f" {layout.shared_bytes} and {layout.own_bytes}"
            )

        is_check_due = self._copies % FULL_CHECK_EVERY == 0 or start_s >= self._checked_s + FULL_CHECK_S
        full_check = is_check_due and not self.blocking
        self._copies += 1
        if is_check_due:
            self._checked_s = start_s
        options = Duties(
            stores_shared=stores_shared, checksum=wants_checksum or not stores_shared, full_check=full_check
        )

        try:
            with quiet():
                pending = self._begin(collected, layout, shared, own, options)
                self._pending = pending
                pending.launch()
        except (RuntimeError, TypeError, ValueError, BufferError, MemoryError) as error:
            raise CaptureError(f"the state could not be copied: {error}") from error
        pending.blocking_s = time.perf_counter() - start_s
        return pending

    def _begin(
        self, collected: CollectedState, layout: Layout, shared: memoryview, own: memoryview, duties: Duties
    ) -> PendingCopy:
        """Copy what may change at any moment, and return the rest of the work."""
        own[: len(layout.header)] = layout.header
        own_views = self._views_of(own, collected.own, layout.own_offsets)

        items = tuple(map(_steady, collected.shared))
        offsets = layout.shared_offsets
        if duties.stores_shared:
            views = self._views_of(shared, items, offsets)
        else:
            views = [item.tensor for item in items]

        order: Sequence[int] = range(len(items))
        if duties.checksum:
            order = sorted(order, key=offsets.__getitem__)
        deferred = ((items[index], views[index]) for index in order if not items[index].is_fleeting)
        deferred_on_host, deferred_by_device = _by_device(deferred)

        volatile = [(item, view) for item, view in zip(items, views, strict=True) if item.is_fleeting]
        immediate_on_host, immediate_by_device = _by_device([*zip(collected.own, own_views, strict=True), *volatile])
        if volatile:
            items = tuple(item for item in items if not item.is_fleeting)

        pins = {device: self._pinned(device, own, shared) for device in deferred_by_device | immediate_by_device}
        device_copies = [
            DeviceCopy(
                self._stream(device),
                pins[device],
                own=immediate_by_device.get(device, ()),
                shared=deferred_by_device.get(device, ()),
                duties=duties,
            )
            for device in pins
        ]
        _copy([view for _, view in immediate_on_host], [item.tensor for item, _ in immediate_on_host])
        return PendingCopy(self, items, deferred_on_host, device_copies, duties)

    def prepare_for(self, collected: CollectedState) -> None:
        """Note whether the state is on a device. If so, ``keep`` pins memories before their first copy."""
        for item in (*collected.shared, *collected.own):
            if item.tensor.is_cuda:
                self._pinned(item.tensor.device)
                return

    def _pinned(self, device: torch.device, *memories: memoryview) -> Pins:
        if self._pins is None:
            self._pins = Pins(device)
            self._kept = ()
            graphs.before.append(self._wait_for_threads)
        self._pins.add(memories)
        return self._pins

    def keeps(self, memories: Sequence[memoryview]) -> bool:
        """Return whether ``keep`` has nothing to do."""
        return len(memories) == len(self._kept) and all(map(is_, memories, self._kept))

    def keep(self, memories: Sequence[memoryview]) -> None:
        """Note that these are all memories that later copies will use: pin them now, and release the others. No copy
        may be in progress."""
        self._kept = memories
        regions = [place_of(buffer) for buffer in memories if buffer.nbytes]
        self._views = {region: views for region, views in self._views.items() if region in regions}
        if self._pins is not None:
            self._pins.keep(regions)
            self._pins.add(memories)

    def _wait_for_threads(self) -> None:
        if self._pending is not None:
            self._pending.join()
        self.thread.submit(int).result()
        if self._pins is not None:
            self._pins.wait()

    def _views_of(self, memory: memoryview, items: Sequence[Item], offsets: Sequence[int]) -> list[torch.Tensor]:
        """Return a tensor over the memory for each item. They are kept, since there are few memories, and creating them
        takes longer than a small copy."""
        if not memory.nbytes:
            return [torch.empty_like(item.tensor) for item in items]

        flat = torch.frombuffer(memory, dtype=torch.uint8)
        region = (flat.data_ptr(), flat.numel())
        cached = self._views.get(region)
        tensors = [item.tensor for item in items]
        specs = [
            (offset, tensor.dtype, tensor.shape, tensor.device) for offset, tensor in zip(offsets, tensors, strict=True)
        ]
        if cached is not None:
            cached_specs, cached_views = cached
            if cached_specs == specs:
                return cached_views

        by_dtype: dict[torch.dtype, torch.Tensor] = {}
        views = []
        for tensor, offset in zip(tensors, offsets, strict=True):
            dtype = tensor.dtype
            size = tensor.element_size()
            if dtype not in by_dtype:
                by_dtype[dtype] = flat[: flat.numel() // size * size].view(dtype)
            views.append(by_dtype[dtype].as_strided(tensor.shape, contiguous(tensor.shape), offset // size))

        if cached is None and len(self._views) >= MAX_MEMORIES:
            oldest = next(iter(self._views))
            del self._views[oldest]
        self._views[region] = (specs, views)
        return views

    def abandon(self) -> None:
        """Let an unfinished copy end in the background. Until it has, ``start`` refuses another."""
        if self._pending is not None and not self._pending.finished:
            self.thread.submit(self._pending.let_go)

    def forget(self) -> None:
        """Drop all references to the memories, which is needed before they can be unmapped."""
        self.forget_soon()
        self._wait_for_threads()

    def forget_soon(self) -> None:
        """Let the threads drop all references to the memories, as soon as they have ended their copies."""
        pending = self._pending
        self._pending = None
        self._views = {}
        self._kept = ()

        released = None
        if pending is not None:
            released = self.thread.submit(pending.let_go)
        if self._pins is not None:
            self._pins.keep((), after=released)


def _steady(item: Item) -> Item:
    """Return a masked parameter as a duplicate. Programs renew masks through ``.data``, which would race with the copy
    unnoticed, and make the snapshots of equal replicas differ."""
    if item.is_mask and item.tensor.nbytes <= MAX_MASK_BYTES:
        return replace(item, tensor=item.tensor.detach().clone())
    return item


def _by_device(copies: Iterable[ItemCopy]) -> tuple[list[ItemCopy], dict[torch.device, list[ItemCopy]]]:
    """Return the copies from the host, and those from each device."""
    host_copies: list[ItemCopy] = []
    device_copies: dict[torch.device, list[ItemCopy]] = {}
    for item, view in copies:
        source = item.parts[0] if item.parts else item.tensor
        if source.is_cuda:
            device_copies.setdefault(source.device, []).append((item, view))
        else:
            host_copies.append((item, view))
    return host_copies, device_copies


def contiguous(shape: Sequence[int]) -> tuple[int, ...]:
    strides = []
    stride = 1
    for size in reversed(shape):
        strides.append(stride)
        stride *= max(size, 1)
    return tuple(reversed(strides))


def _copy(into: list[torch.Tensor], tensors: list[torch.Tensor]) -> None:
    if into:
        torch._foreach_copy_(into, tensors)


@dataclass(eq=False)
class PendingCopy:
    """A copy in progress. Call ``before_step`` before the parameters may change, and then ``finish``."""

    _copier: Copier
    _items: Sequence[Item]
    _here: list[ItemCopy]
    _devices: list[DeviceCopy]
    _duties: Duties

    def __post_init__(self) -> None:
        self._checksum = ""
        self._sample: list[torch.Tensor] = []
        self._values_at_start: object = None
        self._versions = _versions([item.tensor for item in self._items])
        self._thread: Future[None] | None = None
        self._hurry = threading.Event()
        self._error: BaseException | None = None
        self._finite = True
        self._all_finite = True
        self._torn: str | None = None
        self.blocking_s = 0.0
        self._beside_s = 0.0
        self.finished = False

    def launch(self) -> None:
        blocking = self._copier.blocking
        if blocking:
            self._copy_here()
        else:
            parameters = [item.tensor for item, _ in self._here if item.parameter and item.tensor.numel()]
            self._sample = [bits(sample_of(tensor)) for tensor in spread(parameters)]
            self._values_at_start = self._read_values()
        self._thread = self._copier.thread.submit(self._run, copies=not blocking)
        if blocking:
            self.before_step()

    def _read_values(self) -> object:
        """Return something that changes with the sources on the host. It is read before the thread starts, because a
        comparison with the copy would miss a change that has come before the thread."""
        if self._duties.full_check:
            return checksum.on_host([item.tensor for item, _ in self._here])
        parameters = (item.tensor for item, _ in self._here if item.parameter)
        vectors = [tensor for tensor in parameters if tensor.dim() == 1 and tensor.nbytes <= MAX_VECTOR_BYTES]
        return checksum.on_host(vectors), [sample.tolist() for sample in self._sample]

    def _copy_here(self) -> None:
        if self._duties.stores_shared:
            _copy([view for _, view in self._here], [item.tensor for item, _ in self._here])

    def _run(self, *, copies: bool) -> None:
        """Copy in the thread. ``copies``: also the tensors that are not on a device."""
        start_s = time.thread_time()
        with quiet():
            for device in self._devices:
                device.queue(self._hurry)
            if copies:
                self._copy_here()
            if self._duties.checksum:
                self._checksum = checksum.on_host([view for _, view in self._here])
            self._finite = all(is_finite(view) for item, view in self._here if item.parameter)
            self._all_finite = self._finite and all(is_finite(view) for item, view in self._here if not item.parameter)
        self._beside_s = time.thread_time() - start_s

    @property
    def done(self) -> bool:
        """Return whether ``finish`` would return without waiting."""
        if self._thread is not None and not self._thread.done():
            return False
        return all(device.done for device in self._devices)

    @property
    def can_finish_early(self) -> bool:
        """Return whether it is ``done``, and need not stay open until the step. One from the host stays open, so that a
        resume has a step to repeat: only there do equal weights prove it."""
        if not self._devices and not self._copier.blocking:
            return False
        return not self._duties.full_check and self.done

    def before_step(self) -> None:
        """Check the copy, and return when the parameters may change. On CUDA the stream waits, not this thread."""
        if self._torn is not None:
            return

        start_s = time.perf_counter()
        self.join()
        try:
            with quiet():
                for device in self._devices:
                    device.hold_back()
                self._torn = self._check()
        except RuntimeError as error:
            self._error = error
            self._torn = str(error)

        self._items = ()  # the step may replace these tensors, and need their memory
        self._sample = []
        self.blocking_s += time.perf_counter() - start_s

    def finish(self) -> CopyResult:
        """Wait for the end. After a torn copy, the copier copies everything at once. Raises CaptureError."""
        self.before_step()
        checks: list[DeviceChecks] = []
        try:
            with quiet():
                checks = [device.finish() for device in self._devices]
        except RuntimeError as error:
            self._error = self._error or error
        self.let_go()
        if self._error is not None:
            raise CaptureError(f"the state could not be copied: {self._error}") from self._error

        torn_reason = self._torn or ""
        if not torn_reason and not all(check.same for check in checks):
            torn_reason = f"a tensor on a device {UNTRACKED}"
        if torn_reason:
            self._copier.blocking = True

        finite = self._finite and all(check.parameters_finite for check in checks)
        checksums = [part for check in checks for part in check.checksums]
        return CopyResult(
            torn=torn_reason,
            finite=finite,
            all_finite=finite and self._all_finite and all(check.others_finite for check in checks),
            blocking_ms=self.blocking_s * 1000 + sum(check.waited_ms for check in checks),
            beside_s=self._beside_s,
            checksum=checksum.text(self._checksum, checksums) if self._duties.checksum else "",
        )

    def let_go(self) -> None:
        """Wait for the thread and the devices, and drop all references to the tensors."""
        self.join()
        self.finished = True
        devices = self._devices
        self._devices = []
        self._items = ()
        self._here = []
        self._sample = []

        try:
            for device in devices:
                device.wait()
        except RuntimeError as error:  # the device has failed, and so writes no more
            self._error = self._error or error

    def join(self) -> None:
        """Wait for the thread, which no longer waits for a device."""
        self._hurry.set()
        if self._thread is not None:
            self._error = self._error or self._thread.exception()

    def _check(self) -> str:
        versions = _versions([item.tensor for item in self._items])
        if versions != self._versions:
            changed = next(index for index, version in enumerate(versions) if version != self._versions[index])
            return f"'{self._items[changed].name}' changed during the copy, before the optimizer step"
        if self._values_at_start is not None and self._read_values() != self._values_at_start:
            return f"a tensor {UNTRACKED}"

        if self._duties.full_check and self._error is None:  # a change may have been undone again
            if not self._duties.stores_shared:
                if self._checksum == self._values_at_start:
                    return ""
                return f"a tensor {UNTRACKED}"
            for item, view in self._here:
                if not torch.equal(bits(item.tensor), bits(view)):
                    return f"'{item.name}' {UNTRACKED}"
        return ""


def _versions(tensors: Sequence[torch.Tensor]) -> list[object]:
    """Return what changes with each tensor. On a device that includes the address: the memory may have been freed."""
    try:
        return [(tensor._version, tensor.data_ptr()) if tensor.is_cuda else tensor._version for tensor in tensors]
    except RuntimeError:  # tensors of inference mode have no version counter
        return [-1 if tensor.is_inference() else tensor._version for tensor in tensors]
