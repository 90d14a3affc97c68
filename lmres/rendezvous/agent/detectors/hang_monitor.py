"""Watch this node's workers from outside, to find hangs and stragglers.

A thread reads the workers' progress pages and ``/proc``. It also inspects a worker that has been quiet for a while,
to look for signs of work (``lmres.scout.hangs.activity``). Rules:

1. Only this thread changes what is known about the workers. The control thread requests a report (``look``), passes on
   each round (``follow``) and reads the results (``alarm.report``, ``paces``). It never waits.
2. A worker raises an alarm when it makes no progress for longer than its timeout (``lmres.scout.hangs.timeout``). The
   alarm is repeated after each further timeout and ends when the worker moves. Whether a rank hangs, and which one, is
   decided from the reports of all nodes (``lmres.scout.hangs.localize``).
3. A worker is not watched after it has ended or raised an exception, or while it is being stopped. Nor is it while
   its exit handlers run; if they take longer than its timeout, this is reported once.
4. Watching never harms the run. If it fails for one rank (a broken page, a program without torch), this is reported
   once and the other ranks stay watched. If the thread itself fails, this is reported once and training continues. The
   next generation gets a new thread.
"""

import logging
import signal
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from lmres.rendezvous.agent.context import AgentContext, now_ms, of_rank, start_thread
from lmres.rendezvous.agent.detectors.pause_notices import PauseNotices
from lmres.rendezvous.agent.detectors.stragglers import SlowRanks
from lmres.rendezvous.agent.detectors.watched_worker import WatchedWorker
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Epoch
from lmres.rendezvous.protocol.rounds import Outcome
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process, send_signal
from lmres.scout.consensus import ranks
from lmres.scout.hangs.report import MAX_RECENT, MAX_STACK_LINES, HangReport, RankPace, WorkerObservation
from lmres.scout.hangs.timeout import History, timeout_ms
from lmres.scout.hangs.wait_graph import STATES, seconds
from lmres.system.silence import Silence
from lmres.system.stacks import innermost

log = logging.getLogger("lmres")

AUTO_TURN_S = 1.0
"""Time between two checks with the automatic timeout, which is at least a minute."""
REPLICA_TURN_S = 0.5
"""The same in quorum mode, where a frozen replica must be found sooner."""
TURN_S = 0.25
LEAST_TURN_S = 0.02
FROZEN_TURN_MS = 300
"""A little more than half of the longest time between two checks."""
ANSWER_MS = 500
"""Requests that arrive within this time after a report are answered by that report."""
STACKS_S = 1.0
"""Time limit for reading the stacks of all workers of this node."""
UNARMED_MS = 120_000
"""A program that has not imported torch by then is taken for one without torch."""
MAX_REPORT_BYTES = 256 << 10
LEAST_REPORT_BYTES = 32 << 10
MAX_ALARM_BYTES = 4 << 20
"""The limit for the reports of all nodes together. Every agent reads all of them, so in a large run each one must be
shorter. ``LEAST_REPORT_BYTES`` is enough for the process groups of eight workers."""


class _ReportLimits(NamedTuple):
    """How much detail a hang report keeps about each worker."""

    recent_ops: int
    stack_lines: int
    keeps_ranks: bool
    keeps_groups: bool


_CUTS = (  # ever shorter reports
    _ReportLimits(recent_ops=MAX_RECENT, stack_lines=MAX_STACK_LINES, keeps_ranks=True, keeps_groups=True),
    _ReportLimits(recent_ops=8, stack_lines=20, keeps_ranks=True, keeps_groups=True),
    _ReportLimits(recent_ops=8, stack_lines=20, keeps_ranks=False, keeps_groups=True),
    _ReportLimits(recent_ops=4, stack_lines=8, keeps_ranks=False, keeps_groups=True),
    _ReportLimits(recent_ops=1, stack_lines=3, keeps_ranks=False, keeps_groups=True),
    _ReportLimits(recent_ops=1, stack_lines=3, keeps_ranks=False, keeps_groups=False),
    _ReportLimits(recent_ops=1, stack_lines=0, keeps_ranks=False, keeps_groups=False),
)


class HangMonitor:
    """The thread that watches the workers of one generation, and its data. Other threads may call ``look``,
    ``follow`` and ``close``, and read the public attributes."""

    def __init__(
        self, context: AgentContext, worker_group: WorkerGroup, plan: Plan, slot: int, history: History
    ) -> None:
        """``history``: of the program's pauses, kept for the next generation."""
        self._context = context
        self._worker_group = worker_group
        self._plan = plan
        self._history = history
        self.generation = plan.generation
        self.alarm = HangAlarm(context, plan.generation, history, nodes=len(plan.active))
        self.paces: tuple[RankPace, ...] = ()
        """Paces of the ranks on this node, since their start."""
        self._slow_ranks: SlowRanks | None = None
        if slot == 0 and not context.is_replica:
            self._slow_ranks = SlowRanks(context, worker_group, plan)
        self._pause_notices = PauseNotices(plan.generation, history)
        self._is_in_epoch = True
        self._frozen: dict[int, Silence] = {}
        self._seen: dict[int, WatchedWorker] = {}
        self._reported_off: set[tuple[int, str]] = set()
        self._learned = False
        self._over = False
        self._wake = threading.Event()
        self._thread = threading.Thread()

    def start(self) -> None:
        self._thread = start_thread("lmres-scout", self._run, self._fail)

    def look(self, generation: int) -> None:
        """Request a report on the workers of this generation, because another agent has asked for it."""
        if generation == self.generation:
            self.alarm.asked.set()
            self._wake.set()

    def follow(self, outcome: Outcome) -> None:
        """Take from the records what this thread needs. Called by the control thread after each round."""
        epoch = None
        if self._context.is_replica:
            epoch = self._context.agent.view.get(Epoch)
        self._is_in_epoch = epoch is not None and outcome.group in epoch.slots

        plan = outcome.plan
        if self._slow_ranks is not None and plan is not None and plan.generation == self.generation:
            self._slow_ranks.offer(plan, self.paces)

    def close(self, timeout_s: float = 0.0) -> None:
        self._over = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _fail(self, error: BaseException) -> None:
        if not self._over:
            log.warning(
                "hangs and stragglers are no longer detected in this generation: %r; training continues",
                error,
                exc_info=error,
            )
            self._emit("protection_off", reason=f"the hang monitor failed: {error!r}"[:500])

    def _run(self) -> None:
        self._emit("protection_armed", reason="watching")
        tick_s = self._tick_interval_s()
        while not self._over:
            self.turn(now_ms())
            self._wake.wait(tick_s)
            self._wake.clear()
        self._learn_at_end()

    def _tick_interval_s(self) -> float:
        hang_timeout_s = self._context.policy.detection.hang_timeout_s
        if hang_timeout_s != "auto":
            return max(LEAST_TURN_S, min(TURN_S, hang_timeout_s / 10))
        if self._context.is_replica:
            return REPLICA_TURN_S
        return AUTO_TURN_S

    def turn(self, at_ms: int) -> None:
        """Check all workers of this node once."""
        worker_group = self._worker_group
        if worker_group.stopping or worker_group.generation != self.generation:
            self._learn_at_end()
        if worker_group.generation != self.generation:
            return

        is_replica = self._context.is_replica
        restores = self._plan.recovery_step > 0 or (is_replica and self._plan.from_generation > 0)
        for worker in worker_group.monitor.workers(self.generation):
            watched = self._seen.get(worker.pid)
            if watched is None:
                watched = WatchedWorker(worker, at_ms, self._history, restores=restores, is_replica=is_replica)
                self._seen[worker.pid] = watched
            is_exempt = worker_group.stopping or worker.reported.failed or worker.reported.holding
            watched.look(at_ms, excused=is_exempt)
            watched.set_timeout(self._context.policy.detection.hang_timeout_s)
            if not watched.excused:
                worker.note_overdue(watched.overdue)
                if is_replica:
                    self._end_if_frozen(worker, at_ms)
                self._pause_notices.update(watched)
                self._report_unwatched(watched, at_ms)
        if worker_group.stopping:
            return

        paces = [watched.pace for watched in self._seen.values() if not watched.ended]
        self.paces = tuple(pace for pace in paces if pace is not None)
        self.alarm.update(self._seen, at_ms)
        if self._slow_ranks is not None:
            self._slow_ranks.judge(at_ms)

    def _learn_at_end(self) -> None:
        """Learn from an alarm that lasts until the workers are stopped: they may have been slow, not stuck."""
        if not self._learned:
            self._learned = True
            for watched in self._seen.values():
                watched.learn_from_alarm()

    def _end_if_frozen(self, worker: WorkerProcess, at_ms: int) -> None:
        """Kill a worker of a replica that is stopped (SIGSTOP, a debugger) for ``heartbeat.timeout_s``.

        The other replicas continue without it then, so it can never take part again. It gets no grace period: a
        checkpoint of its state could replace a newer one. A replica that is still in the epoch is spared, because it
        may have the only training state. The other ranks of its replica may end a moment before the time is over
        here. Their exit explains nothing, so the plan asks for a report. Half of the time is enough then.
        """
        process = read_process(worker.training_pid)
        identity = worker.place
        if process is None or process.state not in "Tt":
            self._frozen.pop(worker.pid, None)
            return

        limit_ms = self._context.policy.heartbeat.timeout_s * 1000
        if worker.pid not in self._frozen:
            self._frozen[worker.pid] = Silence(limit_ms=limit_ms, turn_ms=FROZEN_TURN_MS, looked_ms=at_ms)
        timer = self._frozen[worker.pid]
        is_expired = timer.is_over(at_ms)
        if not is_expired and self.alarm.asked.is_set():
            is_expired = 2 * timer.silent_ms >= limit_ms
        if self._is_in_epoch or not is_expired:
            return

        detail = f"its process {STATES[process.state]}, without progress for {seconds(timer.silent_ms)}"
        cause = replace(
            self._context.cause("hang", detail),
            rank=identity.rank,
            local_rank=identity.local_rank,
            pid=process.pid,
            step=worker.progress.step if worker.reported.attached else None,
            detect_ms=timer.silent_ms,
        )
        worker.reported.note_fault()
        self._worker_group.faults.add(cause, at_ms - timer.silent_ms, generation=identity.generation)
        send_signal(process, signal.SIGKILL)

    def _report_unwatched(self, seen: WatchedWorker, at_ms: int) -> None:
        if seen.ended:
            return
        reported = seen.worker.reported
        if seen.problem and reported.attached:
            self._report_off_once(seen, "page", f"its progress cannot be read from shared memory: {seen.problem}")
        elif reported.unwatched:
            self._report_off_once(seen, "watch", f"its progress cannot be recorded: {reported.unwatched}")
        elif reported.attached and reported.unwatched is None and at_ms - seen.began_ms > UNARMED_MS:
            if self._plan.fallback.hands_off:
                reason = "it runs without protection"
            else:
                reason = "the program has not imported torch"
            self._report_off_once(seen, "torch", f"{reason}, so its progress is unknown")
        elif seen.in_exit_handlers and seen.quiet.quiet_ms >= seen.timeout_ms:
            self._report_off_once(seen, "exit", "its program finished; the run waits for its threads or exit handlers")

    def _report_off_once(self, seen: WatchedWorker, what: str, reason: str) -> None:
        if (seen.worker.pid, what) not in self._reported_off:
            self._reported_off.add((seen.worker.pid, what))
            rank = seen.worker.place.rank
            log.warning("rank %s is not watched for hangs: %s", rank, reason, extra=of_rank(self.generation, rank))
            self._emit("protection_off", reason=reason, rank=rank)

    def _emit(self, event: str, **fields: object) -> None:
        self._context.events.emit(event, self.generation, adapter="scout", parts=["hang", "straggler"], **fields)


class HangAlarm:
    """Makes this node's report on its workers. ``report``: the newest one; None without an alarm or a request."""

    def __init__(self, context: AgentContext, generation: int, history: History, *, nodes: int) -> None:
        self.report: HangReport | None = None
        self.asked = threading.Event()
        self._context = context
        self._generation = generation
        self._history = history
        self._nodes = nodes
        self._reported_ms = -ANSWER_MS
        self._alarm: tuple[tuple[int, int], ...] = ()
        self._has_warned = False
        self._has_logged_wait = False

    def update(self, seen: Mapping[int, WatchedWorker], at_ms: int) -> None:
        """Publish a report if the alarm has changed or another agent has asked. ``seen``: the workers, by pid."""
        # Each silent rank, and how many of its timeouts have passed: a change in either is published.
        alarm = tuple(
            (watched.worker.place.rank, watched.quiet.quiet_ms // max(1, watched.timeout_ms))
            for watched in seen.values()
            if watched.overdue
        )
        is_requested = self.asked.is_set() and at_ms - self._reported_ms >= ANSWER_MS
        if not is_requested and alarm == self._alarm:
            return

        self._log_change([watched for watched in seen.values() if watched.overdue])
        self._alarm = alarm
        self.asked.clear()
        self._publish(seen, at_ms, alarm=bool(alarm))

    def _log_change(self, overdue: list[WatchedWorker]) -> None:
        """Log that an alarm begins or ends. Waiting for other ranks is normal while those evaluate or save."""
        stuck_ranks = [watched.worker.place.rank for watched in overdue if not watched.waits_for_ranks]
        if stuck_ranks and not self._has_warned:
            log.warning("no progress on %s; inspecting all ranks for a hang", ranks(stuck_ranks))
            self._has_warned = True
        elif overdue and not stuck_ranks and not self._has_logged_wait:
            waiting_ranks = ranks([watched.worker.place.rank for watched in overdue])
            log.info("long wait for other ranks on %s; inspecting all ranks for a hang", waiting_ranks)
            self._has_logged_wait = True
        elif self._has_warned and not overdue:
            log.info("the ranks on this node are making progress again")
            self._has_warned = False

    def _publish(self, seen: Mapping[int, WatchedWorker], at_ms: int, *, alarm: bool) -> None:
        deadline_s = time.monotonic() + STACKS_S
        stacks = {pid: watched.stack(deadline_s - time.monotonic()) for pid, watched in seen.items()}
        default_timeout_ms = timeout_ms(self._context.policy.detection.hang_timeout_s, self._history)
        expired_timeouts_ms = [watched.timeout_ms for watched in seen.values() if watched.overdue]
        observations = [watched.observation(at_ms, stacks[pid]) for pid, watched in seen.items()]

        number = 1
        if self.report is not None:
            number = self.report.number + 1
        me = self._context.me
        full_report = HangReport(
            generation=self._generation,
            node_id=me.node_id,
            incarnation=me.incarnation,
            number=number,
            alarm=alarm,
            timeout_ms=min(expired_timeouts_ms, default=default_timeout_ms),
            workers=tuple(sorted(observations, key=lambda observation: observation.rank)),
            auto=self._context.policy.detection.hang_timeout_s == "auto",
        )

        max_bytes = max(LEAST_REPORT_BYTES, min(MAX_REPORT_BYTES, MAX_ALARM_BYTES // self._nodes))
        self.report = _fitting(full_report, max_bytes)
        self._reported_ms = at_ms
        self._context.poke()


def _fitting(hang_report: HangReport, most_bytes: int = MAX_REPORT_BYTES) -> HangReport:
    """Shorten a report that is too large for a record.

    The oldest operations and the outermost frames are removed first, then the ranks of groups, the groups, the stacks.
    """

    for limits in _CUTS:
        workers = tuple(_truncate_observation(worker, limits) for worker in hang_report.workers)
        truncated = replace(hang_report, workers=workers)
        if len(encode(truncated)) <= most_bytes:
            break
    return truncated


def _truncate_observation(worker: WorkerObservation, limits: _ReportLimits) -> WorkerObservation:
    groups = []
    if limits.keeps_groups:
        for group in worker.groups:
            group_ranks = group.ranks if limits.keeps_ranks else ()
            groups.append(replace(group, recent=group.recent[-limits.recent_ops :], ranks=group_ranks))
    stack = []
    if limits.stack_lines:
        stack = [line[:300] for line in innermost(worker.stack, limits.stack_lines)]
    return replace(worker, groups=tuple(groups), stack=tuple(stack))
