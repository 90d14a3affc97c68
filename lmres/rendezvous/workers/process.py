"""The worker process handle that torch polls in place of a ``subprocess.Popen``.

The underlying process is either newly started (``start_cold``) or forked from the fork server. It differs from a plain
torchrun worker in three ways:

1. **Its exit can be hidden.** ``poll()`` returns None until torch may see the exit status. The status is read without
   reaping the process (``WNOWAIT``), so the zombie keeps its pid and process group, and torch's ``killpg`` cannot hit
   an unrelated process. ``exit_status()`` and ``wait()`` never hide the status.
2. **It dies with the agent.** The kernel kills the worker when the thread that started it exits (``PR_SET_PDEATHSIG``).
   That is the agent's main thread, which also adopts forked workers.
3. **It is connected to the agent.** The worker inherits a report socket and a progress page, whose descriptors are
   given in ``LMRES_WORKER_FDS=REPORT,PAGE``. A program that does not use them is unaffected.

The process may be a wrapper that runs the training in a descendant (see ``wrapped``). ``pid`` always refers to the
process that torch started, and ``training_pid`` to the training process. The worker fails if either of them fails.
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
"""The failure status reported for a worker that was reaped elsewhere, for example because SIGCHLD is ignored."""

Stream = IO[str] | IO[bytes] | int | None
"""A destination for a worker's stdout or stderr, as accepted by ``Popen``."""
ExitFilter = Callable[["WorkerProcess", int], bool]
"""A predicate that decides whether torch may see a worker's exit status yet. It runs in the polling thread."""

MAX_SAVES = 8
MAX_STATUS_ENTRY_CHARS = 200
MAX_STATUS_ENTRIES = 16
"""Maximum number of status entries per worker. They are sent with every heartbeat, so they must be few and short."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerIdentity:
    """The generation and ranks of a worker. ``rank`` is -1 if torch did not set ``RANK``."""

    generation: int
    rank: int
    local_rank: int


class WorkerPipe:
    """The communication channels between the agent and one worker.

    Args:
        accepts_attach: Whether to create an ``attach_listener``.

    Attributes:
        channel: The agent's non-blocking end of the report socket.
        progress: The worker's progress page.
        attach_listener: The socket on which the worker's descendants can request ``worker_fds``, or None.
    """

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
        """Close the agent's copy of the worker's socket. Call this once the worker has received the descriptor."""
        self._worker_end.close()

    def close(self) -> None:
        self._worker_end.close()
        self.channel.close()
        self.progress.close()
        if self.attach_listener is not None:
            self.attach_listener.socket.close()


@dataclass(eq=False, slots=True)
class ForkedChild:
    """A minimal ``Popen`` substitute for a worker that the fork server forked and the agent adopted as its child."""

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
    """The state of one worker process, accumulated from its messages. The monitor thread updates it."""

    attached: bool = False
    """Whether lmres's bootstrap code is running in the process."""
    stepped: bool = False
    """Whether the process has completed a new training step."""
    is_seeking: bool = False
    """Whether the process has finished its setup and started seeking to the restore point."""
    is_restored: bool = False
    """Whether the process has restored a snapshot."""
    restored_pass: messages.PassRestored = field(default_factory=messages.PassRestored)
    restore_bytes: int = 0
    """The size of the training state that the process has loaded for a restore."""
    unwatched_reason: str | None = None
    """Why progress cannot be recorded, or "" if it can. None until the program imports torch."""
    stack_dump_target: tuple[int, int] | None = None
    """The signal that triggers a stack dump, and the process's file descriptor that receives the dump."""
    unprotected: bool = False
    """Whether the process has permanently stopped taking snapshots."""
    kept_open: frozenset[int] | None = None
    """Path checksums of the files that the process keeps open for writing. None before the first step."""
    step_call_sites: frozenset[int] = frozenset()
    """Checksums of the call sites that every step passes through. Empty before the third step."""
    saved_paths: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_SAVES))
    """The paths of the most recent user checkpoints that the program started to save."""
    loading_path: str = ""
    """The path of the last user checkpoint that the program's setup started to load."""
    status_entries: dict[str, str] = field(default_factory=dict)
    """Entries shown by ``lmres status``. The dict is replaced rather than mutated, because another thread reads it."""
    signal: str = ""
    """The name of the last signal received. It is cleared if training subsequently runs to completion."""
    loop_end: messages.LoopEnded | None = None
    required: messages.StepRequired | None = None
    """The step before which the end of the process is a failed resume."""
    failed: bool = False
    """Whether a fault of this process is already known, so that its exit must not count as a second fault."""
    awaits_release: bool = False
    """Whether the process has printed its traceback and is waiting for permission to exit."""
    is_replica_removed: bool = False
    """Whether a local rank has removed this replica group from the quorum, so the process will exit on its own."""
    has_exited: bool = False
    """Whether the exit has been handled, which implies that all of the process's messages have been read."""

    @property
    def has_torch(self) -> bool:
        """Whether the process is known to have imported torch, at which point it sends its ``WatchStatus``."""
        return self.unwatched_reason is not None or self.stepped

    def record(self, message: messages.LinkMessage) -> None:
        """Update the state from one of the process's messages."""
        match message:
            case messages.Attached():
                self.attached = True
            case messages.FirstStep():
                self.stepped = True
                self.loading_path = ""
            case messages.SeekStarted():
                self.is_seeking = True
                self.loading_path = ""
            case messages.StateRestored():
                self.is_restored = True
            case messages.PassRestored():
                self.restored_pass = message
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
                self.step_call_sites = message.checksums
            case messages.UserSaveStarted():
                self.saved_paths.append(message.path)
            case messages.UserLoadStarted():
                self.loading_path = message.path
            case messages.WorkerStatusEntry():
                facts = self.status_entries | {
                    message.name[:MAX_STATUS_ENTRY_CHARS]: message.value[:MAX_STATUS_ENTRY_CHARS]
                }
                non_empty = [(name, value) for name, value in facts.items() if value]
                self.status_entries = dict(non_empty[:MAX_STATUS_ENTRIES])
            case messages.GotSignal():
                self.signal = message.name
            case messages.SignalsSurvived():
                self.signal = ""
            case messages.LoopEnded():
                self.loop_end = message
            case messages.StepRequired():
                self.required = message
            case messages.Crashed(is_early=False):
                self.failed = True
            case messages.AwaitingRelease():
                self.awaits_release = True

    def record_fault(self) -> None:
        """Mark the process's fault as reported, so that its exit does not count as a second fault."""
        self.failed = True

    def record_replica_removed(self) -> None:
        self.is_replica_removed = True

    def record_exit(self, status: int) -> None:
        self.has_exited = True
        if self.is_replica_removed and status == ExitCode.INFRASTRUCTURE_LOST:
            self.failed = True


class WorkerProcess:
    """A ``Popen``-like handle for a worker, which can hide the worker's exit from torch.

    Args:
        child: The underlying process. It must not have been reaped, and only this object may poll it from now on.
        pipe: The report socket and the progress page of the worker.
        args: The worker's command line.
        identity: The worker's generation and ranks.
        token: The value of ``LMRES_WORKER_TOKEN`` that identifies the worker's descendants.
        is_exit_visible: Decides whether ``poll`` may return an exit status.
        logs: The files to which torchrun redirects the worker's stderr and stdout, if any.
    """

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
        self.args = args
        self.identity = identity
        self.token = token
        self.logs = logs
        self.pid = child.pid
        self.pipe = pipe
        self.progress = pipe.progress
        self.attached: AttachedProcess | None = None
        """The attached descendant, or None if the worker itself or no process is attached."""
        self.failed_early: AttachedProcess | None = None
        """The last attached descendant, if it failed before training and no process has tried to attach since."""
        self.failure_status: int | None = None
        """The exit status of a failed descendant, once that failure is known to count as the worker's."""
        self._child_reported = ReportedState()
        self.reported = self._child_reported
        self.abort_message: AbortMessageReader | None = None
        self.is_overdue = False
        """Whether the worker has exceeded its timeout without making progress."""
        self._child = child
        self._is_exit_visible = is_exit_visible
        self._child_status: int | None = None
        self._exit_status: int | None = None
        process = read_process(self.pid)
        self.started_ticks = process.started if process is not None else 0

    @property
    def training_pid(self) -> int:
        """The pid of the training process: the attached descendant if there is one, or else the worker itself."""
        attached = self.attached
        if attached is None and self.failure_status:
            attached = self.failed_early
        return attached.pid if attached is not None else self.pid

    @property
    def has_left_loop(self) -> bool:
        """Whether the program has left its training loop and has not completed a step since."""
        return self.reported.loop_end is not None and self.reported.loop_end.step == self.progress.step

    def set_overdue(self, is_overdue: bool) -> None:
        self.is_overdue = is_overdue

    def set_early_failure(self, failed: AttachedProcess | None) -> None:
        self.failed_early = failed

    def open_abort_message(self, fd: int) -> None:
        """Open the abort message buffer at the training process's descriptor ``fd``. Raises OSError on failure."""
        self.abort_message = AbortMessageReader(self.training_pid, fd)

    def set_attached(self, attached: AttachedProcess | None) -> None:
        """Assign the progress page to another process, and discard the previous descendant's reported state.

        Args:
            attached: The newly attached descendant, or None to switch back to the worker itself.
        """
        previous = self.attached
        self.reported = ReportedState()

        if attached is not None:
            writer_pid = attached.pid
        elif self._child_reported.attached:
            writer_pid = self.pid
        else:
            writer_pid = 0  # any process may claim the page
        self.progress.clear(writer_pid)

        self.attached = attached
        if attached is None:
            self.reported = self._child_reported
        if previous is not None:
            previous.close()

    def failed_process(self) -> AttachedProcess | None:
        """Return the descendant whose failure would count as the worker's if the worker exited now, or None."""
        attached = self.attached
        if attached is None:
            return self.failed_early
        is_helper = attached.may_be_helper and not attached.has_trained
        if attached.has_exited and attached.exit_code != 0 and not is_helper:
            return attached
        return None

    def record_failure(self) -> None:
        """Set ``failure_status`` if an attached descendant has failed."""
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
        """Return the exit status without reaping the process, or None if the process is still running.

        A negative status is the signal that killed the process. A failed descendant's status overrides its wrapper's.
        """
        if self._exit_status is None:
            status = self._peek_child_status()
            if status is not None:
                self.record_failure()
                self._exit_status = self.failure_status or status
        return self._exit_status

    def _peek_child_status(self) -> int | None:
        """Return the direct child's exit status without reaping it. The status is cached for use after the reap."""
        if self._child_status is not None:
            return self._child_status

        try:
            result = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        except ChildProcessError:  # the process was just reaped by another thread, or by code outside this class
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
        """Wait for the process to exit, reap it, and return its status, even if ``poll`` would hide it.

        Raises:
            subprocess.TimeoutExpired: If the process is still running after ``timeout`` seconds.
        """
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

    def release(self, *, will_restore: bool = False) -> None:
        """Allow the worker to exit if it is waiting after an exception or is deferring a signal.

        Args:
            will_restore: Whether a plan restores a snapshot, so that the worker exits at once if it is blocked.
        """
        self.progress.mark_stopping(will_restore=will_restore)
        with contextlib.suppress(OSError):  # the worker is gone or never used the channel, so it does not wait
            self.pipe.channel.send(Release().encode(), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def close(self) -> None:
        """Close the descriptors. The exit status and the progress remain readable."""
        self.pipe.close()
        self.exit_status()
        if self.attached is not None:
            self.attached.close()


def torch_handled_signals() -> frozenset[signal.Signals]:
    """Return the signals for which torch's agent installs handlers when it starts workers.

    Workers must start with the default action for these signals. Until torch installs its handlers, a child could
    inherit them as ignored. For example, a shell ignores SIGINT for an agent that it starts in the background.
    """
    setting = os.environ.get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT")
    names = (name.strip() for name in setting.split(","))
    return frozenset(signal.Signals[name] for name in names if name in signal.Signals.__members__)


def start_cold(args: Sequence[str], env: Mapping[str, str], stdout: Stream, stderr: Stream) -> tuple[Child, WorkerPipe]:
    """Start a worker as a new process, without the fork server. Exceptions from ``Popen`` are propagated.

    Args:
        args: The worker's command line.
        env: The worker's environment. The variables that connect it to the agent are added to a copy.
        stdout: The destination of the worker's stdout, or None to inherit the agent's.
        stderr: The destination of the worker's stderr, or None to inherit the agent's.

    Returns:
        The process and its communication channels.
    """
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

    if pipe.attach_listener is None:  # otherwise a descendant may still request the descriptors
        pipe.close_worker_end()
    return child, pipe


def start_with_pdeathsig(
    args: Sequence[str], env: Mapping[str, str], *, stdout: Stream, stderr: Stream, pass_fds: Sequence[int]
) -> subprocess.Popen[bytes]:
    """Start a process in a new session, as torch does, and have the kernel kill it when the calling thread exits.

    Args:
        args: The command line.
        env: The complete environment of the process.
        stdout: The destination of stdout, or None to inherit it.
        stderr: The destination of stderr, or None to inherit it.
        pass_fds: Additional file descriptors for the process to inherit.
    """
    # The agent has several threads, so the child must not take a lock or import anything between fork and exec. All
    # names are bound in advance, and ``PyDLL`` does not touch the interpreter lock.
    libc = ctypes.PyDLL(None)
    prctl = libc.prctl
    set_handler = libc.signal
    prctl.argtypes = (ctypes.c_int, *[ctypes.c_ulong] * 4)
    set_handler.argtypes = (ctypes.c_int, ctypes.c_void_p)
    set_handler.restype = ctypes.c_void_p
    prctl_args = (linux.PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)

    # A scheduler may send a warning signal to all processes, which must not kill a program that has no handler.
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
