"""A worker process that torch polls and that this package controls.

It has the interface of ``subprocess.Popen``. Behind it is either a new process (``start``) or a fork of the fork
server. It adds three things:

1. **A gate.** ``poll()`` returns None until the gate releases the exit status. The status is read without reaping the
   process (``WNOWAIT``), so the zombie keeps its pid and its process group, and torch's ``killpg`` cannot hit another
   process. ``exit_status()`` returns the status at any time, and ``wait()`` ignores the gate.
2. **A tie to the agent.** The kernel kills the worker when the thread that started it ends (``PR_SET_PDEATHSIG``).
   That is the agent's main thread, which also adopts forked workers.
3. **Connections.** The worker inherits a socket for reports and a progress page. ``LMRES_WORKER_FDS=REPORT,PAGE``
   holds their descriptors. A program that does not use them is not affected.

The process may be a wrapper, and the training one of its descendants (``wrapped``). ``pid`` is always the process that
torch has started, and ``training_pid`` the one that trains. The failure of either is the exit status.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Protocol

from lmres.link.environment import FDS_VARIABLE, TOKEN_VARIABLE, has_bootstrap
from lmres.link.messages import Release
from lmres.rendezvous.workers.proctree import read_process
from lmres.rendezvous.workers.progress import ProgressPage
from lmres.rendezvous.workers.reports import Reported
from lmres.rendezvous.workers.wrapped import AttachedProcess, Entrance
from lmres.system import linux

STATUS_LOST = 255
"""Exit status of a worker whose real status was taken by other code (for example because SIGCHLD is ignored). It
counts as a failure."""

Gate = Callable[["WorkerProcess", int], bool]
"""``gate(worker, status)`` returns whether torch may see this exit status now. The thread that polls calls it."""

_PR_SET_PDEATHSIG = 1
_POLL_S = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerPlace:
    """The place of a worker in the job. ``rank`` is -1 if torch's environment does not contain it."""

    generation: int
    rank: int
    local_rank: int


class WorkerPipe:
    """The connections to one worker: the agent's end of the channel, the progress page, and the two descriptors for
    the worker."""

    def __init__(self) -> None:
        self.progress = ProgressPage()
        try:
            self.channel, self._theirs = socket.socketpair()
        except OSError:
            self.progress.close()
            raise
        self.channel.setblocking(False)

    @property
    def worker_fds(self) -> tuple[int, int]:
        """The descriptors of the report channel and the progress page, in the order of ``LMRES_WORKER_FDS``."""
        return self._theirs.fileno(), self.progress.fd

    def handed_over(self) -> None:
        """Close this process's copy of the worker's end. Call it when the worker has its own."""
        self._theirs.close()

    def close(self) -> None:
        self._theirs.close()
        self.channel.close()
        self.progress.close()


class Child(Protocol):
    """A child process of this one: a ``Popen``, or a ``ForkedChild``."""

    pid: int
    args: Any
    returncode: int | None

    def wait(self) -> int: ...


class WorkerProcess:
    """A worker, with the interface of ``Popen``. ``child`` is its process. It must not be reaped yet, and from now on
    only this object may poll it."""

    def __init__(
        self,
        child: Child,
        pipe: WorkerPipe,
        *,
        place: WorkerPlace,
        token: str,
        gate: Gate,
        entrance: Entrance | None = None,
    ) -> None:
        self.entrance = entrance
        self.attached: AttachedProcess | None = None
        """The attached process, if that is not this one."""
        self.failed_early: AttachedProcess | None = None
        """The last attached process, if it failed before it trained and no other has come since."""
        self.failure: int | None = None
        """The exit status of the attached process, once it is known to be the worker's."""
        self._pipe = pipe
        self._own_reported = Reported()
        self.args = child.args
        self.pid = child.pid
        self.place = place
        self.token = token
        self.progress = pipe.progress
        self.channel = pipe.channel
        self.reported = self._own_reported
        self.logs: tuple[Path, ...] = ()
        """The files to which torchrun writes its standard error and its output, if any."""
        self.is_overdue = False
        """Whether it has made no progress for longer than its timeout."""
        self._child = child
        self._gate = gate
        self._status: int | None = None
        self._result: int | None = None
        # The process is not reaped yet, so no other process can have its pid.
        self._pidfd = _open_pidfd(self.pid)
        process = read_process(self.pid)
        self.started_ticks = process.started if process is not None else 0

    @classmethod
    def start(
        cls,
        args: Sequence[str],
        env: Mapping[str, str],
        *,
        place: WorkerPlace,
        token: str,
        gate: Gate,
        stdout: IO[Any] | int | None = None,
        stderr: IO[Any] | int | None = None,
    ) -> WorkerProcess:
        """Start a new process. Raises what ``Popen`` raises."""
        pipe, entrance = WorkerPipe(), None
        try:
            if has_bootstrap(env.get("PYTHONPATH", "")):
                entrance = Entrance()
                env = {**env, **entrance.env}
            numbers = pipe.worker_fds
            child = start_tied(
                args,
                {**env, TOKEN_VARIABLE: token, FDS_VARIABLE: f"{numbers[0]},{numbers[1]}"},
                stdout=stdout,
                stderr=stderr,
                pass_fds=numbers,
            )
        except BaseException:
            pipe.close()
            if entrance is not None:
                entrance.socket.close()
            raise
        if entrance is None:  # else a process below the worker may need the descriptors
            pipe.handed_over()
        return cls(child, pipe, place=place, token=token, gate=gate, entrance=entrance)

    @property
    def training_pid(self) -> int:
        """The pid of the attached process, or without one that of the worker itself."""
        attached = self.attached or (self.failed_early if self.failure else None)
        return attached.pid if attached is not None else self.pid

    @property
    def worker_fds(self) -> tuple[int, int]:
        """The descriptors for the attached process."""
        return self._pipe.worker_fds

    def hand_to(self, attached: AttachedProcess | None) -> None:
        """Give the progress page to this process, and forget the last one's reports. None: to the worker itself."""
        before, self.reported = self.attached, Reported()
        own = self.pid if self._own_reported.attached else 0
        self.progress.clear(attached.pid if attached is not None else own)
        self.attached = attached
        if attached is None:
            self.reported = self._own_reported
        if before is not None:
            before.close()

    def failed_process(self) -> AttachedProcess | None:
        """Return the process below this one whose failure is the worker's if the worker ends now."""
        attached = self.attached
        if attached is None:
            return self.failed_early
        is_helper = attached.is_in_doubt and not attached.has_trained
        return attached if attached.has_ended and attached.exit_code != 0 and not is_helper else None

    def note_failure(self) -> None:
        """Set ``failure`` if a process below this one has failed."""
        if self.failure is None and (failed := self.failed_process()) is not None:
            self.failure = failed.status(self._own_status())

    @property
    def returncode(self) -> int | None:
        """The exit status once the process is reaped, else None."""
        return None if self._child.returncode is None else self.exit_status()

    @property
    def pidfd(self) -> int:
        """A descriptor that becomes readable when the process ends; -1 if the kernel does not support it."""
        return self._pidfd

    def exit_status(self) -> int | None:
        """Return the exit status (negative: the signal) without reaping the process or asking the gate. None: it still
        runs."""
        if self._result is None and (status := self._own_status()) is not None:
            self.note_failure()
            self._result = self.failure or status
        return self._result

    def _own_status(self) -> int | None:
        if self._status is None:
            reaped = self._child.returncode
            self._status = reaped if reaped is not None else self._peek(os.WNOHANG)
        return self._status

    def poll(self) -> int | None:
        """Return the exit status for torch, or None while the process runs or the gate holds the status back."""
        if self.returncode is None:
            status = self.exit_status()
            if status is None or not self._gate(self, status):
                return None
            self._reap()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the process ends, and reap it. The gate does not matter. Raises ``subprocess.TimeoutExpired``."""
        if self.returncode is None:
            end = None if timeout is None else time.monotonic() + timeout
            while self.exit_status() is None:
                left_s = None if end is None else end - time.monotonic()
                if timeout is not None and left_s is not None and left_s <= 0:
                    raise subprocess.TimeoutExpired(self.args, timeout)
                self._sleep(left_s)
            self._reap()
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, sig: int) -> None:
        """Send a signal to the process if it still runs."""
        if self.exit_status() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, sig)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def release(self) -> None:
        """Allow a worker to exit that waits after an exception, or holds a signal back."""
        self.progress.stop()
        with contextlib.suppress(OSError):  # the worker is gone or never used the channel, so it does not wait
            self.channel.send(Release().encode(), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def close(self) -> None:
        """Close the descriptors. The exit status and the progress remain readable."""
        self._pipe.close()
        if self.entrance is not None:
            self.entrance.socket.close()
        if self.attached is not None:
            self.attached.close()
        if self._pidfd >= 0:
            self.exit_status()
            fd, self._pidfd = self._pidfd, -1
            os.close(fd)

    def _peek(self, flags: int) -> int | None:
        kind, number = (linux.P_PIDFD, self._pidfd) if self._pidfd >= 0 else (os.P_PID, self.pid)
        try:
            result = os.waitid(kind, number, os.WEXITED | os.WNOWAIT | flags)
        except ChildProcessError:
            # This class stores the status before it reaps. Without a stored status, other code has reaped the process.
            return self._status if self._status is not None else STATUS_LOST
        if result is None:
            return None
        return result.si_status if result.si_code == os.CLD_EXITED else -result.si_status

    def _reap(self) -> None:
        self._child.wait()
        if self._status == STATUS_LOST:
            self._child.returncode = STATUS_LOST  # Popen reports 0 if other code has reaped the process

    def _sleep(self, timeout_s: float | None) -> None:
        if self._pidfd < 0:
            time.sleep(_POLL_S if timeout_s is None else min(_POLL_S, timeout_s))
            return
        poller = select.poll()
        poller.register(self._pidfd, select.POLLIN)
        poller.poll(None if timeout_s is None else max(1, int(timeout_s * 1000)))


def _open_pidfd(pid: int) -> int:
    try:
        descriptor = linux.pidfd_open(pid)
    except OSError:
        return -1
    try:
        os.waitid(linux.P_PIDFD, descriptor, os.WEXITED | os.WNOWAIT | os.WNOHANG)
    except OSError:  # Linux 5.3 has the descriptor, but cannot wait for it
        os.close(descriptor)
        return -1
    return descriptor


def handled_by_torch() -> frozenset[signal.Signals]:
    """Return the signals that torch's agent handles once it starts workers. A worker then starts with their default
    actions.

    Before that they may be ignored. For example, a shell that starts the agent in the background ignores SIGINT.
    """
    names = os.environ.get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT").split(",")
    return frozenset(signal.Signals[name.strip()] for name in names if name.strip() in signal.Signals.__members__)


def start_tied(
    args: Sequence[str],
    env: Mapping[str, str],
    *,
    stdout: IO[Any] | int | None,
    stderr: IO[Any] | int | None,
    pass_fds: Sequence[int],
) -> subprocess.Popen[bytes]:
    """Start a process as torch does, in its own session. The kernel kills it when the calling thread ends."""
    return subprocess.Popen(
        args,
        env=env,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
        pass_fds=pass_fds,
        preexec_fn=_die_with_parent(),  # noqa: PLW1509 (it takes no lock)
    )


def _die_with_parent() -> Callable[[], None]:
    """Return the function that the child runs between fork and exec.

    The agent has several threads, so this function must not take a lock or import anything. All names are bound in
    advance, and ``PyDLL`` does not touch the interpreter lock.
    """
    libc = ctypes.PyDLL(None)
    prctl, handle = libc.prctl, libc.signal
    prctl.argtypes = (ctypes.c_int, *[ctypes.c_ulong] * 4)
    handle.argtypes, handle.restype = (ctypes.c_int, ctypes.c_void_p), ctypes.c_void_p
    arguments = (_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    # A scheduler may send a warning to all processes. A program without a handler for it must go on.
    handlers = [(int(number), int(signal.SIG_IGN)) for number in linux.USER_SIGNALS]
    handlers += [(int(number), int(signal.SIG_DFL)) for number in handled_by_torch()]
    parent, getppid, leave = os.getpid(), os.getppid, os._exit

    def in_child() -> None:
        prctl(*arguments)
        for handler in handlers:
            handle(*handler)
        if getppid() != parent:  # the agent died before prctl, so the kernel will not send the signal
            leave(127)

    return in_child
