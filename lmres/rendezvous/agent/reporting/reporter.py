"""Write an agent's events and log lines.

The control thread calls it after each round, the monitor of the workers with each of their reports. Nothing is decided
here. ``recoveries.py`` reports how each recovery went, and ``coverage.py`` when training goes on without protection.

The log says whether the run is protected, what happened, and what a person must do. A healthy start
has at most four lines, and a recovery five, however many workers there are. All else is at ``debug``.
"""

import logging
import threading
from collections.abc import Mapping
from typing import Any

from msgspec.structs import asdict

from lmres.gemini import vault_events
from lmres.gemini.files.damage import Damage, skipped
from lmres.link import messages
from lmres.rendezvous.agent.context import AgentContext, now_ms, of_rank
from lmres.rendezvous.agent.reporting.coverage import Coverage, UnsoughtReporter
from lmres.rendezvous.agent.reporting.recoveries import Recoveries
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.plan import Plan, plain_text
from lmres.rendezvous.protocol.planner.preemption import slow_write, was_stopped
from lmres.rendezvous.protocol.records import Declined, Member, RollbackDeclined, VaultSummary
from lmres.rendezvous.protocol.rounds import End, EventNote, Outcome
from lmres.rendezvous.protocol.view import Stored
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.scout.consensus import ranks
from lmres.scout.failures import traits_of

log = logging.getLogger("lmres")

LONG_WAIT_MS = 30_000
"""A start says what it waits for after this long, and what has changed after twice the time so far."""
NOT_KEPT = (
    "skipped the checkpoint of step %d that checkpoint.durable.keep_every asks for: not all ranks could take a snapshot"
    " of that step"
)
OVERDUE = (
    "a failure would lose more steps than planned: rank %d ran %d steps (%.1f s) without a snapshot, because no"
    " snapshot memory was free. Replication to other nodes is too slow, or the state is too large for the memory limit."
    " Training continues; 'lmres status' shows the lag, and this warning is not repeated"
)
IN_RESERVE = (
    "this node is now excluded from training until no other node can fill a slot, or until 'lmres readmit %s': %s"
)
OUT_OF_USE = "this node is now excluded from training until it is readmitted with 'lmres readmit %s': %s"
_FAILED_CHECKS = ("the replay failed", "its state cannot be digested")
_NO_RANK = -1
_LOG_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING}


class AgentReporter:
    """Turns the rounds of one agent, and the messages of its workers and its vault, into events and log lines."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._agent = context.agent
        self._first_rank = 0
        self._events = context.events
        self.recoveries = Recoveries(context)
        self._coverage = Coverage(context)
        self._unsought = UnsoughtReporter(context)
        self._skipped = SkippedFiles()
        self._followed = 0
        self._shown = ""
        self._told_wait = ""
        self._began_ms = now_ms()
        self._wait_ms = LONG_WAIT_MS
        self._has_seen_plan = False
        self._faults: dict[tuple[int | None, str], tuple[int, str]] = {}
        """By replica and class, the generation and the words of the last fault in the log."""
        self._standing = ""
        self._started_reported = 0
        self._warm_reported = 0
        self._said: set[object] = set()

    @property
    def facts(self) -> tuple[object, ...]:
        """Records for the store."""
        records = (self.recoveries.stepped, self._coverage.record, self._unsought.record)
        return (*self.recoveries.records, *filter(None, records))

    def report(self, outcome: Outcome, worker_group: WorkerGroup, keeping: VaultSummary | None, *, warm: int) -> None:
        """Report what a round has changed. ``keeping``: the last status of the vault. ``warm``: the warm workers."""
        self._report_declined()
        if keeping is not None:
            self._warn_of_vault(keeping)
        if self._context.is_replica:
            self._update_replica_fields(outcome)
        for pending in outcome.notes:
            self._report_note(pending)
        self._has_seen_plan |= any(pending.event == "plan_committed" for pending in outcome.notes)
        self._report_standing(outcome)

        plan = outcome.plan
        if plan is not None and outcome.slot is not None:
            self._report_started(plan, outcome.slot, worker_group)
        self.recoveries.look(worker_group)
        if plan is not None and plan.action != "stop" and self._followed < plan.generation:
            self._followed = plan.generation
            self.recoveries.follow(plan)
            self.recoveries.look(worker_group)
            self._coverage.follow(plan, keeping)
            self._skipped.follow(plan)
        elif plan is not None and plan.action == "stop":
            self._skipped.follow(plan)
        self._coverage.look(worker_group, keeping, now_ms())

        if outcome.end is not None and outcome.end.run_over and self.is_new("end"):
            self._report_end(outcome.end)
        if plan is not None and self._warm_reported != plan.generation and warm >= self._context.local_world_size:
            started = worker_group.generation == plan.generation and worker_group.started_ms is not None
            if started or outcome.standing == "standby":  # otherwise this start is about to use them
                self._warm_reported = plan.generation
                self._events.emit("warm_workers_ready", plan.generation, workers=warm)

    def _update_replica_fields(self, outcome: Outcome) -> None:
        config = self._agent.view.config
        if config is None:
            return
        if outcome.slot is None:
            self._events.add_to_each(run_token=config.token)
        else:
            self._events.add_to_each(run_token=config.token, replica=outcome.group)
        if outcome.plan is None:
            self._first_rank = 0
        else:
            self._first_rank = self._context.first_rank(outcome.plan)

    def is_new(self, what: object) -> bool:
        """Return whether this is asked for the first time."""
        is_known = what in self._said
        self._said.add(what)
        return not is_known

    def _report_declined(self) -> None:
        """Report each rehearsal and each rollback that does not take place, unless it was before this agent's time."""
        view = self._agent.view
        declined: list[tuple[Stored, Declined | RollbackDeclined]] = [
            *view.under(Declined),
            *view.under(RollbackDeclined),
        ]
        for stored, record in declined:
            if self.is_new(record) and stored.revision > view.revision_of(Member, self._agent.me.node_id):
                if isinstance(record, Declined):
                    event = "rehearsal_declined"
                else:
                    event = "rollback_declined"
                request = event.removesuffix("_declined")
                log.warning("%s declined, training continues: %s", request, plain_text(record.reason))
                self._events.emit(event, view.generation, reason=record.reason)

    def _report_note(self, note: EventNote) -> None:
        fields = dict(note.fields)
        generation = int(fields.pop("generation", self._agent.generation))
        self._events.emit(note.event, generation, **fields)
        if note.event == "fault_detected":
            for suspect in (*fields["suspects"], {"node_id": ""}):
                self.recoveries.noticed(generation, suspect["node_id"], fields["failure_class"], fields.get("replica"))
            self._log_fault(generation, fields, is_report=note.is_report)
        elif note.event == "agent_refused":
            log.warning("node %s on host %s cannot join: %s", fields["refused"], fields["host"], fields["reason"])
        elif note.event == "growth_declined":
            log.warning("cannot add nodes to the worker group now, training continues: %s", fields["reason"])
        elif note.event == "plan_committed":
            self._log_plan(generation, fields)

    def _log_fault(self, generation: int, fields: Mapping[str, Any], *, is_report: bool) -> None:
        """Log the first fault of its class, but no echo of another one. The plan names the cause in any case."""
        replica = fields.get("replica")
        failure_class = fields["failure_class"]
        is_primary = all(evidence.get("weight", "primary") == "primary" for evidence in fields["evidence"])
        last_generation, _ = self._faults.get((replica, failure_class), (None, ""))
        is_first = last_generation is None or generation > last_generation
        should_warn = (is_primary and is_first) or traits_of(
            failure_class
        ).workers == "running"  # no plan may follow those
        if failure_class == "bad_numbers":  # each node reports it
            should_warn = self.is_new((generation, fields["evidence"][0]["step"], is_report))
        level = logging.DEBUG
        if should_warn:
            self._faults[replica, failure_class] = generation, fields["detail"]
            level = logging.WARNING

        # A replica runs by a plan of its own, which may be older than the last one in the log.
        if replica is None:
            scope = f"generation {generation}"
        else:
            scope = f"replica {replica}"
        label = "observed" if is_report else "fault"
        log.log(level, "%s in %s (%s): %s", label, scope, failure_class, fields["detail"])

    def _log_plan(self, generation: int, fields: Mapping[str, Any]) -> None:
        """Log what a plan does, and its cause unless that is in the log."""
        view = self._agent.view
        reason = fields["reason"]
        plan = view.get(Plan, generation)
        cause = plan.cause if plan is not None else None
        if cause is not None and (fields["from_generation"], cause.headline()) in self._faults.values():
            reason = reason.replace(f"{cause.headline()}; ", "", 1).replace(f" ({cause.detail})", "")

        is_past = not self._has_seen_plan and generation < view.generation  # before this agent joined
        is_routine = is_past or (generation == 1 and not fields["recovery_step"])
        level = logging.DEBUG if is_routine else logging.INFO
        log.log(level, "plan %s: %s: %s", fields["plan_id"], fields["action"], reason)

    def _report_standing(self, outcome: Outcome) -> None:
        # Before the first plan every node that waits may still become active.
        status = outcome.standing if self._agent.view.generation > 0 else "joining"
        if status != self._standing:
            self._standing = status
            if status in ("quarantined", "standby"):
                self._report_parked(status)

        line = f"{status}: {outcome.waiting_for}"
        waited_ms = now_ms() - self._began_ms
        is_slow_start = status == "joining" and waited_ms > self._wait_ms
        reports_wait = is_slow_start and line != self._told_wait and not outcome.alert
        if reports_wait:
            self._told_wait = line
            self._wait_ms = 2 * waited_ms

        if (reports_wait or line != self._shown) and outcome.standing != "ended":
            self._shown = line
            if outcome.alert:
                log.warning("%s", line)
            elif reports_wait:
                log.info("%s", line)
            else:
                log.debug("%s", line)

    def _report_parked(self, status: str) -> None:
        view = self._agent.view
        me = self._agent.me
        quarantine_reason = view.quarantine_reason(me.node_id)
        self._events.emit("agent_parked", view.generation, address=me.address, reason=quarantine_reason or status)
        if quarantine_reason is None:
            log.info("this node is now a standby")
        elif me.node_id in view.reserve_ids():
            log.info(IN_RESERVE, me.node_id, quarantine_reason)
        else:
            log.info(OUT_OF_USE, me.node_id, quarantine_reason)

    def _report_started(self, plan: Plan, slot: int, worker_group: WorkerGroup) -> None:
        if worker_group.started_ms is None or worker_group.generation != plan.generation:
            return
        if plan.generation <= self._started_reported:
            return

        self._started_reported = plan.generation
        local_world_size = self._context.local_world_size
        workers = sorted(worker_group.current, key=lambda worker: worker.place.local_rank)
        self._events.emit(
            "generation_started",
            plan.generation,
            slot=plan.first_slot + slot,
            world_size=self._context.world_nodes(plan) * local_world_size,
            ranks=[self._first_rank + slot * local_world_size + worker.place.local_rank for worker in workers],
            pids=[worker.training_pid for worker in workers],
            resume_step=plan.recovery_step,
        )

    def _report_end(self, end: End) -> None:
        self.recoveries.settle()
        outcome = "succeeded" if end.exit_code == 0 else "failed"
        view = self._agent.view
        stopped = was_stopped(view, end.exit_code)
        self._events.emit("run_finished", view.generation, outcome=outcome, reason=end.reason, stopped=stopped)
        has_details = self._context.is_replica or self._context.policy.checkpoint.durable.directory is not None
        if end.exit_code == 0 and has_details:  # which replicas were missing, and which step is in files
            log.info("the run has succeeded: %s", end.reason)

    def worker_note(self, worker: WorkerProcess, message: messages.LinkMessage) -> None:
        """Report what a worker has sent. Runs in the thread of the monitor."""
        generation = worker.place.generation
        rank = worker.place.rank
        emit = self._events.emit
        for reporter in (self.recoveries, self._coverage, self._unsought):
            reporter.worker_note(generation, rank, message)

        is_current = generation == self._agent.generation  # older workers lose their vault when they are stopped
        extra = of_rank(generation, rank)
        match message:
            case messages.Attached():
                parts = ["first_cause", "progress"]
                emit("protection_armed", generation, adapter="python", parts=parts, reason="attached", rank=rank)
            case messages.SnapshotTaken():
                emit("checkpoint_captured", generation, **asdict(message), rank=rank, trust="unverified")
            case messages.StateRestored():
                emit("checkpoint_restored", generation, **asdict(message), rank=rank)
            case messages.ProtectionStatus(armed=True, adapter=adapter, reason=reason):
                emit("protection_armed", generation, adapter=adapter, parts=[*message.parts], reason=reason, rank=rank)
            case messages.ProtectionStatus(adapter=adapter, reason=reason) if is_current:
                emit("protection_off", generation, adapter=adapter, parts=[*message.parts], reason=reason, rank=rank)
                # What a check cannot cover is a property of the program, which 'lmres status' shows.
                if reason.startswith(_FAILED_CHECKS):
                    level = logging.WARNING
                else:
                    level = logging.DEBUG
                log.log(level, "rank %s is not checked for silent corruption: %s", rank, reason, extra=extra)
            case messages.ProtectionLost(adapter=adapter, reason=reason) if is_current:
                emit("protection_off", generation, adapter=adapter, parts=["checkpoint"], reason=reason, rank=rank)
                log.warning("rank %s: its training state is not protected: %s", rank, reason, extra=extra)
            case messages.FirstStep():
                emit("training_resumed", generation, rank=rank, step=message.step)
                self._skipped.stepped()
            case messages.LogLine():
                level = _LOG_LEVELS.get(message.level, logging.ERROR)
                log.log(level, "rank %d: %s", rank, plain_text(message.text), extra=extra)

    def _warn_of_vault(self, keeping: VaultSummary) -> None:
        """Log once what ``lmres status`` warns of while it lasts."""
        slow_write_warning = slow_write(keeping.write_s, self._context.policy.recovery.leave_within_s)
        for name, warning in (("detour", keeping.detour), ("slow_write", slow_write_warning)):
            if warning and self.is_new(name):
                log.warning("%s", warning)

    def vault_event(self, event: vault_events.VaultEvent) -> None:
        """Report an event of the vault. Runs in the thread of the vault."""
        generation = self._agent.generation
        emit = self._events.emit
        self._coverage.vault_event(event)
        self._skipped.vault_event(event)
        match event:
            case vault_events.OperationFailed(rank=int(rank)):
                self._report_vault_failure(event.reason, generation, rank)
            case vault_events.OperationFailed() | vault_events.VaultUnavailable() | vault_events.NoMemoryForState():
                self._report_vault_failure(event.reason, generation, _NO_RANK)
            case vault_events.ProtectionResumed() | vault_events.CheckpointsResumed():
                log.info("vault: %s", event.reason)
                emit("protection_armed", generation, adapter="vault", parts=["checkpoint"], reason=event.reason)
            case vault_events.PruningFailed():  # the state is protected all the same
                log.warning("vault: %s", event.reason)
            case vault_events.CopyCountChanged():
                reason = f": {event.reason}" if event.reason else ""
                log.debug("vault: the state has %s of %s copies%s", event.held, event.wanted, reason)
            case vault_events.SnapshotCertified():
                emit("checkpoint_verified", generation, step=event.step, origin=event.origin, checks=event.checks)
            case vault_events.SaveFinished():
                emit("checkpoint_saved", generation, step=event.step, origin=event.origin, problem=event.problem)
            case vault_events.CheckpointMissed():
                log.warning(NOT_KEPT, event.step)
            case vault_events.SnapshotOverdue() if self.is_new("overdue"):
                log.warning(OVERDUE, event.rank, event.steps, event.work_s)
            case vault_events.CheckCoverageChanged():
                self._covered_note(event, generation)
            case vault_events.NoMemoryForAnchors():
                reason = f"no memory for older snapshots, such as the last one checked for corruption: {event.reason}"
                log.warning("vault: %s", reason)
                emit("protection_off", generation, adapter="vault", parts=["anchor"], reason=reason)

    def _report_vault_failure(self, reason: str, generation: int, rank: int) -> None:
        level = logging.DEBUG if self._skipped.explains(reason) else logging.WARNING
        log.log(level, "vault: %s", reason, extra=of_rank(generation, rank))
        self._events.emit("protection_off", generation, adapter="vault", parts=["checkpoint"], reason=reason)

    def _covered_note(self, event: vault_events.CheckCoverageChanged, generation: int) -> None:
        """Report which ranks have a replica to compare their state, or their replays, with."""
        if event.check == "state":
            subject = "the state is"
        else:
            subject = "replayed parts of the model are"
        compared = [self._first_rank + rank for rank in event.ranks]
        uncompared = [self._first_rank + rank for rank in event.alone]
        if compared:
            reason = f"{subject} compared between {ranks(compared)}"
            self._events.emit("protection_armed", generation, adapter="vault", parts=["corruption"], reason=reason)
        if uncompared:
            explanation = event.reason or "no other rank holds the same data"
            reason = f"{subject} not compared on {ranks(uncompared)}: {explanation}"
            log.debug("vault: %s", reason)
            self._events.emit("protection_off", generation, adapter="vault", parts=["corruption"], reason=reason)


class SkippedFiles:
    """Logs each file that the vault cannot use, once it is known which step is used instead. Any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listed: list[Damage] = []  # by the newest listing
        self._read: list[Damage] = []  # by restores, since the last message
        self._told: set[Damage] = set()
        self._restored = 0

    def vault_event(self, event: vault_events.VaultEvent) -> None:
        with self._lock:
            match event:
                case vault_events.CheckpointsListed():
                    self._listed = event.damage
                case vault_events.CheckpointDamaged():
                    self._read.append(Damage(**asdict(event)))

    def explains(self, problem: str) -> bool:
        """Return whether this problem of the vault is a file that will be logged here."""
        with self._lock:
            return any(damage.file in problem for damage in self._read)

    def follow(self, plan: Plan) -> None:
        """Log what this plan does without. While a run ends, files are still being written."""
        with self._lock:
            if plan.action == "stop":
                self._restored = 0
                self._tell([])
            else:
                self._restored = plan.recovery_step
                self._tell(self._listed)

    def stepped(self) -> None:
        """Log the files for which the restore has found other copies."""
        with self._lock:
            self._tell([])

    def _tell(self, listed: list[Damage]) -> None:
        damaged_files = [*self._read, *listed]
        self._read = []
        unreported = (damage for damage in damaged_files if damage not in self._told)
        for line in skipped(unreported, self._restored):
            log.warning("%s", plain_text(line))
        self._told.update(
            damage for damage in damaged_files if damage.kind != "missing" or damage.step > self._restored
        )
