"""GPU support for abortable collectives: side streams, host copies, and a gloo group that accepts CUDA tensors.

A program may use all its GPU memory, so the data needed for a retry is kept on the host. These copies are asynchronous,
and only ``HostCopy.values`` blocks the host. For CPU tensors, the helpers make an ordinary copy or do nothing.

A collective is launched only after the local GPU has computed its inputs. With gloo, a background thread waits for the
inputs, so the backward pass continues meanwhile. This has three consequences:

* *Every wait has a known cause.* Waiting for other replicas counts as progress (``gloo.on_wait``), but waiting for the
  local GPU does not. A hung GPU therefore triggers hang detection only in its own agent.
* *An abort ends every wait.* Neither gloo nor NCCL could abort a collective that is still waiting for a stream.
* *gloo sees only host memory.* gloo's own device copies would run on streams that nothing waits for after an abort.
  Here a result is copied to the GPU only in ``wait``, on the caller's stream.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

import torch
import torch.distributed as dist
from torch.utils import _pytree as pytree

from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.system.time_limit import NO_LIMIT, TimeLimit

_EVENT_POLL_S = 0.0002
_LAUNCH_POLL_S = 0.02
NO_GRAPHS = (
    "in quorum mode, a reduction across replicas cannot be part of a CUDA graph, because it must be repeated when a"
    " replica fails. Keep it out of the graph (in TorchTitan, set training.disable_cuda_graphs), or use mode: restart"
)


def reject_graph_capture() -> None:
    """Raise RuntimeError if the current stream is recording a CUDA graph."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
        raise RuntimeError(NO_GRAPHS)


@contextlib.contextmanager
def writable(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield an alias of the tensor for in-place writes that bypass autograd, as in torch's own collectives."""
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        yield tensor if tensor.is_sparse else tensor.data


def overwrite(tensor: torch.Tensor, values: torch.Tensor, *, blocking: bool = True) -> None:
    """Copy values into a tensor, even if it requires a gradient or was created in ``inference_mode``.

    With ``blocking=False``, a copy between a GPU and pinned memory is only enqueued.
    """
    with writable(tensor) as memory:
        memory.copy_(values, non_blocking=not blocking and not tensor.is_sparse)


def overwrite_scaled(tensor: torch.Tensor, values: torch.Tensor, factor: float) -> None:
    """Write ``values * factor`` into a tensor in one pass. Unless the factor is 1, both must be on the same device."""
    if factor == 1.0:
        overwrite(tensor, values, blocking=False)
        return
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        torch.mul(values, factor, out=tensor.detach())


def is_plain_cpu_tensor(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is dense, on the CPU, and not of a subclass such as DTensor."""
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.is_cpu and tensor.layout is torch.strided


@functools.cache
def _get_stream(device: torch.device, purpose: Literal["copies", "free"]) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


@contextlib.contextmanager
def independent_stream(device: torch.device) -> Iterator[None]:
    """Switch to a CUDA stream that never waits for the program's streams. Does nothing for other devices.

    Any thread may use this. It also selects the device, because a new thread defaults to GPU 0.
    """
    if device.type != "cuda":
        yield
        return
    with torch.cuda.device(device), torch.cuda.stream(_get_stream(device, "free")):
        yield


@contextlib.contextmanager
def copy_stream(device: torch.device) -> Iterator[torch.cuda.Stream]:
    """Switch to a side stream and yield it. It waits for the current stream's queued work, but does not delay it."""
    stream = _get_stream(device, "copies")
    stream.wait_stream(torch.cuda.current_stream(device))
    with torch.cuda.device(device), torch.cuda.stream(stream):
        yield stream


def host_buffer_like(tensor: torch.Tensor) -> torch.Tensor:
    """Allocate a CPU tensor like ``tensor``. For a dense CUDA tensor, it is pinned memory from torch's cache."""
    if not tensor.is_cuda or tensor.is_sparse:
        return torch.empty_like(tensor, device="cpu")
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)


class HostCopy:
    """An asynchronous copy of a tensor to host memory, ordered on the current stream.

    Args:
        tensor: The tensor to copy.
        buffer: The host tensor to copy into. By default, a new one is allocated.
        factor: Scales the copy. Must be 1 for a GPU tensor.
    """

    def __init__(self, tensor: torch.Tensor, buffer: torch.Tensor | None = None, factor: float = 1.0) -> None:
        self.buffer = host_buffer_like(tensor) if buffer is None else buffer
        overwrite_scaled(self.buffer, tensor, factor)
        self._copy_event: torch.cuda.Event | None = None
        if tensor.is_cuda:
            self._copy_event = torch.cuda.current_stream(tensor.device).record_event()

    def values(self) -> torch.Tensor:
        """Wait for the copy, and return it."""
        if self._copy_event is not None and not self._copy_event.query():
            self._copy_event.synchronize()
        return self.buffer

    def restore(self, tensor: torch.Tensor) -> None:
        """Write the values into a tensor, on the current stream."""
        if self._copy_event is not None:
            torch.cuda.current_stream(tensor.device).wait_event(self._copy_event)
        overwrite(tensor, self.buffer, blocking=False)


def make_restore_fn(tensor: torch.Tensor) -> functools.partial[None]:
    """Back up a tensor to the host, and return a function that restores its values.

    Until the restore, only a ``DeviceGroup`` may write to the tensor. The group waits for the backup to complete, but
    the program's stream does not.
    """
    stream_context = copy_stream(tensor.device) if tensor.is_cuda else contextlib.nullcontext()
    with stream_context:
        return functools.partial(HostCopy(tensor).restore, tensor)


@dataclass(slots=True, eq=False)
class DeferredCollective:
    """The handle of a collective whose launch is queued until its inputs are ready.

    Attributes:
        launch: Starts the collective. Cleared after the call.
        device: The device of the tensors.
        inputs_ready: The CUDA event to wait for before launching, or None for CPU tensors.
        results: Pairs of a GPU output tensor and the host buffer that gloo writes in its place.
        work: The backend's handle, once launched.
        error: The exception that the launch raised, if any.
        launched: Set once the launch has succeeded or failed.
    """

    launch: Callable[[], dist.Work] | None
    device: torch.device
    inputs_ready: torch.cuda.Event | None = None
    results: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)
    work: dist.Work | None = None
    error: Exception | None = None
    launched: threading.Event = field(default_factory=threading.Event)

    def is_completed(self) -> bool:
        return self.work is not None and bool(self.work.is_completed())


class DeviceGroup(GlooGroup):
    """A ``GlooGroup`` that also accepts CUDA tensors, by staging them in host memory.

    The tensors in the first argument of a collective are treated as its outputs.

    Args:
        store: The rendezvous store. No other group may have used its keys.
        rank: The rank of this process in the group.
        size: The number of members.
        connect_timeout_s: How long to wait for all members to connect.
    """

    def __init__(self, store: dist.Store, rank: int, size: int, connect_timeout_s: float = 30.0) -> None:
        super().__init__(store, rank, size, connect_timeout_s)
        self._deferred: deque[DeferredCollective] = deque()
        self._deferred_lock = threading.Lock()

    def start(self, collective: str, *args: object) -> dist.Work:
        first_leaf: object = args
        while isinstance(first_leaf, (list, tuple)) and first_leaf:
            first_leaf = first_leaf[0]
        if not (isinstance(first_leaf, torch.Tensor) and first_leaf.is_cuda):
            if not self._deferred:
                return super().start(collective, *args)
            launch = functools.partial(self._launch, collective, *args)
            # Queue behind the deferred collectives, because all members must launch in the same order.
            return self._defer(DeferredCollective(launch, torch.device("cpu")))

        outputs = args[0]
        to_host = host_buffer_like if collective == "allgather" else _copy_to_host
        with copy_stream(first_leaf.device) as stream:
            host_outputs = pytree.tree_map(to_host, outputs)
            host_args = pytree.tree_map_only(torch.Tensor, _copy_to_host, args[1:])
            launch = functools.partial(self._launch, collective, host_outputs, *host_args)
            results = list(zip(pytree.tree_leaves(outputs), pytree.tree_leaves(host_outputs), strict=True))
            return self._defer(DeferredCollective(launch, first_leaf.device, stream.record_event(), results))

    def wait(
        self, works: Sequence[dist.Work], limit: TimeLimit = NO_LIMIT, on_poll: Callable[[], None] | None = None
    ) -> None:
        super().wait(works, limit, on_poll)
        for work in works:
            while isinstance(work, DeferredCollective) and work.results:
                overwrite(*work.results.pop(), blocking=False)

    def abort_and_wait(self) -> None:
        for work in self._pending_works:
            if isinstance(work, DeferredCollective):
                work.results.clear()
        super().abort_and_wait()

    def _defer(self, deferred: DeferredCollective) -> DeferredCollective:
        """Queue a collective, and start the launcher thread if the queue was empty."""
        if self._aborted.is_set():
            raise GroupBroken("the process group was aborted")
        with self._deferred_lock:
            self._deferred.append(deferred)
            if len(self._deferred) == 1:
                threading.Thread(target=self._launch_all, name="lmres-launch", daemon=True).start()
        self._pending_works.append(deferred)
        return deferred

    def _launch_all(self) -> None:
        """Launch the deferred collectives in their order, until none is left."""
        is_drained = False
        while not is_drained:
            deferred = self._deferred[0]
            try:
                with independent_stream(deferred.device):  # otherwise NCCL would wait for the default stream
                    while deferred.inputs_ready is not None and not deferred.inputs_ready.query():
                        if self._aborted.wait(_EVENT_POLL_S):
                            break
                    assert deferred.launch is not None
                    deferred.work = deferred.launch()
            except GroupBroken as error:
                deferred.error = GroupBroken(str(error))  # the original traceback would keep the tensors alive
            except Exception as error:
                deferred.error = error
            deferred.launch = None  # release the tensors that the callable holds

            with self._deferred_lock:
                self._deferred.popleft()
                is_drained = not self._deferred
            deferred.launched.set()

    def _wait(self, work: dist.Work, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        if not isinstance(work, DeferredCollective):
            super()._wait(work, limit, on_poll)
            return
        while not work.launched.wait(_LAUNCH_POLL_S):
            self._on_wait_tick(limit, on_poll)
        if isinstance(work.error, GroupBroken):
            raise RuntimeError(str(work.error))  # ``wait`` expects gloo's error type
        if work.error is not None:
            raise work.error
        self._wait(work.work, limit, on_poll)

    def _on_wait_tick(self, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        if self._deferred:  # this is a wait for the local GPU, which must not be reported as progress
            self._last_wait_report_s = time.monotonic()
        super()._on_wait_tick(limit, on_poll)


def _copy_to_host(tensor: torch.Tensor) -> torch.Tensor:
    return HostCopy(tensor).buffer
