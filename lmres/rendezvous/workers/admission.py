"""Attach the processes below one worker by the rules of ``wrapped``, and follow the attached one to its end.

All of this runs in the thread of the monitor. It adds three messages to those that the worker sends itself:
``AttachedBelow``, ``Settled``, and ``ProtectionLost`` with the reason why the training is not attached.
"""

import asyncio
import contextlib
import logging
import os
import socket
import struct
import time
from collections.abc import Callable

from msgspec.structs import replace

from lmres.link.messages import Crashed, FirstStep, LinkMessage, ModelBuilt, ProtectionLost, StateRestored
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import Family, open_pidfd, read_process
from lmres.rendezvous.workers.wrapped import AttachedProcess, Entrance, command_of, why_not_attachable

log = logging.getLogger("lmres")

LOOK_S = 10.0
"""How often the processes of a worker are inspected while none is attached."""
PATIENCE_S = 30.0
"""After this time, a worker without an attached process is reported even if no cause is visible."""
SIGNAL_S = 0.1
"""How long a wrapper may take to end with the exit code that names the signal."""
MAX_REQUEST_BYTES = 4096
WHO_ATTACHES = (
    "lmres attaches to a process when it imports torch, provided that its Python has lmres installed, is started"
    " without -I, -E and -S, and runs in the same container as torchrun. If the training process was mistaken for a"
    " helper process, start it with LMRES_ATTACH=1"
)
_POLL_S = 0.02
_PEER = struct.Struct("3i")
_MARK = "If that process does not train, start it with LMRES_ATTACH=0"


class AttachedBelow(LinkMessage, frozen=True):
    """A process below the worker is attached, and runs this command."""

    command: str


class Settled(LinkMessage, frozen=True):
    """It is known which process trains, or the wait for that is over. It comes once."""


class ExitWatch:
    """Calls ``check`` in the loop when a process has ended. On a kernel without pidfds it calls it again and again."""

    def __init__(self, loop: asyncio.AbstractEventLoop, pid: int, check: Callable[[], None]) -> None:
        self._loop = loop
        self._check = check
        self._pidfd = open_pidfd(pid)
        if self._pidfd >= 0:
            loop.add_reader(self._pidfd, check)
        else:
            self._timer = loop.call_soon(self._look)

    def _look(self) -> None:
        self._timer = self._loop.call_later(_POLL_S, self._look)
        self._check()

    def close(self) -> None:
        if self._pidfd >= 0:
            self._loop.remove_reader(self._pidfd)
            os.close(self._pidfd)
        else:
            self._timer.cancel()


class Admission:
    """Serves the entrance of one worker."""

    def __init__(
        self,
        worker: WorkerProcess,
        entrance: Entrance,
        loop: asyncio.AbstractEventLoop,
        *,
        is_replica: bool,
        read_reports: Callable[[], None],
        report: Callable[[LinkMessage], None],
        on_failure: Callable[[], None],
    ) -> None:
        """``read_reports`` delivers what the worker has sent so far. ``on_failure`` is called when the attached process
        has failed and the wrapper still runs."""
        self._worker = worker
        self._entrance = entrance
        self._loop = loop
        self._is_replica = is_replica
        self._read_reports = read_reports
        self._report = report
        self._on_failure = on_failure
        self._began_s = time.monotonic()
        self._waiting: set[socket.socket] = set()
        self._exit: ExitWatch | None = None  # of the attached process
        self._command = ""
        """That of the process that was attached last."""
        self._is_itself = False
        """Whether the worker itself has imported torch."""
        self._is_settled = False
        self._is_reported = False
        self._is_closed = False
        loop.add_reader(entrance.socket, self._accept)
        loop.call_later(LOOK_S, self._look)

    def heard(self, message: LinkMessage) -> None:
        """Note a message of the worker."""
        attached = self._worker.attached
        if attached is None:
            return

        if isinstance(message, Crashed) and message.is_early:
            attached.exception = replace(message, is_early=False)
        elif isinstance(message, FirstStep | StateRestored | Crashed):
            attached.has_trained = True

        if isinstance(message, ModelBuilt) or attached.has_trained:
            self._settle()

    def close(self) -> None:
        """Stop serving."""
        self._is_closed = True
        if self._entrance.socket.fileno() >= 0:
            self._loop.remove_reader(self._entrance.socket)
            self._entrance.socket.close()
        for connection in tuple(self._waiting):
            self._drop(connection)
        self._unfollow()

    # -- requests -----------------------------------------------------------------------------------------------------

    def _accept(self) -> None:
        try:
            connection, _ = self._entrance.socket.accept()
        except (BlockingIOError, ConnectionError):
            return

        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
        pid, uid, _ = _PEER.unpack(credentials)
        if uid != os.geteuid():
            connection.close()
            return

        connection.setblocking(False)
        self._waiting.add(connection)
        self._loop.add_reader(connection, self._answer, connection, pid)

    def _drop(self, connection: socket.socket) -> None:
        self._loop.remove_reader(connection)
        self._waiting.discard(connection)
        connection.close()

    def _answer(self, connection: socket.socket, pid: int) -> None:
        """Answer one request: the pid as the process sees it, or ``!`` and why it cannot attach."""
        with contextlib.suppress(ConnectionError):  # the process has ended
            request = connection.recv(MAX_REQUEST_BYTES).decode(errors="replace")
            if request:
                self._read_reports()
                self._check_end(may_wait=False)
                descriptors = self._admit(pid, request)
                reply = b"+" if descriptors else b"-"
                socket.send_fds(connection, [reply], descriptors, socket.MSG_NOSIGNAL)
        self._drop(connection)

    def _admit(self, pid: int, request: str) -> list[int]:
        """Return the descriptors for this process; none if it is refused."""
        worker = self._worker
        process = read_process(pid)
        if process is None or worker.failure is not None:
            return []

        worker.note_early_failure(None)
        if refusal := self._refusal(request, pid):
            self._reject(pid, refusal)
            return []

        self._command = command_of(pid)
        if pid == worker.pid:
            self._is_itself = True
            if worker.attached is not None:  # a helper that it has started in the background
                self._unfollow()
                worker.hand_to(None)
            self._settle()
            return list(worker.pipe.worker_fds)

        attached = AttachedProcess(process)
        worker.hand_to(attached)
        self._exit = ExitWatch(self._loop, pid, self._check_end)
        self._report(AttachedBelow(self._command))
        return [*worker.pipe.worker_fds, attached.note]

    def _reject(self, pid: int, refusal: str) -> None:
        """Report that a process may not attach. Only log it if another process is known to be the one that trains."""
        reason = f"`{command_of(pid)}` is not attached: {refusal}"
        attached = self._worker.attached
        if self._is_itself or (attached is not None and attached.has_trained and not attached.has_ended):
            log.debug("rank %s: %s", self._worker.place.rank, reason)
        else:
            self._report_off(reason)

        if attached is not None and not attached.has_trained:
            attached.is_in_doubt = True

    def _refusal(self, request: str, pid: int) -> str:
        attached = self._worker.attached
        if request.startswith("!"):
            return request[1:]
        if request != str(pid):
            return "it runs in another process namespace. Start torchrun in the same container"

        descendant_has_trained = attached is not None and attached.has_trained
        if pid == self._worker.pid and not self._is_itself and not descendant_has_trained:
            return ""
        if attached is not None and attached.has_ended:
            return f"lmres protects only one training process per worker, and this worker already ran `{self._command}`"
        if attached is not None or self._is_itself or (self._is_replica and self._command):
            return f"`{self._command}` imported torch first, so lmres attached to it instead. {_MARK}"
        return ""

    # -- the end of the attached process ------------------------------------------------------------------------------

    def _unfollow(self) -> None:
        if self._exit is not None:
            self._exit.close()
        self._exit = None

    def _check_end(self, *, may_wait: bool = True) -> None:
        attached = self._worker.attached
        if self._exit is None or attached is None or not attached.has_ended:
            return

        self._unfollow()
        self._read_reports()

        exit_code = attached.exit_code
        was_killed = exit_code is None
        is_training_process = attached.has_trained or (was_killed and self._is_replica and not attached.is_in_doubt)
        if was_killed and is_training_process and may_wait:
            self._loop.call_later(SIGNAL_S, self._fail)
        elif exit_code != 0 and is_training_process:
            self._fail()
        elif not attached.has_trained:
            if exit_code != 0 and not attached.is_in_doubt:
                self._worker.note_early_failure(attached)
            else:
                self._worker.note_early_failure(None)
            self._worker.hand_to(None)

    def _fail(self) -> None:
        if not self._is_closed:
            self._worker.note_failure()
            self._on_failure()

    # -- no process attaches ------------------------------------------------------------------------------------------

    def _look(self) -> None:
        worker = self._worker
        if self._is_closed or self._is_itself or self._is_reported or worker.reported.stepped:
            return
        self._loop.call_later(LOOK_S, self._look)

        has_timed_out = time.monotonic() - self._began_s >= PATIENCE_S
        if worker.attached is None:
            tree = Family(roots={worker.pid: worker.started_ticks}, markers=set(), since=worker.started_ticks)
            members = tree.members()
            if cause := why_not_attachable(members, self._entrance):
                self._report_off(cause)
            elif has_timed_out and members and not worker.reported.attached:
                newest = max(members, key=lambda process: (process.started, process.pid))
                self._report_off(
                    f"no process attached within {PATIENCE_S:.0f} s; the worker is now running "
                    f"`{command_of(newest.pid)}`. {WHO_ATTACHES}"
                )

        if has_timed_out or (worker.attached is None and worker.reported.attached):
            self._settle()

    def _report_off(self, cause: str) -> None:
        self._is_reported = True
        self._report(not_attached(self._worker, cause))
        self._settle()

    def _settle(self) -> None:
        if not self._is_settled:
            self._is_settled = True
            self._report(Settled())


def not_attached(worker: WorkerProcess, cause: str) -> ProtectionLost:
    """Return the report that the training of this worker is not protected."""
    reason = f"no training process of rank {worker.place.rank} is protected: {cause}"
    return ProtectionLost(reason[:2000], adapter="agent")
