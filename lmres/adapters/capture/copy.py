"""Copy a snapshot into a vault's memory while the program continues.

* The own part (random generators, buffers) may change at any moment, so it is copied at once. On a device, the copy
  is queued before the program's next work.
* The shared part (parameters, optimizer state) changes only in the optimizer step. A thread copies it during forward
  and backward, and ``before_step`` waits for the thread. Tensors on a device are copied through a separate stream, and
  only the device waits (``copy_cuda``).
* A program may change its parameters at unexpected moments, so each copy is checked. The version counters of all
  source tensors must be unchanged. In addition, the first copy and every 64th are compared with the source byte by
  byte, since a change through ``.data`` changes no counter. A torn copy is reported and never used, and all later
  copies are made at once.
* When the interpreter ends, it waits for the thread, since a thread that is stopped inside torch aborts the process.

The thread also checks in the copy whether the parameters, and the rest of the shared part, are finite.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeAlias

import torch

from lmres.adapters.capture.image import Layout
from lmres.adapters.capture.state import Item, ItemCopy, ProgramSnapshot
from lmres.adapters.capture.tensors import bits, quiet, scalar
from lmres.adapters.runtime import graphs
from lmres.errors import CaptureError

if TYPE_CHECKING:
    from lmres.adapters.capture.copy_cuda import Lane, Pins

FULL_CHECKS_FIRST = 1
FULL_CHECK_EVERY = 64
MAX_MEMORIES = 8
UNTRACKED = "changed during the copy, in a way that torch does not track (such as '.data'), before the optimizer step"
_Views: TypeAlias = dict[tuple[int, int], tuple[object, list[torch.Tensor]]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Copied:
    """The result of a copy.

    ``torn``: why it must not be used, empty if it is valid. ``finite``: all parameters are finite. ``all_finite``: the
    optimizer state is finite too. ``blocking_ms``: how long the program waited. ``beside_s``: processor time of the
    copying thread.
    """

    torn: str
    finite: bool
    all_finite: bool
    blocking_ms: float
    beside_s: float = 0.0


class Copier:
    """Copies snapshots, one after the other. ``blocking``: copy everything at once, nothing in the background."""

    def __init__(self, *, blocking: bool = False) -> None:
        self.blocking = blocking
        self._copies = 0
        self._views: _Views = {}
        self._lanes: dict[torch.device, Lane] = {}
        self._pins: Pins | None = None
        self._pinning: Future[None] | None = None
        self._device: torch.device | None = None
        self._pending: Pending | None = None
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="lmres-capture")

    def start(self, snapshot: ProgramSnapshot, layout: Layout, *, shared: memoryview, own: memoryview) -> Pending:
        """Start a copy into two writable memories of at least the layout's lengths. The previous copy must be finished.
        Raises CaptureError."""
        began = time.perf_counter()
        if self._pending is not None and not self._pending.finished:
            raise CaptureError("the previous copy is not finished")
        if len(shared) < layout.shared_bytes or len(own) < layout.own_bytes:
            raise CaptureError(
                f"the vault's memory has {len(shared)} and {len(own)} bytes, but the state needs"
                f" {layout.shared_bytes} and {layout.own_bytes}"
            )
        try:
            with quiet():
                return self._start(snapshot, layout, shared, own, began)
        except (RuntimeError, TypeError, ValueError, BufferError, MemoryError) as problem:
            raise CaptureError(f"the state could not be copied: {problem}") from problem

    def _start(
        self, snapshot: ProgramSnapshot, layout: Layout, shared: memoryview, own: memoryview, began: float
    ) -> Pending:
        own[: len(layout.header)] = layout.header
        own_views = self._views_of(own, snapshot.own, layout.own_offsets)
        views = self._views_of(shared, snapshot.shared, layout.shared_offsets)
        sources = [item.tensor for item in snapshot.own]
        ordered = {item.tensor.device for item in snapshot.shared}
        _copy(own_views, sources, at_once=any(on_device(t) and t.device not in ordered for t in sources))
        full_check = self._copies < FULL_CHECKS_FIRST or self._copies % FULL_CHECK_EVERY == 0
        self._copies += 1
        self._pending = pending = Pending(self, snapshot.shared, views, full_check and not self.blocking)
        pending.launch(blocking=self.blocking)
        pending.blocking_s = time.perf_counter() - began
        return pending

    def prepare_for(self, snapshot: ProgramSnapshot, *memories: memoryview) -> bool:
        """Prepare these memories for a copy, and return whether they are ready. For a device, the thread pins them."""
        self._device = next((item.tensor.device for item in snapshot.shared if on_device(item.tensor)), None)
        return self.prepare(*memories)

    def prepare(self, *memories: memoryview) -> bool:
        """Prepare memories for a state on the same device as the last one. Return whether they are ready."""
        if self._device is None:
            return True
        from lmres.adapters.capture.copy_cuda import Pins

        if self._pins is None:
            self._pins = Pins(self._device)
            graphs.before.append(lambda: self.thread.submit(_copy, [], []).result())
        pins = self._pins
        missing = [memory for memory in memories if not pins.has(memory)]
        if missing and (self._pinning is None or self._pinning.done()):
            self._pinning = self.thread.submit(pins.add, missing)
        return not missing

    def lane(self, device: torch.device) -> Lane:
        if device not in self._lanes:
            from lmres.adapters.capture.copy_cuda import Lane

            self._lanes[device] = Lane(device)
        return self._lanes[device]

    def _views_of(self, memory: memoryview, items: Sequence[Item], offsets: Sequence[int]) -> list[torch.Tensor]:
        """Return a tensor over the memory for each item. They are kept, since there are few memories, and creating them
        takes longer than a small copy."""
        if not memory.nbytes:
            return [torch.empty_like(item.tensor) for item in items]
        flat = torch.frombuffer(memory, dtype=torch.uint8)
        place = (flat.data_ptr(), flat.numel())
        known = self._views.get(place)
        tensors = [item.tensor for item in items]
        wanted = [(at, t.dtype, t.shape, t.device) for at, t in zip(offsets, tensors, strict=True)]
        if known is not None and known[0] == wanted:
            return known[1]
        typed: dict[torch.dtype, torch.Tensor] = {}
        views = []
        for item, at in zip(items, offsets, strict=True):
            tensor = item.tensor
            dtype, size = tensor.dtype, tensor.element_size()
            if dtype not in typed:
                typed[dtype] = flat[: flat.numel() // size * size].view(dtype)
            views.append(typed[dtype].as_strided(tensor.shape, contiguous(tensor.shape), at // size))
        if len(self._views) >= MAX_MEMORIES:
            self.forget()
        self._views[place] = (wanted, views)
        return views

    def forget(self) -> None:
        """Drop all references to the memories, which is needed before they can be unmapped."""
        self._release(self._pending, self._views)

    def forget_soon(self) -> None:
        """Do the same as ``forget``, but in the thread, which may still be copying."""
        pending, views = self._pending, self._views
        self._pending, self._views = None, {}
        self.thread.submit(self._release, pending, views)

    def _release(self, pending: Pending | None, views: _Views) -> None:
        if pending is not None:
            pending.let_go()
        views.clear()
        if self._pins is not None:
            for lane in self._lanes.values():
                lane.finish()
            self._pins.release()


def on_device(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is on a device, and so is copied through ``copy_cuda``."""
    return bool(tensor.is_cuda)


def contiguous(shape: Sequence[int]) -> tuple[int, ...]:
    strides, step = [], 1
    for size in reversed(shape):
        strides.append(step)
        step *= max(size, 1)
    return tuple(reversed(strides))


def _copy(into: list[torch.Tensor], tensors: list[torch.Tensor], *, at_once: bool = True) -> None:
    """Copy tensors. If not ``at_once``, copies from a device end later, but before any work queued after them."""
    if into:
        torch._foreach_copy_(into, tensors, non_blocking=not at_once)


class Pending:
    """A copy in progress. Call ``before_step`` before the parameters may change, and then ``finish``."""

    def __init__(
        self,
        copier: Copier,
        items: Sequence[Item],
        views: list[torch.Tensor],
        full_check: bool,
    ) -> None:
        self._copier = copier
        self._items = items
        self._full_check = full_check
        self._here: list[ItemCopy] = []
        self._lanes: dict[Lane, list[ItemCopy]] = {}
        for item, view in zip(items, views, strict=True):
            if on_device(item.tensor):
                self._lanes.setdefault(copier.lane(item.tensor.device), []).append((item, view))
            else:
                self._here.append((item, view))
        self._versions: list[int] = []
        self._thread: Future[None] | None = None
        self._error: BaseException | None = None
        self._finite = self._all_finite = True
        self._torn: str | None = None
        self.blocking_s = self._beside_s = 0.0
        self.finished = False

    def launch(self, *, blocking: bool) -> None:
        self._versions = _versions([item.tensor for item in self._items])
        for lane in self._lanes:
            lane.begin()
        if blocking:
            self._copy_here()
        self._thread = self._copier.thread.submit(self._run, copies=not blocking)
        if blocking:
            self._join()
            for lane in self._lanes:
                lane.synchronize()

    def _copy_here(self) -> None:
        _copy([view for _, view in self._here], [item.tensor for item, _ in self._here])

    def _run(self, *, copies: bool) -> None:
        """Copy in the thread. ``copies``: also the tensors that are not on a device."""
        began = time.thread_time()
        with quiet():
            for lane, copied in self._lanes.items():
                lane.queue(copied, with_sums=self._full_check)
            if copies:
                self._copy_here()
            self._finite = all(is_finite(view) for item, view in self._here if item.parameter)
            self._all_finite = self._finite and all(is_finite(view) for item, view in self._here if not item.parameter)
        self._beside_s = time.thread_time() - began

    @property
    def done(self) -> bool:
        """Return whether ``finish`` would return without waiting."""
        return (self._thread is None or self._thread.done()) and all(lane.done for lane in self._lanes)

    def before_step(self) -> None:
        """Check the copy, and return when the parameters may change. On CUDA the stream waits, not this thread."""
        if self._torn is not None:
            return
        began = time.perf_counter()
        self._join()
        try:
            with quiet():
                for lane in self._lanes:
                    lane.hold_back()
                self._torn = self._check()
        except RuntimeError as problem:
            self._error = problem
            self._torn = str(problem)
        self.blocking_s += time.perf_counter() - began

    def finish(self) -> Copied:
        """Wait for the end. After a torn copy, the copier copies everything at once. Raises CaptureError."""
        self.before_step()
        self.finished = True
        finite, others_finite, torn = self._finite, self._all_finite, self._torn or ""
        try:
            with quiet():
                for lane in self._lanes:
                    answers = lane.finish()
                    finite = finite and answers.parameters_finite
                    others_finite = others_finite and answers.others_finite
                    self.blocking_s += answers.waited_ms / 1000
                    if not answers.same:
                        torn = torn or f"a tensor on a device {UNTRACKED}"
        except RuntimeError as problem:
            self._error = self._error or problem
        self.let_go()
        if self._error is not None:
            raise CaptureError(f"the state could not be copied: {self._error}") from self._error
        if torn:
            self._copier.blocking = True
        return Copied(
            torn=torn,
            finite=finite,
            all_finite=finite and others_finite,
            blocking_ms=self.blocking_s * 1000,
            beside_s=self._beside_s,
        )

    def let_go(self) -> None:
        """Wait for the thread, and drop all references to the tensors."""
        self._join()
        self.finished = True
        self._items, self._here, self._lanes = (), [], {}

    def _join(self) -> None:
        if self._thread is not None:
            self._error = self._error or self._thread.exception()

    def _check(self) -> str:
        versions = _versions([item.tensor for item in self._items])
        if versions != self._versions:
            moved = next(index for index, version in enumerate(versions) if version != self._versions[index])
            return f"'{self._items[moved].name}' changed during the copy, before the optimizer step"
        if self._full_check and self._error is None:
            for item, view in self._here:
                if not torch.equal(bits(item.tensor), bits(view)):
                    return f"'{item.name}' {UNTRACKED}"
        return ""


def _versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    try:
        return [tensor._version for tensor in tensors]
    except RuntimeError:  # tensors of inference mode have no version counter
        return [-1 if tensor.is_inference() else tensor._version for tensor in tensors]


def is_finite(tensor: torch.Tensor) -> bool:
    """Return whether no value is infinite or NaN. A finite sum is the fastest proof. A sum that is not finite may have
    overflowed, and then the smallest and largest value decide."""
    if not tensor.numel() or not (tensor.is_floating_point() or tensor.is_complex()):
        return True
    wide = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    wide = wide.float() if wide.element_size() == 1 else wide
    return math.isfinite(scalar(wide.sum())) or all(math.isfinite(scalar(extreme)) for extreme in torch.aminmax(wide))
