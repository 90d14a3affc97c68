"""Stop workers within the time that the policy allows.

1. List the family of each worker first. Once a parent is dead, its children cannot be found through it.
2. Send SIGTERM to each worker's process group (as torch does) and to members outside it. Send SIGCONT to stopped
   processes, which could not react otherwise. The readers of a wrapped training's output, such as ``tee``, get no
   SIGTERM: the training could not print while it saves, and they end by themselves after it.
3. Wait until all have ended, for at most ``grace_s``.
4. Send SIGKILL to the processes that are left, also to those of a worker that exited normally. Search again until none
   is found, for at most ``KILL_S``.

No process is reaped here, so torch still sees the exit of each worker. The report names the processes that could not
be killed (for example in uninterruptible sleep). Their node is then unfit.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import Family, Process, read_process, send_signal, wait_gone
from lmres.rendezvous.workers.wrapped import output_readers

KILL_S = 4.5
"""The time allowed for killed processes to end, in seconds. A large process needs seconds to release its memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StopReport:
    """The result of a stop, as pids. ``stopped``: workers that ended before or within the grace period. ``killed``:
    workers and their descendants that needed SIGKILL. ``unkillable``: processes that still run."""

    stopped: tuple[int, ...]
    killed: tuple[int, ...]
    unkillable: tuple[int, ...]


def stop_workers(
    workers: Sequence[WorkerProcess], grace_s: float, *, spare: int = 0, on_late: Callable[[], None] = lambda: None
) -> StopReport:
    """Stop all workers together, within ``grace_s`` + 5 s.

    ``spare``: a process that is left alone with its session and descendants, even if it has the workers' token.
    ``on_late`` is called if a worker has outlasted a grace period, and may give it more time.
    """
    agent, roots = read_process(os.getpid()), {worker.pid: worker.started_ticks for worker in workers}
    family = Family(roots, {worker.token for worker in workers}, agent.started if agent is not None else 0, spare=spare)
    members = family.members()
    wrapped = [w.attached.pid for w in workers if w.attached is not None and not w.attached.has_ended]
    _terminate(workers, members, {reader for pid in wrapped for reader in output_readers(pid, members)})
    for worker in workers:
        worker.progress.pause(0)  # a program may react to SIGTERM at its next step, for example to save a checkpoint
    wait_gone(members, grace_s)
    if grace_s and any(worker.exit_status() is None for worker in workers):
        on_late()
    stopped = {worker.pid for worker in workers if worker.exit_status() is not None}
    killed, left = family.kill(time.monotonic() + KILL_S)
    unkillable = {process.pid for process in left}
    unkillable.update(worker.pid for worker in workers if worker.exit_status() is None)
    return StopReport(
        stopped=tuple(sorted(stopped)),
        killed=tuple(sorted(killed - stopped - unkillable)),
        unkillable=tuple(sorted(unkillable)),
    )


def _terminate(workers: Iterable[WorkerProcess], members: Sequence[Process], readers: set[int]) -> None:
    groups = set()
    with_reader = {process.group for process in members if process.pid in readers}
    for worker in workers:
        if worker.pid in with_reader:
            continue
        leader = read_process(worker.pid)  # a zombie keeps its group's number until it is reaped
        if leader is not None and leader.started == worker.started_ticks and leader.group == worker.pid:
            with contextlib.suppress(OSError):
                os.killpg(worker.pid, signal.SIGTERM)
                groups.add(worker.pid)
    for process in sorted(members, key=lambda member: member.started):  # else a shell would start its next command
        if process.group not in groups and process.pid not in readers:
            send_signal(process, signal.SIGTERM)
    for process in members:
        now = read_process(process.pid)
        if now is not None and now.state == "T":
            send_signal(process, signal.SIGCONT)
