"""What both backends leave to the NCCL library: a communicator, whose kernels run on streams in the order of launch."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from .. import context
from ..streams import Event, Stream, current_stream
from ..tensors import host
from . import kernels
from .links import Aborted, Links
from .operations import Operation
from .work import Kernel

CUDA = torch.device("cuda")
backends: list[Any] = []
"""All simulated backends of this process. C++ does not keep the Python half of a backend alive."""


def nccl_of(process_group: dist.ProcessGroup) -> Any:
    """Return the simulated NCCL backend of a group, or None."""
    backend = process_group._get_backend(CUDA) if CUDA in process_group._device_types else None
    return backend if hasattr(backend, "communicator") else None


class Communicator:
    """Launches the kernels of one group. A *lane* is None, or a peer with which torch has a communicator of its own."""

    def __init__(self, store: dist.Store, rank: int, size: int) -> None:
        self.links = Links(store, rank, size)
        self._streams: dict[int | None, Stream] = {}
        self._last: dict[int | None, Event] = {}

    def connect(self, operations: Iterable[Operation] = ()) -> None:
        """Make the host wait for the peers of sends and receives. For anything else, it waits for all ranks."""
        peers = {each.peer for each in operations}
        self.links.connect(peers if peers and None not in peers else range(self.links.size))

    def launch(self, operations: Sequence[Operation], kernel: Kernel, *, lane: int | None, is_async: bool) -> Stream:
        """Launch operations as one kernel, and return its stream."""
        chosen = current_stream()
        if is_async:
            if lane not in self._streams:
                self._streams[lane] = Stream()
            chosen = self._streams[lane]
            chosen.wait_stream(current_stream())
        on_host = [
            replace(each, inputs=list(map(host, each.inputs)), outputs=list(map(host, each.outputs)))
            for each in operations
        ]
        if chosen.capture is None:
            self._wait_for_last(lane, chosen)
            chosen.launch(lambda: self._run(kernel, on_host))
            self._last[lane] = chosen.record_event()
        else:
            chosen.launch(lambda: self._run(kernel, on_host))
            chosen.capture.before_replay[id(self), lane] = partial(self._wait_for_last, lane)
            chosen.capture.after_replay[id(self), lane] = partial(self._note_replay, lane)
        return chosen

    def _wait_for_last(self, lane: int | None, chosen: Stream) -> None:
        """NCCL keeps the order of one communicator across streams and replays."""
        if lane in self._last:
            chosen.wait_event(self._last[lane])

    def _note_replay(self, lane: int | None, chosen: Stream) -> None:
        self._last[lane] = chosen.record_event()

    def _run(self, kernel: Kernel, operations: list[Operation]) -> None:
        kernel.started_ns = time.time_ns()
        sends = [(each.peer, t) for each in operations if each.peer is not None for t in each.inputs]
        recvs = [(each.peer, t) for each in operations if each.peer is not None for t in each.outputs]
        with torch.inference_mode():  # any tensor may be written there
            try:
                kernels.transfer(self.links, sends, recvs)
                for each in operations:
                    if each.run is not None:
                        each.run(self.links, each.inputs, each.outputs)
            except Aborted:
                kernels.spoil([tensor for each in operations for tensor in each.outputs])
        kernel.completed_ns = time.time_ns()
        kernel.ended.set()

    def abort(self) -> None:
        """End all kernels. Like ``ncclCommAbort``, wait also for those that their stream has not reached yet."""
        self.links.abort()
        self.wait_for_kernels()

    def wait_for_kernels(self) -> None:
        for event in list(self._last.values()):
            while not event.mark.wait(0.1):
                context.enter()  # raises a sticky error
