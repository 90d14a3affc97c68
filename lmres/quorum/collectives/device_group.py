"""A group of replicas that also takes the tensors of a GPU.

A collective is launched only when this process's GPU has computed its inputs. For gloo a thread waits for that, so the
backward goes on meanwhile. Three things follow:

* *Each wait has a known cause.* To wait for other replicas counts as progress (``gloo.on_wait``), to wait for the own
  GPU does not. So a GPU that hangs raises the alarm of its own agent, and of no other.
* *A cut ends every wait.* Neither gloo nor NCCL can end a collective that still waits for a stream.
* *gloo sees only the host's memory.* Its own copies would run on streams that nothing waits for after a cut. Here a
  result reaches the GPU only in ``wait``, on the caller's stream.
"""

from __future__ import annotations

import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch.utils import _pytree as pytree

from lmres.quorum.collectives.device import HostCopy, aside, behind, on_host_like, overwrite
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.system.time_limit import NO_LIMIT, TimeLimit

_POLL_S = 0.0002
_TURN_S = 0.02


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


def _gpu_of(arguments: object) -> torch.device | None:
    """Return the GPU of the first tensor, None if that is on the CPU."""
    while isinstance(arguments, (list, tuple)) and arguments:
        arguments = arguments[0]
    return arguments.device if isinstance(arguments, torch.Tensor) and arguments.is_cuda else None


class DeviceGroup(GlooGroup):
    """A ``GlooGroup`` that also takes the tensors of a GPU. A collective writes the tensors of its first argument."""

    def __init__(self, store: dist.Store, rank: int, size: int, connect_s: float = 30.0) -> None:
        super().__init__(store, rank, size, connect_s)
        self._deferred: deque[DeferredCollective] = deque()
        self._deferring = threading.Lock()

    def start(self, collective: str, *args: object) -> dist.Work:
        device = _gpu_of(args)
        if device is None:
            if not self._deferred:
                return super().start(collective, *args)
            # All members must launch in the same order.
            return self._defer(
                DeferredCollective(functools.partial(self._launch, collective, *args), torch.device("cpu"))
            )
        is_output = collective == "allgather"
        with behind(device) as stream:
            written = pytree.tree_map(on_host_like if is_output else _copied, args[0])
            others = pytree.tree_map_only(torch.Tensor, _copied, args[1:])
            launch = functools.partial(self._launch, collective, written, *others)
            results = list(zip(pytree.tree_leaves(args[0]), pytree.tree_leaves(written), strict=True))
            return self._defer(DeferredCollective(launch, device, stream.record_event(), results))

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
            raise GroupBroken("the group was cut")
        with self._deferring:
            self._deferred.append(deferred)
            if len(self._deferred) == 1:
                threading.Thread(target=self._launch_all, name="lmres-launch", daemon=True).start()
        self._running.append(deferred)
        return deferred

    def _launch_all(self) -> None:
        """Launch the deferred collectives in their order, until none is left."""
        is_last = False
        while not is_last:
            first = self._deferred[0]
            try:
                with aside(first.device):  # else NCCL would wait for the default stream
                    while first.inputs is not None and not first.inputs.query() and not self._cut.wait(_POLL_S):
                        pass
                    assert first.launch is not None
                    first.work = first.launch()
            except GroupBroken as error:
                first.error = GroupBroken(str(error))  # its frames would keep the tensors
            except Exception as error:
                first.error = error
            first.launch = None  # it holds tensors
            with self._deferring:
                self._deferred.popleft()
                is_last = not self._deferred
            first.is_launched.set()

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
