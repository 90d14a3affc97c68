"""Stop workers within the time that the policy allows.

1. List the family of each worker first. Once a parent is dead, its children cannot be found through it.
2. Send SIGTERM to each worker's process group (as torch does) and to members outside it. Send SIGCONT to stopped
   processes, which could not react otherwise. The readers of a wrapped training's output, such as ``tee``, get no
   SIGTERM: the training could not print while it saves, and they end by themselves after it.
3. Wait until all have ended, for at most ``grace_s``.
4. Send SIGKILL to the processes that are left, also to those of a worker that exited normally. Search again until none
   is found, for at most ``KILL_TIMEOUT_S``.

No process is reaped here, so torch still sees the exit of each worker. The report names the processes that could not
be killed (for example in uninterruptible sleep). Their node is then unfit.

Before all that, ``await_saves`` lets workers finish a checkpoint of the program: a torn file would fail every later
start. The agent decides from outside, by the worker's progress page and its open files. A worker *writes* if:

- its main thread is in a function that saves (``torch.save``, safetensors, DCP, ``save_pretrained``) and does not wait
  for other ranks there;
- or it has a file open for writing that it does not keep open (``lmres.link.files``), while its main thread runs the
  program's own code or another thread is in a function that saves.

A checkpoint may have several files, and a rename after them. So a worker that has written goes on until it computes,
loads a batch or waits for other ranks, but for at most ``MAX_WRITE_GAP_NS``. A worker that hangs is not waited for.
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
"""The time allowed for killed processes to end, in seconds. A large process needs seconds to release its memory."""
MAX_WRITE_GAP_NS = 2_000_000_000
_POLL_S = 0.02
_USER_CODE_PHASES = frozenset({"start", "user", "checkpoint_io", "end"})


@dataclass(frozen=True, slots=True, kw_only=True)
class StopReport:
    """The result of a stop, as pids. ``stopped``: workers that ended before or within the grace period. ``killed``:
    workers and their descendants that needed SIGKILL. ``unkillable``: processes that still run."""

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
    """Stop all workers together, within ``grace_s`` + 5 s.

    ``spare``: a process that is left alone with its session and descendants, even if it has the workers' token.
    ``on_late`` is called if a worker has outlasted a grace period, and may give it more time.
    ``number``: the signal in place of SIGTERM for the workers' process groups and the processes that train.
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
        worker.progress.pause(0)  # a program may react to SIGTERM at its next step, for example to save a checkpoint
    wait_for_exits(members, grace_s)
    if grace_s and any(worker.exit_status() is None for worker in workers):
        on_grace_expired()
    stopped = {worker.pid for worker in workers if worker.exit_status() is not None}

    deadline_s = time.monotonic() + KILL_TIMEOUT_S
    killed, survivors = tree.kill(deadline_s)
    while any(worker.exit_status() is None for worker in workers) and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)  # a process looks dead before its last thread has ended, or while a debugger holds it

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
    training_pids = {worker.attached.pid for worker in workers if worker.attached is not None}
    signalled_groups = set()
    reader_groups = {process.group for process in members if process.pid in readers}
    for worker in workers:
        if worker.pid in reader_groups:
            continue
        leader = read_process(worker.pid)  # a zombie keeps its group's number until it is reaped
        if leader is not None and leader.started == worker.started_ticks and leader.group == worker.pid:
            with contextlib.suppress(OSError):
                os.killpg(worker.pid, signum)
                signalled_groups.add(worker.pid)

    for process in sorted(members, key=lambda member: member.started):  # else a shell would start its next command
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
    """Wait until no worker is saving, or until the monotonic clock reaches ``end_s()``."""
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
    """Follows what one worker saves."""

    def __init__(self, worker: WorkerProcess) -> None:
        self._worker = worker
        self._files: list[str] = []
        self._last_write_ns = 0
        self._last_other_work_ns = 0
        """When the worker was last seen doing something else."""
        self._in_background = False

    def __str__(self) -> str:
        text = f"rank {self._worker.identity.rank} is writing a checkpoint"
        if self._files:
            text += f" ({', '.join(self._files[:3])})"
        return text

    def poll(self) -> bool:
        """Inspect the worker. Return whether it writes, or may be between two files."""
        worker = self._worker
        now_ns = time.monotonic_ns()
        process = read_process(worker.training_pid)
        view = worker.progress.read(worker.training_pid)
        if view is None or process is None or process.state in "TtZX" or worker.is_overdue:
            return False
        if worker.reported.failed and view.phase == "checkpoint_io" and view.saves == 1:
            return False  # it has stopped before that save, for its bad numbers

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
