"""An abortable gloo process group, on which all communication between replicas is built.

gloo has no abort, and only the neighbours of a dead rank notice the failure. Each member therefore watches the group's
sockets while it waits. When one socket is closed, the member closes all its sockets, so the abort spreads through the
whole group.

Closing the sockets is not enough, because gloo loses errors. When a connection fails, ``Pair::signalException``
(``gloo/transport/tcp/pair.cc``) notifies the queued buffers, but neither the buffer being received (``rx_``) nor the
buffers being sent (``tx_``). The affected collective blocks until its timeout.

Such a collective is abandoned. No data can arrive on the closed sockets, and gloo's threads write to a tensor only
after data has arrived. Once these threads sleep, the caller can safely reuse the tensors. The backend must then be
leaked, because its destructor would wait for the collective.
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
from lmres.system.sockets import transferred_bytes
from lmres.system.time_limit import NO_LIMIT, TimeLimit

FOREVER = timedelta(days=365)
_POLL_INTERVAL = timedelta(milliseconds=20)
_SETTLE_S = 0.002
_ABORT_TIMEOUT_S = 5.0
_LINK_TIMEOUT_S = 40.0
"""How long sent data may stay unacknowledged before a connection is closed.

It exceeds ``transport.STALL_TIMEOUT_S``, so that a sender identifies an unreachable receiver first.
"""
_WAIT_S = 1.0
_FD_DIR = Path("/proc/self/fd")
_TASK_DIR = Path("/proc/self/task")

os.register_at_fork(after_in_child=gc.freeze)
"""Forked DataLoader workers must not garbage-collect the inherited process groups. The groups' threads do not exist in
the child, so that would cause a segmentation fault."""

_T = TypeVar("_T")
_PAIR_ID_BYTES = 8
_connecting: dict[threading.Thread, tuple[dist.Store, int, int]] = {}
"""The store, rank and size of each group that is being connected, by connecting thread."""

local_address: str | None = None
"""The address on which groups listen, unless GLOO_SOCKET_IFNAME is set. If None, gloo resolves the hostname."""

on_wait: Callable[[], None] | None = None
"""Called periodically while a collective waits for other replicas, so that the wait is not mistaken for a hang."""


def set_wait_callback(callback: Callable[[], None]) -> None:
    """Set ``on_wait`` for all process groups of this process, replacing any earlier callback."""
    global on_wait
    on_wait = callback


def call_as_peer_wait(wait: Callable[..., _T], *args: object) -> _T:
    """Call ``wait(*args)``, and have the agent count the time as waiting for other ranks instead of computing."""
    session = agent_link.current()
    if session is None or session.watch is None:
        return wait(*args)
    result: _T = session.watch.run_as_wait(wait, args)
    return result


class GroupBroken(Exception):
    """A collective was interrupted, because a member left or the group was aborted.

    The collective no longer writes to its tensors, so they can be reused for a retry.
    """


def allreduce_options(op: object = None) -> dist.AllreduceOptions:
    """Build ``AllreduceOptions`` from a ``ReduceOp``, from torch options that hold one, or from None for a sum."""
    options = dist.AllreduceOptions()
    if op is None:
        options.reduceOp = dist.ReduceOp.SUM
    else:
        options.reduceOp = getattr(op, "reduceOp", op)
    return options


class _ThreadedWork:
    """Makes a ``send`` or ``recv`` pollable, by waiting for it in a thread.

    Polling it directly is not possible, because gloo closes all connections when such a ``wait`` times out.
    """

    def __init__(self, work: dist.Work) -> None:
        self._completed = threading.Event()
        self._error: str | None = None

        def run() -> None:
            try:
                work.wait(FOREVER)  # the default would be the short timeout for connecting
            except RuntimeError as error:
                # Store only the message. A stored exception would keep the frames and tensors of its raiser alive.
                self._error = str(error)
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
    """A gloo process group whose collectives can be aborted from any thread.

    The constructor blocks until all members have connected, and raises RuntimeError on timeout.

    Args:
        store: The rendezvous store. No other group may have used its keys.
        rank: The rank of this process in the group.
        size: The number of members.
        connect_timeout_s: How long to wait for all members to connect.
    """

    abort_on_peer_loss = True
    """Whether to abort as soon as a member leaves. If False, the group aborts only once a collective fails."""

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
        """Whether the group was aborted, or a member has closed its connections."""
        with self._poll_lock:  # a poll object does not allow concurrent calls
            return self._is_aborting or bool(self._hangup_poller.poll(0))

    def transferred_bytes(self) -> int:
        """Return how many bytes the group's connections have delivered in both directions, until it is aborted."""
        return sum(map(transferred_bytes, self._connections))

    def tolerate_stopped_peers(self) -> None:
        """Keep connections to suspended peers open, by detecting link failures in ``wait`` instead of the kernel.

        The kernel's timeout also closes the connection to a suspended process whose receive buffer is full. That is
        acceptable only for a group that can be reconnected.
        """
        self._unacked_limit = TimeLimit(_LINK_TIMEOUT_S)
        for connection in self._connections:
            with contextlib.suppress(OSError):  # the group is already aborted
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)

    def start(self, collective: str, *args: object) -> dist.Work:
        """Start a collective by name, such as ``allreduce``, and return a handle for ``wait``.

        Raises:
            GroupBroken: The group was aborted, or a member has left.
            RuntimeError: gloo rejected the arguments.
        """
        work = self._launch(collective, *args)
        self._pending_works.append(work)
        return work

    def run(self, collective: str, *args: object, limit: TimeLimit = NO_LIMIT) -> None:
        """Start a collective and wait for it. Raises the same errors as ``start`` and ``wait``."""
        self.wait([self.start(collective, *args)], limit)

    def allgather_rows(self, row: Sequence[int], on_poll: Callable[[], None] | None = None) -> list[list[int]]:
        """Gather one equally long row of integers from each member, in rank order. Raises GroupBroken."""
        # Name the device, because the program may have made a GPU the default.
        local_row = torch.tensor(row, dtype=torch.int64, device="cpu")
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
        """Abort the group, and wait until its collectives no longer write to their tensors."""
        self.abort()
        with contextlib.suppress(GroupBroken):
            self.wait(self._pending_works)

    def close_gracefully(self) -> None:
        """Close an idle group, letting the other members finish their collectives.

        The group is aborted instead if it has pending collectives, or if ``abort_on_peer_loss`` is set.
        """
        if self.abort_on_peer_loss or self._pending_works:
            self.abort_and_wait()
        for connection in self._connections:
            connection.close()
        self.free()

    def close(self) -> None:
        self.abort_and_wait()
        self.free()

    def free(self) -> None:
        """Destroy the gloo backend, which takes 10 ms or more. Call ``abort_and_wait`` first."""
        if not self._is_leaked:
            self._group = None

    def wait(
        self, works: Sequence[dist.Work], limit: TimeLimit = NO_LIMIT, on_poll: Callable[[], None] | None = None
    ) -> None:
        """Wait for all the given collectives to end, even if one of them fails.

        Args:
            works: Handles that ``start`` returned.
            limit: The group is aborted when this limit expires.
            on_poll: Called periodically while waiting.

        Raises:
            GroupBroken: A collective was interrupted.
            RuntimeError: gloo rejected a collective, for example because of a dtype. A retry would fail too.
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
            # Break the reference cycle that would keep all callers' frames and tensors alive.
            del abort_error, usage_error

    def check_while_waiting(self) -> None:
        """Do the periodic duties of ``wait`` while waiting for a member outside of gloo. Raises GroupBroken."""
        self._on_wait_tick(NO_LIMIT, None)
        if self._aborted.is_set():
            raise GroupBroken("the process group was aborted")

    def _wait(self, work: dist.Work, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        call_as_peer_wait(self._poll, work, limit, on_poll)

    def _poll(self, work: dist.Work, limit: TimeLimit, on_poll: Callable[[], None] | None) -> None:
        """Poll a collective until it ends. After an abort, abandon it once gloo is idle, and raise RuntimeError."""
        while not self._aborted.is_set():
            try:
                work.wait(_POLL_INTERVAL)
                return
            except RuntimeError:
                if work.is_completed():  # it failed, or completed just after the poll timed out
                    break
                self._on_wait_tick(limit, on_poll)

        idle_limit = TimeLimit(_ABORT_TIMEOUT_S)
        while not work.is_completed():  # wait until gloo has closed its sockets and its threads are idle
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
        """Abort the group if a peer is lost or a limit has expired, and run the callbacks of a wait."""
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
        """Keep the gloo backend alive forever, because its destructor would block on an abandoned collective."""
        if not self._is_leaked:
            self._is_leaked = True
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._group))

    def abort(self) -> None:
        """Abort all collectives of this group on all its ranks. Any thread may call this, also repeatedly."""
        if not self._aborted.is_set():
            self._is_aborting = True  # set first, because closing the sockets causes errors in other threads
            for connection in self._connections:
                with connection, contextlib.suppress(OSError):  # the peer already closed the connection
                    connection.shutdown(socket.SHUT_RDWR)
            self._aborted.set()


def _create_backend(store: dist.Store, rank: int, size: int, timeout: timedelta) -> dist.ProcessGroupGloo:
    """Create a ``ProcessGroupGloo``, bound to ``local_address`` if that is set and GLOO_SOCKET_IFNAME is not.

    Args:
        store: The rendezvous store.
        rank: The rank of this process in the group.
        size: The number of members.
        timeout: The timeout to pass to gloo.
    """
    if local_address is None or os.environ.get("GLOO_SOCKET_IFNAME"):
        return dist.ProcessGroupGloo(store, rank, size, timeout=timeout)
    options = dist.ProcessGroupGloo._Options()
    options._timeout = timeout
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=local_address)]
    try:
        return dist.ProcessGroupGloo(store, rank, size, options)
    finally:
        del options  # otherwise a traceback would keep the gloo device and its polling thread alive


def abort_pending_connects(threads: Iterable[threading.Thread]) -> None:
    """Unblock threads that wait for members which published their address but will never connect.

    gloo cannot abort this wait, so the function opens the missing connections itself. The process must exit afterwards.
    """
    for thread in threads:
        pending = _connecting.get(thread)
        if pending is None:
            continue
        store, rank, size = pending
        with contextlib.suppress(RuntimeError, OSError):  # the store is lost, or the wait has just ended
            if not store.check([f"0/{i}" for i in range(size)]):
                continue  # the thread is waiting for the store, and closing the store unblocks it
            address_record = store.get(f"0/{rank}")
            pair_ids = address_record[-_PAIR_ID_BYTES * size :]  # gloo's id for the connection with each rank
            for peer in range(size):
                if peer == rank:
                    continue
                offset = _PAIR_ID_BYTES * peer
                with socket.create_connection(_parse_address(address_record), _WAIT_S) as connection:
                    connection.sendall(pair_ids[offset : offset + _PAIR_ID_BYTES])


def _parse_address(address_record: bytes) -> tuple[str, int]:
    """Parse the host and port from the record that gloo publishes for a rank.

    The record holds a hostname and a ``sockaddr_storage``, each prefixed with its length.
    """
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
    """Return whether the kernel is retransmitting packets that the peer's host has not acknowledged.

    This indicates a link failure, because the kernel of a suspended peer still sends acknowledgements.
    """
    try:
        _, _, retransmits, probes = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
    except OSError:  # another thread aborted the group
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
        except OSError:  # the descriptor was closed meanwhile, and may have been reused for another file
            if duplicate_fd is not None:
                os.close(duplicate_fd)
            continue

        with contextlib.suppress(OSError):  # the socket is not connected
            is_inet = candidate.family in (socket.AF_INET, socket.AF_INET6)
            if is_inet and (candidate.getpeername()[:2] in endpoints or candidate.getsockname()[:2] in endpoints):
                connections.append(candidate)
                continue
        candidate.close()
    return connections


def _gloo_context_switches() -> dict[str, str] | None:
    """Return the context switch counters of gloo's worker threads, or None unless all of them are sleeping."""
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
