"""Report how this node's training state is protected, and when protection is lost or regained.

``protocol/protection_monitor.py`` decides whether the state is protected. Each loss produces one event and one log
line. A loss that a worker or the vault has already reported is only recorded for ``lmres status``. Calls come from the
control thread, the worker monitor's thread and the vault client's thread.
"""

import logging
import threading
from typing import Literal

from lmres.gemini import vault_events
from lmres.gemini.protocol.interval import IntervalConfig
from lmres.link.messages import CannotSeek, FirstStep, LinkMessage, NotFinite, ProtectionLost, SnapshotTaken
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.agent.monitors.hang_monitor import TORCH_IMPORT_TIMEOUT_MS
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.levels import MAX_REASON_CHARS
from lmres.rendezvous.protocol.plan import Plan, sanitize_text
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.protection_monitor import ProtectionChange, ProtectionMonitor
from lmres.rendezvous.protocol.records import Epoch, Ready, ResumeWarning, Unprotected, VaultSummary
from lmres.system.advice import option_names
from lmres.system.formatting import format_ranks, pluralize

log = logging.getLogger("lmres")

ATTACH_TIMEOUT_MS = 10_000
"""Time for a worker to attach to the agent. Attaching happens at interpreter startup, before the program's imports."""
DISABLED_REASON = (
    "the workers run without protection until their next restart, because lmres may have caused the failures"
)
NONFINITE_REASON = (
    "parameters became NaN or infinite at or before step {step} (first seen on rank {rank}{finite}). Training"
    " continues, but only the last finite state is kept: fix the cause, then {rollback}restart the job"
)
_ROLLBACK_ADVICE = (
    "roll back with lmres rollback STEP (lmres checkpoints list shows the steps; --from-disk applies your edits), or "
)
TEMPORARILY_NONFINITE_REASON = (
    "no snapshot is taken while the model has NaN or infinite values (since step {step}). The last finite state is"
    " kept, and is restored after a failure"
)
NOT_ATTACHED_REASON = (
    "lmres is not active in {}, so no steps are tracked and no snapshots are taken. The training program must import"
    " torch in a Python that has lmres installed, and is not started with -I, -E or -S"
)
MAX_LOGGED_WARNINGS = 10
"""Maximum number of distinct resume warnings to log, so that a constantly changing message cannot flood the log."""
_AFTER_FAILURE = {
    "any": "after a failure the run resumes, but not exactly (level state): {}",
    "exact": "after a failure the run stops, because recovery.accept is exact and an exact resume is not possible: {}",
    "equivalent": (
        "snapshots are incomplete, so a failure restarts from the program's own checkpoint or ends the run with its"
        " state in files (recovery.accept: any would use them): {}"
    ),
}
"""What a failure would lead to if a snapshot lacks state, by ``recovery.accept``."""
_AFTER_REPLICA_FAILURE = (
    "snapshots are incomplete, so a replica that fails stays out of the training (recovery.accept: any would use them):"
    " {}"
)
_NO_RESTARTS_REASON = (
    "a crash of a worker would end the run: this node has no restarts left (--max-restarts), and there is no standby"
)


class ProtectionReporter:
    """Tracks whether this node's training state is protected in the current generation, and reports changes.

    The run is *protected* while a failure would be recovered. Besides a safe snapshot, that needs the absence of any
    *obstacle*: a snapshot that a resume would refuse, or a node that may not restart its workers.

    Args:
        context: The agent.
        resume_warnings: Has this node's warning before the store does.
    """

    def __init__(self, context: AgentContext, resume_warnings: "ResumeWarningReporter") -> None:
        self._context = context
        self._resume_warnings = resume_warnings
        self._obstacle = ""
        self._obstacle_step = 0  # The last step at which there was an obstacle.
        self._is_enabled = Checkpointing.from_policy(context.policy if context.attaches_to_workers else None).enabled
        self._lock = threading.Lock()
        self._plan: Plan | None = None
        self._monitor: ProtectionMonitor | None = None
        self._has_stepped = False
        self._captured_steps: dict[int, int] = {}  # The newest captured step, by rank.
        self._no_vault_reason = ""
        self._summary_logger = ProtectionSummaryLogger(context.policy)
        self._last_summary: VaultSummary | None = None
        self.record: Unprotected | None = None
        """The report to publish, or None if protection has never been lost in this generation."""

    def on_plan(self, plan: Plan, summary: VaultSummary | None) -> None:
        """Reset the tracking for the plan's generation."""
        if not self._is_enabled:
            return
        configured_interval = self._context.policy.checkpoint.interval_steps
        if isinstance(configured_interval, int):
            interval = configured_interval
        else:
            interval = IntervalConfig(is_quorum_mode=self._context.is_quorum_mode).first_interval
        with self._lock:
            self._plan = plan
            self._has_stepped = False
            self.record = None
            self._captured_steps = {}
            self._obstacle_step = 0
            self._last_summary = summary
            self._monitor = ProtectionMonitor(
                restored_step=plan.recovery_step, interval_steps=interval, summary=summary
            )
            if plan.fallback.hands_off and not plan.fallback.stays_unprotected:  # Reported when the workers start.
                self._monitor.mark_unprotected(plan.fallback.hands_off_text)

    def on_worker_message(self, generation: int, rank: int, message: LinkMessage) -> None:
        with self._lock:
            monitor = self._monitor
            if monitor is None or self._plan is None or self._plan.generation != generation:
                return
            match message:
                case FirstStep():
                    self._has_stepped = True
                    monitor.record_first_step(rank)
                case SnapshotTaken(step=step):
                    monitor.record_capture(rank, step)
                    self._captured_steps[rank] = step
                case NotFinite(step=step, may_recover=True):
                    self._report(
                        monitor.mark_unprotected(TEMPORARILY_NONFINITE_REASON.format(step=step), step), prefix=""
                    )
                case NotFinite(step=step):
                    last_finite_step = self._captured_steps.get(rank, self._plan.recovery_step)
                    finite_clause = ""
                    if 0 < last_finite_step < step:
                        finite_clause = f", where step {last_finite_step} was finite"
                    rollback = "" if self._context.is_quorum_mode else _ROLLBACK_ADVICE
                    reason = NONFINITE_REASON.format(step=step, rank=rank, finite=finite_clause, rollback=rollback)
                    self._report(monitor.mark_unprotected(reason, step), prefix="")
                case ProtectionLost():
                    monitor.mark_unprotected(f"rank {rank}: {message.reason}")
            self._publish()

    def on_vault_event(self, event: vault_events.VaultEvent) -> None:
        with self._lock:
            monitor = self._monitor
            match event:  # Tracked outside the monitor, because a vault outlives generations.
                case vault_events.VaultUnavailable():
                    self._no_vault_reason = event.reason
                case vault_events.ProtectionResumed():
                    self._no_vault_reason = ""
            if monitor is None:
                return
            match event:
                case vault_events.VaultUnavailable() | vault_events.NoMemoryForState():
                    monitor.mark_unprotected(event.reason)
                case vault_events.ProtectionResumed():
                    monitor.mark_protected()
                case vault_events.OperationFailed():
                    monitor.record_problem(event.reason)
            self._publish()

    def check(self, worker_group: WorkerGroup, summary: VaultSummary | None, now_ms: int) -> None:
        """Reevaluate the protection from the workers' progress and the vault's status, after each control cycle."""
        with self._lock:
            plan = self._plan
            monitor = self._monitor
            started_ms = worker_group.started_ms
            if plan is None or monitor is None or started_ms is None or worker_group.generation != plan.generation:
                return
            if worker_group.stopping or worker_group.has_failure:
                return

            if plan.fallback.stays_unprotected and not plan.recovery_step:  # Already reported when the workers started.
                monitor.mark_unprotected(DISABLED_REASON)
            elif untracked := self._untracked_ranks(worker_group, now_ms - started_ms):
                self._report(monitor.mark_unprotected(NOT_ATTACHED_REASON.format(format_ranks(untracked))))
            elif self._no_vault_reason and summary is None:
                monitor.mark_unprotected(self._no_vault_reason)

            local_node_id = self._context.me.node_id
            records = self._context.agent.view.by_node(Unprotected, plan.generation)
            peer_unprotected = any(record.reason for node_id, record in records.items() if node_id != local_node_id)
            local_ranks = [worker.identity.rank for worker in worker_group.current]
            expects_snapshots = self._has_stepped and self._context.agent.view.open_trial() is None
            step = worker_group.step if expects_snapshots else None
            self._report(monitor.check(now_ms, step, summary, local_ranks, peer_unprotected=peer_unprotected))
            if notice := monitor.pop_notice():
                log.info("%s", notice)
            self._publish()

            if step is None or self._has_obstacle(plan, step):
                return
            if summary is None or summary is self._last_summary or monitor.reason:
                return
            if any(worker.has_left_loop or worker.reported.has_exited for worker in worker_group.current):
                return  # The last snapshot of a short training becomes safe after the program has printed its result.
            safe_step = summary.safe_step or 0
            if max(plan.recovery_step, self._obstacle_step) < safe_step <= step:  # The current workers have taken it.
                self._last_summary = summary
                self._report_safe_step(safe_step, summary)

    def _has_obstacle(self, plan: Plan, step: int) -> bool:
        """Return whether a failure would not be recovered in spite of the snapshots, and report it if that is new."""
        record = self._resume_warnings.record
        own_warning = record.warning if record and record.is_blocking and record.generation == plan.generation else ""
        obstacle = own_warning or self._obstacle_elsewhere(plan)
        if not obstacle:
            return False

        self._obstacle_step = step
        if not self._obstacle:
            self._obstacle = obstacle
            self._emit("protection_off", obstacle, step)
            if self._summary_logger.withdraw():
                cause = "its snapshots lack state" if own_warning else obstacle  # The warning has its own line.
                log.warning("the run is no longer protected: %s", cause)
            elif not own_warning:
                log.warning("%s", obstacle)
        return True

    def _obstacle_elsewhere(self, plan: Plan) -> str:
        """Return the obstacle that does not come from this node's workers, or an empty string."""
        view = self._context.agent.view
        node_id = self._context.me.node_id
        for other, record in sorted(view.by_node(ResumeWarning, plan.generation).items()):
            if other != node_id and record.is_blocking:
                return f"on {other}, {record.warning}"

        ready = view.get(Ready, plan.generation, node_id)
        needs_restart = not (self._context.is_quorum_mode or self._context.agent.settings.config.is_large)
        if needs_restart and ready is not None and ready.restarts_left == 0 and not healthy_standbys(view):
            return _NO_RESTARTS_REASON
        return ""

    def _report_safe_step(self, step: int, summary: VaultSummary) -> None:
        if self._obstacle:
            self._obstacle = ""
            self._emit("protection_armed", f"the state of step {step} can be restored", step)
        view = self._context.agent.view
        replicas = 1
        if self._context.is_quorum_mode:
            epoch = view.get(Epoch)
            if epoch is not None:
                replicas = len(epoch.slots)
        standbys = None
        if not self._context.agent.settings.config.is_large:
            standbys = len(healthy_standbys(view))
        self._summary_logger.on_safe_step(step, summary, standbys=standbys, replicas=replicas)

    def _untracked_ranks(self, worker_group: WorkerGroup, age_ms: int) -> list[int]:
        """Return the ranks whose steps cannot be tracked, because they have not attached or imported torch in time."""
        has_finished = worker_group.succeeded_generation == worker_group.generation
        needs_torch = self._context.policy.detection.enabled and (has_finished or age_ms > TORCH_IMPORT_TIMEOUT_MS)
        needs_attach = has_finished or age_ms > ATTACH_TIMEOUT_MS

        untracked_ranks = []
        for worker in worker_group.current:
            if (needs_attach and not worker.reported.attached) or (needs_torch and not worker.reported.has_torch):
                untracked_ranks.append(worker.identity.rank)
        return untracked_ranks

    def _report(
        self, change: ProtectionChange | None, *, prefix: str = "the training state is not protected: "
    ) -> None:
        if change is None or self._plan is None:
            return
        if not change.is_protected:
            self._emit("protection_off", change.reason, change.step)
            log.warning("%s%s", prefix, change.reason)
        elif not self._obstacle:
            self._emit("protection_armed", change.reason, change.step)
            log.info("the training state is protected again: %s", change.reason)

    def _emit(self, event: Literal["protection_armed", "protection_off"], reason: str, step: int) -> None:
        assert self._plan is not None
        generation = self._plan.generation
        self._context.events.emit(event, generation, adapter="agent", parts=["checkpoint"], reason=reason, step=step)

    def _publish(self) -> None:
        assert self._plan is not None and self._monitor is not None
        reason = sanitize_text(self._monitor.reason[:MAX_REASON_CHARS])
        published_reason = self.record.reason if self.record is not None else ""
        if reason != published_reason:
            self.record = Unprotected(generation=self._plan.generation, node_id=self._context.me.node_id, reason=reason)
            self._context.wake()


def warn_if_snapshots_disabled(policy: Policy | None) -> None:
    """Log a warning with a remedy if there is no policy, or if the policy disables snapshots."""
    if Checkpointing.from_policy(policy).enabled:
        return

    if policy is not None and policy.mode == "quorum":
        consequence = "if all replicas fail, the program starts from its own checkpoint"
    else:
        consequence = "after a failure, the program starts from its own checkpoint"

    if policy is None:
        remedy = f"{option_names().add_conf('policy=FILE')}; the line 'schema_version: 1' is a complete policy"
    else:
        remedy = "set checkpoint.enabled: true"
    log.warning("no training state is kept: %s. To keep it, %s", consequence, remedy)


class ProtectionSummaryLogger:
    """Logs a one-line summary of the run's protection, once this node's first snapshot is safe.

    The summary is repeated if the number of copies changes or the last standby is lost. The repetition waits for a
    later safe step, because copies and standbys also disappear while a run is failing or ending.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._logged_copies: int | None = None
        self._had_standby = False
        self._changed_at_step: int | None = None

    def withdraw(self) -> bool:
        """Log the summary again at the next safe step. Return whether the log says that the run is protected."""
        was_logged = self._logged_copies is not None
        self._logged_copies = None
        return was_logged

    def on_safe_step(self, step: int, summary: VaultSummary, *, standbys: int | None, replicas: int) -> None:
        """Log the summary at the first safe step, or after a lasting change in protection.

        Args:
            step: The newest safe step.
            summary: The local vault's status.
            standbys: The number of healthy standbys, or None if unknown.
            replicas: The number of replica groups in the quorum, or 1 in restart mode.
        """
        has_standby = bool(standbys)
        lost_last_standby = self._had_standby and not has_standby
        has_changed = summary.copies != self._logged_copies or lost_last_standby
        if has_changed and self._logged_copies is not None:
            if self._changed_at_step is None:
                self._changed_at_step = step
            if step == self._changed_at_step:
                return

        self._logged_copies = summary.copies
        self._had_standby = has_standby
        self._changed_at_step = None
        if not has_changed:
            return

        caveat = self._redundancy_caveat(summary, replicas)
        nodes = "this node" if summary.copies < 2 else f"{summary.copies} nodes"
        parts = [
            f"the run is protected{caveat}: step {step} is in memory on {nodes}",
            self._describe_checkpoints(),
        ]
        if standbys is not None:
            parts.append(f"standbys: {standbys or 'none'}")
        level = logging.WARNING if caveat else logging.INFO
        log.log(level, "%s", "; ".join(parts))

    def _redundancy_caveat(self, summary: VaultSummary, replicas: int) -> str:
        """Return the clause that warns about too few copies of the state, or an empty string."""
        lacks_copies = summary.copies < summary.copies_wanted
        if summary.copies < 2 and replicas < 2:
            copies = "one copy only"
        elif lacks_copies:
            copies = f"{summary.copies} of {summary.copies_wanted} copies"
        else:
            return ""

        if lacks_copies:
            hint = sanitize_text(summary.problem) or "see lmres status"
        elif self._policy.checkpoint.replicas > 1:
            hint = "add a node"
        else:
            hint = "set checkpoint.replicas: 2"
        return f", but with {copies} ({hint})"

    def _describe_checkpoints(self) -> str:
        durable = self._policy.checkpoint.durable
        if durable.directory is None:
            return f"no files (set {option_names().checkpoints})"

        intervals = []
        if durable.interval_steps:
            intervals.append(pluralize(durable.interval_steps, "step"))
        if durable.interval_s:
            intervals.append(f"{durable.interval_s:.10g} s")
        if not intervals:
            return f"files go to {durable.directory} when the job ends"
        return f"files go to {durable.directory} every {' or '.join(intervals)}"


class ResumeWarningReporter:
    """Warns in advance that the training loop or an object cannot be restored exactly.

    Each worker sends its reason at its first capture and whenever the reason changes. The node reports one of these
    reasons. The worker monitor's thread delivers the messages, and the control thread reads ``record``.
    """

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._generation = 0
        self._reasons: dict[int, str] = {}  # By rank, in order of arrival.
        self._logged: set[str] = set()
        self.record: ResumeWarning | None = None
        """The report to publish, if any."""

    def on_worker_message(self, generation: int, rank: int, message: LinkMessage) -> None:
        if not isinstance(message, CannotSeek) or generation < self._generation:
            return
        if generation > self._generation:
            self._generation = generation
            self._reasons = {}
            self.record = None

        self._reasons[rank] = sanitize_text(message.reason[:MAX_REASON_CHARS])
        reason = next(filter(None, self._reasons.values()), "")
        policy = self._context.policy
        accept = policy.recovery.accept
        template = _AFTER_REPLICA_FAILURE if policy.mode == "quorum" and accept != "any" else _AFTER_FAILURE[accept]
        warning = template.format(reason) if reason else ""

        published_warning = self.record.warning if self.record is not None else ""
        if warning != published_warning:
            self.record = ResumeWarning(
                generation=generation,
                node_id=self._context.me.node_id,
                warning=warning,
                is_blocking=bool(warning) and accept != "any",
            )
            self._context.wake()
        if warning and warning not in self._logged and len(self._logged) < MAX_LOGGED_WARNINGS:
            self._logged.add(warning)
            log.warning("%s", warning)
