"""A group of replicas that reduces the tensors of its GPUs with NCCL.

NCCL may not notice a death, and an aborted collective ends as if it had succeeded. Its wrong values may even reach a
member that has not aborted yet. So a gloo group of the same members carries everything else:

* *Order.* NCCL may deadlock unless all ranks launch on their communicators in the same order. So the thread that calls
  launches, once its GPU has computed the input (``device.py`` says why not before).
* *Abort.* When the gloo group is cut, a thread aborts the communicator, and its kernels end. NCCL allows that at any
  time only if the communicator does not block.
* *Confirm.* The host waits until the kernels have ended, then for a barrier of gloo. A member aborts only after it has
  cut its connections. So if the barrier ends, no member had aborted, and the optimizer may use the result.
* *Stuck.* A GPU may hang within a kernel of NCCL. Then all members wait alike. So if all have launched a kernel and it
  does not end, they abort it and repeat the unit. A member whose kernel does not end even then has the faulty GPU.
* *New start.* Each epoch has new communicators. If one member can not create its own, all members use gloo.
"""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from lmres.errors import LmresError
from lmres.quorum.collectives.device import DeviceGroup, copy_stream, independent_stream
from lmres.quorum.collectives.gloo import FOREVER, GroupBroken, allreduce_options
from lmres.system.time_limit import NO_LIMIT, TimeLimit

log = logging.getLogger("lmres")

INIT_TIMEOUT_S = 120.0
"""How long NCCL may take to create a communicator."""
ABORT_TIMEOUT_S = 60.0
KERNEL_TIMEOUT_S = 60.0
MIN_BYTES_PER_S = 1e7
"""A kernel that all members have launched is stuck after ``KERNEL_TIMEOUT_S`` more than a very slow network needs for it."""
_LAUNCH_TIMEOUT_S = 1.0
_ABORT_POLL_S = 0.1
_KERNEL_POLL_S = 0.0001
_WATCHDOG_SETTINGS = (
    "ASYNC_ERROR_HANDLING",
    "BLOCKING_WAIT",
    "DUMP_ON_TIMEOUT",
    "ENABLE_MONITORING",
    "PROPAGATE_ERROR",
    "DESYNC_DEBUG",
    "WAIT_TIMEOUT_DUMP_MILSEC",
)


@contextlib.contextmanager
def _passive_watchdog() -> Iterator[None]:
    """Let torch's watchdog only report the errors of a group that is created now, and neither sleep nor end the
    process."""
    names = [f"TORCH_NCCL_{name}" for name in _WATCHDOG_SETTINGS]
    saved_env = {name: os.environ[name] for name in names if name in os.environ}
    os.environ.update(dict.fromkeys(names, "0"))
    saved_debug_level = dist.get_debug_level()
    dist.set_debug_level(dist.DebugLevel.OFF)
    try:
        yield
    finally:
        dist.set_debug_level(saved_debug_level)
        for name in names:
            del os.environ[name]
        os.environ.update(saved_env)


class Communicator:
    """All calls of NCCL and CUDA, for one GPU. The first all-reduce connects, and waits for all members."""

    def __init__(self, store: dist.Store, rank: int, size: int, device: torch.device) -> None:
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = FOREVER
        options.config.blocking = 0
        with _passive_watchdog():
            self._group = dist.ProcessGroupNCCL(store, rank, size, options)
        self._stream = torch.cuda.Stream(device)

    @staticmethod
    def accepts(tensor: torch.Tensor) -> bool:
        return bool(tensor.is_cuda and tensor.is_floating_point() and not tensor.is_sparse and tensor.is_contiguous())

    def all_reduce(self, tensor: torch.Tensor, operation: dist.ReduceOp) -> Callable[[], bool]:
        """Start an all-reduce. Return a function that says whether its kernel has ended."""
        with torch.cuda.device(tensor.device):
            work = self._group.allreduce([tensor], allreduce_options(operation))
            with torch.cuda.stream(self._stream):  # the program's stream must not wait, because it still computes
                work.wait()
        is_completed: Callable[[], bool] = self._stream.record_event().query
        return is_completed

    def has_failed(self) -> bool:
        return bool(self._group.get_error().name != "SUCCESS")

    def abort(self) -> None:
        self._group.abort()


@dataclass(frozen=True, slots=True, eq=False)
class _KernelWork:
    is_completed: Callable[[], bool]
    nbytes: int


class NcclAvailability:
    """What all groups of one process share. Create it before the program uses NCCL."""

    def __init__(self) -> None:
        self.is_available = True
        """False after a start of NCCL has failed. Each further one could delay the training for ``INIT_TIMEOUT_S``."""
        if dist.is_nccl_available():
            # Else torch lets the program's first group end the process, minutes after an error of a group here.
            os.environ.setdefault("TORCH_NCCL_DUMP_ON_TIMEOUT", "0")


def _start_daemon_thread(target: Callable[[], None], name: str) -> None:
    threading.Thread(target=target, name=name, daemon=True).start()


class NcclGroup(DeviceGroup):
    """A ``DeviceGroup`` whose all-reduces on a GPU use NCCL. ``in_thread`` runs a function in a thread with the given
    name."""

    def __init__(
        self,
        store: dist.Store,
        rank: int,
        size: int,
        connect_timeout_s: float,
        *,
        availability: NcclAvailability,
        start_thread: Callable[[Callable[[], None], str], None] = _start_daemon_thread,
    ) -> None:
        super().__init__(store, rank, size, connect_timeout_s)
        self._store = dist.PrefixStore("nccl", store)
        self._availability = availability
        self._start_thread = start_thread
        self._device: torch.device | None = None
        self._communicator: Communicator | None = None
        self._launch_lock = threading.Lock()
        self._pending_kernels: list[_KernelWork] = []
        """The works of kernels that no ``wait`` has had yet."""
        self._launch_barrier: dist.Work = None
        """A barrier that ends when all members have launched the kernels of the present ``wait``."""

    def start(self, collective: str, *args: Any) -> dist.Work:
        communicator = None
        if collective == "allreduce":
            communicator = self._communicator_for(tensors=args[0])
        if communicator is None:
            return super().start(collective, *args)

        (tensor,), options = args
        if tensor.is_cuda:
            with copy_stream(tensor.device) as stream:
                input_ready = stream.record_event()
            while not input_ready.query() and not self._aborted.wait(_KERNEL_POLL_S):
                self._last_wait_report_s = (
                    time.monotonic()
                )  # the own GPU is late, so this is no wait for other replicas
                self._on_wait_tick(NO_LIMIT, None)

        with (
            independent_stream(tensor.device),
            self._launch_lock,
        ):  # else NCCL would wait for what other threads add to the stream
            if self._aborted.is_set():
                raise GroupBroken("the process group was aborted")
            try:
                work = _KernelWork(communicator.all_reduce(tensor, options.reduceOp), tensor.nbytes)
            except dist.DistBackendError as error:
                self.abort()
                raise GroupBroken(str(error)) from error
        self._pending_works.append(work)
        self._pending_kernels.append(work)
        return work

    def wait(
        self, works: Sequence[dist.Work], limit: TimeLimit = NO_LIMIT, on_poll: Callable[[], None] | None = None
    ) -> None:
        remaining_kernels = [kernel for kernel in self._pending_kernels if kernel not in works]
        includes_kernels = len(remaining_kernels) != len(self._pending_kernels)
        if not includes_kernels:
            super().wait(works, limit, on_poll)
            return

        self._pending_kernels = remaining_kernels
        try:
            self._launch_barrier = self.start("barrier")
        except GroupBroken:
            self.abort()  # the kernels must end nevertheless
        super().wait(works, limit, on_poll)
        super().wait([self._launch_barrier, self.start("barrier")], limit, on_poll)

    def free(self) -> None:
        super().free()
        self._communicator = None

    def _poll(self, work: dist.Work, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        if not isinstance(work, _KernelWork):
            super()._poll(work, limit, on_poll)
            return

        timeout_s = KERNEL_TIMEOUT_S + work.nbytes / MIN_BYTES_PER_S
        kernel_limit = TimeLimit(timeout_s)
        while not work.is_completed() and not self._aborted.wait(_KERNEL_POLL_S):
            if not self._launch_barrier.is_completed():
                kernel_limit.restart()
            elif kernel_limit.is_expired():
                log.warning("an NCCL all-reduce between replicas did not finish within %.0f s; retrying it", timeout_s)
                self.abort()
            if self._communicator is None or self._communicator.has_failed():
                self.abort()
            self._on_wait_tick(limit, on_poll)

        abort_limit = TimeLimit(ABORT_TIMEOUT_S)
        while not work.is_completed():  # it could overwrite the tensor after that is filled again
            if abort_limit.is_expired():
                raise LmresError(
                    f"an NCCL kernel is still running {ABORT_TIMEOUT_S:g} s after it was aborted. Check the GPU {self._device}"
                )
            time.sleep(_KERNEL_POLL_S)

    def _communicator_for(self, tensors: list[torch.Tensor]) -> Communicator | None:
        """Return the communicator that reduces these tensors, None if gloo must. The first use connects it."""
        if len(tensors) != 1 or not Communicator.accepts(tensors[0]):
            return None
        if self._device is None:
            self._device = tensors[0].device
            self._communicator = self._init_communicator(self._device)
        if tensors[0].device == self._device:
            return self._communicator
        return None

    def _init_communicator(self, device: torch.device) -> Communicator | None:
        """Return a connected communicator, None if a member can not create one. Raises GroupBroken."""
        if not self._is_true_for_all(self._availability.is_available):
            return None

        is_connected: Callable[[], bool] | None = None
        errors: list[Exception] = []

        def run_communicator(communicator: Communicator) -> None:
            """Connect, which waits if a member dies. Abort here too: one abort may wait for that of another group."""
            nonlocal is_connected
            try:
                with independent_stream(device):
                    is_connected = communicator.all_reduce(torch.zeros(1, device=device), dist.ReduceOp.SUM)
            except Exception as error:
                errors.append(error)

            while not self._aborted.wait(_ABORT_POLL_S):
                if self._launch_lock.locked() and self.is_broken:  # a launch may connect, and wait for the dead member
                    self.abort()

            if self._launch_lock.acquire(timeout=_LAUNCH_TIMEOUT_S):  # a launch that is stuck needs the abort
                self._launch_lock.release()
            with independent_stream(device):
                communicator.abort()

        try:
            communicator = Communicator(self._store, self.rank, self.size, device)
            self._start_thread(lambda: run_communicator(communicator), "lmres-nccl")
        except (AttributeError, RuntimeError, ValueError) as error:  # AttributeError: this torch has no NCCL
            errors.append(error)

        init_limit = TimeLimit(INIT_TIMEOUT_S)
        while not errors:
            if is_connected is not None and is_connected():
                break
            if self._aborted.wait(_KERNEL_POLL_S):
                break
            self._on_wait_tick(NO_LIMIT, None)
            if init_limit.is_expired():
                errors.append(TimeoutError(f"no connection within {INIT_TIMEOUT_S:g} s"))
        if self._is_true_for_all(not errors):
            return communicator

        reason = str(errors[0]) if errors else "it failed on another replica"  # the error would keep the group alive
        log.warning(
            "failed to initialize NCCL between the replicas (%s); falling back to gloo, which is slower. Set"
            " NCCL_DEBUG=WARN for details",
            reason,
        )
        self._availability.is_available = False
        self.abort()  # the first kernel of a member may still run
        raise GroupBroken("failed to initialize NCCL")

    def _is_true_for_all(self, is_true: bool) -> bool:
        vote = torch.tensor(int(is_true), device="cpu")
        self.run("allreduce", [vote], allreduce_options(dist.ReduceOp.MIN))
        return bool(vote)
