"""An abortable process group that all-reduces CUDA tensors with NCCL.

NCCL may not notice a dead peer, and an aborted collective completes as if it had succeeded. Its invalid values may even
reach a member that has not aborted yet. A gloo group with the same members therefore handles everything but the
all-reduce itself:

* *Launch order.* NCCL may deadlock unless all ranks launch on their communicators in the same order. The calling thread
  therefore launches each kernel itself, once the GPU has computed the input (``device.py`` explains why not earlier).
* *Abort.* When the gloo group is aborted, a thread aborts the communicator, which ends its kernels. NCCL allows that at
  any time only for a non-blocking communicator.
* *Launches that connect.* NCCL connects an algorithm at its first use, so the first launch of each size may wait for
  all members. ``nccl2`` polls the communicator during that wait, and an abort would free it. With that backend, the
  members therefore meet in a gloo barrier before such a launch, and an abort waits for the launch. Only if a member
  dies between the barrier and the connection must the launch's timeout end it.
* *Confirmation.* The host waits for the kernels, and then for a gloo barrier. A member aborts NCCL only after closing
  its gloo connections. So if the barrier succeeds, no member had aborted, and the optimizer may use the result.
* *Hung kernels.* If a GPU hangs inside an NCCL kernel, all members appear to wait alike. When a kernel that all members
  have launched times out, they abort it and retry the unit. The member whose kernel survives the abort has the faulty
  GPU.
* *Initialization.* Each epoch has new communicators. If any member cannot create one, all members fall back to gloo.
"""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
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
"""The bandwidth of a very slow network.

Once all members have launched a kernel, its timeout is ``KERNEL_TIMEOUT_S`` plus the transfer time at this rate.
"""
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
    """Make torch's watchdog only report errors, never sleep or exit, for NCCL groups created inside the block."""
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


def _is_nccl2() -> bool:
    return hasattr(dist, "ProcessGroupNCCL2") and dist.ProcessGroupNCCL is dist.ProcessGroupNCCL2


def _kernel_timeout_s(nbytes: int) -> float:
    return KERNEL_TIMEOUT_S + nbytes / MIN_BYTES_PER_S


class Communicator:
    """A non-blocking NCCL communicator for one GPU. The first all-reduce connects it, and waits for all members.

    Args:
        store: The rendezvous store.
        rank: The rank of this process in the group.
        size: The number of members.
        device: The GPU that holds the tensors.

    Attributes:
        timeout: The backend's timeout for the next all-reduces. It applies to the launch, and then to the kernel.
    """

    def __init__(self, store: dist.Store, rank: int, size: int, device: torch.device) -> None:
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = FOREVER
        options.config.blocking = 0
        binding = {}
        if _is_nccl2():
            # By default, nccl2 connects in its constructor, on a GPU that it derives from the rank. The timeout is the
            # only way to end an attempt to connect.
            options.lazy_init = True
            options._timeout = timedelta(seconds=INIT_TIMEOUT_S)
            binding = {"device_id": device}
        self.timeout: timedelta = options._timeout
        with _passive_watchdog():
            self._group = dist.ProcessGroupNCCL(store, rank, size, options, **binding)
        self._stream = torch.cuda.Stream(device)
        self._has_failed_wait = False
        self._has_aborted = threading.Event()

    @staticmethod
    def accepts(tensor: torch.Tensor) -> bool:
        """Return whether the tensor qualifies for an NCCL all-reduce."""
        return bool(tensor.is_cuda and tensor.is_floating_point() and not tensor.is_sparse and tensor.is_contiguous())

    def all_reduce(self, tensor: torch.Tensor, operation: dist.ReduceOp) -> Callable[[], bool]:
        """Launch an in-place all-reduce, and return a function that polls whether its kernel has completed."""
        options = allreduce_options(operation)
        options.timeout = self.timeout
        with torch.cuda.device(tensor.device):
            work = self._group.allreduce([tensor], options)
            try:
                with torch.cuda.stream(self._stream):  # wait on a side stream, so that the program keeps computing
                    work.wait()
            except dist.DistBackendError:  # nccl2 does not wait for a work that has failed, but its kernel may run
                self._has_failed_wait = True
                return self._has_aborted.is_set
        is_completed: Callable[[], bool] = self._stream.record_event().query
        return is_completed

    def has_failed(self) -> bool:
        return self._has_failed_wait or self._group.get_error().name != "SUCCESS"

    def abort(self) -> None:
        """End all kernels, and wait for that."""
        self._group.abort()
        self._has_aborted.set()


@dataclass(frozen=True, slots=True, eq=False)
class _KernelWork:
    """The handle of a launched NCCL all-reduce of ``nbytes`` bytes."""

    is_completed: Callable[[], bool]
    nbytes: int


class NcclAvailability:
    """Remembers across groups whether NCCL can be initialized. Create it before the program uses NCCL."""

    def __init__(self) -> None:
        self.is_available = True
        """False once an initialization has failed. Every further attempt could stall for ``INIT_TIMEOUT_S``."""
        if dist.is_nccl_available():
            # Otherwise the program's first NCCL group would kill the process, minutes after an error in an
            # ``NcclGroup``.
            os.environ.setdefault("TORCH_NCCL_DUMP_ON_TIMEOUT", "0")


def _start_daemon_thread(target: Callable[[], None], name: str) -> None:
    threading.Thread(target=target, name=name, daemon=True).start()


class NcclGroup(DeviceGroup):
    """A ``DeviceGroup`` that uses NCCL for all-reduces of CUDA tensors, and gloo for everything else.

    Args:
        store: The rendezvous store. No other group may have used its keys.
        rank: The rank of this process in the group.
        size: The number of members.
        connect_timeout_s: How long to wait for all members to connect with gloo.
        availability: Records a failed NCCL initialization, so that later groups use gloo right away.
        start_thread: Runs a function in a new thread with the given name.
    """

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
        self._connected_kinds: set[tuple[int, torch.dtype, str]] = set()
        """The size, dtype and operation of each all-reduce for which the members have met."""
        self._launch_timeout_s = 0.0
        """How long the current launch may need to end by itself."""
        self._has_aborted_communicator = threading.Event()
        self._pending_kernels: list[_KernelWork] = []
        """The launched kernels that have not been passed to ``wait`` yet."""
        self._launch_barrier: dist.Work = None
        """A barrier that completes once all members have launched the kernels of the current ``wait``."""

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
                # This is a wait for the local GPU, which must not be reported as progress.
                self._last_wait_report_s = time.monotonic()
                self._on_wait_tick(NO_LIMIT, None)

        timeout_s = self._prepare_launch(tensor, options.reduceOp)
        # On the program's stream, NCCL would also wait for work that other threads enqueue.
        with (
            independent_stream(tensor.device),
            self._launch_lock,
        ):
            self._launch_timeout_s = timeout_s or 0.0
            if self._aborted.is_set():
                raise GroupBroken("the process group was aborted")
            communicator.timeout = timedelta(seconds=timeout_s) if timeout_s else FOREVER
            try:
                work = _KernelWork(communicator.all_reduce(tensor, options.reduceOp), tensor.nbytes)
            except RuntimeError as error:
                if not isinstance(error, dist.DistBackendError) and "NCCL" not in str(error):  # nccl2 has no own type
                    raise
                self.abort()
                # NCCL may still launch the kernel, so the tensor cannot be restored before the abort has ended.
                log.info("the launch of an NCCL all-reduce between replicas failed (%s); retrying it", str(error))
                work = _KernelWork(self._has_aborted_communicator.is_set, tensor.nbytes)
        self._pending_works.append(work)
        self._pending_kernels.append(work)
        return work

    def _prepare_launch(self, tensor: torch.Tensor, operation: dist.ReduceOp) -> float | None:
        """Wait for all members if ``nccl2`` may connect in this launch. Return the launch's timeout, if it needs one.

        Raises:
            GroupBroken: A member left.
        """
        kind = (tensor.numel(), tensor.dtype, str(getattr(operation, "op", operation)))
        if not _is_nccl2() or kind in self._connected_kinds:
            return None
        self.run("barrier")
        self._connected_kinds.add(kind)
        return _kernel_timeout_s(tensor.nbytes + sum(kernel.nbytes for kernel in self._pending_kernels))

    def _wait_for_launch(self) -> None:
        """Let a running launch return before the abort. After its timeout, only the abort can unblock it."""
        limit = TimeLimit(self._launch_timeout_s + (KERNEL_TIMEOUT_S if _is_nccl2() else _LAUNCH_TIMEOUT_S))
        while not self._launch_lock.acquire(timeout=_ABORT_POLL_S):
            if limit.is_expired():
                return
            self._on_wait_tick(NO_LIMIT, None)  # the program's thread waits for a member, and cannot report that
        self._launch_lock.release()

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
            self.abort()  # do not raise yet: the kernels must end first
        super().wait(works, limit, on_poll)
        super().wait([self._launch_barrier, self.start("barrier")], limit, on_poll)

    def free(self) -> None:
        super().free()
        self._communicator = None

    def _poll(self, work: dist.Work, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        if not isinstance(work, _KernelWork):
            super()._poll(work, limit, on_poll)
            return

        timeout_s = _kernel_timeout_s(work.nbytes)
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
        while not work.is_completed():  # a running kernel could overwrite the tensor after it is restored for the retry
            if abort_limit.is_expired():
                raise LmresError(
                    f"an NCCL kernel is still running {ABORT_TIMEOUT_S:g} s after it was aborted."
                    f" Check the GPU {self._device}"
                )
            time.sleep(_KERNEL_POLL_S)

    def _communicator_for(self, tensors: list[torch.Tensor]) -> Communicator | None:
        """Return the communicator for these tensors, connecting it on first use, or None if gloo must reduce them."""
        if len(tensors) != 1 or not Communicator.accepts(tensors[0]):
            return None
        if self._device is None:
            self._device = tensors[0].device
            self._communicator = self._init_communicator(self._device)
        if tensors[0].device == self._device:
            return self._communicator
        return None

    def _init_communicator(self, device: torch.device) -> Communicator | None:
        """Create and connect a communicator. Return None if NCCL is already known to be unavailable on a member.

        Raises:
            GroupBroken: A member left, or the initialization failed on a member. In the latter case, a retry uses gloo.
        """
        if not self._is_true_for_all(self._availability.is_available):
            return None

        is_connected: Callable[[], bool] | None = None
        errors: list[Exception] = []

        def run_communicator(communicator: Communicator) -> None:
            """Connect the communicator, and abort it once the group is aborted.

            Both need a dedicated thread: connecting blocks if a member dies, and an abort may wait for the abort of
            another group.
            """
            nonlocal is_connected
            try:
                with independent_stream(device):
                    is_connected = communicator.all_reduce(torch.zeros(1, device=device), dist.ReduceOp.SUM)
            except Exception as error:
                errors.append(error)

            while not self._aborted.wait(_ABORT_POLL_S):
                # A launch may be blocked connecting to the dead member.
                if self._launch_lock.locked() and self.is_broken:
                    self.abort()

            self._wait_for_launch()
            try:
                with independent_stream(device):
                    communicator.abort()
            finally:
                self._has_aborted_communicator.set()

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

        # Log a string, because the exception would keep the group alive.
        reason = str(errors[0]) if errors else "it failed on another replica"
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
