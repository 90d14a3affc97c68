"""The connection from a worker process to its agent.

The connection consists of a socket for messages (the *channel*) and the progress page. This module follows three rules:

1. It never raises into user code and never imports torch. It only blocks a process that has already failed.
2. A session belongs to one process. A forked child detaches immediately, so it sends no messages and counts no steps.
3. Some programs close all of their file descriptors, so every use of the channel first checks that the descriptor still
   refers to the same socket. The page is memory-mapped and needs no descriptor.
"""

from __future__ import annotations

import _socket
import binascii
import itertools
import mmap
import os
import select
import struct
import time

from lmres.link import page as layout
from lmres.link.modules import ImportOrderRecorder, pack

TYPE_CHECKING = False  # avoids importing typing, which takes longer than all the other imports
if TYPE_CHECKING:
    from typing import Any

    from lmres.link.messages import LinkMessage

HOLD_VARIABLE = "LMRES_HOLD_S"
"""The environment variable that limits how many seconds a failed worker waits for its agent to release it."""
DEFAULT_HOLD_S = 60.0

_SEND_TIMEOUT_MS = 200
_ATTACH_TIMEOUT_S = 60.0
_FD_STRUCT = struct.Struct("i")
_PEER_CREDENTIALS = struct.Struct("iII")  # pid, uid, gid
_POLL_REQUEST = struct.Struct("ihh")  # descriptor, requested events, returned events
_MAX_POLL_MS = 2**31 - 1
_S_IFMT = 0o170000
_S_IFSOCK = 0o140000


def hold_timeout_s() -> float:
    """Return how long a worker that cannot continue waits for its agent before it exits."""
    try:
        return float(os.environ.get(HOLD_VARIABLE, DEFAULT_HOLD_S))
    except ValueError:
        return DEFAULT_HOLD_S


class WorkerSession:
    """The state of a worker process that is attached to its agent.

    Args:
        channel: The file descriptor of the socket to the agent.
        page: The mapped progress page. A forked child replaces it with private memory.
        may_be_helper: Whether the process was started by a wrapper, and so may not be the training process.
    """

    def __init__(self, channel: int, page: mmap.mmap, *, may_be_helper: bool) -> None:
        self.page: mmap.mmap | bytearray = page
        self.crashing = False
        self.may_be_helper = may_be_helper
        """Whether this process was started by a wrapper and has not completed a step yet."""
        self.attachment: Any = None
        self.manager_handoff: Any = None
        """The ``ResumeSettings`` and the ``StepCounter``, until a ``lmres.quorum.Manager`` takes them."""
        self.replicas: Any = None
        """The ``QuorumSession`` of a worker in quorum mode."""
        self.requested_modules: list[str] = []
        """The lmres modules that this worker imported at its agent's request."""
        self.watch: Any = None
        self.sampler: Any = None
        self.signals: Any = None
        self.environment = dict(os.environ)
        """The environment variables at the start of the program."""
        self.start_folder = os.path.realpath("/proc/self/cwd")
        is_first_worker = os.environ.get("LOCAL_RANK") == "0"
        self.import_order = ImportOrderRecorder(self._send_partial_imports if is_first_worker else None)
        self.event_counter = itertools.count(1)
        """Generates sequence numbers for the progress events that are not steps."""
        self._channel = channel
        self._channel_identity = _file_identity(channel)

    @property
    def step(self) -> int:
        """The number of completed optimizer steps."""
        step, _ = layout.COUNTERS.unpack_from(self.page, layout.COUNTERS_OFFSET)
        return int(step)

    @property
    def attached(self) -> bool:
        return self._channel >= 0

    @property
    def is_agent_alive(self) -> bool:
        """Whether the agent's end of the channel is known to be open."""
        return self._is_channel_valid() and not _poll(self._channel, select.POLLRDHUP, 0)

    @property
    def owns_page(self) -> bool:
        """Whether this process is the current writer of the progress page.

        This is False in a forked child, and in a launcher while its child is attached to the agent.
        """
        if not self.attached:
            return False
        writer_pid: int
        _, _, writer_pid = layout.HEADER.unpack_from(self.page)
        return writer_pid == os.getpid()

    def set_attachment(self, attachment: object) -> None:
        self.attachment = attachment

    def set_manager_handoff(self, handoff: object) -> None:
        """Store the objects that a quorum ``Manager`` needs, or None once a manager has taken them."""
        self.manager_handoff = handoff

    def set_replicas(self, replicas: object) -> None:
        self.replicas = replicas

    def set_watch(self, watch: object, sampler: object) -> None:
        self.watch = watch
        self.sampler = sampler

    def set_signals(self, signals: object) -> None:
        self.signals = signals

    def mark_crashing(self) -> None:
        self.crashing = True

    def send(self, message: LinkMessage) -> bool:
        """Send a message to the agent, and return whether it was sent.

        The message is dropped if the channel does not become writable within ``_SEND_TIMEOUT_MS``.
        """
        from lmres.system.credentials import redact  # this module must stay cheap to import

        return self.send_line(message.encode(redact))

    def _send_partial_imports(self, names: list[str]) -> None:
        """Send a ``PartialImports`` message. Its module cannot be imported in the middle of another import."""
        packed = binascii.b2a_base64(pack(names), newline=False)
        self.send_line(b'{"kind": "partial_imports", "packed": "%s"}\n' % packed)

    def send_line(self, line: bytes) -> bool:
        """Send an encoded message, like ``send``."""
        if not self._is_channel_valid():
            return False
        sock = None
        try:
            # The socket object only borrows the descriptor, so Python neither closes it nor warns about it at exit.
            sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM, 0, self._channel)
            unsent = memoryview(line)
            while unsent:
                try:
                    sent_bytes = sock.send(unsent, _socket.MSG_NOSIGNAL | _socket.MSG_DONTWAIT)
                    unsent = unsent[sent_bytes:]
                except BlockingIOError:
                    if not _poll(self._channel, select.POLLOUT, _SEND_TIMEOUT_MS):
                        return False
        except OSError:
            return False
        finally:
            if sock is not None:
                sock.detach()
        return True

    def wait_for_release(self) -> None:
        """Block a failed worker until its agent allows it to exit.

        The agent is told that the worker is waiting. The wait also ends if the agent closes the channel, or after the
        timeout in ``HOLD_VARIABLE``.
        """
        try:
            from lmres.link.messages import AwaitingRelease, LinkReader, Release
        except Exception:  # the crash could not be reported either, so the agent needs the exit code
            return
        if not self.send(AwaitingRelease()):
            return

        deadline_s = time.monotonic() + hold_timeout_s()
        reader = LinkReader()
        while self._is_channel_valid():
            remaining_s = deadline_s - time.monotonic()
            if not remaining_s > 0:
                return
            # Poll in short intervals, because a signal does not interrupt the call if it arrives just before the call
            # or is delivered to another thread.
            timeout_ms = min(250, int(remaining_s * 1000) + 1)
            if not _poll(self._channel, select.POLLIN, timeout_ms):
                continue
            try:
                data = os.read(self._channel, 4096)
            except BlockingIOError:
                continue
            except OSError:
                return
            if not data or Release() in reader.feed(data):
                return

    def exit_when_released(self) -> None:
        """Wait like ``wait_for_release``, but without letting any other Python thread run, and exit with code 1."""
        import ctypes
        import functools
        import operator

        from lmres.link.messages import AwaitingRelease

        timeout_ms = int(min(hold_timeout_s() * 1000, _MAX_POLL_MS))
        request = ctypes.create_string_buffer(_POLL_REQUEST.pack(self._channel, select.POLLIN, 0))
        # ``PyDLL`` keeps the GIL. The agent sends nothing but the release, so there is no need to read it.
        wait = functools.partial(ctypes.PyDLL(None).poll, request, ctypes.c_ulong(1), max(0, timeout_ms))
        if self.send(AwaitingRelease()):  # no bytecode runs between the two calls, and so no other thread
            list(map(operator.methodcaller("__call__"), (wait, functools.partial(os._exit, 1))))
        os._exit(1)

    def mark_progress(self) -> None:
        """Record progress without an optimizer step."""
        now_ns = time.monotonic_ns()
        layout.COUNTERS.pack_into(self.page, layout.COUNTERS_OFFSET, self.step, now_ns)
        layout.EVENT.pack_into(self.page, layout.EVENT_OFFSET, next(self.event_counter), now_ns)

    def detach(self) -> None:
        """Disconnect a forked child from the agent, so that it is not mistaken for the worker."""
        if self._is_channel_valid():
            os.close(self._channel)
        self._channel = -1
        self.page = bytearray(layout.PAGE_BYTES)
        if self.watch is not None:
            self.watch.detach()

    def _is_channel_valid(self) -> bool:
        try:
            return self._channel >= 0 and _file_identity(self._channel) == self._channel_identity
        except OSError:
            return False


_session: WorkerSession | None = None
_agent_pid = 0


def current() -> WorkerSession | None:
    """Return the session of this process, or None if it is not an attached worker."""
    if _session is not None and _session.attached:
        return _session
    return None


def connect(descriptors: str, *, may_be_helper: bool = False) -> WorkerSession | None:
    """Create this process's session from the file descriptors that the agent provided.

    Args:
        descriptors: The descriptors of the channel and the progress page, separated by a comma.
        may_be_helper: Whether the process was started by a wrapper, and so may not be the training process.

    Returns:
        The session, or None if this process is not the worker: the page already has another writer, or the descriptors
        are closed.

    Raises:
        ValueError: If the descriptors are malformed or do not come from a compatible agent.
        OSError: If the descriptors cannot be configured.
    """
    global _session
    channel, page_fd = (int(number) for number in descriptors.split(","))
    try:
        file_type, _, _ = _file_identity(channel)
        page = mmap.mmap(page_fd, layout.PAGE_BYTES)
    except OSError:
        return None  # an intermediate process closed the descriptors, so this is not the worker

    magic, version, writer_pid = layout.HEADER.unpack_from(page)
    if magic != layout.PAGE_MAGIC or version != layout.PAGE_VERSION:
        expected = f"{layout.PAGE_MAGIC!r} version {layout.PAGE_VERSION}"
        raise ValueError(f"incompatible progress page {magic!r} version {version}, expected {expected}")
    if writer_pid not in (0, os.getpid()) or file_type != _S_IFSOCK:
        return None

    layout.HEADER.pack_into(page, 0, magic, version, os.getpid())
    os.close(page_fd)  # the mapping remains valid
    os.set_inheritable(channel, False)
    os.set_blocking(channel, False)

    session = WorkerSession(channel, page, may_be_helper=may_be_helper)
    _session = session
    os.register_at_fork(after_in_child=session.detach)
    return session


def request_attach(socket_name: str) -> list[int]:
    """Ask the agent that listens on an abstract Unix socket to attach this process.

    Returns:
        The descriptors of the channel, the progress page and, under a wrapper, the file for the exit code. The list is
        empty if the agent refuses.

    Raises:
        OSError: If the agent cannot be reached, or another user owns the socket. Any user can bind an abstract name
            once the agent has released it.
    """
    global _agent_pid
    _agent_pid = int(socket_name.split("-")[1])
    sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    try:
        sock.settimeout(_ATTACH_TIMEOUT_S)
        sock.connect("\0" + socket_name)
        credentials = sock.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        _, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
        if uid != os.geteuid():
            raise PermissionError(
                f"the agent's socket belongs to uid {uid}, expected {os.geteuid()}; run the agent and the training as"
                " the same user"
            )
        sock.send(b"%d" % os.getpid(), _socket.MSG_NOSIGNAL)
        _, ancillary_data, _, _ = sock.recvmsg(1, _socket.CMSG_SPACE(3 * _FD_STRUCT.size), _socket.MSG_CMSG_CLOEXEC)
    finally:
        sock.close()

    descriptors: list[int] = []
    for _, _, data in ancillary_data:
        descriptors.extend(descriptor for (descriptor,) in _FD_STRUCT.iter_unpack(data))
    return descriptors


def agent_pid() -> int:
    """Return the agent's pid.

    Under a wrapper the agent is not the parent process, so the pid is taken from the name of the agent's socket.
    """
    return _agent_pid or os.getppid()


def outage_timeout_s() -> float:
    """Return how long the agents currently wait for an unreachable node, or 0 if the heartbeat timeout applies."""
    return _read_timeout_s(layout.OUTAGE_TIMEOUT_OFFSET)


def replica_timeout_s() -> float:
    """Return the shorter timeout for a silent replica that is in force, or 0 if the full timeout applies."""
    return _read_timeout_s(layout.REPLICA_TIMEOUT_OFFSET)


def _read_timeout_s(offset: int) -> float:
    session = current()
    if session is None:
        return 0.0
    (timeout_ms,) = layout.WORD.unpack_from(session.page, offset)
    return float(timeout_ms / 1000)


def report_status_value(name: str, value: str) -> None:
    """Publish a value that ``lmres status`` shows for this node. Does nothing without an agent."""
    from lmres.link.messages import WorkerStatusEntry

    session = current()
    if session is not None:
        session.send(WorkerStatusEntry(name, value))


def _file_identity(descriptor: int) -> tuple[int, int, int]:
    """Return the descriptor's file type, device and inode."""
    status = os.fstat(descriptor)
    return status.st_mode & _S_IFMT, status.st_dev, status.st_ino


def _poll(descriptor: int, event: int, timeout_ms: int) -> bool:
    poller = select.poll()
    poller.register(descriptor, event)
    return bool(poller.poll(timeout_ms))
