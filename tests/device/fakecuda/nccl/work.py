"""One enqueued kernel of NCCL, and the work that the caller gets for it."""

from __future__ import annotations

import atexit
import ctypes
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ..allocator import allocator
from ..stream_capture import CapturedMark
from ..streams import current_stream


@dataclass(eq=False, kw_only=True)
class Kernel:
    """``name``: as the profiler has it. ``kind``: torch's ``OpType``. ``number``: counts the collectives of its group,
    or its sends and receives. Times are those of ``time.time_ns``."""

    name: str
    kind: str
    number: int
    timeout: timedelta
    inputs: list[tuple[list[int], torch.dtype]]
    outputs: list[tuple[list[int], torch.dtype]]
    is_timed: bool
    """Whether an event marks its start. Else torch can not tell a kernel that runs from one that waits."""
    created_ns: int = field(default_factory=time.time_ns)
    started_ns: int | None = None
    completed_ns: int | None = None
    is_retired: bool = False
    ended: threading.Event = field(default_factory=threading.Event)

    @property
    def timeout_ms(self) -> int:
        return self.timeout // timedelta(milliseconds=1)

    @property
    def age_ms(self) -> int:
        return (time.time_ns() - self.created_ns) // 1_000_000

    def __str__(self) -> str:
        """``operator<<`` of ``WorkNCCL`` in ``ProcessGroupNCCL.cpp``."""
        read, written = (sum(torch.Size(shape).numel() for shape, _ in each) for each in (self.inputs, self.outputs))
        return (
            f"WorkNCCL(SeqNum={self.number}, OpType={self.kind}, NumelIn={read}, NumelOut={written},"
            f" Timeout(ms)={self.timeout_ms})"
        )


class WorkNCCL(dist.Work):
    """Create it on the kernel's stream, right after the launch. ``used``: the tensors that the allocator must not reuse
    before the caller's stream has waited for the kernel, or the kernel has ended."""

    def __init__(self, kernel: Kernel, outputs: list[torch.Tensor], used: list[torch.Tensor]) -> None:
        super().__init__()
        self.kernel, self.blocks_host = kernel, False
        self._outputs, self._used, self._end = outputs, used, current_stream().record_event()
        self._future = torch.futures.Future(devices=list({tensor.device for tensor in (*outputs, *used)}))
        self._future.set_result(outputs)
        release_works()
        with _lock:
            _held.append(self)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Python reaches the real one through ``Work.wait``, which a program may have wrapped. C++ does not, and passes
        a timeout of 0."""
        if timeout == timedelta(0):
            return self._wait(None)
        return dist.Work.wait(torch._C._distributed_c10d.PythonCallbackWork(lambda _: self._wait(timeout)))

    def _wait(self, timeout: timedelta | None) -> bool:
        """Make the caller's stream wait. The host waits only for a barrier, or if it gives a timeout."""
        self.synchronize()
        if timeout and not self.kernel.ended.wait(timeout.total_seconds()):
            raise dist.DistBackendError(
                f"Watchdog caught collective operation timeout: {self.kernel} ran for {self.kernel.age_ms} milliseconds"
                " before timing out."
            )
        if self.blocks_host:
            current_stream().synchronize()
        return True

    def synchronize(self) -> None:
        current_stream().wait_event(self._end)
        self._used = []

    block_current_stream = synchronize

    def is_completed(self) -> bool:
        if isinstance(self._end.mark, CapturedMark):
            self._end.mark.refuse_query()
        return self.kernel.ended.is_set()

    def result(self) -> list[torch.Tensor]:
        return self._outputs

    def get_future(self) -> Any:
        """Return a future that is done at once. Its users wait on their streams."""
        return self._future


_held: list[WorkNCCL] = []
"""C++ does not keep the Python half of a work alive, and would lose its methods."""
_lock = threading.RLock()


def _owners(work: WorkNCCL) -> int:
    """Return the reference count of the C++ half. Python's half is one owner."""
    target = ctypes.c_void_p.from_address(id(work) + object.__basicsize__).value
    return ctypes.c_uint32.from_address(target + ctypes.sizeof(ctypes.c_void_p)).value


def release_works() -> None:
    """Drop the works that C++ does not hold, once they were waited for or have ended."""
    with _lock:
        before = list(_held)  # freed outside the lock
        _held[:] = [work for work in before if _owners(work) > 1 or (work._used and not work.kernel.ended.is_set())]


allocator.before_allocating = release_works  # torch frees their tensors at once, not when the watchdog comes by


_exiting = threading.Lock()
atexit.register(_exiting.acquire, timeout=5)


def in_background(function: Callable[[], object]) -> None:
    """Call a function that enters torch, unless the interpreter ends. A thread would then abort the process."""
    if _exiting.acquire(timeout=1):
        try:
            function()
        finally:
            _exiting.release()


def boxed(work: dist.Work | None) -> Any:
    """Return a work, or a null one, as an operator of the dispatcher returns it."""
    found = dist.Work.boxed(work)
    with _lock:
        if isinstance(work, WorkNCCL) and work not in _held:  # it has ended before C++ got it
            _held.append(work)
    return found
