"""Stop workers and their descendants within the grace period that the policy allows.

``stop_workers`` proceeds as follows:

1. Scan the workers' process trees first, because children cannot be found through a dead parent.
2. Send SIGTERM to each worker's process group (as torch does) and to descendants outside it. Send SIGCONT to stopped
   processes, so that they can react. Processes that read a wrapped training process's output, such as ``tee``, get no
   SIGTERM: the training process must be able to print while it saves, and they exit on their own afterwards.
3. Wait up to ``grace_s`` for all processes to exit.
4. Send SIGKILL to the remaining processes, including descendants of a worker that exited normally. Repeat until none is
   found, for at most ``KILL_TIMEOUT_S``.

No process is reaped here, so torch still sees each worker's exit. The result lists any processes that still exist,
because they are releasing their memory or are in uninterruptible sleep. ``slow_exit`` tells these cases apart.

Before the stop, ``await_saves`` lets workers finish writing a user checkpoint, because a partial file would break every
later start. The agent infers this from the progress page and the open files. A worker is *writing* in either case:

- Its main thread is in a save function (``torch.save``, safetensors, DCP, ``save_pretrained``), and is not waiting for
  other ranks there.
- It has a file open for writing, other than those it keeps open permanently (``lmres.link.files``), while its main
  thread runs user code or another thread is in a save function.

A checkpoint may consist of several files and a final rename. After a write, the agent therefore keeps waiting until the
worker computes, loads a batch or waits for other ranks, but for at most ``MAX_WRITE_GAP_NS``. The agent does not wait
for a hung worker.
"""

import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from lmres.link.files import files_open_for_writing, path_checksum
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import ProcessInfo, ProcessTree, read_process, send_signal, wait_for_exits
from lmres.rendezvous.workers.progress import PageView
from lmres.rendezvous.workers.wrapped import output_readers

log = logging.getLogger("lmres")

KILL_TIMEOUT_S = 4.5
"""How long to wait for processes to exit after SIGKILL. A large process needs seconds to release its memory."""
MAX_WRITE_GAP_NS = 2_000_000_000
_POLL_S = 0.02
_USER_CODE_PHASES = frozenset({"start", "user", "checkpoint_io", "end"})


@dataclass(frozen=True, slots=True, kw_only=True)
class StopReport:
    """The result of ``stop_workers``.

    Attributes:
        stopped: The pids of the workers that exited before or during the grace period.
        killed: The pids of the workers and descendants that needed SIGKILL.
        unkillable: The pids of the processes that are still running.
    """

    stopped: tuple[int, ...]
    killed: tuple[int, ...]
    unkillable: tuple[int, ...]


def stop_workers(
    workers: Sequence[WorkerProcess],
    grace_s: float,
    *,
    exempt_pid: int = 0,
    on_grace_expired: Callable[[], None] = lambda: None,
    signum: int = signal.SIGTERM,
) -> StopReport:
    """Terminate the workers and their descendants concurrently, and kill any that outlast the grace period.

    This takes at most ``grace_s`` + 5 s, plus any time spent in ``on_grace_expired``.

    Args:
        workers: The workers to stop.
        grace_s: The time between the termination signal and SIGKILL.
        exempt_pid: A process to leave running with its session and descendants, even if it has the workers' token.
        on_grace_expired: Called before SIGKILL if a worker outlasts a nonzero grace period. It may block to give the
            workers more time.
        signum: The termination signal for the workers' process groups and the training processes.
    """
    agent = read_process(os.getpid())
    agent_started = agent.started if agent is not None else 0
    roots = {worker.pid: worker.started_ticks for worker in workers}
    tokens = {worker.token for worker in workers}
    tree = ProcessTree(roots, tokens, agent_started, exempt_pid=exempt_pid)
    members = tree.members()

    wrapped_pids = [
        worker.attached.pid for worker in workers if worker.attached is not None and not worker.attached.has_exited
    ]
    readers: set[int] = set()
    for pid in wrapped_pids:
        readers |= output_readers(pid, members)

    _terminate(workers, members, readers, signum)
    for worker in workers:
        # Unpause the worker, since a program may act on SIGTERM at its next step, for example to save a checkpoint.
        worker.progress.pause(0)
    wait_for_exits(members, grace_s)
    if grace_s and any(worker.exit_status() is None for worker in workers):
        on_grace_expired()
    stopped = {worker.pid for worker in workers if worker.exit_status() is not None}

    deadline_s = time.monotonic() + KILL_TIMEOUT_S
    killed, survivors = tree.kill(deadline_s)
    while any(worker.exit_status() is None for worker in workers) and time.monotonic() < deadline_s:
        # A process can look dead while its last thread is still exiting, or while a debugger holds it.
        time.sleep(_POLL_S)

    unkillable = {process.pid for process in survivors}
    unkillable.update(worker.pid for worker in workers if worker.exit_status() is None)
    return StopReport(
        stopped=tuple(sorted(stopped)),
        killed=tuple(sorted(killed - stopped - unkillable)),
        unkillable=tuple(sorted(unkillable)),
    )


def _terminate(
    workers: Sequence[WorkerProcess], members: Sequence[ProcessInfo], readers: set[int], signum: int
) -> None:
    """Send the termination signal to the workers' processes, and SIGCONT to any that are stopped.

    Args:
        workers: The workers to terminate.
        members: All live processes in the workers' process trees.
        readers: The pids of the processes that read the training output. They get no termination signal.
        signum: The signal for the workers' process groups and the training processes. Other members get SIGTERM.
    """
    training_pids = {worker.attached.pid for worker in workers if worker.attached is not None}
    signalled_groups = set()
    reader_groups = {process.group for process in members if process.pid in readers}
    for worker in workers:
        if worker.pid in reader_groups:
            continue
        leader = read_process(worker.pid)  # a zombie keeps its process group id until it is reaped
        if leader is not None and leader.started == worker.started_ticks and leader.group == worker.pid:
            with contextlib.suppress(OSError):
                os.killpg(worker.pid, signum)
                signalled_groups.add(worker.pid)

    # Signal parents first, or a shell would start its next command.
    for process in sorted(members, key=lambda member: member.started):
        if process.group in signalled_groups or process.pid in readers:
            continue
        if process.pid in training_pids:
            send_signal(process, signum)
        else:
            send_signal(process, signal.SIGTERM)

    for process in members:
        current = read_process(process.pid)
        if current is not None and current.state == "T":
            send_signal(process, signal.SIGCONT)


def await_saves(workers: Sequence[WorkerProcess], get_deadline_s: Callable[[], float]) -> None:
    """Block until no worker is writing a user checkpoint, or until the deadline passes.

    Args:
        workers: The workers that are about to be stopped.
        get_deadline_s: Returns the deadline on the monotonic clock. It is polled, so the deadline may change.
    """
    trackers = [_SaveTracker(worker) for worker in workers]
    logged = set[_SaveTracker]()
    while saving := [tracker for tracker in trackers if tracker.poll()]:
        remaining_s = get_deadline_s() - time.monotonic()
        if remaining_s <= 0:
            for tracker in saving:
                log.warning(
                    "%s, but the grace period (workers.save_grace_s) expired; the checkpoint may be incomplete", tracker
                )
            return

        for tracker in saving:
            if tracker not in logged:
                logged.add(tracker)
                log.info("%s; waiting for up to %.0f s before the workers are stopped", tracker, remaining_s)
        time.sleep(_POLL_S)


class _SaveTracker:
    """Tracks whether one worker is in the middle of writing a user checkpoint."""

    def __init__(self, worker: WorkerProcess) -> None:
        self._worker = worker
        self._files: list[str] = []
        self._last_write_ns = 0
        self._last_other_work_ns = 0
        """When the worker was last seen doing work unrelated to saving."""
        self._in_background = False

    def __str__(self) -> str:
        text = f"rank {self._worker.identity.rank} is writing a checkpoint"
        if self._files:
            text += f" ({', '.join(self._files[:3])})"
        return text

    def poll(self) -> bool:
        """Return whether the worker is writing a checkpoint, or may be between two of the checkpoint's files."""
        worker = self._worker
        now_ns = time.monotonic_ns()
        process = read_process(worker.training_pid)
        view = worker.progress.read(worker.training_pid)
        if view is None or process is None or process.state in "TtZX" or worker.is_overdue:
            return False
        if worker.reported.failed and view.phase == "checkpoint_io" and view.saves == 1:
            return False  # the worker stopped before this save because of a numerical fault

        in_user_code = view.phase in _USER_CODE_PHASES and not worker.reported.failed
        if self._find_writes(view, in_user_code=in_user_code):
            self._last_write_ns = now_ns
            self._in_background = not in_user_code
            return True

        last_write_ns = max(self._last_write_ns, view.saved_ns)
        if not (in_user_code or view.saves or self._in_background):
            self._last_other_work_ns = now_ns
        has_moved_on = max(self._last_other_work_ns, view.step_ns) > last_write_ns
        return not has_moved_on and now_ns - last_write_ns < MAX_WRITE_GAP_NS

    def _find_writes(self, view: PageView, *, in_user_code: bool) -> bool:
        """Return whether the worker is writing right now, and remember the open files for the log message."""
        kept_open = self._worker.reported.kept_open
        if kept_open is not None and (in_user_code or view.saves):  # before the first step, any file may be a log
            files = [
                path
                for path in files_open_for_writing(self._worker.training_pid)
                if path_checksum(path) not in kept_open
            ]
            if files:
                self._files = files
                return True
        return view.saves > 0 and view.phase == "checkpoint_io"
