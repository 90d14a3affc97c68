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

from lmres.rendezvous.agent.context import AgentContext, now_ms, rank_log_extra, start_thread
from lmres.rendezvous.agent.detectors.stall_logger import StallLogger
from lmres.rendezvous.agent.detectors.stragglers import RankStragglerMonitor
from lmres.rendezvous.agent.detectors.watched_worker import WatchedWorker
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.control_cycle import CycleOutcome
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Epoch
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process, send_signal
from lmres.scout.consensus import format_ranks
from lmres.scout.hangs.report import MAX_RECENT_OPS, MAX_STACK_LINES, HangReport, RankTiming, WorkerObservation
from lmres.scout.hangs.timeout import StallHistory, timeout_ms
from lmres.scout.hangs.wait_graph import PROCESS_STATE_TEXTS, format_seconds
from lmres.system.silence import SilenceTimer
from lmres.system.stacks import truncate_stack

log = logging.getLogger("lmres")

AUTO_TICK_S = 1.0
"""Time between two checks with the automatic timeout, which is at least a minute."""
REPLICA_TICK_S = 0.5
"""The same in quorum mode, where a frozen replica must be found sooner."""
MAX_TICK_S = 0.25
MIN_TICK_S = 0.02
FROZEN_TICK_MS = 300
"""A little more than half of the longest time between two checks."""
MIN_REPORT_INTERVAL_MS = 500
"""Requests that arrive within this time after a report are answered by that report."""
STACK_DUMP_TIMEOUT_S = 1.0
"""Time limit for reading the stacks of all workers of this node."""
TORCH_IMPORT_TIMEOUT_MS = 120_000
"""A program that has not imported torch by then is taken for one without torch."""
MAX_REPORT_BYTES = 256 << 10
MIN_REPORT_BYTES = 32 << 10
MAX_ALARM_BYTES = 4 << 20
"""The limit for the reports of all nodes together. Every agent reads all of them, so in a large run each one must be
shorter. ``MIN_REPORT_BYTES`` is enough for the process groups of eight workers."""


class _ReportLimits(NamedTuple):
    """How much detail a hang report keeps about each worker."""

    recent_ops: int
    stack_lines: int
    keeps_ranks: bool
    keeps_groups: bool


_TRUNCATION_LEVELS = (  # ever shorter reports
    _ReportLimits(recent_ops=MAX_RECENT_OPS, stack_lines=MAX_STACK_LINES, keeps_ranks=True, keeps_groups=True),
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
        self, context: AgentContext, worker_group: WorkerGroup, plan: Plan, slot: int, history: StallHistory
    ) -> None:
        """``history``: of the program's pauses, kept for the next generation."""
        self._context = context
        self._worker_group = worker_group
        self._plan = plan
        self._history = history
        self.generation = plan.generation
        self.alarm = HangAlarm(context, plan.generation, history, nodes=len(plan.active))
        self.paces: tuple[RankTiming, ...] = ()
        """Paces of the ranks on this node, since their start."""
        self._stragglers: RankStragglerMonitor | None = None
        if slot == 0 and not context.is_quorum_mode:
            self._stragglers = RankStragglerMonitor(context, worker_group, plan)
        self._stall_logger = StallLogger(plan.generation, history)
        self._is_in_epoch = True
        self._frozen_timers: dict[int, SilenceTimer] = {}
        self._watched: dict[int, WatchedWorker] = {}
        self._reported_off: set[tuple[int, str]] = set()
        self._has_recorded_final_stalls = False
        self._is_closed = False
        self._wake = threading.Event()
        self._thread = threading.Thread()

    def start(self) -> None:
        self._thread = start_thread("lmres-scout", self._run, self._on_error)

    def request_report(self, generation: int) -> None:
        """Request a report on the workers of this generation, because another agent has asked for it."""
        if generation == self.generation:
            self.alarm.report_requested.set()
            self._wake.set()

    def on_cycle(self, outcome: CycleOutcome) -> None:
        """Take from the records what this thread needs. Called by the control thread after each round."""
        epoch = None
        if self._context.is_quorum_mode:
            epoch = self._context.agent.view.get(Epoch)
        self._is_in_epoch = epoch is not None and outcome.group in epoch.slots

        plan = outcome.plan
        if self._stragglers is not None and plan is not None and plan.generation == self.generation:
            self._stragglers.collect_samples(plan, self.paces)

    def close(self, timeout_s: float = 0.0) -> None:
        self._is_closed = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _on_error(self, error: BaseException) -> None:
        if not self._is_closed:
            log.warning(
                "hangs and stragglers are no longer detected in this generation: %r; training continues",
                error,
                exc_info=error,
            )
            self._emit("protection_off", reason=f"the hang monitor failed: {error!r}"[:500])

    def _run(self) -> None:
        self._emit("protection_armed", reason="watching")
        tick_s = self._tick_interval_s()
        while not self._is_closed:
            self.tick(now_ms())
            self._wake.wait(tick_s)
            self._wake.clear()
        self._record_final_stalls()

    def _tick_interval_s(self) -> float:
        hang_timeout_s = self._context.policy.detection.hang_timeout_s
        if hang_timeout_s != "auto":
            return max(MIN_TICK_S, min(MAX_TICK_S, hang_timeout_s / 10))
        if self._context.is_quorum_mode:
            return REPLICA_TICK_S
        return AUTO_TICK_S

    def tick(self, at_ms: int) -> None:
        """Check all workers of this node once."""
        worker_group = self._worker_group
        if worker_group.stopping or worker_group.generation != self.generation:
            self._record_final_stalls()
        if worker_group.generation != self.generation:
            return

        is_replica = self._context.is_quorum_mode
        restores = self._plan.recovery_step > 0 or (is_replica and self._plan.from_generation > 0)
        for worker in worker_group.monitor.workers(self.generation):
            watched = self._watched.get(worker.pid)
            if watched is None:
                watched = WatchedWorker(worker, at_ms, self._history, restores=restores, is_replica=is_replica)
                self._watched[worker.pid] = watched
            is_exempt = worker_group.stopping or worker.reported.failed or worker.reported.awaits_release
            watched.poll(at_ms, is_exempt=is_exempt)
            watched.update_timeout(self._context.policy.detection.hang_timeout_s)
            if not watched.is_exempt:
                worker.set_overdue(watched.overdue)
                if is_replica:
                    self._kill_if_frozen(worker, at_ms)
                self._stall_logger.update(watched)
                self._report_unwatched(watched, at_ms)
        if worker_group.stopping:
            return

        paces = [watched.pace for watched in self._watched.values() if not watched.has_exited]
        self.paces = tuple(pace for pace in paces if pace is not None)
        self.alarm.update(self._watched, at_ms)
        if self._stragglers is not None:
            self._stragglers.check(at_ms)

    def _record_final_stalls(self) -> None:
        """Learn from an alarm that lasts until the workers are stopped: they may have been slow, not stuck."""
        if not self._has_recorded_final_stalls:
            self._has_recorded_final_stalls = True
            for watched in self._watched.values():
                watched.record_overdue_stall()

    def _kill_if_frozen(self, worker: WorkerProcess, at_ms: int) -> None:
        """Kill a worker of a replica that is stopped (SIGSTOP, a debugger) for ``heartbeat.timeout_s``.

        The other replicas continue without it then, so it can never take part again. It gets no grace period: a
        checkpoint of its state could replace a newer one. A replica that is still in the epoch is spared, because it
        may have the only training state. The other ranks of its replica may end a moment before the time is over
        here. Their exit explains nothing, so the plan asks for a report. Half of the time is enough then.
        """
        process = read_process(worker.training_pid)
        identity = worker.identity
        if process is None or process.state not in "Tt":
            self._frozen_timers.pop(worker.pid, None)
            return

        limit_ms = self._context.policy.heartbeat.timeout_s * 1000
        if worker.pid not in self._frozen_timers:
            self._frozen_timers[worker.pid] = SilenceTimer(
                limit_ms=limit_ms, tick_ms=FROZEN_TICK_MS, last_check_ms=at_ms
            )
        timer = self._frozen_timers[worker.pid]
        is_expired = timer.is_expired(at_ms)
        if not is_expired and self.alarm.report_requested.is_set():
            is_expired = 2 * timer.silent_ms >= limit_ms
        if self._is_in_epoch or not is_expired:
            return

        detail = (
            f"its process {PROCESS_STATE_TEXTS[process.state]}, without progress for {format_seconds(timer.silent_ms)}"
        )
        cause = replace(
            self._context.make_cause("hang", detail),
            rank=identity.rank,
            local_rank=identity.local_rank,
            pid=process.pid,
            step=worker.progress.step if worker.reported.attached else None,
            detect_ms=timer.silent_ms,
        )
        worker.reported.record_fault()
        self._worker_group.faults.add(cause, at_ms - timer.silent_ms, generation=identity.generation)
        send_signal(process, signal.SIGKILL)

    def _report_unwatched(self, watched: WatchedWorker, at_ms: int) -> None:
        if watched.has_exited:
            return
        reported = watched.worker.reported
        if watched.read_error and reported.attached:
            self._report_off_once(
                watched, "page", f"its progress cannot be read from shared memory: {watched.read_error}"
            )
        elif reported.unwatched_reason:
            self._report_off_once(watched, "watch", f"its progress cannot be recorded: {reported.unwatched_reason}")
        elif (
            reported.attached
            and reported.unwatched_reason is None
            and at_ms - watched.start_ms > TORCH_IMPORT_TIMEOUT_MS
        ):
            if self._plan.fallback.hands_off:
                reason = "it runs without protection"
            else:
                reason = "the program has not imported torch"
            self._report_off_once(watched, "torch", f"{reason}, so its progress is unknown")
        elif watched.in_exit_handlers and watched.quiet.quiet_ms >= watched.timeout_ms:
            self._report_off_once(
                watched, "exit", "its program finished; the run waits for its threads or exit handlers"
            )

    def _report_off_once(self, watched: WatchedWorker, kind: str, reason: str) -> None:
        if (watched.worker.pid, kind) not in self._reported_off:
            self._reported_off.add((watched.worker.pid, kind))
            rank = watched.worker.identity.rank
            log.warning(
                "rank %s is not watched for hangs: %s", rank, reason, extra=rank_log_extra(self.generation, rank)
            )
            self._emit("protection_off", reason=reason, rank=rank)

    def _emit(self, event: str, **fields: object) -> None:
        self._context.events.emit(event, self.generation, adapter="scout", parts=["hang", "straggler"], **fields)


class HangAlarm:
    """Makes this node's report on its workers. ``report``: the newest one; None without an alarm or a request."""

    def __init__(self, context: AgentContext, generation: int, history: StallHistory, *, nodes: int) -> None:
        self.report: HangReport | None = None
        self.report_requested = threading.Event()
        self._context = context
        self._generation = generation
        self._history = history
        self._nodes = nodes
        self._reported_ms = -MIN_REPORT_INTERVAL_MS
        self._alarm: tuple[tuple[int, int], ...] = ()
        self._has_warned = False
        self._has_logged_wait = False

    def update(self, workers: Mapping[int, WatchedWorker], at_ms: int) -> None:
        """Publish a report if the alarm has changed or another agent has asked. ``seen``: the workers, by pid."""
        # Each silent rank, and how many of its timeouts have passed: a change in either is published.
        alarm = tuple(
            (watched.worker.identity.rank, watched.quiet.quiet_ms // max(1, watched.timeout_ms))
            for watched in workers.values()
            if watched.overdue
        )
        is_requested = self.report_requested.is_set() and at_ms - self._reported_ms >= MIN_REPORT_INTERVAL_MS
        if not is_requested and alarm == self._alarm:
            return

        self._log_change([watched for watched in workers.values() if watched.overdue])
        self._alarm = alarm
        self.report_requested.clear()
        self._publish(workers, at_ms, alarm=bool(alarm))

    def _log_change(self, overdue: list[WatchedWorker]) -> None:
        """Log that an alarm begins or ends. Waiting for other ranks is normal while those evaluate or save."""
        stuck_ranks = [watched.worker.identity.rank for watched in overdue if not watched.waits_for_ranks]
        if stuck_ranks and not self._has_warned:
            log.warning("no progress on %s; inspecting all ranks for a hang", format_ranks(stuck_ranks))
            self._has_warned = True
        elif overdue and not stuck_ranks and not self._has_logged_wait:
            waiting_ranks = format_ranks([watched.worker.identity.rank for watched in overdue])
            log.info("long wait for other ranks on %s; inspecting all ranks for a hang", waiting_ranks)
            self._has_logged_wait = True
        elif self._has_warned and not overdue:
            log.info("the ranks on this node are making progress again")
            self._has_warned = False

    def _publish(self, workers: Mapping[int, WatchedWorker], at_ms: int, *, alarm: bool) -> None:
        deadline_s = time.monotonic() + STACK_DUMP_TIMEOUT_S
        stacks = {pid: watched.read_stack(deadline_s - time.monotonic()) for pid, watched in workers.items()}
        default_timeout_ms = timeout_ms(self._context.policy.detection.hang_timeout_s, self._history)
        expired_timeouts_ms = [watched.timeout_ms for watched in workers.values() if watched.overdue]
        observations = [watched.observation(at_ms, stacks[pid]) for pid, watched in workers.items()]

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

        max_bytes = max(MIN_REPORT_BYTES, min(MAX_REPORT_BYTES, MAX_ALARM_BYTES // self._nodes))
        self.report = _truncate_report(full_report, max_bytes)
        self._reported_ms = at_ms
        self._context.wake()


def _truncate_report(hang_report: HangReport, max_bytes: int = MAX_REPORT_BYTES) -> HangReport:
    """Shorten a report that is too large for a record.

    The oldest operations and the outermost frames are removed first, then the ranks of groups, the groups, the stacks.
    """

    for limits in _TRUNCATION_LEVELS:
        workers = tuple(_truncate_observation(worker, limits) for worker in hang_report.workers)
        truncated = replace(hang_report, workers=workers)
        if len(encode(truncated)) <= max_bytes:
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
        stack = [line[:300] for line in truncate_stack(worker.stack, limits.stack_lines)]
    return replace(worker, groups=tuple(groups), stack=tuple(stack))
