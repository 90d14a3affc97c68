"""Copy the collected training state into a vault's buffers while the program keeps training.

* The rank-local part (RNG states, module buffers) may change at any time, so it is copied immediately. On a device,
  this copy is queued before the program's next kernel.
* The shared part (parameters, optimizer state) changes only in the optimizer step. A background thread copies it during
  the forward and backward passes, and ``PendingCopy.before_step`` waits for that thread. Device tensors are copied on a
  side stream, so that only the device waits (see ``copy_cuda``).
* A program may still modify its parameters during the copy, which makes the copy *torn*. Every copy therefore checks
  that the version counters of its sources are unchanged. Writes through ``.data`` bypass these counters, so values are
  compared too: a sample of the CPU tensors in every copy, and all values in a *full check*. A full check runs for the
  first copy, for every 64th, and once an hour. Only the training thread can run the checks, because torch increments a
  version counter *after* the write.
* A torn copy is reported and never used, and all later copies are blocking.
* At exit, the interpreter joins the background thread, because stopping a thread inside torch aborts the process.

The background thread also checks whether the copied parameters and the rest of the shared part are finite. If another
replica on this host stores the shared part, this rank only reads it, for these checks and for its checksum.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from operator import is_
from typing import TypeAlias, TypeVar

import torch

from lmres.adapters.capture import checksum
from lmres.adapters.capture.copy_cuda import DeviceChecks, DeviceCopy
from lmres.adapters.capture.executor import SerialExecutor
from lmres.adapters.capture.fingerprint import pick_evenly, strided_sample
from lmres.adapters.capture.layout import Layout
from lmres.adapters.capture.pinning import MemoryPinner, MemoryRegion, region_of
from lmres.adapters.capture.state import CollectedState, CopyOptions, ItemCopy, TensorItem
from lmres.adapters.capture.tensors import is_finite, plain_tensor_ops, view_as_bits
from lmres.adapters.runtime import cuda_graphs, nccl_errors
from lmres.errors import CaptureError

FULL_CHECK_EVERY = 64
FULL_CHECK_INTERVAL_S = 3600.0
MAX_CACHED_BUFFERS = 8
"""Maximum number of snapshot buffers whose tensor views are cached."""
MAX_MASK_BYTES = 16 << 20
"""Maximum size of a masked parameter that is cloned before a copy. Larger clones could exhaust the program's memory."""
MAX_VECTOR_BYTES = 64 << 10
"""Maximum size of a 1-D CPU parameter, such as a bias, that every copy compares in full.

Programs mask or clamp single elements of such parameters through ``.data``, which a sample would miss.
"""
UNTRACKED_CHANGE = (
    "changed during the copy, in a way that torch does not track (such as '.data'), before the optimizer step"
)
_ViewSpec: TypeAlias = tuple[int, torch.dtype, torch.Size, torch.device]
"""An item's byte offset in its buffer, and the dtype, shape and device of its tensor."""
_ViewCache: TypeAlias = dict[MemoryRegion, tuple[list[_ViewSpec], list[torch.Tensor]]]
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyResult:
    """The outcome and the cost of one snapshot copy.

    Attributes:
        torn_reason: Why the snapshot must not be used, or empty if it is valid.
        finite: Whether all parameters are finite.
        all_finite: Whether both the parameters and the optimizer state are finite.
        blocking_ms: How long the copy blocked the training thread and its CUDA streams.
        background_cpu_s: The CPU time of the background thread.
        checksum: The checksum of the shared part, or empty if it was not computed.
    """

    torn_reason: str
    finite: bool
    all_finite: bool
    blocking_ms: float
    background_cpu_s: float = 0.0
    checksum: str = ""


class Copier:
    """Copies collected training states into snapshot buffers, one at a time.

    Args:
        blocking: Complete each copy before training continues, instead of overlapping the two.
    """

    def __init__(self, *, blocking: bool = False) -> None:
        self.blocking = blocking
        self._copy_count = 0
        self._last_full_check_s = 0.0
        self._view_cache: _ViewCache = {}
        # One side stream per device. The lambda looks up the class late, because the program may still replace it.
        self._stream_for = functools.cache(lambda device: torch.cuda.Stream(device))  # noqa: PLW0108
        self._pinner: MemoryPinner | None = None
        self._buffers: Sequence[memoryview] = ()
        self._pending: PendingCopy | None = None
        self.executor = SerialExecutor("lmres-capture")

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
        """Start copying a collected state into snapshot buffers.

        Args:
            collected: The tensors to copy.
            layout: The header, and the offset of each tensor.
            shared: The buffer for the shared part, of at least ``layout.shared_bytes``.
            own: The buffer for the rank-local part, of at least ``layout.own_bytes``.
            stores_shared: False if another replica stores the shared part. That part is then only checked and
                checksummed, and ``shared`` is not written.
            wants_checksum: Compute the checksum of the shared part even if this rank stores it.

        Raises:
            CaptureError: The previous copy is unfinished, a buffer is too small, or copying failed.
        """
        start_s = time.perf_counter()
        if self._pending is not None and not self._pending.finished:
            raise CaptureError("the previous snapshot copy is not finished")
        if (stores_shared and len(shared) < layout.shared_bytes) or len(own) < layout.own_bytes:
            raise CaptureError(
                f"the snapshot buffers are too small: they have {len(shared)} and {len(own)} bytes, but the state needs"
                f" {layout.shared_bytes} and {layout.own_bytes}"
            )

        is_check_due = (
            self._copy_count % FULL_CHECK_EVERY == 0 or start_s >= self._last_full_check_s + FULL_CHECK_INTERVAL_S
        )
        full_check = is_check_due and not self.blocking
        self._copy_count += 1
        if is_check_due:
            self._last_full_check_s = start_s
        options = CopyOptions(
            stores_shared=stores_shared, computes_checksum=wants_checksum or not stores_shared, full_check=full_check
        )

        try:
            with plain_tensor_ops():
                pending = self._begin(collected, layout, shared, own, options)
                self._pending = pending
                pending.launch()
        except (RuntimeError, TypeError, ValueError, BufferError, MemoryError) as error:
            raise CaptureError(f"the state could not be copied: {error}") from error
        pending.blocking_s = time.perf_counter() - start_s
        return pending

    def _begin(
        self, collected: CollectedState, layout: Layout, shared: memoryview, own: memoryview, options: CopyOptions
    ) -> PendingCopy:
        """Copy the rank-local and volatile items, and return the remaining work, not yet launched.

        Args:
            collected: The tensors to copy.
            layout: The header, and the offset of each tensor.
            shared: The buffer for the shared part.
            own: The buffer for the rank-local part.
            options: What to do with the shared part.
        """
        own[: len(layout.header)] = layout.header
        own_views = self._buffer_views(own, _view_specs(collected.own, layout.own_offsets))

        plan = collected.derive(_plan_shared_copy, layout.shared_offsets, options.computes_checksum)
        items = list(collected.shared)
        for index in plan.unstable:
            items[index] = _stable_source(items[index])
        if options.stores_shared:
            views = self._buffer_views(shared, plan.view_specs)
        else:
            views = [item.tensor for item in items]

        copies = list(zip(items, views, strict=True))
        deferred_by_device = {
            device: [copies[index] for index in indices] for device, indices in plan.deferred_by_device.items()
        }
        deferred_on_host = [copies[index] for index in plan.deferred_on_host]

        volatile = [copies[index] for index in plan.volatile]
        immediate_on_host, immediate_by_device = _group_by_device(
            [*zip(collected.own, own_views, strict=True), *volatile]
        )
        if volatile:
            items = [item for item in items if not item.is_volatile]

        pins = {device: self._pin(device, own, shared) for device in deferred_by_device | immediate_by_device}
        device_copies = [
            DeviceCopy(
                self._stream_for(device),
                pins[device],
                own=immediate_by_device.get(device, ()),
                shared=deferred_by_device.get(device, ()),
                options=options,
            )
            for device in pins
        ]
        _copy([view for _, view in immediate_on_host], [item.tensor for item, _ in immediate_on_host])
        return PendingCopy(self, items, deferred_on_host, device_copies, options)

    def prepare_for(self, collected: CollectedState) -> None:
        """Enable pinning if the state has CUDA tensors, so that ``set_buffers`` pins buffers before their first use."""
        for item in (*collected.shared, *collected.own):
            if item.tensor.is_cuda:
                self._pin(item.tensor.device)
                return

    def _pin(self, device: torch.device, *buffers: memoryview) -> MemoryPinner:
        """Start pinning the buffers, and return the pinner, which is created on first use."""
        if self._pinner is None:
            self._pinner = MemoryPinner(device)
            self._buffers = ()
            cuda_graphs.before_recording.append(self._wait_for_threads)
        self._pinner.add(buffers)
        return self._pinner

    def has_buffers(self, buffers: Sequence[memoryview]) -> bool:
        """Return whether exactly these buffers are already set, so that ``set_buffers`` can be skipped."""
        return len(buffers) == len(self._buffers) and all(map(is_, buffers, self._buffers))

    def set_buffers(self, buffers: Sequence[memoryview]) -> None:
        """Declare all buffers that later copies will use. Start pinning them, and release any other buffer.

        Must not be called while a copy is in progress.
        """
        self._buffers = buffers
        regions = [region_of(buffer) for buffer in buffers if buffer.nbytes]
        self._view_cache = {region: views for region, views in self._view_cache.items() if region in regions}
        if self._pinner is not None:
            self._pinner.unpin_except(regions)
            self._pinner.add(buffers)

    def _wait_for_threads(self) -> None:
        if self._pending is not None:
            self._pending.join()
        self.executor.submit(int).result()
        if self._pinner is not None:
            self._pinner.wait()

    def _buffer_views(self, buffer: memoryview, specs: list[_ViewSpec]) -> list[torch.Tensor]:
        """Return a tensor view into ``buffer`` for each spec.

        The views are cached, because there are few buffers and creating the views takes longer than a small copy.
        """
        if not buffer.nbytes:
            return [torch.empty(shape, dtype=dtype, device=device) for _, dtype, shape, device in specs]

        flat = torch.frombuffer(buffer, dtype=torch.uint8)
        region = (flat.data_ptr(), flat.numel())
        cached = self._view_cache.get(region)
        if cached is not None:
            cached_specs, cached_views = cached
            if cached_specs == specs:
                return cached_views

        by_dtype: dict[torch.dtype, torch.Tensor] = {}
        views = []
        for offset, dtype, shape, _ in specs:
            size = dtype.itemsize
            if dtype not in by_dtype:
                by_dtype[dtype] = flat[: flat.numel() // size * size].view(dtype)
            views.append(by_dtype[dtype].as_strided(shape, contiguous_strides(shape), offset // size))

        if cached is None and len(self._view_cache) >= MAX_CACHED_BUFFERS:
            oldest = next(iter(self._view_cache))
            del self._view_cache[oldest]
        self._view_cache[region] = (specs, views)
        return views

    def abandon(self) -> None:
        """Discard the pending copy without waiting. ``start`` raises until that copy has ended in the background."""
        if self._pending is not None and not self._pending.finished:
            self.executor.submit(self._pending.release)

    def release_buffers(self) -> None:
        """Wait for the pending copy, then unpin and drop all buffers, so that they can be unmapped."""
        self.release_buffers_async()
        self._wait_for_threads()

    def release_buffers_async(self) -> None:
        """Unpin and drop all buffers in the background, as soon as the pending copy has ended."""
        pending = self._pending
        self._pending = None
        self._view_cache = {}
        self._buffers = ()

        released = None
        if pending is not None:
            released = self.executor.submit(pending.release)
        if self._pinner is not None:
            self._pinner.unpin_except((), after=released)


@dataclass(frozen=True, slots=True, kw_only=True)
class _SharedCopyPlan:
    """How the shared items are copied. Items are given by their indices in ``CollectedState.shared``.

    Attributes:
        view_specs: The destination of each item.
        unstable: The items that ``_stable_source`` replaces.
        volatile: The items that are copied immediately.
        deferred_on_host: The CPU items that are copied in the background, in order.
        deferred_by_device: The same for each CUDA device.
    """

    view_specs: list[_ViewSpec]
    unstable: list[int]
    volatile: list[int]
    deferred_on_host: list[int]
    deferred_by_device: dict[torch.device, list[int]]


def _plan_shared_copy(collected: CollectedState, offsets: Sequence[int], in_layout_order: bool) -> _SharedCopyPlan:
    """Sort the shared items by how they are copied.

    Args:
        collected: The state to copy.
        offsets: The byte offset of each shared item.
        in_layout_order: Copy in the order of the offsets, which a checksum requires, instead of that of the items.
    """
    items = collected.shared
    order: Sequence[int] = range(len(items))
    if in_layout_order:
        order = sorted(order, key=offsets.__getitem__)
    on_host, by_device = _group_by_device((items[index], index) for index in order if not items[index].is_volatile)
    return _SharedCopyPlan(
        view_specs=_view_specs(items, offsets),
        unstable=[
            index for index, item in enumerate(items) if item.is_mask or isinstance(item.tensor, torch.nn.Parameter)
        ],
        volatile=[index for index, item in enumerate(items) if item.is_volatile],
        deferred_on_host=[index for _, index in on_host],
        deferred_by_device={device: [index for _, index in pairs] for device, pairs in by_device.items()},
    )


def _view_specs(items: Sequence[TensorItem], offsets: Sequence[int]) -> list[_ViewSpec]:
    tensors = [item.tensor for item in items]
    return [
        (offset, tensor.dtype, tensor.shape, tensor.device) for offset, tensor in zip(offsets, tensors, strict=True)
    ]


def _stable_source(item: TensorItem) -> TensorItem:
    """Return the item with a tensor that the program's routine uses of ``.data`` do not affect during the copy.

    * A small masked parameter is cloned. Programs reapply masks through ``.data``. Such writes would race with the copy
      undetected, and make the snapshots of identical replicas differ.
    * Any other parameter is replaced by an alias, which has the same memory and version counter. The alias keeps that
      memory if ``.data`` is assigned, as FSDP1 does whenever it gathers a parameter.
    """
    if item.is_mask and item.tensor.nbytes <= MAX_MASK_BYTES:
        return replace(item, tensor=item.tensor.detach().clone())
    if isinstance(item.tensor, torch.nn.Parameter):
        return replace(item, tensor=item.tensor.detach())
    return item


def _group_by_device(
    pairs: Iterable[tuple[TensorItem, _T]],
) -> tuple[list[tuple[TensorItem, _T]], dict[torch.device, list[tuple[TensorItem, _T]]]]:
    """Split pairs by the location of their item's source: a list for the CPU, and a list for each CUDA device."""
    on_host: list[tuple[TensorItem, _T]] = []
    by_device: dict[torch.device, list[tuple[TensorItem, _T]]] = {}
    for item, value in pairs:
        source = item.device_rows[0] if item.device_rows else item.tensor
        if source.is_cuda:
            by_device.setdefault(source.device, []).append((item, value))
        else:
            on_host.append((item, value))
    return on_host, by_device


def contiguous_strides(shape: Sequence[int]) -> tuple[int, ...]:
    strides = []
    stride = 1
    for size in reversed(shape):
        strides.append(stride)
        stride *= max(size, 1)
    return tuple(reversed(strides))


def _copy(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
    if targets:
        torch._foreach_copy_(targets, sources)


@dataclass(eq=False)
class PendingCopy:
    """A snapshot copy in progress. Call ``before_step`` before the parameters may change, and then ``finish``."""

    _copier: Copier
    _items: Sequence[TensorItem]
    _host_copies: list[ItemCopy]
    _device_copies: list[DeviceCopy]
    _options: CopyOptions

    def __post_init__(self) -> None:
        self._checksum = ""
        self._sample: list[torch.Tensor] = []
        self._values_at_start: object = None
        self._versions = _versions([item.tensor for item in self._items])
        self._future: Future[None] | None = None
        self._stop_pacing = threading.Event()
        self._error: BaseException | None = None
        self._finite = True
        self._all_finite = True
        self._torn_reason: str | None = None
        self.blocking_s = 0.0
        self._background_cpu_s = 0.0
        self.finished = False

    def launch(self) -> None:
        """Start copying and checking the shared part. In blocking mode, also wait for that work."""
        blocking = self._copier.blocking
        if blocking:
            self._copy_host_tensors()
        else:
            parameters = [item.tensor for item, _ in self._host_copies if item.is_parameter and item.tensor.numel()]
            self._sample = [view_as_bits(strided_sample(tensor)) for tensor in pick_evenly(parameters)]
            self._values_at_start = self._read_values()
        self._future = self._copier.executor.submit(self._run, copy_host_tensors=not blocking)
        if blocking:
            self.before_step()

    def _read_values(self) -> object:
        """Return a checksum or a sample of the CPU source tensors, to detect writes that torch does not track.

        The reference value is read before the background thread starts. Comparing the sources with the copy instead
        would miss a write that happened before the thread read them.
        """
        if self._options.full_check:
            return checksum.on_host([item.tensor for item, _ in self._host_copies])
        parameters = (item.tensor for item, _ in self._host_copies if item.is_parameter)
        vectors = [tensor for tensor in parameters if tensor.dim() == 1 and tensor.nbytes <= MAX_VECTOR_BYTES]
        return checksum.on_host(vectors), [sample.tolist() for sample in self._sample]

    def _copy_host_tensors(self) -> None:
        if self._options.stores_shared:
            _copy([view for _, view in self._host_copies], [item.tensor for item, _ in self._host_copies])

    def _run(self, *, copy_host_tensors: bool) -> None:
        """Queue the device copies, and check the CPU tensors. Runs in the background thread.

        Args:
            copy_host_tensors: Also copy the CPU tensors. False if the training thread has already copied them.
        """
        start_s = time.thread_time()
        with plain_tensor_ops():
            for device in self._device_copies:
                device.enqueue(self._stop_pacing)
            if copy_host_tensors:
                self._copy_host_tensors()
            if self._options.computes_checksum:
                self._checksum = checksum.on_host([view for _, view in self._host_copies])
            self._finite = all(is_finite(view) for item, view in self._host_copies if item.is_parameter)
            self._all_finite = self._finite and all(
                is_finite(view) for item, view in self._host_copies if not item.is_parameter
            )
        self._background_cpu_s = time.thread_time() - start_s

    @property
    def done(self) -> bool:
        """Return whether ``finish`` would return without waiting."""
        if self._future is not None and not self._future.done():
            return False
        return all(device.done for device in self._device_copies)

    @property
    def can_finish_early(self) -> bool:
        """Whether the copy is done and may be finished before the next optimizer step.

        A full check stays open until that step. So does a background copy of CPU tensors only, which leaves a resume a
        step to repeat: only on the CPU do equal weights verify a resume.
        """
        if not self._device_copies and not self._copier.blocking:
            return False
        return not self._options.full_check and self.done

    def before_step(self) -> None:
        """Wait until the parameters may be modified, and check whether the copy is torn.

        For CUDA tensors, the current stream waits instead of the calling thread. Repeated calls do nothing.
        """
        if self._torn_reason is not None:
            return

        start_s = time.perf_counter()
        self.join()
        try:
            with plain_tensor_ops():
                for device in self._device_copies:
                    device.block_current_stream()
                self._torn_reason = self._detect_torn_copy()
        except RuntimeError as error:
            self._error = error
            self._torn_reason = str(error)

        self._items = ()  # the optimizer may replace these tensors and need their memory
        self._sample = []
        self.blocking_s += time.perf_counter() - start_s

    def finish(self) -> CopyResult:
        """Wait for the copy and return its result. A torn copy switches the copier to blocking mode.

        Raises:
            CaptureError: Copying failed.
        """
        self.before_step()
        checks: list[DeviceChecks] = []
        try:
            with plain_tensor_ops():
                checks = [device.finish() for device in self._device_copies]
        except RuntimeError as error:
            self._error = self._error or error
        self.release()
        if self._error is not None:
            raise CaptureError(f"the state could not be copied: {self._error}") from self._error

        if checks and (group := nccl_errors.failed_group()) is not None:
            reason = f"NCCL has failed in process group {group}, so the values may come from an aborted collective"
            return CopyResult(torn_reason=reason, finite=True, all_finite=True, blocking_ms=self.blocking_s * 1000)

        torn_reason = self._torn_reason or ""
        if not torn_reason and not all(check.is_unchanged for check in checks):
            torn_reason = f"a tensor on a device {UNTRACKED_CHANGE}"
        if torn_reason:
            self._copier.blocking = True

        finite = self._finite and all(check.parameters_finite for check in checks)
        checksums = [part for check in checks for part in check.checksums]
        return CopyResult(
            torn_reason=torn_reason,
            finite=finite,
            all_finite=finite and self._all_finite and all(check.others_finite for check in checks),
            blocking_ms=self.blocking_s * 1000 + sum(check.waited_ms for check in checks),
            background_cpu_s=self._background_cpu_s,
            checksum=checksum.combine(self._checksum, checksums) if self._options.computes_checksum else "",
        )

    def release(self) -> None:
        """Wait for the background thread and the devices, and drop all references to the tensors."""
        self.join()
        self.finished = True
        devices = self._device_copies
        self._device_copies = []
        self._items = ()
        self._host_copies = []
        self._sample = []

        try:
            for device in devices:
                device.wait()
        except RuntimeError as error:  # a failed device no longer writes to the buffers
            self._error = self._error or error

    def join(self) -> None:
        """Tell the background thread to queue its remaining device copies without pacing, and wait for it."""
        self._stop_pacing.set()
        if self._future is not None:
            self._error = self._error or self._future.exception()

    def _detect_torn_copy(self) -> str:
        """Return a message if a source tensor changed during the copy, and an empty string otherwise."""
        versions = _versions([item.tensor for item in self._items])
        if versions != self._versions:
            changed = next(index for index, version in enumerate(versions) if version != self._versions[index])
            return f"'{self._items[changed].name}' changed during the copy, before the optimizer step"
        if self._values_at_start is not None and self._read_values() != self._values_at_start:
            return f"a tensor {UNTRACKED_CHANGE}"

        if self._options.full_check and self._error is None:  # detect a change that was reverted after the copy
            if not self._options.stores_shared:
                if self._checksum == self._values_at_start:
                    return ""
                return f"a tensor {UNTRACKED_CHANGE}"
            for item, view in self._host_copies:
                if not torch.equal(view_as_bits(item.tensor), view_as_bits(view)):
                    return f"'{item.name}' {UNTRACKED_CHANGE}"
        return ""


def _versions(tensors: Sequence[torch.Tensor]) -> list[object]:
    """Return each tensor's version counter, and for a CUDA tensor its address, since its memory may be freed."""
    try:
        return [(tensor._version, tensor.data_ptr()) if tensor.is_cuda else tensor._version for tensor in tensors]
    except RuntimeError:  # inference tensors have no version counter
        return [-1 if tensor.is_inference() else tensor._version for tensor in tensors]
