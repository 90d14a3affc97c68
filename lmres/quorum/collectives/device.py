"""The tensors of a GPU: work beside the program's streams, copies in the host's memory, and a group that takes them.

A program may use all of its GPU's memory, so what must be kept for a repetition is kept on the host. To copy does not
make the host wait, except in ``HostCopy.values``. For tensors on the CPU it is an ordinary copy, or nothing.

A collective is launched only when this process's GPU has computed its inputs. For gloo a thread waits for that, so the
backward goes on meanwhile. Three things follow:

* *Each wait has a known cause.* To wait for other replicas counts as progress (``gloo.on_wait``), to wait for the own
  GPU does not. So a GPU that hangs raises the alarm of its own agent, and of no other.
* *A cut ends every wait.* Neither gloo nor NCCL can end a collective that still waits for a stream.
* *gloo sees only the host's memory.* Its own copies would run on streams that nothing waits for after a cut. Here a
  result reaches the GPU only in ``wait``, on the caller's stream.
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

_POLL_S = 0.0002
_TURN_S = 0.02


@contextlib.contextmanager
def writable(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield the tensor's memory. Autograd does not see what is written there, as in torch's own collectives."""
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        yield tensor if tensor.is_sparse else tensor.data


def overwrite(tensor: torch.Tensor, values: torch.Tensor, *, waits: bool = True) -> None:
    """Copy values into a tensor, which may require a gradient or come from ``inference_mode``. Without ``waits`` a copy
    between a GPU and pinned memory is only enqueued."""
    with writable(tensor) as memory:
        memory.copy_(values, non_blocking=not waits and not tensor.is_sparse)


@functools.cache
def _stream(device: torch.device, use: Literal["copies", "free"]) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


@contextlib.contextmanager
def aside(device: torch.device) -> Iterator[None]:
    """Use a stream that never waits for the program's streams. Any thread may do that: a new one is on GPU 0."""
    if device.type != "cuda":
        yield
        return
    with torch.cuda.device(device), torch.cuda.stream(_stream(device, "free")):
        yield


@contextlib.contextmanager
def behind(device: torch.device) -> Iterator[torch.cuda.Stream]:
    """Use a stream that continues where the current one is now, and does not hold that one up. Yields the stream."""
    stream = _stream(device, "copies")
    stream.wait_stream(torch.cuda.current_stream(device))
    with torch.cuda.device(device), torch.cuda.stream(stream):
        yield stream


def on_host_like(tensor: torch.Tensor) -> torch.Tensor:
    """Return memory for the values of a tensor. That for a GPU is pinned, and comes from torch's cache."""
    if not tensor.is_cuda or tensor.is_sparse:
        return torch.empty_like(tensor, device="cpu")
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)


class HostCopy:
    """The values that a tensor has at this place of the current stream. ``memory``: where to keep them."""

    def __init__(self, tensor: torch.Tensor, memory: torch.Tensor | None = None) -> None:
        self.memory = on_host_like(tensor) if memory is None else memory
        overwrite(self.memory, tensor, waits=False)
        self._copied: torch.cuda.Event | None = None
        if tensor.is_cuda:
            self._copied = torch.cuda.current_stream(tensor.device).record_event()

    def values(self) -> torch.Tensor:
        """Wait for the copy, and return it."""
        if self._copied is not None and not self._copied.query():
            self._copied.synchronize()
        return self.memory

    def restore(self, tensor: torch.Tensor) -> None:
        """Write the values into a tensor, on the current stream."""
        if self._copied is not None:
            torch.cuda.current_stream(tensor.device).wait_event(self._copied)
        overwrite(tensor, self.memory, waits=False)


def restorer(tensor: torch.Tensor) -> functools.partial[None]:
    """Return a function that gives a tensor its present values again. Until then only a ``DeviceGroup`` may write to
    it: that waits for the copy, and the program's stream does not."""
    stream_context = behind(tensor.device) if tensor.is_cuda else contextlib.nullcontext()
    with stream_context:
        return functools.partial(HostCopy(tensor).restore, tensor)


@dataclass(slots=True, eq=False)
class DeferredCollective:
    """A collective that is launched after ``inputs``, an event of ``device``. ``results``: each tensor of the GPU
    that it writes, with the memory on the host that gloo writes instead."""

    launch: Callable[[], dist.Work] | None
    device: torch.device
    inputs: torch.cuda.Event | None = None
    results: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)
    work: dist.Work | None = None
    error: Exception | None = None
    is_launched: threading.Event = field(default_factory=threading.Event)

    def is_completed(self) -> bool:
        return self.work is not None and bool(self.work.is_completed())


class DeviceGroup(GlooGroup):
    """A ``GlooGroup`` that also takes the tensors of a GPU. A collective writes the tensors of its first argument."""

    def __init__(self, store: dist.Store, rank: int, size: int, connect_s: float = 30.0) -> None:
        super().__init__(store, rank, size, connect_s)
        self._deferred: deque[DeferredCollective] = deque()
        self._deferring = threading.Lock()

    def start(self, collective: str, *args: object) -> dist.Work:
        first_leaf: object = args
        while isinstance(first_leaf, (list, tuple)) and first_leaf:
            first_leaf = first_leaf[0]
        if not (isinstance(first_leaf, torch.Tensor) and first_leaf.is_cuda):
            if not self._deferred:
                return super().start(collective, *args)
            launch = functools.partial(self._launch, collective, *args)
            return self._defer(DeferredCollective(launch, torch.device("cpu")))  # all members launch in the same order

        outputs = args[0]
        to_host = on_host_like if collective == "allgather" else _copied
        with behind(first_leaf.device) as stream:
            host_outputs = pytree.tree_map(to_host, outputs)
            host_args = pytree.tree_map_only(torch.Tensor, _copied, args[1:])
            launch = functools.partial(self._launch, collective, host_outputs, *host_args)
            results = list(zip(pytree.tree_leaves(outputs), pytree.tree_leaves(host_outputs), strict=True))
            return self._defer(DeferredCollective(launch, first_leaf.device, stream.record_event(), results))

    def wait(
        self, works: Sequence[dist.Work], limit: TimeLimit = NO_LIMIT, meanwhile: Callable[[], None] | None = None
    ) -> None:
        super().wait(works, limit, meanwhile)
        for work in works:
            while isinstance(work, DeferredCollective) and work.results:
                overwrite(*work.results.pop(), waits=False)

    def leave(self) -> None:
        for work in self._running:
            if isinstance(work, DeferredCollective):
                work.results.clear()
        super().leave()

    def _defer(self, deferred: DeferredCollective) -> DeferredCollective:
        if self._cut.is_set():
            raise GroupBroken("the process group was aborted")
        with self._deferring:
            self._deferred.append(deferred)
            if len(self._deferred) == 1:
                threading.Thread(target=self._launch_all, name="lmres-launch", daemon=True).start()
        self._running.append(deferred)
        return deferred

    def _launch_all(self) -> None:
        """Launch the deferred collectives in their order, until none is left."""
        is_drained = False
        while not is_drained:
            deferred = self._deferred[0]
            try:
                with aside(deferred.device):  # else NCCL would wait for the default stream
                    while deferred.inputs is not None and not deferred.inputs.query():
                        if self._cut.wait(_POLL_S):
                            break
                    assert deferred.launch is not None
                    deferred.work = deferred.launch()
            except GroupBroken as error:
                deferred.error = GroupBroken(str(error))  # its frames would keep the tensors
            except Exception as error:
                deferred.error = error
            deferred.launch = None  # it holds tensors

            with self._deferring:
                self._deferred.popleft()
                is_drained = not self._deferred
            deferred.is_launched.set()

    def _wait(self, work: dist.Work, limit: TimeLimit, meanwhile: Callable[[], None] | None) -> None:
        if not isinstance(work, DeferredCollective):
            super()._wait(work, limit, meanwhile)
            return
        while not work.is_launched.wait(_TURN_S):
            self._while_waiting(limit, meanwhile)
        if isinstance(work.error, GroupBroken):
            raise RuntimeError(str(work.error))  # as gloo reports it
        if work.error is not None:
            raise work.error
        self._wait(work.work, limit, meanwhile)

    def _while_waiting(self, limit: TimeLimit, meanwhile: Callable[[], None] | None) -> None:
        if self._deferred:  # the own GPU is late, so this is no wait for other replicas
            self._told_s = time.monotonic()
        super()._while_waiting(limit, meanwhile)


def _copied(tensor: torch.Tensor) -> torch.Tensor:
    return HostCopy(tensor).memory
