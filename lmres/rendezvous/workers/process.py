"""A worker process that torch polls and that this package controls.

It has what torch uses of ``subprocess.Popen``. Behind it is either a new process (``start_cold``) or a fork of the fork
server. It adds three things:

1. **A hidden exit.** ``poll()`` returns None until torch may see the exit status. That is read without reaping the
   process (``WNOWAIT``), so the zombie keeps its pid and its process group, and torch's ``killpg`` cannot hit another
   process. ``exit_status()`` and ``wait()`` return the status at any time.
2. **A tie to the agent.** The kernel kills the worker when the thread that started it ends (``PR_SET_PDEATHSIG``).
   That is the agent's main thread, which also adopts forked workers.
3. **Connections.** The worker inherits a socket for reports and a progress page. ``LMRES_WORKER_FDS=REPORT,PAGE``
   holds their descriptors. A program that does not use them is not affected.

The process may be a wrapper, and the training one of its descendants (``wrapped``). ``pid`` is always the process that
torch has started, and ``training_pid`` the one that trains. The failure of either is the exit status.
"""

import contextlib
import ctypes
import math
import os
import signal
import socket
import subprocess
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from lmres.errors import ExitCode
from lmres.link import messages
from lmres.link.environment import WORKER_FDS_VARIABLE, has_bootstrap
from lmres.link.messages import Release
from lmres.rendezvous.workers.output import AbortMessageReader
from lmres.rendezvous.workers.proctree import read_process, wait_for_exits
from lmres.rendezvous.workers.progress import ProgressPage
from lmres.rendezvous.workers.wrapped import AttachedProcess, AttachListener
from lmres.system import linux

STATUS_LOST = 255
"""Exit status of a worker whose real status was taken by other code (for example because SIGCHLD is ignored). It
counts as a failure."""

Stream = IO[str] | IO[bytes] | int | None
"""Where the output of a worker goes, as for ``Popen``."""
ExitFilter = Callable[["WorkerProcess", int], bool]
"""Returns whether torch may see this exit status of the worker now. The thread that polls calls it."""

MAX_SAVES = 8
MAX_FACT_CHARS = 200
MAX_FACTS = 16
"""Facts are part of each heartbeat, so they are few and short."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerIdentity:
    """The place of a worker in the job. ``rank`` is -1 if torch's environment does not contain it."""

    generation: int
    rank: int
    local_rank: int


class WorkerPipe:
    """The connections to one worker: the agent's end of the channel, the progress page, the two descriptors for the
    worker, and the socket at which a process below it may ask for them."""

    def __init__(self, *, accepts_attach: bool = False) -> None:
        with contextlib.ExitStack() as cleanup:
            self.progress = cleanup.enter_context(contextlib.closing(ProgressPage()))
            self.channel, self._worker_end = map(cleanup.enter_context, socket.socketpair())
            self.attach_listener = AttachListener() if accepts_attach else None
            cleanup.pop_all()
        self.channel.setblocking(False)

    @property
    def worker_fds(self) -> tuple[int, int]:
        """The descriptors of the report channel and the progress page, in the order of ``LMRES_WORKER_FDS``."""
        return self._worker_end.fileno(), self.progress.fd

    def close_worker_end(self) -> None:
        """Close this process's copy of the worker's end. Call it when the worker has its own."""
        self._worker_end.close()

    def close(self) -> None:
        self._worker_end.close()
        self.channel.close()
        self.progress.close()
        if self.attach_listener is not None:
            self.attach_listener.socket.close()


@dataclass(eq=False, slots=True)
class ForkedChild:
    """A child of this process that another one has forked, with the part of ``Popen`` that ``WorkerProcess`` uses."""

    pid: int
    returncode: int | None = None

    def wait(self) -> int:
        if self.returncode is None:
            self.returncode = 0  # as in Popen, if other code has reaped the process
            with contextlib.suppress(ChildProcessError):
                _, wait_status = os.waitpid(self.pid, 0)
                self.returncode = os.waitstatus_to_exitcode(wait_status)
        return self.returncode


Child = subprocess.Popen[bytes] | ForkedChild


@dataclass(slots=True)
class ReportedState:
    """What one process of a worker has reported about itself. The thread of the monitor writes it."""

    attached: bool = False
    """The bootstrap runs in it."""
    stepped: bool = False
    """It has completed a new step."""
    is_seeking: bool = False
    """It restores a state, and its set-up has ended."""
    restore_bytes: int = 0
    unwatched_reason: str | None = None
    """Why its progress can not be recorded, empty if it can. None until the program has imported torch."""
    stack_dump_target: tuple[int, int] | None = None
    """The signal that makes it write its stacks, and the descriptor that it writes them to."""
    unprotected: bool = False
    """It takes no snapshots."""
    kept_open: frozenset[int] | None = None
    """Checksums of the files that it keeps open for writing. None before its first step."""
    usual_places: frozenset[int] = frozenset()
    """Checksums of the places that each of its steps passes. Empty before its third step."""
    saved_paths: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_SAVES))
    """The paths of the program's last own checkpoints."""
    loading_path: str = ""
    """The last such path that its set-up has begun to load."""
    facts: dict[str, str] = field(default_factory=dict)
    """For ``lmres status``. It is replaced and never changed, because another thread reads it."""
    signal: str = ""
    """The last one that it has received, unless its training has reached its end since."""
    loop_end: messages.LoopEnded | None = None
    failed: bool = False
    """Its fault is known, so its exit is no second one."""
    awaits_release: bool = False
    """It has printed its traceback and waits for its end."""
    is_replica_removed: bool = False
    """A rank of its node has taken their replica out of the training, so it will end by itself."""
    has_exited: bool = False
    """Its exit was noticed, so all of its messages are read."""

    def record(self, message: messages.LinkMessage) -> None:
        match message:
            case messages.Attached():
                self.attached = True
            case messages.FirstStep():
                self.stepped = True
                self.loading_path = ""
            case messages.SeekStarted():
                self.is_seeking = True
                self.loading_path = ""
            case messages.StateLoaded():
                self.restore_bytes = message.bytes
            case messages.WatchStatus():
                if message.armed:
                    self.unwatched_reason = ""
                else:
                    self.unwatched_reason = message.reason[:500] or "unknown"
                if message.signal and message.stacks_fd >= 0:
                    self.stack_dump_target = message.signal, message.stacks_fd
            case messages.ProtectionLost(is_final=True):
                self.unprotected = True
            case messages.FilesKeptOpen():
                self.kept_open = message.checksums
            case messages.StepCallSites():
                self.usual_places = message.checksums
            case messages.UserSaveStarted():
                self.saved_paths.append(message.path)
            case messages.UserLoadStarted():
                self.loading_path = message.path
            case messages.WorkerStatusEntry():
                facts = self.facts | {message.name[:MAX_FACT_CHARS]: message.value[:MAX_FACT_CHARS]}
                non_empty = [(name, value) for name, value in facts.items() if value]
                self.facts = dict(non_empty[:MAX_FACTS])
            case messages.GotSignal():
                self.signal = message.name
            case messages.SignalsSurvived():
                self.signal = ""
            case messages.LoopEnded():
                self.loop_end = message
            case messages.Crashed(is_early=False):
                self.failed = True
            case messages.AwaitingRelease():
                self.awaits_release = True

    def record_fault(self) -> None:
        """Note that a fault of this process is reported, so that its exit is no second one."""
        self.failed = True

    def record_replica_removed(self) -> None:
        self.is_replica_removed = True

    def record_exit(self, status: int) -> None:
        self.has_exited = True
        if self.is_replica_removed and status == ExitCode.INFRASTRUCTURE_LOST:
            self.failed = True


class WorkerProcess:
    """A worker, with the interface of ``Popen``. ``child`` is its process. It must not be reaped yet, and from now on
    only this object may poll it."""

    def __init__(
        self,
        child: Child,
        pipe: WorkerPipe,
        *,
        args: Sequence[str],
        identity: WorkerIdentity,
        token: str,
        is_exit_visible: ExitFilter,
        logs: tuple[Path, ...],
    ) -> None:
        """``logs``: the files to which torchrun writes its standard error and its output, if any."""
        self.args = args
        self.identity = identity
        self.token = token
        self.logs = logs
        self.pid = child.pid
        self.pipe = pipe
        self.progress = pipe.progress
        self.attached: AttachedProcess | None = None
        """The attached process, if that is not this one."""
        self.failed_early: AttachedProcess | None = None
        """The last attached process, if it failed before it trained and no other has come since."""
        self.failure_status: int | None = None
        """The exit status of the attached process, once it is known to be the worker's."""
        self._child_reported = ReportedState()
        self.reported = self._child_reported
        self.abort_message: AbortMessageReader | None = None
        self.is_overdue = False
        """Whether it has made no progress for longer than its timeout."""
        self._child = child
        self._is_exit_visible = is_exit_visible
        self._child_status: int | None = None
        self._exit_status: int | None = None
        process = read_process(self.pid)
        self.started_ticks = process.started if process is not None else 0

    @property
    def training_pid(self) -> int:
        """The pid of the attached process, or without one that of the worker itself."""
        attached = self.attached
        if attached is None and self.failure_status:
            attached = self.failed_early
        return attached.pid if attached is not None else self.pid

    @property
    def has_left_loop(self) -> bool:
        """Whether the program has left its training loop, and has made no step since."""
        return self.reported.loop_end is not None and self.reported.loop_end.step == self.progress.step

    def set_overdue(self, is_overdue: bool) -> None:
        self.is_overdue = is_overdue

    def set_early_failure(self, failed: AttachedProcess | None) -> None:
        self.failed_early = failed

    def open_abort_message(self, fd: int) -> None:
        """Keep the buffer that the training process has reported. Raises OSError."""
        self.abort_message = AbortMessageReader(self.training_pid, fd)

    def set_attached(self, attached: AttachedProcess | None) -> None:
        """Give the progress page to this process, and forget the last one's reports. None: to the worker itself."""
        previous = self.attached
        self.reported = ReportedState()

        if attached is not None:
            writer_pid = attached.pid
        elif self._child_reported.attached:
            writer_pid = self.pid
        else:
            writer_pid = 0  # any process
        self.progress.clear(writer_pid)

        self.attached = attached
        if attached is None:
            self.reported = self._child_reported
        if previous is not None:
            previous.close()

    def failed_process(self) -> AttachedProcess | None:
        """Return the process below this one whose failure is the worker's if the worker ends now."""
        attached = self.attached
        if attached is None:
            return self.failed_early
        is_helper = attached.may_be_helper and not attached.has_trained
        if attached.has_exited and attached.exit_code != 0 and not is_helper:
            return attached
        return None

    def record_failure(self) -> None:
        """Set ``failure`` if a process below this one has failed."""
        if self.failure_status is not None:
            return
        failed = self.failed_process()
        if failed is not None:
            self.failure_status = failed.status(self._peek_child_status())

    @property
    def returncode(self) -> int | None:
        """The exit status once the process is reaped, else None."""
        if self._child.returncode is None:
            return None
        return self.exit_status()

    def exit_status(self) -> int | None:
        """Return the exit status (negative: the signal) without reaping the process. None: it still runs."""
        if self._exit_status is None:
            status = self._peek_child_status()
            if status is not None:
                self.record_failure()
                self._exit_status = self.failure_status or status
        return self._exit_status

    def _peek_child_status(self) -> int | None:
        """Return the status of the process itself. It is stored before this class reaps the process."""
        if self._child_status is not None:
            return self._child_status

        try:
            result = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        except ChildProcessError:  # another thread has just reaped it, or other code
            if self._child_status is None:
                self._child_status = STATUS_LOST
            return self._child_status

        if result is not None:
            if result.si_code == os.CLD_EXITED:
                self._child_status = result.si_status
            else:
                self._child_status = -result.si_status
        return self._child_status

    def poll(self) -> int | None:
        """Return the exit status for torch, or None while the process runs or its status is hidden."""
        if self.returncode is None:
            status = self.exit_status()
            if status is None or not self._is_exit_visible(self, status):
                return None
            self._child.wait()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the process ends, and reap it, also if its status is hidden. Raises ``TimeoutExpired``."""
        deadline_s = math.inf if timeout is None else time.monotonic() + timeout
        while self.exit_status() is None:
            remaining_s = deadline_s - time.monotonic()
            if remaining_s <= 0:
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            process = read_process(self.pid)
            if process is not None:
                wait_for_exits([process], min(remaining_s, 1.0))

        self._child.wait()
        assert self.returncode is not None
        return self.returncode

    def release(self) -> None:
        """Allow a worker to exit that waits after an exception, or holds a signal back."""
        self.progress.mark_stopping()
        with contextlib.suppress(OSError):  # the worker is gone or never used the channel, so it does not wait
            self.pipe.channel.send(Release().encode(), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def close(self) -> None:
        """Close the descriptors. The exit status and the progress remain readable."""
        self.pipe.close()
        self.exit_status()
        if self.attached is not None:
            self.attached.close()


def torch_handled_signals() -> frozenset[signal.Signals]:
    """Return the signals that torch's agent handles once it starts workers. A worker then starts with their default
    actions.

    Before that they may be ignored. For example, a shell that starts the agent in the background ignores SIGINT.
    """
    setting = os.environ.get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT")
    names = (name.strip() for name in setting.split(","))
    return frozenset(signal.Signals[name] for name in names if name in signal.Signals.__members__)


def start_cold(args: Sequence[str], env: Mapping[str, str], stdout: Stream, stderr: Stream) -> tuple[Child, WorkerPipe]:
    """Start a worker as a new process. Raises what ``Popen`` raises."""
    pipe = WorkerPipe(accepts_attach=has_bootstrap(env.get("PYTHONPATH", "")))
    report_fd, page_fd = pipe.worker_fds
    worker_env = dict(env)
    if pipe.attach_listener is not None:
        worker_env.update(pipe.attach_listener.env)
    worker_env[WORKER_FDS_VARIABLE] = f"{report_fd},{page_fd}"

    try:
        child = start_with_pdeathsig(args, worker_env, stdout=stdout, stderr=stderr, pass_fds=(report_fd, page_fd))
    except BaseException:
        pipe.close()
        raise

    if pipe.attach_listener is None:  # else a process below the worker may need the descriptors
        pipe.close_worker_end()
    return child, pipe


def start_with_pdeathsig(
    args: Sequence[str], env: Mapping[str, str], *, stdout: Stream, stderr: Stream, pass_fds: Sequence[int]
) -> subprocess.Popen[bytes]:
    """Start a process as torch does, in its own session. The kernel kills it when the calling thread ends."""
    # The agent has several threads, so the child must not take a lock or import anything between fork and exec. All
    # names are bound in advance, and ``PyDLL`` does not touch the interpreter lock.
    libc = ctypes.PyDLL(None)
    prctl = libc.prctl
    set_handler = libc.signal
    prctl.argtypes = (ctypes.c_int, *[ctypes.c_ulong] * 4)
    set_handler.argtypes = (ctypes.c_int, ctypes.c_void_p)
    set_handler.restype = ctypes.c_void_p
    prctl_args = (linux.PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)

    # A scheduler may send a warning to all processes. A program without a handler for it must go on.
    handlers = [(int(signum), int(signal.SIG_IGN)) for signum in linux.USER_SIGNALS]
    handlers += [(int(signum), int(signal.SIG_DFL)) for signum in torch_handled_signals()]

    parent_pid = os.getpid()
    getppid = os.getppid
    exit_now = os._exit

    def preexec() -> None:
        prctl(*prctl_args)
        for handler in handlers:
            set_handler(*handler)
        if getppid() != parent_pid:  # the agent died before prctl, so the kernel will not send the signal
            exit_now(127)

    return subprocess.Popen(
        args,
        env=env,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
        pass_fds=pass_fds,
        preexec_fn=preexec,  # noqa: PLW1509
    )
