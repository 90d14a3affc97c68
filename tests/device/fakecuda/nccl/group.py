"""``ProcessGroupNCCL``: which stream a kernel runs on, who waits for it, and how a communicator begins and ends."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist

from .. import context, tables
from ..streams import Event, Stream, current_stream, stream
from ..tensors import host
from . import kernels, recorder
from .links import Aborted, Links
from .watchdog import Watchdog, setting
from .work import Kernel, WorkNCCL

DEFAULT_TIMEOUT = timedelta(minutes=10)
Tensors = list[torch.Tensor]
_KINDS = {"all_reduce_barrier": "ALLREDUCE", "all_to_all": "ALLTOALL_BASE", "_all_gather_base": "_ALLGATHER_BASE"}
_KINDS |= {"all_reduce": "ALLREDUCE", "all_gather": "ALLGATHER"}
_numbers = itertools.count()
_groups: list[ProcessGroupNCCL] = []
"""C++ does not keep the Python half of a backend alive."""


@dataclass
class Operation:
    """A collective, or a send or receive with its ``peer``. ``run`` gets the links, and the host's view of the inputs
    and the outputs."""

    name: str
    inputs: Tensors
    outputs: Tensors
    run: Callable[[Links, Tensors, Tensors], None] | None = None
    peer: int | None = None


@dataclass
class Options:
    is_high_priority_stream: bool = False
    _timeout: timedelta = DEFAULT_TIMEOUT
    backend: str = "nccl"
    group_name: str = ""
    global_ranks_in_group: list[int] = field(default_factory=list)
    split_from: Any = None
    split_color: int = 0
    config: SimpleNamespace = field(default_factory=SimpleNamespace)


class ProcessGroupNCCL(dist.ProcessGroupGloo):
    """torch registers only backends of C++, so this one is also a gloo group of one rank, which is never used."""

    Options = Options
    options = None
    supports_coalescing = supports_splitting = True

    def __init__(self, store: dist.Store, rank: int, size: int, options: Options | None = None) -> None:
        super().__init__(dist.HashStore(), 0, 1)
        if torch.__version__ >= "2.16":  # a process group asks its backend for these
            tables.set_backend_rank(self, rank, size)
        self.options, self.description = options or Options(), ""
        self._links, self._number = Links(store, rank, size), next(_numbers)
        self._is_timed, self._blocks = bool(setting("ENABLE_TIMING", 0)), bool(setting("BLOCKING_WAIT", 0))
        self._watchdog = Watchdog(rank, self._prefix, self._links.abort)
        self._streams: dict[int | None, Stream] = {}
        """That of the collectives, and one for each peer of sends and receives."""
        self._last: dict[int | None, Event] = {}
        self._last_replay: Event | None = None
        self._collectives = self._transfers = 0
        self._batch: list[Operation] | None = None
        _groups.append(self)

    def rank(self) -> int:
        return self._links.rank

    def size(self) -> int:
        return self._links.size

    def name(self) -> str:
        return "nccl"

    _get_backend_name = name

    def _prefix(self) -> str:
        description = f"({self.description})" if self.description not in ("", "undefined") else ""
        return f"[PG ID {self._number} PG GUID {self.options.group_name}{description} Rank {self.rank()}]"

    # -- launches ------------------------------------------------------------------------------------------------------

    def start(self, operation: Operation, *, is_async: bool = True) -> WorkNCCL | None:
        """Launch an operation, unless it is part of a batch."""
        for tensor in (*operation.inputs, *operation.outputs):
            if not tensor.is_cuda or tensor.is_sparse:
                raise ValueError("Tensors must be CUDA and dense")
        if self._batch is not None:
            self._batch.append(operation)
            return None
        return self.launch([operation], operation.name, peer=operation.peer, is_async=is_async)

    def _start_coalescing(self) -> None:
        self._batch = []

    def _end_coalescing(self) -> WorkNCCL | None:
        batch, self._batch = self._batch, None
        return self.launch(batch, "coalesced") if batch else None

    def launch(
        self, operations: Sequence[Operation], name: str, *, peer: int | None = None, is_async: bool = True
    ) -> WorkNCCL | None:
        """Launch operations as one kernel."""
        if self._links.is_aborted:
            raise dist.DistBackendError(f"NCCL communicator was aborted on rank {self.rank()}. ")
        peers = [each.peer for each in operations]
        self._links.connect(range(self.size()) if None in peers else peers)
        inputs, outputs = ([t for each in operations for t in getattr(each, side)] for side in ("inputs", "outputs"))
        kernel = self._new_kernel(name, inputs, outputs, is_p2p=None not in peers)
        chosen = current_stream()
        if is_async:
            if peer not in self._streams:
                self._streams[peer] = Stream()
            chosen = self._streams[peer]
            chosen.wait_stream(current_stream())
        on_host = [
            Operation(each.name, list(map(host, each.inputs)), list(map(host, each.outputs)), each.run, each.peer)
            for each in operations
        ]
        if chosen.capture is None:
            self._wait_for_last(peer, chosen)
            chosen.launch(lambda: self._run(kernel, on_host))
            self._last[peer] = chosen.record_event()
        else:
            chosen.launch(lambda: self._run(kernel, on_host))
            chosen.capture.before_replay[self._number, peer] = partial(self._wait_for_last, peer)
            chosen.capture.after_replay[self._number, peer] = partial(self._note_replay, peer)
        if not is_async:
            if self._blocks:
                chosen.synchronize()
            return None
        with stream(chosen):
            work = WorkNCCL(kernel, outputs, [*inputs, *outputs])
        work.blocks_host = self._blocks
        return work

    def _wait_for_last(self, peer: int | None, chosen: Stream) -> None:
        """NCCL keeps the order of one communicator across streams and replays."""
        if peer in self._last:
            chosen.wait_event(self._last[peer])

    def _note_replay(self, peer: int | None, chosen: Stream) -> None:
        self._last[peer] = self._last_replay = chosen.record_event()

    def _new_kernel(self, name: str, inputs: Tensors, outputs: Tensors, *, is_p2p: bool) -> Kernel:
        self._transfers += is_p2p
        self._collectives += not is_p2p
        kernel = Kernel(
            name=name,
            kind="COALESCED" if "coalesced" in name else _KINDS.get(name, name.split(maxsplit=1)[0].upper()),
            number=self._transfers if is_p2p else self._collectives,
            timeout=self.options._timeout,
            inputs=[(list(each.shape), each.dtype) for each in inputs],
            outputs=[(list(each.shape), each.dtype) for each in outputs],
            is_timed=self._is_timed,
        )
        if current_stream().is_capturing():
            return kernel
        ranks = tuple(self.options.global_ranks_in_group or range(self.size()))
        group = recorder.GroupName(self._number, self.options.group_name, self.description, ranks)
        recorder.record(group, (self._collectives, self._transfers), kernel)
        self._watchdog.watch(kernel)
        return kernel

    def _run(self, kernel: Kernel, operations: list[Operation]) -> None:
        kernel.started_ns = time.time_ns()
        sends = [(each.peer, t) for each in operations if each.peer is not None for t in each.inputs]
        recvs = [(each.peer, t) for each in operations if each.peer is not None for t in each.outputs]
        with torch.inference_mode():  # any tensor may be written there
            try:
                kernels.transfer(self._links, sends, recvs)
                for each in operations:
                    if each.run is not None:
                        each.run(self._links, each.inputs, each.outputs)
            except Aborted:
                kernels.spoil([tensor for each in operations for tensor in each.outputs])
        kernel.completed_ns = time.time_ns()
        kernel.ended.set()

    def allreduce(self, tensors: Tensors, options: Any = None) -> WorkNCCL | None:
        """The only collective that can be called on the backend itself here. All others need torch's process group."""
        options = options or dist.AllreduceOptions()
        return self.start(all_reduce(tensors[0], options.reduceOp), is_async=options.asyncOp)

    # -- the communicator ----------------------------------------------------------------------------------------------

    def eager_connect_single_device(self, device: torch.device) -> None:
        self._links.connect(range(self.size()))

    def perform_nocolor_split(self, device: torch.device) -> None:
        """Do nothing: here a new group needs only its own ranks."""

    def abort(self) -> None:
        """End all kernels. Like ``ncclCommAbort``, wait also for those that their stream has not reached yet."""
        self._watchdog.stop()
        self._links.abort()
        self._wait_for_pending_works()

    def shutdown(self) -> None:
        self._wait_for_pending_works()
        self.abort()

    def _wait_for_pending_works(self) -> None:
        ends = [kernel.ended for kernel in self._watchdog.running()]
        if self._last_replay is not None:
            ends.append(self._last_replay.mark)
        for end in ends:
            while not end.wait(0.1):
                context.enter()  # raises a sticky error

    def get_error(self) -> Any:
        kinds = torch._C._distributed_c10d.ErrorType
        return kinds.TIMEOUT if self._watchdog.has_timed_out else kinds.SUCCESS

    def _enable_collectives_timing(self) -> None:
        self._is_timed = True

    def _get_sequence_number_for_group(self) -> int:
        return self._collectives

    def _set_default_timeout(self, timeout: timedelta) -> None:
        self.options._timeout = timeout

    set_timeout = _set_default_timeout

    def _set_sequence_number_for_group(self) -> None:
        """Do nothing, as NCCL's group does."""

    _group_start = _group_end = _set_sequence_number_for_group


def all_reduce(tensor: torch.Tensor, operation: Any, name: str = "all_reduce") -> Operation:
    reducer = kernels.Reducer.of(operation)

    def run(links: Links, inputs: Tensors, outputs: Tensors) -> None:
        kernels.reduce(links, "all_reduce", inputs * links.size, outputs[0], reducer)

    return Operation(name, [tensor], [tensor], run)
