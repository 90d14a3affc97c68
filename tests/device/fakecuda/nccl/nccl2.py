"""``nccl2``, the backend of torch 2.16 (``nccl2/ProcessGroupNCCLBackend.cpp``).

Only the backend is simulated. torch's own kernels (``Ops.cpp``) call it, and torch's own ``FlightRecorderHook`` writes
the recorder's entries. An entry is completed when its work publishes a result, and has no state ``started``.

* The constructor connects the group, and the host waits there for all ranks. With ``Options.lazy_init``, the first
  operation does (``setBoundDeviceId``).
* A backend and its splits are bound to one device, and refuse tensors of another (``ensureInitialized``).
* A non-blocking communicator connects again at its first large operation, as NCCL does for each new algorithm. The host
  polls the communicator meanwhile, until the operation's timeout. ``abort`` frees it without regard to that
  (``waitForNcclCompletion``, ``abortNcclComm``), so an abort during a launch crashes the process here.
* Every operation returns a work, also a synchronous one.
* Sends and receives share the communicator and the stream of the collectives. ``nccl-lazy`` gives those outside a batch
  a communicator for their peer (``lazy/LazyBackend.hpp``).
* Each member of a batch returns a work that is done, and whose result is that of the batch (``CompletedWork``).
"""

from __future__ import annotations

import copy
import os
import signal
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch._ops import OpOverload
from torch.distributed import distributed_c10d

from .. import context
from ..streams import current_stream, stream
from . import operations as ops
from .communicator import CUDA, Communicator, backends
from .links import Unreachable
from .native_log import setting, write
from .nccl2_watchdog import State, Watchdog, exception_text
from .operations import Operation, Tensors
from .work import Kernel, WorkNCCL

_c10d = torch._C._distributed_c10d
_Real = _c10d.ProcessGroupNCCL2
NCCL_VERSION = (2, 32, 3)
LARGE_BYTES = 1 << 20
_CUDA_KEY = torch._C.DispatchKeySet(torch._C.DispatchKey.CUDA)


class Work(WorkNCCL):
    """``nccl2/WorkNCCL.cpp``. Python gets a C++ holder of this object, so only C++ calls its methods."""

    state: State
    is_blocking_wait = False

    def wait(self, timeout: timedelta | None = None) -> bool:
        """``wait`` raises the error of a failed work, also if it does not make the host wait."""
        if not self.state.error:
            self.synchronize()
        if current_stream().is_capturing():
            return True
        if self.blocks_host and not self.state.error:
            current_stream().synchronize()
        if timeout or self.is_blocking_wait:
            while not self.state.check(timeout):
                self.kernel.ended.wait(0.001)
        if self.state.check() and self.state.error:
            if self.is_blocking_wait:
                self.state.watchdog.handle_blocking_wait_failure(self.state.error)
            raise self.state.exception()
        return True

    def is_completed(self) -> bool:
        super().is_completed()  # refuses a captured event
        return self.state.check()

    def get_future_result(self) -> Any:
        self.state.check()
        return self.state.result


class CompletedWork(dist.Work):
    """The work of a member of a batch, or of an empty batch."""

    def __init__(self) -> None:
        super().__init__()
        self.batch_result: Any = torch.futures.Future()

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def get_future_result(self) -> Any:
        return self.batch_result


class ProcessGroupNCCL2(_c10d.Backend):
    """The methods for operators have the names that ``py/PyBackend.hpp`` looks up."""

    Options, NCCLConfig = _Real.Options, _Real.NCCLConfig
    NCCL_CTA_POLICY_DEFAULT, NCCL_CTA_POLICY_ZERO = _Real.NCCL_CTA_POLICY_DEFAULT, _Real.NCCL_CTA_POLICY_ZERO
    options = None
    supports_coalescing = True
    _NAME, _HAS_PEER_LANES = "nccl2", False

    def __init__(self, store: dist.Store, rank: int, size: int, options: Any = None, device_id: Any = None) -> None:
        super().__init__(rank, size)
        self.options = options or self.Options()
        if self.options.enable_reconfigure:
            raise NotImplementedError("the simulated nccl2 has no enable_reconfigure")
        self.communicator = Communicator(store, rank, size)
        self._is_blocking_wait = bool(setting("BLOCKING_WAIT", 0))
        self._watchdog = Watchdog(self.communicator, self.options.group_name or "nccl2")
        self._device = torch.device("cuda", rank if device_id is None else device_id.index or 0)
        self._is_initialized = self._is_polling = self._has_large_links = False
        self._collectives = 0
        self._batch: list[tuple[Operation, CompletedWork]] | None = None
        self._last_in_batch: Work | None = None
        backends.append(self)
        self.eager_connect_single_device(device_id or CUDA)

    def getBackendName(self) -> str:
        return self._NAME

    @property
    def supports_splitting(self) -> bool:
        return self._is_initialized

    # -- launches ------------------------------------------------------------------------------------------------------

    def _collective(self, found: Operation | list[Operation], options: Any) -> Work:
        self._collectives += 1
        timeout = options.timeout if options.timeout >= timedelta(0) else self.options._timeout  # ``operationTimeout``
        work = self._launch(found if isinstance(found, list) else [found], timeout, None, is_async=options.asyncOp)
        if self._batch is not None:
            self._last_in_batch = work
        return work

    def _transfer(self, operation: Operation) -> dist.Work:
        if self._batch is None:
            lane = operation.peer if self._HAS_PEER_LANES else None
            return self._launch([operation], self.options._timeout, lane, is_async=True)
        self._batch.append((operation, member := CompletedWork()))
        return member

    def _launch(self, operations: Sequence[Operation], timeout: timedelta, lane: int | None, *, is_async: bool) -> Work:
        if (self._device.index - context.selected_index) % context.device_count():
            issued = f"an operation was issued on cuda:{context.selected_index}"
            raise RuntimeError(f"ProcessGroupNCCL is bound to device {self._device} but {issued}")
        self._initialize()
        is_capturing = current_stream().is_capturing()
        if not is_capturing:
            self._watchdog.check_before_launch()
        inputs, outputs = ([t for each in operations for t in getattr(each, side)] for side in ("inputs", "outputs"))
        if not all(tensor.is_cuda for tensor in (*inputs, *outputs)):  # ``checkTensorDevice``
            raise RuntimeError("Expected tensor on cuda:0 but found tensor on cpu")
        if self.options.config.blocking == 0 and sum(tensor.nbytes for tensor in inputs) >= LARGE_BYTES:
            self._connect_for_large(timeout)

        name = operations[0].name
        kernel = Kernel(name=name, kind=name, number=0, timeout=timeout, inputs=[], outputs=[], is_timed=False)
        with stream(self.communicator.launch(operations, kernel, lane=lane, is_async=is_async)):
            work = Work(kernel, outputs, [*inputs, *outputs] if is_async else [])
        work.state, work.is_blocking_wait = State(kernel, self._watchdog), self._is_blocking_wait
        if not is_capturing:  # ``enqueueWork``
            self._watchdog.watch(work.state)
        return work

    def start_coalescing(self) -> None:
        self._batch, self._last_in_batch = [], None

    def end_coalescing(self) -> dist.Work:
        """``endCoalescing`` does not pass through the dispatcher, so the recorder has no entry for the batch itself."""
        batch, self._batch = self._batch, None
        last, self._last_in_batch = self._last_in_batch, None
        if not batch:
            return last or CompletedWork()
        work = self._launch([operation for operation, _ in batch], self.options._timeout, None, is_async=True)
        results = [member.batch_result for _, member in batch]
        work.state.result.add_done_callback(lambda _: [result.set_result(None) for result in results])
        return work

    def send(self, tensors: Tensors, peer: int, tag: int) -> dist.Work:
        return self._transfer(ops.send(tensors, self, peer))

    def recv(self, tensors: Tensors, peer: int, tag: int) -> dist.Work:
        return self._transfer(ops.recv_(tensors, self, peer))

    def barrier(self, options: Any) -> Work:
        work = self._collective(ops.barrier(torch.empty(0, device=CUDA)), options)
        work.blocks_host = True
        return work

    def allreduce(self, tensors: Tensors, options: Any) -> Work:
        return self._collective(ops.allreduce_(tensors, self, options.reduceOp), options)

    def allreduce_coalesced(self, tensors: Tensors, options: Any) -> Work:
        return self._collective(ops.allreduce_coalesced_(tensors, self, options.reduceOp), options)

    def broadcast(self, tensors: Tensors, options: Any) -> Work:
        return self._collective(ops.broadcast_(tensors, self, options.rootRank), options)

    def reduce(self, tensors: Tensors, options: Any) -> Work:
        return self._collective(ops.reduce_(tensors, self, options.reduceOp, options.rootRank), options)

    def allgather(self, outputs: list[Tensors], inputs: Tensors, options: Any) -> Work:
        return self._collective(ops.allgather_(outputs, inputs), options)

    def all_gather_single(self, output: torch.Tensor, own: torch.Tensor, options: Any) -> Work:
        return self._collective(ops._allgather_base_(output, own, self), options)

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, options: Any) -> Work:
        return self._collective(ops.allgather_into_tensor_coalesced_(outputs, inputs, self), options)

    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], options: Any) -> Work:
        return self._collective(ops.reduce_scatter_(outputs, inputs, self, options.reduceOp), options)

    def reduce_scatter_single(self, output: torch.Tensor, whole: torch.Tensor, options: Any) -> Work:
        return self._collective(ops._reduce_scatter_base_(output, whole, self, options.reduceOp), options)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, options: Any) -> Work:
        return self._collective(ops.reduce_scatter_tensor_coalesced_(outputs, inputs, self, options.reduceOp), options)

    def gather(self, outputs: list[Tensors], inputs: Tensors, options: Any) -> Work:
        return self._collective(ops.gather_(outputs, inputs, self, options.rootRank), options)

    def gather_single(self, output: torch.Tensor, own: torch.Tensor, options: Any) -> Work:
        parts = list(output.view(self.size(), *own.shape).unbind()) if self.rank() == options.rootRank else []
        return self.gather([parts], [own], options)

    def scatter(self, outputs: Tensors, inputs: list[Tensors], options: Any) -> Work:
        return self._collective(ops.scatter_(outputs, inputs, self, options.rootRank), options)

    def alltoall(self, outputs: Tensors, inputs: Tensors, options: Any) -> Work:
        return self._collective(ops.alltoall_(outputs, inputs), options)

    def all_to_all_single(self, output: torch.Tensor, own: torch.Tensor, *sizes_and_options: Any) -> Work:
        *sizes, options = sizes_and_options
        return self._collective(ops.alltoall_base_(output, own, self, *sizes), options)

    # -- the communicator ----------------------------------------------------------------------------------------------

    def eager_connect_single_device(self, device: torch.device) -> None:
        if not self.options.lazy_init:
            self._initialize()

    def _initialize(self) -> None:
        if self._is_initialized:
            return
        torch.cuda._lazy_init()
        try:
            self._is_polling = True
            self.communicator.connect()
        except Unreachable as error:  # ``NCCLBootstrap::createNcclComm``
            raise RuntimeError(exception_text("Failed to initialize NCCL communicator", str(error))) from None
        finally:
            self._is_polling = False
        self._is_initialized = True
        if not self._is_blocking_wait:
            self._watchdog.start()

    def _connect_for_large(self, timeout: timedelta) -> None:
        if self._has_large_links:
            return
        self._is_polling = True
        try:
            self.communicator.links.meet(timeout.total_seconds())
        except TimeoutError:
            waited_ms = timeout // timedelta(milliseconds=1)
            raise dist.DistBackendError(f"NCCL AllReduce failed timed out after {waited_ms} ms") from None
        finally:
            self._is_polling = False
        self._has_large_links = True

    def split(self, store: dist.Store, ranks: list[int], options: Any) -> ProcessGroupNCCL2 | None:
        """Here a new group needs only its own ranks."""
        if self.rank() not in ranks:
            return None
        everyone = self.options.global_ranks_in_group or range(self.size())
        options = copy.copy(options)
        options.global_ranks_in_group = [everyone[rank] for rank in ranks]
        return type(self)(store, ranks.index(self.rank()), len(ranks), options, self._device)

    def perform_nocolor_split(self, device: torch.device) -> None:
        """Do nothing, as ``split``."""

    def abort(self) -> None:
        if self._is_polling:
            write("fakecuda: a communicator was aborted while a launch polls it, which is a use after free\n")
            os.kill(os.getpid(), signal.SIGSEGV)
        self._watchdog.abort()

    def shutdown(self) -> None:
        """``finalize``."""
        self._watchdog.finalize()
        self.communicator.abort()

    def get_error(self) -> Any:
        return getattr(_c10d.ErrorType, self._watchdog.error or "SUCCESS")

    def set_timeout(self, timeout: timedelta) -> None:
        self.options._timeout = timeout

    def _get_sequence_number_for_group(self) -> int:
        """Unlike the recorder's numbers, this one does not count the operations of the group's other backends."""
        return self._collectives

    def _enable_collectives_timing(self) -> None:
        """Do nothing. It would add durations to the recorder's entries, but no state."""

    def _set_sequence_number_for_group(self) -> None:
        """Do nothing, as the real backend does."""


class ProcessGroupNCCLLazy(ProcessGroupNCCL2):
    """``nccl2/ProcessGroupNCCLLazy.hpp``."""

    _NAME, _HAS_PEER_LANES = "nccl-lazy", True


def make_kernel(op: OpOverload) -> Callable[..., Any]:
    """Return torch's own kernel of an operator."""
    return partial(torch.library.get_kernel(op, "CUDA").call_boxed, _CUDA_KEY)


def install() -> None:
    for module in (_c10d, distributed_c10d, dist):
        module.ProcessGroupNCCL = module.ProcessGroupNCCL2 = ProcessGroupNCCL2
        module.ProcessGroupNCCLLazy = ProcessGroupNCCLLazy
