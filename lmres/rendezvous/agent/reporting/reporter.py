"""Produce an agent's events and log lines.

The control thread calls the reporter after each control cycle, and the worker monitor's thread for each message. The
reporter makes no decisions. It delegates recoveries to ``recoveries.py``, and protection to ``protection.py``.

The log tells the user whether the run is protected, what happened, and what to do. A healthy start and a recovery each
log a few lines, regardless of the number of workers. Everything else is logged at ``debug`` level, and only those lines
use internal terms such as vault, slot, generation and plan.
"""

import logging
import threading
from collections.abc import Mapping
from typing import Any

from msgspec.structs import asdict

from lmres.gemini import vault_events
from lmres.gemini.files.damage import Damage, describe_skipped_steps
from lmres.link import messages
from lmres.rendezvous.agent.context import AgentContext, now_ms, rank_log_extra
from lmres.rendezvous.agent.reporting import withheld_reactions
from lmres.rendezvous.agent.reporting.protection import ProtectionReporter, ResumeWarningReporter
from lmres.rendezvous.agent.reporting.recoveries import RecoveryReporter
from lmres.rendezvous.agent.reporting.updates import UpdateReporter
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleOutcome
from lmres.rendezvous.protocol.events import PendingEvent
from lmres.rendezvous.protocol.plan import Plan, format_incident, sanitize_text
from lmres.rendezvous.protocol.planner.preemption import has_stopped_itself, slow_write_warning, was_stopped
from lmres.rendezvous.protocol.planner.spares import spare_count
from lmres.rendezvous.protocol.quorum_history import count_final_steps
from lmres.rendezvous.protocol.records import Member, RehearsalDeclined, RollbackDeclined, VaultSummary
from lmres.rendezvous.protocol.view import StoredRecord
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.scout.failures import failure_traits
from lmres.system.formatting import format_ranks

log = logging.getLogger("lmres")

LONG_WAIT_MS = 30_000
"""Delay before a joining agent logs what it is waiting for. A new reason is logged once the total wait has doubled."""
LINK_FAILED_WARNING = (
    "state cannot use a network of this host, and takes another (check its firewall, or set checkpoint.copy_network):"
    " %s"
)
CHECKPOINT_MISSED_WARNING = (
    "skipped the checkpoint of step %d that checkpoint.durable.keep_every asks for: not all ranks could take a snapshot"
    " of that step"
)
SNAPSHOT_OVERDUE_WARNING = (
    "a failure would lose more steps than intended: rank %d ran %d steps (%.1f s) without a snapshot, because copies to"
    " other nodes are slow or memory is short"
)
RESERVE_MESSAGE = (
    "this node is now excluded from training until it is needed and there is no standby, or until 'lmres readmit %s':"
    " %s"
)
QUARANTINED_MESSAGE = "this node is now excluded from training until it is readmitted with 'lmres readmit %s': %s"
_ESTIMATE_METHODS = {
    "sum": "a missing replica counts as the mean of the live ones",
    "gather": "the entry of a missing replica is a copy of a live one's",
}
_FAILED_CHECK_PREFIXES = ("the replay failed", "its state cannot be digested")
_NO_STANDBY_FOR_EVALUATION = (
    "this collective needs all replicas and the run has no standby, so a lost node blocks it (see"
    " quorum.on_missing: estimate)"
)
_NO_RANK = -1
_LOG_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING}


class AgentReporter:
    """Converts control cycle outcomes, worker messages and vault events into events and log lines."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._agent = context.agent
        self._first_rank = 0
        self._events = context.events
        self.recoveries = RecoveryReporter(context)
        self._resume_warnings = ResumeWarningReporter(context)
        self._protection = ProtectionReporter(context, self._resume_warnings)
        self._skipped_files = SkippedFileLogger()
        self._updates = UpdateReporter(context)
        self._plan_generation = 0
        self._last_status_line = ""
        self._last_wait_line = ""
        self._start_ms = now_ms()
        self._log_wait_after_ms = LONG_WAIT_MS
        self._has_seen_plan = False
        self._logged_faults: dict[tuple[int | None, str], tuple[int, str]] = {}
        """The generation and detail of the last logged fault, by replica group and failure class."""
        self._status = ""
        self._started_generation = 0
        self._warm_generation = 0
        self._seen_keys: set[object] = set()

    @property
    def reports(self) -> tuple[object, ...]:
        """The records to publish about recoveries, protection and resume warnings."""
        records = (self.recoveries.stepped, self._protection.record, self._resume_warnings.record)
        return (*self.recoveries.records, *filter(None, records))

    def on_cycle(
        self, outcome: CycleOutcome, worker_group: WorkerGroup, summary: VaultSummary | None, *, warm_workers: int
    ) -> None:
        """Emit the events and log lines for everything that changed in a control cycle.

        Args:
            outcome: The outcome of the cycle.
            worker_group: The local workers.
            summary: The latest status of the vault, if any.
            warm_workers: The number of workers that the fork server can start now.
        """
        self._events.set_clock_offset(self._agent.me.clock_offset_ms)
        self._report_declined()
        if summary is not None:
            self._log_vault_warnings(summary)
            self._log_link(summary)
            if summary.interval_choice is not None and summary.interval_choice.step_s:
                self.recoveries.step_s = summary.interval_choice.step_s
        if self._context.is_quorum_mode:
            self._update_replica_fields(outcome)
        for pending in outcome.events:
            self._report_event(pending)
        self._has_seen_plan |= any(pending.event == "plan_committed" for pending in outcome.events)
        self._updates.on_cycle()
        self._report_status(outcome)

        plan = outcome.plan
        if plan is not None and outcome.slot is not None:
            self._report_started(plan, outcome.slot, worker_group)
        self.recoveries.check(worker_group)
        if plan is not None and plan.action != "stop" and self._plan_generation < plan.generation:
            self._plan_generation = plan.generation
            self.recoveries.on_plan(plan)
            self.recoveries.check(worker_group)
            self._protection.on_plan(plan, summary)
            self._skipped_files.on_plan(plan)
        elif plan is not None and plan.action == "stop":
            self._skipped_files.on_plan(plan)
        self._protection.check(worker_group, summary, now_ms())

        if outcome.end is not None and outcome.end.run_over and self.is_first_time("end"):
            self._report_run_finished(outcome.end)
        if (
            plan is not None
            and self._warm_generation != plan.generation
            and warm_workers >= self._context.local_world_size
        ):
            started = worker_group.generation == plan.generation and worker_group.started_ms is not None
            if started or outcome.status == "standby":  # Otherwise the pending start is about to use the warm workers.
                self._warm_generation = plan.generation
                self._events.emit("warm_workers_ready", plan.generation, workers=warm_workers)

    def _update_replica_fields(self, outcome: CycleOutcome) -> None:
        config = self._agent.view.config
        if config is None:
            return
        if outcome.slot is None:
            self._events.set_common_fields(run_token=config.token)
        else:
            self._events.set_common_fields(run_token=config.token, replica=outcome.group)
        if outcome.plan is None:
            self._first_rank = 0
        else:
            self._first_rank = self._context.first_rank(outcome.plan)

    def is_first_time(self, key: object) -> bool:
        """Mark ``key`` as seen, and return whether it was new."""
        is_known = key in self._seen_keys
        self._seen_keys.add(key)
        return not is_known

    def _report_declined(self) -> None:
        """Report each rehearsal or rollback that was declined after this agent registered, once."""
        view = self._agent.view
        declined: list[tuple[StoredRecord, RehearsalDeclined | RollbackDeclined]] = [
            *view.scan(RehearsalDeclined),
            *view.scan(RollbackDeclined),
        ]
        for stored, record in declined:
            if self.is_first_time(record) and stored.revision > view.revision_of(Member, self._agent.me.node_id):
                if isinstance(record, RehearsalDeclined):
                    event = "rehearsal_declined"
                else:
                    event = "rollback_declined"
                request = event.removesuffix("_declined")
                log.warning("%s declined, training continues: %s", request, sanitize_text(record.reason))
                self._events.emit(event, view.generation, reason=record.reason)

    def _report_event(self, pending: PendingEvent) -> None:
        fields = dict(pending.fields)
        generation = int(fields.pop("generation", self._agent.generation))
        policy = self._context.policy
        wants_replacement = fields.pop("wants_replacement", None)
        if pending.is_report_only and policy.only_reports:
            fields["reaction"] = "report"
            fields["would_have"] = withheld_reactions.describe(
                policy, fields["failure_class"], fields.get("trouble"), wants_replacement=wants_replacement
            )
            fields["detail"] += f". Without detection.action: report, lmres would have {fields['would_have']}"
        self._events.emit(pending.event, generation, **fields)
        if pending.event == "fault_detected":
            for suspect in (*fields["suspects"], {"node_id": ""}):
                self.recoveries.record_fault(
                    generation, suspect["node_id"], fields["failure_class"], fields.get("replica")
                )
            self._log_fault(generation, fields, is_report_only=pending.is_report_only)
        elif pending.event == "agent_refused":
            log.warning("node %s on host %s cannot join: %s", fields["refused"], fields["host"], fields["reason"])
        elif pending.event == "growth_declined":
            log.warning("cannot add nodes to the worker group now, training continues: %s", fields["reason"])
        elif pending.event == "plan_committed":
            self._log_plan(generation, fields)

    def _log_fault(self, generation: int, fields: Mapping[str, Any], *, is_report_only: bool) -> None:
        """Log a fault, as a warning if it is the first primary fault of its class in the generation.

        Follow-up faults are logged at ``debug`` level. The plan's log line names the cause in any case.
        """
        replica = fields.get("replica")
        failure_class = fields["failure_class"]
        is_primary = all(evidence.get("weight", "primary") == "primary" for evidence in fields["evidence"])
        last_generation, _ = self._logged_faults.get((replica, failure_class), (None, ""))
        is_first = last_generation is None or generation > last_generation
        # Always warn about faults that leave the workers running, because a plan might never follow them.
        should_warn = (is_primary and is_first) or failure_traits(failure_class).worker_state == "running"
        should_warn |= is_report_only
        if failure_class == "bad_numbers":  # Every node reports the same numerical fault.
            should_warn = self.is_first_time((generation, fields["evidence"][0]["step"], is_report_only))
        level = logging.DEBUG
        if should_warn:
            self._logged_faults[replica, failure_class] = generation, fields["detail"]
            level = logging.WARNING

        scope = "the run" if replica is None else f"replica {replica}"
        if failure_class == "drain":  # Also the class of a node that was told to terminate, such as a deleted pod.
            log.log(level, "a node has left %s: %s", scope, fields["detail"])
            return
        label = "observed" if is_report_only else "fault"
        log.log(level, "%s in %s (%s): %s", label, scope, failure_class, fields["detail"])

    def _log_plan(self, generation: int, fields: Mapping[str, Any]) -> None:
        """Log a committed plan's action and reason, omitting a cause that has already been logged."""
        view = self._agent.view
        reason = fields["reason"]
        plan = view.get(Plan, generation)
        cause = plan.cause if plan is not None else None
        if cause is not None and (fields["from_generation"], cause.headline()) in self._logged_faults.values():
            reason = reason.replace(f"{cause.headline()}; ", "", 1).replace(f" ({cause.detail})", "")

        is_past = not self._has_seen_plan and generation < view.generation  # Committed before this agent joined.
        is_routine = is_past or (generation == 1 and not fields["recovery_step"])
        level = logging.DEBUG if is_routine else logging.INFO
        log.debug("plan %s is committed", fields["plan_id"])
        log.log(level, "%s: %s: %s", format_incident(generation), fields["action"], reason)

    def _report_status(self, outcome: CycleOutcome) -> None:
        # Before the first plan, any waiting node may still become active.
        status = outcome.status if self._agent.view.generation > 0 else "joining"
        if status != self._status:
            self._status = status
            if status in ("quarantined", "standby"):
                self._report_parked(status)

        line = f"{status}: {outcome.waiting_for}"
        waited_ms = now_ms() - self._start_ms
        is_slow_start = status == "joining" and waited_ms > self._log_wait_after_ms
        reports_wait = is_slow_start and line != self._last_wait_line and not outcome.alert
        if reports_wait:
            self._last_wait_line = line
            self._log_wait_after_ms = 2 * waited_ms

        if (reports_wait or line != self._last_status_line) and outcome.status != "ended":
            self._last_status_line = line
            if outcome.alert:
                log.warning("%s", line)
            elif reports_wait:
                log.info("%s", line)
            else:
                log.debug("%s", line)

    def _report_parked(self, status: str) -> None:
        """Report that this node has become a standby or was excluded from training."""
        view = self._agent.view
        me = self._agent.me
        quarantine_reason = view.quarantine_reason(me.node_id)
        self._events.emit("agent_parked", view.generation, address=me.address, reason=quarantine_reason or status)
        if quarantine_reason is None:
            log.info("this node is now a standby")
        elif me.node_id in view.reserve_ids():
            log.info(RESERVE_MESSAGE, me.node_id, quarantine_reason)
        else:
            log.info(QUARANTINED_MESSAGE, me.node_id, quarantine_reason)

    def _report_started(self, plan: Plan, slot: int, worker_group: WorkerGroup) -> None:
        if worker_group.started_ms is None or worker_group.generation != plan.generation:
            return
        if plan.generation <= self._started_generation:
            return

        self._started_generation = plan.generation
        local_world_size = self._context.local_world_size
        workers = sorted(worker_group.current, key=lambda worker: worker.identity.local_rank)
        self._events.emit(
            "generation_started",
            plan.generation,
            slot=plan.first_slot + slot,
            world_size=self._context.world_nodes(plan) * local_world_size,
            ranks=[self._first_rank + slot * local_world_size + worker.identity.local_rank for worker in workers],
            pids=[worker.training_pid for worker in workers],
            resume_step=plan.recovery_step,
        )

    def _report_run_finished(self, agent_exit: AgentExit) -> None:
        self.recoveries.finish_attempt()
        outcome = "succeeded" if agent_exit.exit_code == 0 else "failed"
        view = self._agent.view
        stopped = was_stopped(agent_exit.exit_code)
        fields: dict[str, object] = {"outcome": outcome, "reason": agent_exit.reason, "stopped": stopped}
        if counts := count_final_steps(view):
            fields["steps_by_replicas"] = {str(live): steps for live, steps in counts.steps_by_replicas.items()}
            fields["untrained_share"] = counts.untrained_share
        self._events.emit("run_finished", view.generation, **fields)
        has_details = self._context.is_quorum_mode or self._context.policy.checkpoint.durable.directory is not None
        has_details = has_details or has_stopped_itself(view)
        if agent_exit.exit_code == 0 and has_details:  # The reason names missing replicas and the persisted step.
            log.info("the run has succeeded: %s", agent_exit.reason)

    def on_worker_message(self, worker: WorkerProcess, message: messages.LinkMessage) -> None:
        """Emit the events and log lines for a worker's message. Runs in the worker monitor's thread."""
        generation = worker.identity.generation
        rank = worker.identity.rank
        emit = self._events.emit
        for reporter in (self.recoveries, self._protection, self._resume_warnings):
            reporter.on_worker_message(generation, rank, message)

        # Workers of older generations lose their vault while they are stopped, which is not worth reporting.
        is_current = generation == self._agent.generation
        extra = rank_log_extra(generation, rank)
        match message:
            case messages.Attached():
                parts = ["first_cause", "progress"]
                emit("protection_armed", generation, adapter="python", parts=parts, reason="attached", rank=rank)
            case messages.SnapshotTaken():
                emit("checkpoint_captured", generation, **asdict(message), rank=rank)
            case messages.StateRestored():
                emit("checkpoint_restored", generation, **asdict(message), rank=rank)
            case messages.ProtectionStatus(armed=True, adapter=adapter, reason=reason):
                emit("protection_armed", generation, adapter=adapter, parts=[*message.parts], reason=reason, rank=rank)
            case messages.ProtectionStatus(adapter="detection", reason=reason) if is_current:
                emit(
                    "protection_off", generation, adapter="detection", parts=[*message.parts], reason=reason, rank=rank
                )
                if self.is_first_time(reason):
                    log.info("%s", reason, extra=extra)
            case messages.ProtectionStatus(adapter=adapter, reason=reason) if is_current:
                emit("protection_off", generation, adapter=adapter, parts=[*message.parts], reason=reason, rank=rank)
                # Warn only about a failed check. Missing coverage is inherent to the program; see 'lmres status'.
                if reason.startswith(_FAILED_CHECK_PREFIXES):
                    level = logging.WARNING
                else:
                    level = logging.DEBUG
                log.log(level, "rank %s is not checked for silent corruption: %s", rank, reason, extra=extra)
            case messages.ProtectionLost(adapter=adapter, reason=reason) if is_current:
                emit("protection_off", generation, adapter=adapter, parts=["checkpoint"], reason=reason, rank=rank)
                log.warning("rank %s: its training state is not protected: %s", rank, reason, extra=extra)
            case messages.FirstStep():
                emit("training_resumed", generation, rank=rank, step=message.step)
                self._skipped_files.on_first_step()
            case messages.CollectiveEstimated() if self.is_first_time(("estimate", message.source, message.result)):
                emit("collective_estimated", generation, **asdict(message), rank=rank)
                log.warning("%s", sanitize_text(self._describe_estimate(message)))
            case messages.NeedsAllReplicas() if self.is_first_time("needs all replicas"):
                if not spare_count(self._agent.view):
                    log.warning("%s: %s", sanitize_text(message.source), _NO_STANDBY_FOR_EVALUATION)
            case messages.LogLine():
                level = _LOG_LEVELS.get(message.level, logging.ERROR)
                log.log(level, "rank %d: %s", rank, sanitize_text(message.text), extra=extra)

    def _describe_estimate(self, estimate: messages.CollectiveEstimated) -> str:
        when = f"after step {estimate.step}" if estimate.step else "before the first step"
        if estimate.follows_evaluation:
            when = f"in the evaluation {when}"
        method = _ESTIMATE_METHODS.get(estimate.result, "it covers only the live replicas")
        text = (
            f"{estimate.source}: this {estimate.result} is an estimate from {estimate.live} of {estimate.replicas}"
            f" replicas {when}: {method}"
        )
        if self.is_first_time("estimates"):
            text += ". Each source line is logged only once"
            if self._context.policy.quorum.on_missing == "estimate":
                text += ". With quorum.on_missing: wait, an evaluation waits for all replicas"
        return text

    def _log_vault_warnings(self, summary: VaultSummary) -> None:
        """Log each kind of vault warning once. ``lmres status`` shows the warning for as long as it applies."""
        write_warning = slow_write_warning(summary.write_s, self._context.policy.recovery.leave_within_s)
        for name, warning in (("detour", summary.detour), ("slow_write", write_warning)):
            if warning and self.is_first_time(name):
                log.warning("%s", warning)

    def _log_link(self, summary: VaultSummary) -> None:
        """Log the link over which snapshots arrive, once for each interface and use."""
        link = summary.link
        if link is not None and summary.state_bytes and self.is_first_time(("link", link.interface, link.is_spared)):
            log.info("%s", sanitize_text(link.describe(summary.state_bytes)))

    def on_vault_event(self, event: vault_events.VaultEvent) -> None:
        """Emit the events and log lines for a vault event. Runs in the vault client's thread."""
        generation = self._agent.generation
        emit = self._events.emit
        self._protection.on_vault_event(event)
        self._skipped_files.on_vault_event(event)
        match event:
            case vault_events.OperationFailed(rank=int(rank)):
                self._report_vault_failure(event.reason, generation, rank)
            case vault_events.OperationFailed() | vault_events.VaultUnavailable() | vault_events.NoMemoryForState():
                self._report_vault_failure(event.reason, generation, _NO_RANK)
            case vault_events.ProtectionResumed() | vault_events.CheckpointsResumed():
                log.info("protection: %s", event.reason)
                emit("protection_armed", generation, adapter="vault", parts=["checkpoint"], reason=event.reason)
            case vault_events.PruningFailed():  # The state is still protected.
                log.warning("checkpoints: %s", event.reason)
            case vault_events.CopyNetworkFailed() if self._context.policy.checkpoint.copy_network is None:
                if self.is_first_time("link_failed"):
                    log.warning(LINK_FAILED_WARNING, sanitize_text(event.reason))
            case vault_events.CopyCountChanged():
                reason = f": {event.reason}" if event.reason else ""
                log.debug("vault: the state has %s of %s copies%s", event.held, event.wanted, reason)
            case vault_events.SnapshotCertified():
                emit("checkpoint_verified", generation, step=event.step, origin=event.origin, checks=event.checks)
            case vault_events.SaveFinished():
                emit("checkpoint_saved", generation, step=event.step, origin=event.origin, problem=event.problem)
            case vault_events.CheckpointMissed():
                log.warning(CHECKPOINT_MISSED_WARNING, event.step)
            case vault_events.SnapshotOverdue() if self.is_first_time("overdue"):
                log.warning(SNAPSHOT_OVERDUE_WARNING, event.rank, event.steps, event.work_s)
            case vault_events.CheckCoverageChanged():
                self._report_check_coverage(event, generation)
            case vault_events.NoMemoryForAnchors():
                reason = f"no memory for older snapshots, such as the last one checked for corruption: {event.reason}"
                log.warning("%s", reason)
                emit("protection_off", generation, adapter="vault", parts=["anchor"], reason=reason)

    def _report_vault_failure(self, reason: str, generation: int, rank: int) -> None:
        level = logging.DEBUG if self._skipped_files.explains(reason) else logging.WARNING
        log.log(level, "protection: %s", reason, extra=rank_log_extra(generation, rank))
        self._events.emit("protection_off", generation, adapter="vault", parts=["checkpoint"], reason=reason)

    def _report_check_coverage(self, event: vault_events.CheckCoverageChanged, generation: int) -> None:
        """Report which ranks have a replica against which their state or replay results are compared."""
        if event.check == "state":
            subject = "the state is"
        else:
            subject = "replayed parts of the model are"
        compared = [self._first_rank + rank for rank in event.ranks]
        uncompared = [self._first_rank + rank for rank in event.alone]
        if compared:
            reason = f"{subject} compared between {format_ranks(compared)}"
            self._events.emit("protection_armed", generation, adapter="vault", parts=["corruption"], reason=reason)
        if uncompared:
            explanation = event.reason or "no other rank holds the same data"
            reason = f"{subject} not compared on {format_ranks(uncompared)}: {explanation}"
            log.debug("vault: %s", reason)
            self._events.emit("protection_off", generation, adapter="vault", parts=["corruption"], reason=reason)


class SkippedFileLogger:
    """Logs unusable checkpoint files, once it is known which step is restored instead. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listing_damage: list[Damage] = []  # Found by the latest directory listing.
        self._restore_damage: list[Damage] = []  # Found by restores since the last log message.
        self._logged: set[Damage] = set()
        self._restored_step = 0

    def on_vault_event(self, event: vault_events.VaultEvent) -> None:
        with self._lock:
            match event:
                case vault_events.CheckpointsListed():
                    self._listing_damage = event.damage
                case vault_events.CheckpointDamaged():
                    self._restore_damage.append(Damage(**asdict(event)))

    def explains(self, problem: str) -> bool:
        """Return whether a vault's error message concerns a damaged file that this class will log."""
        with self._lock:
            return any(damage.file in problem for damage in self._restore_damage)

    def on_plan(self, plan: Plan) -> None:
        """Log the damaged files that the plan skips.

        A ``stop`` plan ignores the directory listing, because files are still being written while a run ends.
        """
        with self._lock:
            if plan.action == "stop":
                self._restored_step = 0
                self._log_skipped([])
            else:
                self._restored_step = plan.recovery_step
                self._log_skipped(self._listing_damage)

    def on_first_step(self) -> None:
        """Log the damaged files that the restore has replaced with other copies."""
        with self._lock:
            self._log_skipped([])

    def _log_skipped(self, listed: list[Damage]) -> None:
        damaged_files = [*self._restore_damage, *listed]
        self._restore_damage = []
        unreported = (damage for damage in damaged_files if damage not in self._logged)
        for line in describe_skipped_steps(unreported, self._restored_step):
            log.warning("%s", sanitize_text(line))
        self._logged.update(
            damage for damage in damaged_files if damage.kind != "missing" or damage.step > self._restored_step
        )
