"""A gloo group that can be cut, so that every collective in it ends at once.

gloo has no abort, and only the neighbours of a dead rank notice its death. So each member watches the group's
connections while it waits. If one of them is closed, the member closes all of its own, and so on: the whole group ends.

That is still not enough, because gloo loses errors: when a connection fails, ``Pair::signalException``
(``gloo/transport/tcp/pair.cc``) informs the buffers that wait for their turn, but neither the one that is being
received (``rx_``) nor those that are being sent (``tx_``). Such a collective waits for its timeout.

It can be left behind instead. All connections are closed, so no data can arrive, and gloo's threads write to a tensor
only after data has arrived. Once these threads sleep, the tensors belong to the caller again. The group itself must
then live as long as the process, because its destructor would wait for the collective.
"""

import contextlib
import ctypes
import gc
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

import torch
import torch.distributed as dist

from lmres.adapters.runtime import agent_link
from lmres.system.time_limit import NO_LIMIT, TimeLimit

FOREVER = timedelta(days=365)
_POLL_INTERVAL = timedelta(milliseconds=20)
_SETTLE_S = 0.002
_ABORT_TIMEOUT_S = 5.0
_LINK_TIMEOUT_S = 40.0
"""A connection ends if the other host has not confirmed data for so long. Longer than ``transport.CHUNK_TIMEOUT_S``, so that a
sender knows first whom it can not reach."""
_WAIT_S = 1.0
_FD_DIR = Path("/proc/self/fd")
_TASK_DIR = Path("/proc/self/task")

os.register_at_fork(after_in_child=gc.freeze)
"""Workers of a data loader are forked. They must not collect the groups of this process, whose threads they lack: that
ends with a segmentation fault."""

_T = TypeVar("_T")
_PAIR_ID_BYTES = 8
_connecting: dict[threading.Thread, tuple[dist.Store, int, int]] = {}
"""Store, rank and size of the group that a thread connects now."""

local_address: str | None = None
"""Where the groups of this process listen, unless GLOO_SOCKET_IFNAME is set. None: gloo chooses by the host's name."""

on_wait: Callable[[], None] | None = None
"""Called now and then while a collective waits for other replicas, so that this process does not seem to hang."""


def set_wait_callback(callback: Callable[[], None]) -> None:
    """Set ``on_wait`` for all process groups of this process, replacing any earlier callback."""
    global on_wait
    on_wait = callback


def call_as_peer_wait(wait: Callable[..., _T], *args: object) -> _T:
    """Call a function that waits for other ranks. The agent does not take that time for work of this one."""
    session = agent_link.current()
    if session is None or session.watch is None:
        return wait(*args)
    result: _T = session.watch.run_as_wait(wait, args)
    return result


class GroupBroken(Exception):
    """A collective was interrupted, because a member has left or the group was cut. Nothing writes to its tensors any
    more."""


def allreduce_options(op: object = None) -> dist.AllreduceOptions:
    """Return the options of an all-reduce. ``given``: a ``ReduceOp``, torch's options with one, or None for a sum."""
    options = dist.AllreduceOptions()
    if op is None:
        options.reduceOp = dist.ReduceOp.SUM
    else:
        options.reduceOp = getattr(op, "reduceOp", op)
    return options


class _ThreadedWork:
    """A ``send`` or ``recv``. gloo closes all connections if one is not over within the time of ``wait``."""

    def __init__(self, work: dist.Work) -> None:
        self._completed = threading.Event()
        self._error: str | None = None

        def run() -> None:
            try:
                work.wait(FOREVER)  # its own limit is that for connecting
            except RuntimeError as error:
                self._error = str(error)  # a kept exception would keep the frames, and the tensors, of who raises it
            self._completed.set()

        threading.Thread(target=run, name="lmres-transfer", daemon=True).start()

    def is_completed(self) -> bool:
        return self._completed.is_set()

    def wait(self, timeout: timedelta | None = None) -> None:
        timeout_s = timeout.total_seconds() if timeout is not None else None
        if not self._completed.wait(timeout_s):
            raise RuntimeError("the send or recv is still in progress")
        if self._error is not None:
            raise RuntimeError(self._error)


class GlooGroup:
    """One gloo process group. ``store`` must be new to this group; ``rank`` and ``size`` are those within the group.

    Connecting waits for all members, at most ``connect_s`` seconds, and raises RuntimeError if one does not come.
    """

    abort_on_peer_loss = True
    """Whether the group is cut as soon as a member has left. If not, only when that makes a collective fail."""

    def __init__(self, store: dist.Store, rank: int, size: int, connect_timeout_s: float = 30.0) -> None:
        self.rank = rank
        self.size = size
        # gloo waits for a connection five times as long as its timeout.
        thread = threading.current_thread()
        _connecting[thread] = store, rank, size
        try:
            self._group = _create_backend(store, rank, size, timedelta(seconds=connect_timeout_s / 5))
        finally:
            del _connecting[thread]
        self._group.set_timeout(FOREVER)

        self._aborted = threading.Event()
        self._is_aborting = False
        self._is_leaked = False
        self._last_wait_report_s = time.monotonic()
        self._pending_works: list[dist.Work] = []
        self._unacked_limit = NO_LIMIT

        address_records = store.multi_get([f"0/{i}" for i in range(size)]) if size > 1 else []
        self._connections = _duplicate_connections({_parse_address(record) for record in address_records})
        self._inodes = {os.fstat(connection.fileno()).st_ino for connection in self._connections}
        self._hangup_poller = select.poll()
        self._poll_lock = threading.Lock()
        for connection in self._connections:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(_LINK_TIMEOUT_S * 1000))
            self._hangup_poller.register(connection, select.POLLRDHUP)
        if self.abort_on_peer_loss and len(self._connections) < size - 1:  # a member has left already
            self.abort()

    @property
    def is_broken(self) -> bool:
        """Whether a member has closed its connections."""
        with self._poll_lock:  # Python refuses two polls at a time
            return self._is_aborting or bool(self._hangup_poller.poll(0))

    def tolerate_stopped_peers(self) -> None:
        """Let ``wait`` find a failed link, instead of the kernel. The kernel also ends the connection to a stopped
        process whose buffer is full. That does no harm only in a group that can be connected again."""
        self._unacked_limit = TimeLimit(_LINK_TIMEOUT_S)
        for connection in self._connections:
            with contextlib.suppress(OSError):  # the group is cut already
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)

    def start(self, collective: str, *args: object) -> dist.Work:
        """Start a collective, such as ``allreduce``. Raises GroupBroken if the group can not start any more, and gloo's
        own RuntimeError if it refuses the arguments."""
        work = self._launch(collective, *args)
        self._pending_works.append(work)
        return work

    def run(self, collective: str, *args: object, limit: TimeLimit = NO_LIMIT) -> None:
        """Start a collective and wait for it. Raises what ``start`` and ``wait`` do."""
        self.wait([self.start(collective, *args)], limit)

    def allgather_rows(self, row: Sequence[int], on_poll: Callable[[], None] | None = None) -> list[list[int]]:
        """Return the rows of all members, which have the same length. Raises GroupBroken."""
        local_row = torch.tensor(row, dtype=torch.int64, device="cpu")  # the program may have made a GPU the default
        rows = [torch.zeros_like(local_row) for _ in range(self.size)]
        self.wait([self.start("allgather", [rows], [local_row])], on_poll=on_poll)
        return [gathered.tolist() for gathered in rows]

    def _launch(self, collective: str, *args: object) -> dist.Work:
        if self._aborted.is_set():
            raise GroupBroken("the process group was aborted")
        try:
            work = getattr(self._group, collective)(*args)
        except RuntimeError as error:
            if not self.is_broken:
                raise
            raise GroupBroken(str(error)) from error
        if collective in ("send", "recv"):
            return _ThreadedWork(work)
        return work

    def abort_and_wait(self) -> None:
        """End the group. Afterwards nothing writes to the tensors of its collectives."""
        self.abort()
        with contextlib.suppress(GroupBroken):
            self.wait(self._pending_works)

    def close_gracefully(self) -> None:
        """End the group in which no collective runs. The members may finish theirs, unless that ends it anyway."""
        if self.abort_on_peer_loss or self._pending_works:
            self.abort_and_wait()
        for connection in self._connections:
            connection.close()
        self.free()

    def close(self) -> None:
        self.abort_and_wait()
        self.free()

    def free(self) -> None:
        """Free what the group needed. Takes 10 ms or more. Call ``leave`` before."""
        if not self._is_leaked:
            self._group = None

    def wait(
        self, works: Sequence[dist.Work], limit: TimeLimit = NO_LIMIT, on_poll: Callable[[], None] | None = None
    ) -> None:
        """Wait until all works have ended, also after one has failed. Raises GroupBroken if one was interrupted.

        Raises gloo's RuntimeError if gloo refuses a collective, for example because of a tensor's type: it would refuse
        it again. At the end of ``limit`` the group is cut. ``meanwhile`` is called again and again.
        """
        abort_error: Exception | None = None
        usage_error: Exception | None = None
        self._last_wait_report_s = time.monotonic()
        for work in list(works):
            try:
                self._wait(work, limit, on_poll)
            except RuntimeError as error:
                if self.is_broken:
                    if abort_error is None:
                        abort_error = error
                    self.abort()
                elif usage_error is None:
                    usage_error = error

        for work in list(works):
            with contextlib.suppress(ValueError):  # another thread has waited for it too
                self._pending_works.remove(work)

        try:
            if usage_error is not None:
                raise usage_error
            if abort_error is not None:
                raise GroupBroken(str(abort_error)) from abort_error
        finally:
            del abort_error, usage_error  # else a cycle keeps the frames of all callers, with their tensors

    def _wait(self, work: dist.Work, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        call_as_peer_wait(self._poll, work, limit, on_poll)

    def _poll(self, work: dist.Work, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        while not self._aborted.is_set():
            try:
                work.wait(_POLL_INTERVAL)
                return
            except RuntimeError:
                if work.is_completed():  # perhaps just after the time was over
                    break
                self._on_wait_tick(limit, on_poll)

        idle_limit = TimeLimit(_ABORT_TIMEOUT_S)
        while not work.is_completed():  # until gloo has closed the connections, and its threads have slept for a moment
            context_switches = _gloo_context_switches()
            time.sleep(_SETTLE_S)
            has_open_socket = any(inode in self._inodes for _, inode in _list_sockets())
            is_idle = (
                not has_open_socket and context_switches is not None and context_switches == _gloo_context_switches()
            )
            if is_idle or idle_limit.is_expired():
                self._leak_backend()
                raise RuntimeError("the process group was aborted")
        work.wait()

    def _on_wait_tick(self, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        if self._unacked_limit is not NO_LIMIT and not any(map(_has_unacked_data, self._connections)):
            self._unacked_limit.restart()
        has_lost_peer = self.abort_on_peer_loss and self.is_broken
        if has_lost_peer or limit.is_expired() or self._unacked_limit.is_expired():
            self.abort()

        if on_wait is not None and time.monotonic() > self._last_wait_report_s + _WAIT_S:
            self._last_wait_report_s = time.monotonic()
            on_wait()
        if on_poll is not None:
            on_poll()

    def _leak_backend(self) -> None:
        """Keep the group for ever."""
        if not self._is_leaked:
            self._is_leaked = True
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._group))

    def abort(self) -> None:
        """End all collectives of this group on all its ranks. Any thread may call it, more than once."""
        if not self._aborted.is_set():
            self._is_aborting = True  # the next lines cause errors in other threads
            for connection in self._connections:
                with connection, contextlib.suppress(OSError):  # the other end was faster
                    connection.shutdown(socket.SHUT_RDWR)
            self._aborted.set()


def _create_backend(store: dist.Store, rank: int, size: int, timeout: timedelta) -> dist.ProcessGroupGloo:
    if local_address is None or os.environ.get("GLOO_SOCKET_IFNAME"):
        return dist.ProcessGroupGloo(store, rank, size, timeout=timeout)
    options = dist.ProcessGroupGloo._Options()
    options._timeout = timeout
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=local_address)]
    try:
        return dist.ProcessGroupGloo(store, rank, size, options)
    finally:
        del options  # else an error would keep the device, whose thread polls


def abort_pending_connects(threads: Iterable[threading.Thread]) -> None:
    """Let these threads no longer wait for members that have published their address, but will never connect. This
    process must end then.

    gloo has no abort for that either, so the missing connections are made from here."""
    for thread in threads:
        pending = _connecting.get(thread)
        if pending is None:
            continue
        store, rank, size = pending
        with contextlib.suppress(RuntimeError, OSError):  # the store is lost, or the wait has just ended
            if not store.check([f"0/{i}" for i in range(size)]):
                continue  # it ends when the store is closed
            address_record = store.get(f"0/{rank}")
            pair_ids = address_record[-_PAIR_ID_BYTES * size :]  # by which its connections with each rank are known
            for peer in range(size):
                if peer == rank:
                    continue
                offset = _PAIR_ID_BYTES * peer
                with socket.create_connection(_parse_address(address_record), _WAIT_S) as connection:
                    connection.sendall(pair_ids[offset : offset + _PAIR_ID_BYTES])


def _parse_address(address_record: bytes) -> tuple[str, int]:
    """Return host and port from what gloo publishes for a rank: a host name and a ``sockaddr_storage``, each after its
    length."""
    (hostname_length,) = struct.unpack_from("<Q", address_record)
    sockaddr = address_record[hostname_length + 16 :]  # after the host name and the two 8-byte lengths
    (family,) = struct.unpack_from("<H", sockaddr)
    (port,) = struct.unpack_from(">H", sockaddr, 2)
    if family == socket.AF_INET6:
        host = socket.inet_ntop(socket.AF_INET6, sockaddr[8:24])  # sin6_addr
    else:
        host = socket.inet_ntop(socket.AF_INET, sockaddr[4:8])  # sin_addr
    return host, port


def _has_unacked_data(connection: socket.socket) -> bool:
    """Return whether the kernel repeats packets that the other host does not confirm. The kernel of a stopped process
    confirms them."""
    try:
        _, _, retransmits, probes = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
    except OSError:  # another thread has cut the group
        return False
    return retransmits > 0 or probes > 1


def _list_sockets() -> list[tuple[int, int]]:
    """Return the descriptors of this process that are sockets, with their inodes."""
    sockets = []
    for entry in _FD_DIR.iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile
            kind, _, inode = str(entry.readlink()).partition(":")
            if kind == "socket":
                sockets.append((int(entry.name), int(inode.strip("[]"))))
    return sockets


def _duplicate_connections(endpoints: set[tuple[str, int]]) -> list[socket.socket]:
    """Return duplicates of the sockets that are connected from or to one of these addresses."""
    if not endpoints:
        return []

    connections: list[socket.socket] = []
    for fd, _ in _list_sockets():
        duplicate_fd = None
        try:
            duplicate_fd = os.dup(fd)
            candidate = socket.socket(fileno=duplicate_fd)
        except OSError:  # closed meanwhile, and its number may be that of another file now
            if duplicate_fd is not None:
                os.close(duplicate_fd)
            continue

        with contextlib.suppress(OSError):  # it is not connected
            is_inet = candidate.family in (socket.AF_INET, socket.AF_INET6)
            if is_inet and (candidate.getpeername()[:2] in endpoints or candidate.getsockname()[:2] in endpoints):
                connections.append(candidate)
                continue
        candidate.close()
    return connections


def _gloo_context_switches() -> dict[str, str] | None:
    """Return the context switches of gloo's working threads, or None if one of them is running."""
    switches_by_thread = {}
    for task in _TASK_DIR.iterdir():
        try:
            if (task / "comm").read_text().strip() != "pt_gloo_runloop":
                continue
            status = (task / "status").read_text()
        except OSError:  # the thread has ended
            continue
        if "State:\tS" not in status:
            return None
        switches_by_thread[task.name] = status[status.index("voluntary_ctxt") :]
    return switches_by_thread
