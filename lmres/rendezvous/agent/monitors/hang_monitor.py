"""Detect hangs and stragglers by observing this node's workers from outside their processes.

A monitor thread reads the workers' progress pages and ``/proc``. It also inspects a stalled worker for signs of
activity (``lmres.scout.hangs.activity``). The rules are:

1. Only the monitor thread modifies the per-worker state. The control thread calls ``request_report`` and ``on_cycle``,
   and reads ``alarm.report``, ``paces`` and ``timeouts``, without ever blocking.
2. An alarm is raised when a worker makes no progress for longer than its timeout (``lmres.scout.hangs.timeout``). The
   alarm repeats after each further timeout, and clears when the worker advances. The reports of all nodes together
   determine which rank hangs, if any (``lmres.scout.hangs.localize``).
3. A worker is exempt after it has exited or raised an exception, and while it is being stopped. It is also exempt while
   its exit handlers run; if they exceed its timeout, this is reported once. All workers are exempt once a node of their
   group is lost, because they can only wait for it.
4. A monitoring failure never affects training, and is reported once. If one rank cannot be monitored (a corrupt page, a
   program without torch), the other ranks still are. If the thread fails, the next generation starts a new thread.
"""

import logging
import signal
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from lmres.rendezvous.agent.context import AgentContext, now_ms, rank_log_extra, start_thread
from lmres.rendezvous.agent.monitors.stall_logger import StallLogger
from lmres.rendezvous.agent.monitors.stragglers import RankStragglerMonitor
from lmres.rendezvous.agent.monitors.watched_worker import EarlyRestartTerms, WatchedWorker
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.control_cycle import CycleOutcome
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import blame, early_restarts, fallback, restarts
from lmres.rendezvous.protocol.records import Epoch, Unprotected, VaultSummary
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process, send_signal
from lmres.scout.hangs.in_force import HangTimeouts, automatic_timeouts
from lmres.scout.hangs.report import MAX_RECENT_OPS, MAX_STACK_LINES, HangReport, RankTiming, WorkerObservation
from lmres.scout.hangs.timeout import StallHistory, timeout_ms
from lmres.scout.hangs.wait_graph import PROCESS_STATE_TEXTS
from lmres.system.formatting import format_duration, format_ranks
from lmres.system.rank_ranges import to_rank_ranges
from lmres.system.silence import SilenceTimer
from lmres.system.stacks import truncate_stack

log = logging.getLogger("lmres")

AUTO_TICK_S = 1.0
"""Tick interval with the automatic hang timeout. A tick comes sooner if an inspection or a timeout is due."""
REPLICA_TICK_S = 0.5
"""Tick interval with the automatic hang timeout in quorum mode, where a frozen replica must be detected sooner."""
MAX_TICK_S = 0.25
MIN_TICK_S = 0.02
FROZEN_TICK_MS = 300
"""Nominal tick of a frozen worker's ``SilenceTimer``: slightly more than half of the longest tick in quorum mode."""
MIN_REPORT_INTERVAL_MS = 500
"""Minimum time after a hang report before a request triggers another report."""
STACK_DUMP_TIMEOUT_S = 1.0
"""Time limit for reading the stacks of all workers of this node."""
RECORDER_TIMEOUT_S = 0.4
"""The additional time for these workers to read their flight recorders."""
TORCH_IMPORT_TIMEOUT_MS = 120_000
"""A program that has not imported torch within this time is assumed not to use torch."""
_RANKS_PER_RANGE = 4
"""An encoded range is about as long as this many listed ranks."""
MAX_REPORT_BYTES = 256 << 10
MIN_REPORT_BYTES = 32 << 10
MAX_ALARM_BYTES = 4 << 20
"""Size budget for the hang reports of all nodes together.

Each decider reads all reports, so they must be shorter in a large run. ``MIN_REPORT_BYTES`` suffices for the process
groups of eight workers.
"""


class _ReportLimits(NamedTuple):
    """How much detail a hang report keeps about each worker."""

    recent_ops: int
    stack_lines: int
    keeps_ranks: bool
    keeps_groups: bool


_TRUNCATION_LEVELS = (  # From the most to the least detailed.
    _ReportLimits(recent_ops=MAX_RECENT_OPS, stack_lines=MAX_STACK_LINES, keeps_ranks=True, keeps_groups=True),
    _ReportLimits(recent_ops=8, stack_lines=20, keeps_ranks=True, keeps_groups=True),
    _ReportLimits(recent_ops=4, stack_lines=8, keeps_ranks=True, keeps_groups=True),
    _ReportLimits(recent_ops=1, stack_lines=3, keeps_ranks=True, keeps_groups=True),
    _ReportLimits(recent_ops=1, stack_lines=3, keeps_ranks=False, keeps_groups=True),
    _ReportLimits(recent_ops=1, stack_lines=3, keeps_ranks=False, keeps_groups=False),
    _ReportLimits(recent_ops=1, stack_lines=0, keeps_ranks=False, keeps_groups=False),
)


class HangMonitor:
    """Monitors the local workers of one generation for hangs, in a background thread.

    Other threads may call ``request_report``, ``on_cycle`` and ``close``, and read the public attributes.

    Args:
        context: The agent's shared state.
        worker_group: Provides the workers, and receives evidence.
        plan: The plan of the generation to monitor.
        slot: This node's slot. In restart mode, slot 0 also runs the straggler detection.
        history: The program's past stalls, shared across generations. A stall is added once a step has followed it,
            because a hang also ends when a peer dies or the worker is stopped.
    """

    def __init__(
        self, context: AgentContext, worker_group: WorkerGroup, plan: Plan, slot: int, history: StallHistory
    ) -> None:
        self._context = context
        self._worker_group = worker_group
        self._plan = plan
        self._run_history = history
        self._history = replace(history)
        self._steps: dict[int, int] = {}
        self._logged_group_timeout_ms = 0
        self._awaited_step = fallback.awaits_work_until_step(
            plan, limit=context.policy.recovery.no_progress_limit, has_stepped=history.has_stepped
        )
        self.generation = plan.generation
        self.alarm = HangAlarm(context, plan.generation, self._history, nodes=len(plan.active))
        self.paces: tuple[RankTiming, ...] = ()
        """The step timings of the local ranks, accumulated since their start."""
        self.timeouts: HangTimeouts | None = None
        """The hang timeouts of the local worker that has the longest, or None if no worker is watched."""
        self._stragglers: RankStragglerMonitor | None = None
        if slot == 0 and not context.is_quorum_mode:
            self._stragglers = RankStragglerMonitor(context, worker_group, plan)
        self._stall_logger = StallLogger(plan.generation, self._history, context.events)
        self._is_in_epoch = True
        self._has_lost_node = False
        self._early_terms: EarlyRestartTerms | None = None
        self._frozen_timers: dict[int, SilenceTimer] = {}
        self._watched: dict[int, WatchedWorker] = {}
        self._reported_off: set[tuple[int, str]] = set()
        self._is_closed = False
        self._wake = threading.Event()
        self._thread = threading.Thread()

    def start(self) -> None:
        self._thread = start_thread("lmres-scout", self._run, self._on_error)

    def request_report(self, generation: int) -> None:
        """Ask the monitor thread for a hang report. Requests for other generations are ignored."""
        if generation == self.generation:
            self.alarm.report_requested.set()
            self._wake.set()

    def on_cycle(self, outcome: CycleOutcome, vault: VaultSummary | None = None) -> None:
        """Copy what the monitor thread needs to know about the run. Runs in the control thread."""
        epoch = None
        if self._context.is_quorum_mode:
            epoch = self._context.agent.view.get(Epoch)
        self._is_in_epoch = epoch is not None and outcome.group in epoch.slots

        plan = outcome.plan
        if plan is not None and plan.generation == self.generation:
            self._has_lost_node = blame.has_lost_node(self._context.agent.group_records, plan)
            self._early_terms = self._early_restart_terms(plan, vault)
        if self._stragglers is not None and plan is not None and plan.generation == self.generation:
            self._stragglers.collect_samples(plan, self.paces)

    def _early_restart_terms(self, plan: Plan, vault: VaultSummary | None) -> EarlyRestartTerms | None:
        """Return the conditions of an early restart, or None if a needless one would cost more than a recovery."""
        context = self._context
        view = context.agent.view
        group = context.agent.group_records
        if context.policy.only_reports or context.policy.detection.hang_timeout_s != "auto":
            return None
        if vault is None or not vault.safe_step or plan.fallback.hands_off or view.open_trial() is not None:
            return None
        is_unprotected = any(record.reason for record in group.by_node(Unprotected, plan.generation).values())
        if is_unprotected or restarts.resume_problem(group, plan):
            return None
        return EarlyRestartTerms(recovery_ms=context.recovery_cost.ms, known_places=early_restarts.known_places(view))

    def close(self, timeout_s: float = 0.0) -> None:
        self._is_closed = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _on_error(self, error: BaseException) -> None:
        if not self._is_closed:
            log.warning(
                "hangs and stragglers are not detected until the workers restart: %r; training continues",
                error,
                exc_info=error,
            )
            self._emit("protection_off", reason=f"the hang monitor failed: {error!r}"[:500])

    def _run(self) -> None:
        self._emit("protection_armed", reason="watching")
        tick_s = self._tick_interval_s()
        while not self._is_closed:
            self.tick(now_ms())
            checks_ms = (watched.next_check_ms for watched in self._watched.values() if watched.is_watched)
            self._wake.wait(min([tick_s, *(max(MIN_TICK_S, ms / 1000) for ms in checks_ms if ms is not None)]))
            self._wake.clear()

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
        if worker_group.generation != self.generation:
            return

        setting_s = self._context.policy.detection.hang_timeout_s
        terms = self._early_terms
        is_replica = self._context.is_quorum_mode
        restores = self._plan.recovery_step > 0 or (is_replica and self._plan.from_generation > 0)
        for worker in worker_group.monitor.workers(self.generation):
            watched = self._watched.get(worker.pid)
            if watched is None:
                watched = WatchedWorker(
                    worker,
                    at_ms,
                    self._history,
                    restores=restores,
                    is_replica=is_replica,
                    awaited_step=self._awaited_step,
                )
                self._watched[worker.pid] = watched
            is_exempt = worker_group.stopping or worker.reported.failed or worker.reported.awaits_release
            watched.poll(at_ms, is_exempt=is_exempt or self._has_lost_node)
            watched.update_timeout(setting_s, terms)
            if not watched.is_exempt:
                worker.set_overdue(watched.overdue)
                self._keep_history_after_step(watched)
                self._log_group_timeout(watched)
                if is_replica:
                    self._kill_if_frozen(worker, at_ms)
                self._stall_logger.update(watched)
                self._report_unwatched(watched, at_ms)
        if worker_group.stopping:
            return

        paces = [watched.pace for watched in self._watched.values() if not watched.has_exited]
        self.paces = tuple(pace for pace in paces if pace is not None)
        timeouts = (each.timeouts_in_force(setting_s, terms) for each in self._watched.values() if each.is_watched)
        self.timeouts = max(timeouts, key=lambda each: each.long_s, default=None)
        self.alarm.update(self._watched, at_ms)
        if self._stragglers is not None:
            self._stragglers.check(at_ms)

    def _keep_history_after_step(self, watched: WatchedWorker) -> None:
        """Keep this generation's stalls for later generations if the worker has completed another step."""
        if watched.steps > self._steps.get(watched.worker.pid, 0):
            self._steps[watched.worker.pid] = watched.steps
            self._run_history.merge(self._history)

    def _log_group_timeout(self, watched: WatchedWorker) -> None:
        """Log the timeouts when a process group's timeout has extended them."""
        group_timeout_ms = watched.view.group_timeout_ms if watched.view is not None else 0
        if group_timeout_ms <= self._logged_group_timeout_ms or self._context.policy.detection.hang_timeout_s != "auto":
            return
        self._logged_group_timeout_ms = group_timeout_ms
        timeouts = automatic_timeouts(self._history, group_timeout_ms=group_timeout_ms, is_awaited=False)
        if timeouts.long_reason == "group":
            log.info("hang timeouts: %s; detection.hang_timeout_s overrides them", timeouts.describe())

    def _kill_if_frozen(self, worker: WorkerProcess, at_ms: int) -> None:
        """Kill a replica's worker that has been stopped (by SIGSTOP or a debugger) for ``heartbeat.timeout_s``.

        The other replicas have continued by then, so the worker can never participate again. It gets no grace period,
        because it could overwrite a newer checkpoint with its stale state. A replica that is still in the membership
        epoch is spared, because it may hold the only copy of the training state.

        The replica's other ranks may exit just before the timeout expires here. Their exits do not reveal the cause, so
        the planner requests a hang report. In that case half of the timeout suffices.
        """
        process = read_process(worker.training_pid)
        identity = worker.identity
        if process is None or process.state not in "Tt":
            self._frozen_timers.pop(worker.pid, None)
            return

        limit_ms = self._context.policy.heartbeat.full_timeout_s * 1000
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

        silence = format_duration(timer.silent_ms / 1000)
        detail = f"its process {PROCESS_STATE_TEXTS[process.state]}, without progress for {silence}"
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
        """Warn, once per reason, if a worker cannot be monitored for hangs."""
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
            self._report_off_once(watched, "torch", "the program has not imported torch, so its progress is unknown")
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
    """Builds this node's hang report when a worker exceeds its timeout or another agent requests a report.

    Args:
        context: The agent's shared state.
        generation: The generation of the monitored workers.
        history: The program's past stalls, which determine the automatic timeout.
        nodes: The number of active nodes, which share ``MAX_ALARM_BYTES``.

    Attributes:
        report: The latest report, or None before the first alarm or request.
        report_requested: Set while a request is pending.
    """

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
        """Publish a report on the workers, given by pid, if the alarm has changed or a report was requested."""
        # The alarm lists each overdue rank with the number of its repetition. A change in either is published.
        alarm = tuple((each.worker.identity.rank, _repetition(each)) for each in workers.values() if each.overdue)
        is_requested = self.report_requested.is_set() and at_ms - self._reported_ms >= MIN_REPORT_INTERVAL_MS
        if not is_requested and alarm == self._alarm:
            return

        self._log_change([watched for watched in workers.values() if watched.overdue])
        self._alarm = alarm
        self.report_requested.clear()
        self._publish(workers, at_ms, alarm=bool(alarm))

    def _log_change(self, overdue: list[WatchedWorker]) -> None:
        """Log the start or end of an alarm. Waits for other ranks cause no warning: these may evaluate or save."""
        stuck_ranks = [watched.worker.identity.rank for watched in overdue if not watched.waits_for_ranks]
        if overdue and all(watched.is_early for watched in overdue):
            return  # the plan reports a restart, and without one this pause is not worth a line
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
        start_ns = time.monotonic_ns()
        deadline_s = time.monotonic() + STACK_DUMP_TIMEOUT_S
        stacks = {pid: watched.read_stack(deadline_s - time.monotonic()) for pid, watched in workers.items()}
        for watched in workers.values():
            watched.await_groups(start_ns, deadline_s + RECORDER_TIMEOUT_S)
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
            is_report_only=self._context.policy.only_reports or None,
        )

        max_bytes = max(MIN_REPORT_BYTES, min(MAX_REPORT_BYTES, MAX_ALARM_BYTES // self._nodes))
        self.report = _truncate_report(full_report, max_bytes)
        self._reported_ms = at_ms
        self._context.wake()


def _repetition(watched: WatchedWorker) -> int:
    """Number the alarms of an overdue worker. Early ones are negative, and come each time that the stall doubles."""
    if watched.is_early:
        return -(watched.quiet.quiet_ms // max(1, watched.timeout_ms)).bit_length()
    return watched.quiet.quiet_ms // max(1, watched.ordinary_timeout_ms)


def _truncate_report(hang_report: HangReport, max_bytes: int = MAX_REPORT_BYTES) -> HangReport:
    """Remove detail from a hang report until it fits into ``max_bytes``, as far as possible.

    The oldest operations and outermost frames go first, then the process groups' rank lists, the groups, and the
    stacks. Rank lists become ranges, so only a group with irregular ranks grows with the size of the run.
    """
    hang_report = replace(hang_report, workers=tuple(map(_with_rank_ranges, hang_report.workers)))
    for limits in _TRUNCATION_LEVELS:
        workers = tuple(_truncate_observation(worker, limits) for worker in hang_report.workers)
        truncated = replace(hang_report, workers=workers)
        if len(encode(truncated)) <= max_bytes:
            break
    return truncated


def _with_rank_ranges(worker: WorkerObservation) -> WorkerObservation:
    """Replace each rank list of a worker's process groups by ranges, if these are shorter."""
    groups = []
    for group in worker.groups:
        ranges = to_rank_ranges(group.ranks)
        is_shorter = len(group.ranks) > _RANKS_PER_RANGE * len(ranges)
        groups.append(replace(group, ranks=(), rank_ranges=ranges) if is_shorter else group)
    return replace(worker, groups=tuple(groups))


def _truncate_observation(worker: WorkerObservation, limits: _ReportLimits) -> WorkerObservation:
    groups = []
    if limits.keeps_groups:
        for group in worker.groups:
            shortened = replace(group, recent=group.recent[-limits.recent_ops :])
            groups.append(shortened if limits.keeps_ranks else replace(shortened, ranks=(), rank_ranges=()))
    stack = []
    if limits.stack_lines:
        stack = [line[:300] for line in truncate_stack(worker.stack, limits.stack_lines)]
    return replace(worker, groups=tuple(groups), stack=tuple(stack))
