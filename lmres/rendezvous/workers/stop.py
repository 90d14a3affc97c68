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
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from lmres.rendezvous.workers.proctree import Family, Process, read_process, send_signal, wait_gone
from lmres.rendezvous.workers.wrapped import output_readers

KILL_S = 4.5
"""The time allowed for killed processes to end, in seconds. A large process needs seconds to release its memory."""

_POLL_S = 0.02


class Stoppable(Protocol):
    """The attributes of a worker that are needed to stop it. ``started_ticks`` is its start time from /proc."""

    pid: int
    token: str
    started_ticks: int

    def exit_status(self) -> int | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class StopReport:
    """The result of a stop, as pids. ``stopped``: workers that ended before or within the grace period. ``killed``:
    workers and their descendants that needed SIGKILL. ``unkillable``: processes that still run."""

    stopped: tuple[int, ...]
    killed: tuple[int, ...]
    unkillable: tuple[int, ...]


def stop_workers(
    workers: Sequence[Stoppable],
    grace_s: float,
    *,
    spare: Collection[int] = (),
    wrapped: Collection[int] = (),
    on_told: Callable[[], None] = lambda: None,
    on_late: Callable[[], None] = lambda: None,
) -> StopReport:
    """Stop all workers together, within ``grace_s`` + 5 s.

    ``spare``: processes that are left alone with their sessions and descendants, even if they have the workers' token.
    ``wrapped``: the attached processes below wrappers. ``on_told`` is called after SIGTERM was sent.
    ``on_late`` is called if a worker has outlasted a grace period, and may give it more time.
    """
    family = _family(workers, spare)
    members = family.members()
    _terminate(workers, members, {reader for pid in wrapped for reader in output_readers(pid, members)})
    on_told()
    _wait(workers, members, time.monotonic() + grace_s)
    if grace_s and any(worker.exit_status() is None for worker in workers):
        on_late()
    stopped = {worker.pid for worker in workers if worker.exit_status() is not None}
    end = time.monotonic() + KILL_S
    killed, left = family.kill(end)
    _wait(workers, [], end)
    unkillable = {process.pid for process in left}
    unkillable.update(worker.pid for worker in workers if worker.exit_status() is None)
    return StopReport(
        stopped=tuple(sorted(stopped)),
        killed=tuple(sorted(killed - stopped - unkillable)),
        unkillable=tuple(sorted(unkillable)),
    )


def _family(workers: Iterable[Stoppable], spare: Iterable[int]) -> Family:
    workers = tuple(workers)
    agent = read_process(os.getpid())
    family = Family({worker.token for worker in workers}, since=agent.started if agent is not None else 0)
    for worker in workers:
        family.add_root(worker.pid, worker.started_ticks)
    for pid in spare:
        family.exclude_tree(pid)
    return family


def _terminate(workers: Iterable[Stoppable], members: Sequence[Process], readers: set[int]) -> None:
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
    for process in sorted(
        members, key=lambda member: member.started
    ):  # a shell first, or it would start the next command
        if process.group not in groups and process.pid not in readers:
            send_signal(process, signal.SIGTERM)
    for process in members:
        now = read_process(process.pid)
        if now is not None and now.state == "T":
            send_signal(process, signal.SIGCONT)


def _wait(workers: Sequence[Stoppable], members: list[Process], end: float) -> None:
    """Wait until every worker and member has ended, or until ``end``."""
    while True:
        left_s = end - time.monotonic()
        if left_s <= 0:
            return
        members = wait_gone(members, left_s)
        if members or all(worker.exit_status() is not None for worker in workers):
            return
        time.sleep(min(_POLL_S, left_s))  # reached only if a worker object has no process
