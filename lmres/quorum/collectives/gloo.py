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
_POLL = timedelta(milliseconds=20)
_SETTLE_S = 0.002
_GIVE_UP_S = 5.0
_LINK_S = 40.0
"""A connection ends if the other host has not confirmed data for so long. Longer than ``transport.PART_S``, so that a
sender knows first whom it can not reach."""
_WAIT_S = 1.0
_DESCRIPTORS = Path("/proc/self/fd")
_TASKS = Path("/proc/self/task")

os.register_at_fork(after_in_child=gc.freeze)
"""Workers of a data loader are forked. They must not collect the groups of this process, whose threads they lack: that
ends with a segmentation fault."""

_T = TypeVar("_T")
_NUMBER_BYTES = 8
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


def as_wait(wait: Callable[..., _T], *args: object) -> _T:
    """Call a function that waits for other ranks. The agent does not take that time for work of this one."""
    session = agent_link.current()
    result: _T = wait(*args) if session is None or session.watch is None else session.watch.waiting(wait, args)
    return result


class GroupBroken(Exception):
    """A collective was interrupted, because a member has left or the group was cut. Nothing writes to its tensors any
    more."""


def reducing(given: object = None) -> dist.AllreduceOptions:
    """Return the options of an all-reduce. ``given``: a ``ReduceOp``, torch's options with one, or None for a sum."""
    options = dist.AllreduceOptions()
    options.reduceOp = dist.ReduceOp.SUM if given is None else getattr(given, "reduceOp", given)
    return options


class _InThread:
    """A ``send`` or ``recv``. gloo closes all connections if one is not over within the time of ``wait``."""

    def __init__(self, work: dist.Work) -> None:
        self._over = threading.Event()
        self._error: str | None = None

        def run() -> None:
            try:
                work.wait(FOREVER)  # its own limit is that for connecting
            except RuntimeError as error:
                self._error = str(error)  # a kept exception would keep the frames, and the tensors, of who raises it
            self._over.set()

        threading.Thread(target=run, name="lmres-transfer", daemon=True).start()

    def is_completed(self) -> bool:
        return self._over.is_set()

    def wait(self, timeout: timedelta | None = None) -> None:
        if not self._over.wait(timeout.total_seconds() if timeout is not None else None):
            raise RuntimeError("not over yet")
        if self._error is not None:
            raise RuntimeError(self._error)


class GlooGroup:
    """One gloo process group. ``store`` must be new to this group; ``rank`` and ``size`` are those within the group.

    Connecting waits for all members, at most ``connect_s`` seconds, and raises RuntimeError if one does not come.
    """

    ends_with_member = True
    """Whether the group is cut as soon as a member has left. If not, only when that makes a collective fail."""

    def __init__(self, store: dist.Store, rank: int, size: int, connect_s: float = 30.0) -> None:
        self.rank = rank
        self.size = size
        # gloo waits for a connection five times as long as its timeout.
        thread = threading.current_thread()
        _connecting[thread] = store, rank, size
        try:
            self._group = _create(store, rank, size, timedelta(seconds=connect_s / 5))
        finally:
            del _connecting[thread]
        self._group.set_timeout(FOREVER)
        self._cut = threading.Event()
        self._is_being_cut = False
        self._is_left_behind = False
        self._told_s = time.monotonic()
        self._running: list[dist.Work] = []
        self._unconfirmed = NO_LIMIT
        published = store.multi_get([f"0/{i}" for i in range(size)]) if size > 1 else []
        self._connections = _connections({_address(each) for each in published})
        self._inodes = {os.fstat(each.fileno()).st_ino for each in self._connections}
        self._closings = select.poll()
        self._polling = threading.Lock()
        for each in self._connections:
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(_LINK_S * 1000))
            self._closings.register(each, select.POLLRDHUP)
        if self.ends_with_member and len(self._connections) < size - 1:  # a member has left already
            self.cut()

    @property
    def is_broken(self) -> bool:
        """Whether a member has closed its connections."""
        with self._polling:  # Python refuses two polls at a time
            return self._is_being_cut or bool(self._closings.poll(0))

    def outlast_stops(self) -> None:
        """Let ``wait`` find a failed link, instead of the kernel. The kernel also ends the connection to a stopped
        process whose buffer is full. That does no harm only in a group that can be connected again."""
        self._unconfirmed = TimeLimit(_LINK_S)
        for each in self._connections:
            with contextlib.suppress(OSError):  # the group is cut already
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)

    def start(self, collective: str, *args: object) -> dist.Work:
        """Start a collective, such as ``allreduce``. Raises GroupBroken if the group can not start any more, and gloo's
        own RuntimeError if it refuses the arguments."""
        work = self._launch(collective, *args)
        self._running.append(work)
        return work

    def run(self, collective: str, *args: object, limit: TimeLimit = NO_LIMIT) -> None:
        """Start a collective and wait for it. Raises what ``start`` and ``wait`` do."""
        self.wait([self.start(collective, *args)], limit)

    def gather(self, row: Sequence[int], meanwhile: Callable[[], None] | None = None) -> list[list[int]]:
        """Return the rows of all members, which have the same length. Raises GroupBroken."""
        mine = torch.tensor(row, dtype=torch.int64, device="cpu")  # the program may have made a GPU the default
        rows = [torch.zeros_like(mine) for _ in range(self.size)]
        self.wait([self.start("allgather", [rows], [mine])], meanwhile=meanwhile)
        return [each.tolist() for each in rows]

    def _launch(self, collective: str, *args: object) -> dist.Work:
        if self._cut.is_set():
            raise GroupBroken("the group was cut")
        try:
            work = getattr(self._group, collective)(*args)
        except RuntimeError as error:
            if not self.is_broken:
                raise
            raise GroupBroken(str(error)) from error
        if collective in ("send", "recv"):
            return _InThread(work)
        return work

    def leave(self) -> None:
        """End the group. Afterwards nothing writes to the tensors of its collectives."""
        self.cut()
        with contextlib.suppress(GroupBroken):
            self.wait(self._running)

    def let_go(self) -> None:
        """End the group in which no collective runs. The members may finish theirs, unless that ends it anyway."""
        if self.ends_with_member or self._running:
            self.leave()
        for each in self._connections:
            each.close()
        self.free()

    def close(self) -> None:
        self.leave()
        self.free()

    def free(self) -> None:
        """Free what the group needed. Takes 10 ms or more. Call ``leave`` before."""
        if not self._is_left_behind:
            self._group = None

    def wait(
        self, works: Sequence[dist.Work], limit: TimeLimit = NO_LIMIT, meanwhile: Callable[[], None] | None = None
    ) -> None:
        """Wait until all works have ended, also after one has failed. Raises GroupBroken if one was interrupted.

        Raises gloo's RuntimeError if gloo refuses a collective, for example because of a tensor's type: it would refuse
        it again. At the end of ``limit`` the group is cut. ``meanwhile`` is called again and again.
        """
        problem: Exception | None = None
        refusal: Exception | None = None
        self._told_s = time.monotonic()
        for work in list(works):
            try:
                self._wait(work, limit, meanwhile)
            except RuntimeError as error:
                if self.is_broken:
                    problem = problem or error
                    self.cut()
                else:
                    refusal = refusal or error
        for work in list(works):
            with contextlib.suppress(ValueError):  # another thread has waited for it too
                self._running.remove(work)
        try:
            if refusal is not None:
                raise refusal
            if problem is not None:
                raise GroupBroken(str(problem)) from problem
        finally:
            del problem, refusal  # else a cycle keeps the frames of all callers, with their tensors

    def _wait(self, work: dist.Work, limit: TimeLimit, meanwhile: Callable[[], None] | None) -> None:
        as_wait(self._poll, work, limit, meanwhile)

    def _poll(self, work: dist.Work, limit: TimeLimit, meanwhile: Callable[[], None] | None) -> None:
        while not self._cut.is_set():
            try:
                work.wait(_POLL)
                return
            except RuntimeError:
                if work.is_completed():  # perhaps just after the time was over
                    break
                self._while_waiting(limit, meanwhile)
        resting = TimeLimit(_GIVE_UP_S)
        while not work.is_completed():  # until gloo has closed the connections, and its threads have slept for a moment
            before = _gloo_threads()
            time.sleep(_SETTLE_S)
            is_open = any(inode in self._inodes for _, inode in _sockets())
            if (not is_open and before is not None and before == _gloo_threads()) or resting.is_over():
                self._leave_behind()
                raise RuntimeError("the group was cut")
        work.wait()

    def _while_waiting(self, limit: TimeLimit, meanwhile: Callable[[], None] | None) -> None:
        if self._unconfirmed is not NO_LIMIT and not any(map(_is_unconfirmed, self._connections)):
            self._unconfirmed.restart()
        if (self.ends_with_member and self.is_broken) or limit.is_over() or self._unconfirmed.is_over():
            self.cut()
        if on_wait is not None and time.monotonic() > self._told_s + _WAIT_S:
            self._told_s = time.monotonic()
            on_wait()
        if meanwhile is not None:
            meanwhile()

    def _leave_behind(self) -> None:
        """Keep the group for ever."""
        if not self._is_left_behind:
            self._is_left_behind = True
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._group))

    def cut(self) -> None:
        """End all collectives of this group on all its ranks. Any thread may call it, more than once."""
        if not self._cut.is_set():
            self._is_being_cut = True  # the next lines cause errors in other threads
            for each in self._connections:
                with each, contextlib.suppress(OSError):  # the other end was faster
                    each.shutdown(socket.SHUT_RDWR)
            self._cut.set()


def _create(store: dist.Store, rank: int, size: int, timeout: timedelta) -> dist.ProcessGroupGloo:
    if local_address is None or os.environ.get("GLOO_SOCKET_IFNAME"):
        return dist.ProcessGroupGloo(store, rank, size, timeout=timeout)
    options = dist.ProcessGroupGloo._Options()
    options._timeout, options._devices = timeout, [dist.ProcessGroupGloo.create_device(hostname=local_address)]
    try:
        return dist.ProcessGroupGloo(store, rank, size, options)
    finally:
        del options  # else an error would keep the device, whose thread polls


def stop_connecting(threads: Iterable[threading.Thread]) -> None:
    """Let these threads no longer wait for members that have published their address, but will never connect. This
    process must end then.

    gloo has no abort for that either, so the missing connections are made from here."""
    for store, rank, size in filter(None, map(_connecting.get, threads)):
        with contextlib.suppress(RuntimeError, OSError):  # the store is lost, or the wait has just ended
            if not store.check([f"0/{i}" for i in range(size)]):
                continue  # it ends when the store is closed
            published = store.get(f"0/{rank}")
            numbers = published[-_NUMBER_BYTES * size :]  # by which its connections with each rank are known
            for other in (i for i in range(size) if i != rank):
                with socket.create_connection(_address(published), _WAIT_S) as one:
                    one.sendall(numbers[_NUMBER_BYTES * other : _NUMBER_BYTES * (other + 1)])


def _address(published: bytes) -> tuple[str, int]:
    """Return host and port from what gloo publishes for a rank: a host name and a ``sockaddr_storage``, each after its
    length."""
    (length,) = struct.unpack_from("<Q", published)
    at = length + 16
    (family,), (port,) = struct.unpack_from("<H", published, at), struct.unpack_from(">H", published, at + 2)
    if family == socket.AF_INET6:
        return socket.inet_ntop(socket.AF_INET6, published[at + 8 : at + 24]), port
    return socket.inet_ntop(socket.AF_INET, published[at + 4 : at + 8]), port


def _is_unconfirmed(connection: socket.socket) -> bool:
    """Return whether the kernel repeats packets that the other host does not confirm. The kernel of a stopped process
    confirms them."""
    try:
        _, _, retransmits, probes = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
    except OSError:  # another thread has cut the group
        return False
    return retransmits > 0 or probes > 1


def _sockets() -> list[tuple[int, int]]:
    """Return the descriptors of this process that are sockets, with their inodes."""
    found = []
    for entry in _DESCRIPTORS.iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile
            kind, _, inode = str(entry.readlink()).partition(":")
            if kind == "socket":
                found.append((int(entry.name), int(inode[1:-1])))
    return found


def _connections(ends: set[tuple[str, int]]) -> list[socket.socket]:
    """Return duplicates of the sockets that are connected from or to one of these addresses."""
    found: list[socket.socket] = []
    for fd, _ in _sockets() if ends else ():
        copy = -1
        try:
            copy = os.dup(fd)
            one = socket.socket(fileno=copy)
        except OSError:  # closed meanwhile, and its number may be that of another file now
            if copy >= 0:
                os.close(copy)
            continue
        with contextlib.suppress(OSError):  # it is not connected
            is_inet = one.family in (socket.AF_INET, socket.AF_INET6)
            if is_inet and (one.getpeername()[:2] in ends or one.getsockname()[:2] in ends):
                found.append(one)
                continue
        one.close()
    return found


def _gloo_threads() -> dict[str, str] | None:
    """Return the context switches of gloo's working threads, or None if one of them is running."""
    found = {}
    for task in _TASKS.iterdir():
        try:
            if (task / "comm").read_text().strip() != "pt_gloo_runloop":
                continue
            status = (task / "status").read_text()
        except OSError:  # the thread has ended
            continue
        if "State:\tS" not in status:
            return None
        found[task.name] = status[status.index("voluntary_ctxt") :]
    return found
