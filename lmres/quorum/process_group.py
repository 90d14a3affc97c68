"""Reconfigurable process groups that report errors to the program. Mirrors ``torchft.process_group``.

When passed to a ``Manager``, a group selects the backend between replicas and carries the transfers of the
``checkpoint_transport``. When used standalone, it provides torch's collectives.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import queue
import socket
import threading
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Work
from torch.utils._pytree import tree_leaves

from lmres.errors import ProgramError
from lmres.quorum.collectives.device import DeviceGroup
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, allreduce_options
from lmres.quorum.collectives.nccl import NcclAvailability, NcclGroup
from lmres.quorum.collectives.program_group import Tensors, reject_unsupported_collectives
from lmres.quorum.collectives.works import FutureWork, completed_work
from lmres.quorum.lighthouse.client import parse_host_port
from lmres.store.address import join_host_port
from lmres.system.time_limit import TimeLimit

TIMEOUT = timedelta(seconds=60)
_Calls = list[tuple[Any, ...]]
"""One tuple of arguments per call of a collective."""
_THREAD_JOIN_TIMEOUT_S = 10.0


@dataclass
class ReconfigureOptions:
    """The options of ``ProcessGroup.reconfigure``, which also accepts torch 2.14's class of the same name.

    Attributes:
        uuid: A number that is unique to this reconfiguration.
        handles: The result of ``get_reconfigure_handle`` on each member, in rank order.
        timeout: The timeout for connecting to the members. Defaults to the group's timeout.
    """

    uuid: int = 0
    handles: Collection[str] = ()
    timeout: timedelta | None = None


def create_store_client(store_addr: str, timeout: timedelta) -> dist.Store:
    """Connect to the ``torch.distributed.TCPStore`` at ``host:port/prefix``, and return a prefixed client."""
    address, _, prefix = store_addr.partition("/")
    host, port = parse_host_port(address, "store_addr", default_port=None)
    return dist.PrefixStore(prefix, dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout))


def reconfigure_with_store(
    pg: ProcessGroup, store_addr: str, rank: int, world_size: int, timeout: timedelta | None = None
) -> None:
    """Connect a process group to new members by calling its ``configure``.

    Args:
        pg: The group to reconfigure.
        store_addr: The ``host:port/prefix`` of a ``torch.distributed.TCPStore``, with an unused prefix.
        rank: The rank of this member in the new group.
        world_size: The number of members.
        timeout: The timeout for connecting to the members. Defaults to the group's timeout.
    """
    if timeout is None:
        pg.configure(store_addr, str(rank), rank, world_size)
    else:
        pg.configure(store_addr, str(rank), rank, world_size, timeout=timeout)


class ProcessGroup(dist.ProcessGroup):  # type: ignore[misc]
    """Base class of the reconfigurable process groups.

    A subclass implements ``configure``, and either ``run`` or the individual collectives.
    """

    supports_reconfigure = True

    def __init__(self, rank: int = 0, size: int = 1) -> None:
        super().__init__(rank, size)
        self._name = ""
        self._handle = ""

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *place: object, **more: Any
    ) -> None:
        """Disconnect from the current members and connect to new ones. All new members must call this.

        Args:
            store_addr: The ``host:port/prefix`` of a ``torch.distributed.TCPStore``, with an unused prefix.
            replica_id: The name of this member in error messages.
            rank: The rank of this member in the new group.
            world_size: The number of members.
            *place: Ignored. torchft passes labels for NCCL's flight recorder here, which these groups do not use.
            **more: The same labels as keywords, and optionally a ``timeout`` for connecting, which defaults to the
                group's timeout.

        Raises:
            RuntimeError: If a member does not connect within the timeout.
        """
        raise NotImplementedError(f"{type(self).__name__} does not implement configure()")

    def get_reconfigure_handle(self) -> str:
        """Return the handle that identifies this member in ``reconfigure``. The first call starts a local store."""
        if not self._handle:
            self._store = dist.TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
            self._handle = json.dumps(
                {"id": uuid.uuid4().hex, "store": join_host_port(self._store.host, self._store.port)}
            )
        return self._handle

    def reconfigure(self, opts: ReconfigureOptions) -> Work:
        """Connect to the members in ``opts.handles``, using the first member's store for the rendezvous.

        Raises:
            ValueError: If this member's handle is missing.
        """
        if isinstance(opts.handles, set):
            handles = sorted(opts.handles)
        else:
            handles = list(opts.handles)
        if self._handle not in handles:
            raise ValueError(f"found the handles {handles}, expected this group's get_reconfigure_handle() among them")

        first_member = json.loads(handles[0])
        store_addr = f"{first_member['store']}/{opts.uuid}"
        reconfigure_with_store(self, store_addr, handles.index(self._handle), len(handles), opts.timeout)
        return completed_work(None, [])

    def run(self, collective: str, calls: _Calls, result: object) -> Work:
        """Start a collective. By default, all collective methods delegate to this method.

        Args:
            collective: The name of a method of torch's ``Backend``.
            calls: The argument tuples. The method is called once for each tuple.
            result: The value of the returned work's future.
        """
        raise NotImplementedError(f"{type(self).__name__} does not support {collective}")

    def errored(self) -> Exception | None:
        """Return the error that aborted the group since the last ``configure``, or None."""
        return None

    def abort(self) -> None:
        """Fail all pending collectives. Thread-safe."""

    def shutdown(self) -> None:
        """Disconnect from the other members."""

    def allreduce(self, tensors: Tensors, opts: object = None) -> Work:
        if isinstance(tensors, torch.Tensor):  # torch's own method accepts both
            tensors = [tensors]
        return self.run("allreduce", [(tensors, allreduce_options(opts))], tensors)

    def allreduce_coalesced(self, tensors: Tensors, opts: object = None) -> Work:
        return self.run("allreduce", [([tensor], allreduce_options(opts)) for tensor in tensors], tensors)

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: object = None) -> Work:
        return self.run("allgather", [(outputs, inputs)], outputs[0])

    def allgather_into_tensor_coalesced(self, outputs: Tensors, inputs: Tensors, opts: object = None) -> Work:
        calls: _Calls = []
        for output, shard in zip(outputs, inputs, strict=True):
            output_shards = list(output.view(-1, *shard.shape))
            calls.append(([output_shards], [shard]))
        return self.run("allgather", calls, outputs)

    def _allgather_base(self, output: torch.Tensor, own: torch.Tensor, opts: object = None) -> Work:
        return self.allgather_into_tensor_coalesced([output], [own])

    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], opts: object = None) -> Work:
        return self.reduce_scatter_tensor_coalesced(outputs, [torch.stack(shards) for shards in inputs], opts)

    def reduce_scatter_tensor_coalesced(self, outputs: Tensors, inputs: Tensors, opts: object = None) -> Work:
        options = dist.ReduceScatterOptions()
        options.reduceOp = allreduce_options(opts).reduceOp
        pairs = zip(outputs, inputs, strict=True)
        calls: _Calls = [(output.view(-1), full_input.reshape(-1), options) for output, full_input in pairs]
        return self.run("_reduce_scatter_base", calls, outputs)

    def _reduce_scatter_base(self, output: torch.Tensor, whole: torch.Tensor, opts: object = None) -> Work:
        return self.reduce_scatter_tensor_coalesced([output], [whole], opts)

    def alltoall_base(
        self,
        output: torch.Tensor,
        own: torch.Tensor,
        output_sizes: list[int],
        own_sizes: list[int],
        opts: object = None,
    ) -> Work:
        """Split a tensor across all members, and gather the pieces that they send to this member.

        Args:
            output: The tensor that receives the pieces.
            own: This member's input tensor.
            output_sizes: The split sizes of ``output``, by rank.
            own_sizes: The split sizes of the input, by rank.
            opts: Ignored.
        """
        return self.run("alltoall_base", [(output, own, output_sizes, own_sizes, dist.AllToAllOptions())], [output])

    # Aliases, because the method names differ between torch versions.
    all_gather_single = _allgather_base
    all_gather_single_coalesced = allgather_into_tensor_coalesced
    reduce_scatter_single = _reduce_scatter_base
    reduce_scatter_single_coalesced = reduce_scatter_tensor_coalesced
    all_to_all_single = alltoall_base

    def barrier(self, opts: object = None) -> Work:
        return self.run("barrier", [()], [])

    def broadcast(self, tensors: Tensors, opts: dist.BroadcastOptions) -> Work:
        return self.run("broadcast", [(tensors, opts)], tensors)

    def broadcast_one(self, tensor: torch.Tensor, root: int) -> Work:
        options = dist.BroadcastOptions()
        options.rootRank = root
        return self.broadcast([tensor], options)

    def send(self, tensors: Tensors, dst_rank: int, tag: int) -> Work:
        return self.run("send", [(tensors, dst_rank, tag)], tensors)

    def recv(self, tensors: Tensors, src_rank: int, tag: int) -> Work:
        return self.run("recv", [(tensors, src_rank, tag)], tensors)

    def register(self, name: str) -> dist.ProcessGroup:
        """Register the group with ``torch.distributed``, as functional collectives and TorchTitan require."""
        devices = ["cpu"]
        if torch.cuda.is_available():
            devices.append("cuda")
        dist.Backend.register_backend(f"lmres-{name}", lambda *args: self, devices=devices)
        return dist.new_group([dist.get_rank()], backend=f"lmres-{name}", group_desc=name)

    def unregister(self) -> None:
        """Undo ``register``."""
        dist.destroy_process_group(self)

    @property
    def group_name(self) -> str:
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name

    def getBackendName(self) -> str:
        return "lmres"  # with the name "gloo", DDP would look for a native torch backend

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


reject_unsupported_collectives(ProcessGroup, "the process groups of lmres.quorum do not support {!r}")


class BackgroundCollectives:
    """Runs a group's collectives asynchronously in a background thread.

    Collectives run one at a time, because all members must launch them in the same order. ``send`` and ``recv`` start
    immediately. Once ``error`` is set, the group is aborted and all further calls fail.
    """

    def __init__(self, group: GlooGroup) -> None:
        self.group = group
        self.error: Exception | None = None
        self._queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._pending_futures: set[torch.futures.Future[object]] = set()
        self._thread = threading.Thread(target=self._run_queue, name="lmres-collectives", daemon=True)
        self._thread.start()

    def start(self, collective: str, calls: Sequence[tuple[object, ...]], result: object, limit_s: float) -> FutureWork:
        """Schedule a collective and return its work handle.

        Args:
            collective: The name of a method of torch's ``Backend``.
            calls: The argument tuples. The method is called once for each tuple.
            result: The value of the returned work's future.
            limit_s: The timeout after which the group is aborted.
        """
        gpus = list({leaf.device for leaf in tree_leaves(calls) if isinstance(leaf, torch.Tensor) and leaf.is_cuda})
        future: torch.futures.Future[object] = torch.futures.Future(devices=gpus)
        stream = torch.cuda.current_stream(gpus[0]) if gpus else None
        is_launched = threading.Event()

        def launch() -> list[dist.Work]:
            try:
                return [self.group.start(collective, *arguments) for arguments in calls]
            finally:
                is_launched.set()

        def run(works: list[dist.Work] | None = None) -> None:
            limit = TimeLimit(limit_s)
            failure = None
            stream_context = torch.cuda.stream(stream) if gpus else contextlib.nullcontext()
            with stream_context:
                try:
                    self.group.wait(launch() if works is None else works, limit)
                except GroupBroken:
                    if limit.is_expired():
                        self._abort_on_timeout(limit_s)
                    self.abort("Connection closed by peer")
                    failure = RuntimeError(f"{collective}: {self.error}")
                except Exception as error:  # gloo rejected the arguments
                    failure = RuntimeError(f"{collective}: {error}")
                self._pending_futures.discard(future)
                if failure is None:
                    future.set_result(result)
                else:
                    future.set_exception(failure)

        self._pending_futures.add(future)
        if collective in ("send", "recv"):
            works = None
            with contextlib.suppress(GroupBroken, RuntimeError):  # ``run`` retries the launch and reports the error
                works = launch()
            threading.Thread(target=run, args=(works,), name="lmres-transfer", daemon=True).start()
        else:
            self._queue.put(run)
            is_nccl = bool(gpus) and collective == "allreduce" and isinstance(self.group, NcclGroup)
            # The background thread can get here through a future's callback, and must not wait for itself.
            must_wait = is_nccl and threading.current_thread() is not self._thread
            # The launch must precede the caller's next use of NCCL.
            if must_wait and not TimeLimit(limit_s).wait(is_launched.wait):
                self._abort_on_timeout(limit_s)
        return FutureWork(future, self._abort_on_timeout)

    def abort(self, why: str) -> None:
        """Fail the pending collectives on all members. ``error`` keeps the reason of the first abort."""
        if self.error is None:
            self.error = RuntimeError(f"the process group was aborted: {why}")
        self.group.abort()

    def _abort_on_timeout(self, limit_s: float) -> None:
        self.abort(f"a collective timed out after {limit_s:g} s")

    def stop(self) -> None:
        """Stop the background thread, aborting the group if a collective is still pending."""
        if self._pending_futures:
            self.abort("it was closed during a collective")
        self._queue.put(None)
        if threading.current_thread() is not self._thread:  # a future's callback may close the group
            self._thread.join(_THREAD_JOIN_TIMEOUT_S)

    def _run_queue(self) -> None:
        while (run := self._queue.get()) is not None:
            run()
            del run  # release the closure's tensors


class _RankAndSize(NamedTuple):
    rank: int
    size: int


class _StandaloneGlooGroup(DeviceGroup):
    abort_on_peer_loss = False


class ProcessGroupGloo(ProcessGroup):
    """A reconfigurable process group that uses gloo.

    If a collective fails or times out, its ``wait`` raises RuntimeError. So do all later collectives, until the next
    ``configure``.

    Args:
        timeout: The timeout of each collective, as a timedelta or in seconds.
    """

    def __init__(self, timeout: timedelta | float = TIMEOUT) -> None:
        super().__init__()
        if not isinstance(timeout, timedelta):
            timeout = timedelta(seconds=timeout)
        self.timeout = timeout
        self._background: BackgroundCollectives | None = None
        self._rank_and_size = _RankAndSize(rank=0, size=1)

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *place: object, **more: Any
    ) -> None:
        """Shut down the current backend, and connect a new one to the new members.

        Args:
            store_addr: The ``host:port/prefix`` of a ``torch.distributed.TCPStore``, with an unused prefix.
            replica_id: The name of this member in error messages.
            rank: The rank of this member in the new group.
            world_size: The number of members.
            *place: See ``ProcessGroup.configure``.
            **more: See ``ProcessGroup.configure``.
        """
        self.shutdown()
        timeout = more.get("timeout")
        if timeout is None:
            timeout = self.timeout
        try:
            group = self._connect(
                create_store_client(store_addr, timeout), rank, world_size, 5 * timeout.total_seconds()
            )
        except RuntimeError as error:
            raise ProgramError(
                f"replica {replica_id} cannot connect to the other replicas at {store_addr}: {error}"
            ) from error

        self._background = BackgroundCollectives(group)
        self._rank_and_size = _RankAndSize(rank, world_size)
        # The process aborts if a thread returns from gloo while the interpreter is exiting.
        atexit.register(self.shutdown)

    def _connect(self, store: dist.Store, rank: int, size: int, timeout_s: float) -> GlooGroup:
        """Create the gloo backend, blocking until all members have connected.

        Args:
            store: The rendezvous store.
            rank: The rank of this member.
            size: The number of members.
            timeout_s: The timeout for connecting.
        """
        return _StandaloneGlooGroup(store, rank, size, timeout_s)

    def run(self, collective: str, calls: _Calls, result: object) -> Work:
        if self._background is None:
            raise ProgramError("process group not initialized: call configure(), or use the collectives of the Manager")
        return self._background.start(collective, calls, result, self.timeout.total_seconds())

    @contextlib.contextmanager
    def lent(self, group: GlooGroup) -> Iterator[None]:
        """Temporarily run this process group's collectives on ``group``, adopting its rank and size."""
        previous_background = self._background
        previous_rank_and_size = self._rank_and_size
        background = BackgroundCollectives(group)
        self._background = background
        self._rank_and_size = _RankAndSize(group.rank, group.size)
        try:
            yield
        finally:
            self._background = previous_background
            self._rank_and_size = previous_rank_and_size
            background.stop()

    def set_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout

    def errored(self) -> Exception | None:
        if self._background is None:
            return None
        return self._background.error

    def abort(self) -> None:
        if self._background is not None:
            self._background.abort("the program called abort()")

    def shutdown(self) -> None:
        background, self._background = self._background, None
        if background is not None:
            atexit.unregister(self.shutdown)
            background.stop()
            background.group.close_gracefully()  # peers may still be finishing a collective that is complete here

    def getRank(self) -> int:
        return self._rank_and_size.rank

    def getSize(self) -> int:
        return self._rank_and_size.size

    rank = getRank
    size = getSize


class ProcessGroupNCCL(ProcessGroupGloo):
    """A reconfigurable process group that all-reduces GPU tensors with NCCL (see ``collectives/nccl.py``).

    All other operations use gloo.
    """

    def _connect(self, store: dist.Store, rank: int, size: int, timeout_s: float) -> GlooGroup:
        """Create the NCCL-capable backend, blocking until all members have connected.

        Args:
            store: The rendezvous store.
            rank: The rank of this member.
            size: The number of members.
            timeout_s: The timeout for connecting.
        """
        return NcclGroup(store, rank, size, timeout_s, availability=NcclAvailability())


ProcessGroupBabyGloo = ProcessGroupGloo
ProcessGroupBabyNCCL = ProcessGroupNCCL


class ProcessGroupDummy(ProcessGroup):
    """A single-process group that does not communicate, for a model whose gradients are reduced by a hook."""

    def __init__(self, rank: int = 0, world: int = 1) -> None:
        if (rank, world) != (0, 1):
            raise ValueError(f"ProcessGroupDummy has only rank 0 of 1, found {rank} of {world}")
        super().__init__()
        self.configure_count = 0

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *place: object, **more: Any
    ) -> None:
        """Increment ``configure_count``, without connecting to anything.

        Args:
            store_addr: Ignored.
            replica_id: Ignored.
            rank: Ignored.
            world_size: Ignored.
            *place: Ignored.
            **more: Ignored.
        """
        self.configure_count += 1

    @property
    def reconfigure_count(self) -> int:
        return self.configure_count

    def run(self, collective: str, calls: _Calls, result: object) -> Work:
        for arguments in calls:
            if collective == "allgather":
                output_lists, inputs = arguments[:2]
                output_lists[0][0].copy_(inputs[0])
            elif collective in ("_reduce_scatter_base", "alltoall_base"):
                output, source = arguments[:2]
                output.copy_(source)
        return completed_work(result, tree_leaves(result))


class ProcessGroupWrapper(ProcessGroup):
    """A process group that forwards all calls to another group.

    Args:
        timeout: If given, replaces the timeout of the wrapped group.
        pg: The group to wrap. Required.
    """

    def __init__(self, timeout: timedelta | None = None, pg: ProcessGroup | None = None) -> None:
        if pg is None:
            raise ValueError("ProcessGroupWrapper needs pg, the group that it wraps")
        super().__init__()
        self.parent = pg
        if timeout is not None:
            self.set_timeout(timeout)

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *place: object, **more: Any
    ) -> None:
        """Reconfigure the wrapped group.

        Args:
            store_addr: The ``host:port/prefix`` of a ``torch.distributed.TCPStore``, with an unused prefix.
            replica_id: The name of this member in error messages.
            rank: The rank of this member in the new group.
            world_size: The number of members.
            *place: See ``ProcessGroup.configure``.
            **more: See ``ProcessGroup.configure``.
        """
        self.parent.configure(store_addr, replica_id, rank, world_size, *place, **more)

    def run(self, collective: str, calls: _Calls, result: object) -> Work:
        return self.parent.run(collective, calls, result)

    def set_timeout(self, timeout: timedelta) -> None:
        self.parent.set_timeout(timeout)

    def errored(self) -> Exception | None:
        return self.parent.errored()

    def abort(self) -> None:
        self.parent.abort()

    def shutdown(self) -> None:
        self.parent.shutdown()

    def getRank(self) -> int:
        return int(self.parent.rank())

    def getSize(self) -> int:
        return int(self.parent.size())

    rank = getRank
    size = getSize

    def __repr__(self) -> str:
        return f"{type(self).__name__}(pg={self.parent!r})"


class ErrorSwallowingProcessGroupWrapper(ProcessGroupWrapper):
    """A wrapper that records all-reduce errors instead of raising them, so that a backward pass can finish.

    After an error, all-reduces do nothing until the next ``configure``. Check ``error`` before the optimizer step.
    """

    def __init__(self, pg: ProcessGroup) -> None:
        super().__init__(pg=pg)
        self._error: Exception | None = None

    def configure(
        self, store_addr: str, replica_id: str, rank: int, world_size: int, *place: object, **more: Any
    ) -> None:
        """Clear the recorded error, and reconfigure the wrapped group.

        Args:
            store_addr: The ``host:port/prefix`` of a ``torch.distributed.TCPStore``, with an unused prefix.
            replica_id: The name of this member in error messages.
            rank: The rank of this member in the new group.
            world_size: The number of members.
            *place: See ``ProcessGroup.configure``.
            **more: See ``ProcessGroup.configure``.
        """
        self._error = None
        super().configure(store_addr, replica_id, rank, world_size, *place, **more)

    def report_error(self, e: Exception) -> None:
        """Record an error, which disables all-reduces until the next ``configure``."""
        self._error = e

    def error(self) -> Exception | None:
        """Return the error recorded since the last ``configure``, or None."""
        return self._error

    def run(self, collective: str, calls: _Calls, result: object) -> Work:
        def swallow_error(future: torch.futures.Future[object]) -> object:
            try:
                future.value()
            except Exception as error:
                self.report_error(error)
            return result

        if collective != "allreduce":
            return super().run(collective, calls, result)
        if self._error is None:
            try:
                work = super().run(collective, calls, result)
                return FutureWork(work.get_future().then(swallow_error))
            except RuntimeError as error:
                self.report_error(error)
        return completed_work(result, tree_leaves(result))


def unwrapped(pg: ProcessGroup | None) -> ProcessGroupGloo | None:
    """Strip all wrappers from ``pg``, and return the underlying gloo or NCCL group, or None if it is neither."""
    while isinstance(pg, ProcessGroupWrapper):
        pg = pg.parent
    return pg if isinstance(pg, ProcessGroupGloo) else None


class _UnsupportedProcessGroup:
    """A placeholder that can be imported but not instantiated, for programs that select their group by device."""

    def __init__(self, timeout: timedelta = TIMEOUT) -> None:
        raise ProgramError(
            f"quorum mode does not support {type(self).__name__} in this version: use lmres.quorum.ProcessGroupGloo"
        )


class ProcessGroupXCCL(_UnsupportedProcessGroup):
    """Not available in this version: raises RuntimeError."""


class ProcessGroupBabyXCCL(_UnsupportedProcessGroup):
    """Not available in this version: raises RuntimeError."""


class _Manager(Protocol):
    """The methods of ``lmres.quorum.Manager`` that ``ManagedProcessGroup`` uses."""

    def allreduce(self, tensor: torch.Tensor, *, reduce_op: dist.ReduceOp) -> Work: ...

    def num_participants(self) -> int: ...


class ManagedProcessGroup(ProcessGroup):
    """A process group that all-reduces across the live replicas through a ``Manager``.

    Pass it to ``torch.distributed.all_reduce(..., group=...)``, for example in FSDP2's ``set_all_reduce_hook``. Other
    collectives raise RuntimeError.
    """

    def __init__(self, manager: _Manager) -> None:
        super().__init__()
        self._manager = manager

    def allreduce(self, tensors: Tensors, opts: object = None) -> Work:
        (tensor,) = tensors
        reduce_op = getattr(opts, "reduceOp", opts or dist.ReduceOp.SUM)  # opts may be the operation itself
        return self._manager.allreduce(tensor, reduce_op=reduce_op)

    def size(self) -> int:
        """Return the number of participating replicas."""
        return self._manager.num_participants()


reject_unsupported_collectives(
    ManagedProcessGroup, "ManagedProcessGroup supports all_reduce only, but the program called {!r}"
)
