"""``ProcessGroupNCCL``, the backend of torch 2.13 (``ProcessGroupNCCL.cpp``).

* The first collective of a group connects it, and the host waits there for all ranks. With ``device_id`` that happens
  in ``init_process_group``.
* A synchronous collective returns no work (``collective``).
* A single send or receive has a communicator and a stream for its peer, unless ``device_id`` was given. A batch uses
  those of the collectives (``pointToPoint``).
"""

from __future__ import annotations

import copy
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch._ops import OpOverload
from torch.distributed import constants, distributed_c10d

from ..streams import current_stream, stream
from . import legacy_recorder as recorder
from .communicator import CUDA, Communicator, backends, nccl_of
from .legacy_watchdog import Watchdog, remote_error_text
from .links import Unreachable
from .native_log import setting
from .operations import OPERATORS, Operation, Tensors, allreduce_
from .work import Kernel, WorkNCCL, boxed

NCCL_VERSION = (2, 28, 9)
DEFAULT_TIMEOUT = timedelta(minutes=10)
_KINDS = {"all_reduce_barrier": "ALLREDUCE", "all_to_all": "ALLTOALL_BASE", "_all_gather_base": "_ALLGATHER_BASE"}
_KINDS |= {"all_reduce": "ALLREDUCE", "all_gather": "ALLGATHER"}
"""The ``OpType`` of a profiling title, where it is not the title in capitals."""
_COALESCED_TITLES = {
    "allreduce_coalesced_": "allreduce_coalesced",
    "allgather_into_tensor_coalesced_": "all_gather_into_tensor_coalesced",
    "reduce_scatter_tensor_coalesced_": "reduce_scatter_tensor_coalesced",
}
"""The operators that ``collectiveCoalesced`` records as one entry."""
_numbers = itertools.count()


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
        self.options, self.description = options or Options(), ""
        self.communicator, self._number = Communicator(store, rank, size), next(_numbers)
        self._is_timed, self._blocks = bool(setting("ENABLE_TIMING", 0)), bool(setting("BLOCKING_WAIT", 0))
        self._watchdog = Watchdog(self.communicator, self._prefix)
        self._is_eager = False
        self._collectives = self._transfers = self._operations = 0
        self._batch: list[Operation] | None = None
        backends.append(self)

    def rank(self) -> int:
        return self.communicator.links.rank

    def size(self) -> int:
        return self.communicator.links.size

    def name(self) -> str:
        return "nccl"

    _get_backend_name = name

    def _prefix(self) -> str:
        """``createLogPrefix``."""
        description = f"({self.description})" if self.description not in ("", "undefined") else ""
        return f"[PG ID {self._number} PG GUID {self.options.group_name}{description} Rank {self.rank()}]"

    # -- launches ------------------------------------------------------------------------------------------------------

    def start(self, operations: Sequence[Operation], name: str, *, is_async: bool = True) -> WorkNCCL | None:
        """Launch the operations of one operator, unless they are part of a batch."""
        inputs, outputs = _tensors(operations)
        if any(not tensor.is_cuda or tensor.is_sparse for tensor in (*inputs, *outputs)):
            raise ValueError("Tensors must be CUDA and dense")
        if self.communicator.links.is_aborted:  # ``NCCLComm::getNcclComm`` in ``NCCLUtils.cpp``
            raise dist.DistBackendError(f"NCCL communicator was aborted on rank {self.rank()}. ")
        self._connect(operations)

        peer = operations[0].peer
        is_p2p = peer is not None
        if is_p2p:  # ``pointToPoint`` records its tensor as the input and as the output
            inputs = outputs = [*inputs, *outputs]
        self._operations += 1
        if not any((each.peer is not None) == is_p2p for each in self._batch or ()):  # a batch takes one number
            self._transfers += is_p2p
            self._collectives += not is_p2p
        kernel = self._new_kernel(name, inputs, outputs, is_p2p=is_p2p)
        if self._batch is None:
            self._record(kernel, is_p2p=is_p2p)
            return self._launch(operations, kernel, None if self._is_eager else peer, is_async=is_async)
        # ``collective`` and ``pointToPoint`` record a member without events, even in a capture. This kernel never runs.
        self._add_entry(kernel, is_p2p=is_p2p)
        self._batch.extend(operations)
        return None

    def _start_coalescing(self) -> None:
        self._batch = []

    def _end_coalescing(self) -> WorkNCCL | None:
        """``endCoalescing`` records one more entry, without tensors. ``initWork`` derives its ``is_p2p`` from the
        ``OpType``, so that is false also for sends and receives."""
        batch, self._batch = self._batch, None
        if not batch:
            return None
        kernel = self._new_kernel("coalesced", [], [], is_p2p=any(each.peer is not None for each in batch))
        self._record(kernel, is_p2p=False)
        return self._launch(batch, kernel, None, is_async=True)

    def _launch(
        self, operations: Sequence[Operation], kernel: Kernel, lane: int | None, *, is_async: bool
    ) -> WorkNCCL | None:
        chosen = self.communicator.launch(operations, kernel, lane=lane, is_async=is_async)
        if not is_async:
            if self._blocks:
                chosen.synchronize()
            return None
        inputs, outputs = _tensors(operations)
        with stream(chosen):
            work = WorkNCCL(kernel, outputs, [*inputs, *outputs])
        work.blocks_host = self._blocks
        return work

    def _new_kernel(self, name: str, inputs: Tensors, outputs: Tensors, *, is_p2p: bool) -> Kernel:
        return Kernel(
            name=name,
            kind="COALESCED" if "coalesced" in name else _KINDS.get(name, name.split(maxsplit=1)[0].upper()),
            number=self._transfers if is_p2p else self._collectives,
            timeout=self.options._timeout,
            inputs=[(list(each.shape), each.dtype) for each in inputs],
            outputs=[(list(each.shape), each.dtype) for each in outputs],
            is_timed=self._is_timed,
        )

    def _record(self, kernel: Kernel, *, is_p2p: bool) -> None:
        """``initWork`` and ``workEnqueue``. In a capture, only ``pointToPoint`` records an entry, which never ends."""
        if not current_stream().is_capturing():
            self._add_entry(kernel, is_p2p=is_p2p)
            self._watchdog.watch(kernel)
        elif is_p2p:
            self._add_entry(self._new_kernel(kernel.name, [], [], is_p2p=True), is_p2p=True)

    def _add_entry(self, kernel: Kernel, *, is_p2p: bool) -> None:
        ranks = tuple(self.options.global_ranks_in_group or range(self.size()))
        group = recorder.Group(self._number, self.options.group_name, self.description, ranks, self._watchdog.status)
        recorder.record(group, (self._collectives, self._transfers, self._operations), kernel, is_p2p=is_p2p)

    def allreduce(self, tensors: Tensors, options: Any = None) -> WorkNCCL | None:
        """The only collective that can be called on the backend itself here. All others need torch's process group."""
        options = options or dist.AllreduceOptions()
        return self.start([allreduce_(tensors, self, options.reduceOp)], "all_reduce", is_async=options.asyncOp)

    # -- the communicator ----------------------------------------------------------------------------------------------

    def eager_connect_single_device(self, device: torch.device) -> None:
        self._is_eager = True
        self._connect(())

    def _connect(self, operations: Sequence[Operation]) -> None:
        try:
            self.communicator.connect(operations)
        except Unreachable as error:  # ``C10D_NCCL_CHECK`` in ``NCCLUtils.hpp``
            raise dist.DistBackendError(f"NCCL error in: NCCLUtils.cpp:0, {remote_error_text(str(error))}") from None

    def perform_nocolor_split(self, device: torch.device) -> None:
        """Do nothing: here a new group needs only its own ranks."""

    def abort(self) -> None:
        self._watchdog.stop()
        self.communicator.abort()

    def shutdown(self) -> None:
        self._wait_for_pending_works()
        self.abort()

    def _wait_for_pending_works(self) -> None:
        self.communicator.wait_for_kernels()

    def get_error(self) -> Any:
        return getattr(torch._C._distributed_c10d.ErrorType, self._watchdog.error)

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


def _tensors(operations: Sequence[Operation]) -> tuple[Tensors, Tensors]:
    return [t for each in operations for t in each.inputs], [t for each in operations for t in each.outputs]


def make_kernel(op: OpOverload) -> Callable[..., Any]:
    """Return the kernel of an operator. It replaces that of ``Ops.cpp``, which cannot call a backend in Python."""
    name = op._schema.name.removeprefix("c10d::")
    names = [argument.name for argument in op._schema.arguments]
    group_at = names.index("process_group")

    def kernel(*args: Any) -> Any:
        group = nccl_of(dist.ProcessGroup.unbox(args[group_at]))
        is_async = dict(zip(names, args, strict=False)).get("async_op", True)  # defaults are not passed
        found = OPERATORS[name](*args[:group_at], group, *args[group_at + 1 :])
        if isinstance(found, list):
            work = group.start(found, _COALESCED_TITLES[name], is_async=is_async)
        else:
            work = group.start([found], found.name, is_async=is_async)
        if name == "barrier" and work is None:
            current_stream().synchronize()
        elif name == "barrier":
            work.blocks_host = True
        return (args[0], boxed(work)) if len(op._schema.returns) == 2 else boxed(work)

    return kernel


def _forward(name: str, *, skipped: int = 0) -> None:
    """Let a method of torch's process group reach the NCCL backend, without its first ``skipped`` arguments."""
    original = getattr(dist.ProcessGroup, name)

    @functools.wraps(original)
    def method(self: dist.ProcessGroup, *args: Any) -> Any:
        group = nccl_of(self)
        return original(self, *args) if group is None else getattr(group, name)(*args[skipped:])

    setattr(dist.ProcessGroup, name, method)


def _set_group_desc(self: dist.ProcessGroup, text: str, original: Any = dist.ProcessGroup._set_group_desc) -> None:
    original(self, text)
    if (group := nccl_of(self)) is not None:
        group.description = text


def _split_group(
    self: dist.ProcessGroup, ranks: list[int], original: Any = dist.ProcessGroup.split_group, **settings: Any
) -> dist.ProcessGroup | None:
    parent = nccl_of(self)
    if parent is None:
        return original(self, ranks, **settings)
    if self.rank() not in ranks:
        return None
    name, place = settings["group_name"], (ranks.index(self.rank()), len(ranks))
    options = copy.copy(settings["opts"])
    everyone = parent.options.global_ranks_in_group or range(self.size())
    options.group_name, options.global_ranks_in_group = name, [everyone[rank] for rank in ranks]
    options._timeout = settings["timeout"]
    store = dist.PrefixStore(f"{name}/", self.get_group_store())
    made, backend = dist.ProcessGroup(store, *place), ProcessGroupNCCL(store, *place, options)
    made._set_default_backend(dist.ProcessGroup.BackendType.NCCL)
    made._register_backend(CUDA, dist.ProcessGroup.BackendType.NCCL, backend)
    made._set_group_name(name)
    made._set_group_desc(settings["group_desc"] or "undefined")
    backend.eager_connect_single_device(CUDA)
    return made


def install() -> None:
    c10d = torch._C._distributed_c10d
    for module in (c10d, distributed_c10d, dist):
        module.ProcessGroupNCCL = ProcessGroupNCCL
    distributed_c10d._NCCL_AVAILABLE = True
    distributed_c10d.default_pg_nccl_timeout = constants.default_pg_nccl_timeout = DEFAULT_TIMEOUT
    c10d._dump_nccl_trace, c10d._dump_nccl_trace_json = recorder.dump, recorder.dump_json
    for name in ("abort", "shutdown", "set_timeout", "_enable_collectives_timing", "_get_sequence_number_for_group"):
        _forward(name)
    for name in ("_start_coalescing", "_end_coalescing"):
        _forward(name, skipped=1)
    dist.ProcessGroup._set_group_desc, dist.ProcessGroup.split_group = _set_group_desc, _split_group
