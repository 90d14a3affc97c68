"""Report each recovery on this node: its resume level, the lost steps, and the duration of each phase.

Nothing is reported until the workers complete a step or exit successfully, so a failed resume never counts as a
recovery. If steps cannot be observed at all, the start of the workers is reported instead, without a resume level. The
control thread calls the reporter after each control cycle, and the worker monitor's thread for each message.
"""

import logging
import threading
from collections.abc import Sequence
from dataclasses import replace

from lmres.link import messages
from lmres.link.messages import Participation
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.phases import RecoveryTimestamps, merge_start_parts
from lmres.rendezvous.protocol.levels import (
    LEVELS,
    RESTORED_LEVELS,
    ReportedResume,
    ResumeLevelTracker,
    ResumeMessage,
    least_exact,
    level_severity,
)
from lmres.rendezvous.protocol.plan import Plan, format_incident
from lmres.rendezvous.protocol.records import Recovered, Stepped
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.scout.failures import FAILURE_CLASSES, failure_traits
from lmres.system.formatting import pluralize

log = logging.getLogger("lmres")

FIRST_STEP_TIMEOUT_MS = 120_000
"""How long to wait for a step of a program that has never reported any, and so may not use a torch optimizer."""
LOST_STEPS_ADVICE = (
    "To lose no steps, call session.restore and session.end_step in the program, or let the program save its own"
    " checkpoints; register further state with lmres.session().add_state(name, object)"
)


class RecoveryReporter:
    """Tracks and reports each recovery attempt on this node, from the plan to the first completed step."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._lock = threading.Lock()
        self.records: tuple[Recovered, ...] = ()
        """The completed recoveries to publish, oldest first."""
        self.stepped: Stepped | None = None
        """In quorum mode, the report that all local workers have completed their first step."""
        self.participation: Participation | None = None
        """In quorum mode, the statistics from the latest reconciliation, which are published in the lease."""
        self.step_s: float | None = None
        """The usual duration of a step, as any workers of this node have last measured it."""
        self._fault_times_ms: dict[tuple[int | None, int, str, str], int] = {}
        self._attempt: ResumeLevelTracker | None = None
        self._timestamps: RecoveryTimestamps | None = None
        """The timestamps of the current attempt, or None once it has been reported."""
        self._last_timestamps: RecoveryTimestamps | None = None
        """The timestamps of the latest attempt, retained after it has been reported or has failed."""
        self._may_miss_steps = False
        """Whether the restarted workers may never report a step."""
        self._is_in_loop = False
        """Whether all local workers have been observed to reach their first forward pass."""
        self._previous_level = "exact"
        """The resume level of the previous recovery."""
        self._reported_level = "exact"
        """The least exact resume level that has been reported for the current attempt."""
        self._owes_outcome = False
        """Whether the log has called the current attempt "not verified yet", and so must give the result later."""

    @property
    def resume(self) -> ReportedResume | None:
        """What the workers of the newest plan have reported about their resume so far."""
        attempt = self._attempt
        return attempt.result if attempt is not None else None

    def record_fault(self, generation: int, node_id: str, failure_class: str, group: int | None = None) -> None:
        """Record the time at which this agent first learned of a fault.

        Args:
            generation: The generation in which the fault occurred.
            node_id: The suspected node, or an empty string for any node.
            failure_class: The class of the fault.
            group: The affected replica group, in quorum mode.
        """
        self._fault_times_ms.setdefault((group, generation, node_id, failure_class), now_ms())

    def on_plan(self, plan: Plan) -> None:
        """Finish the previous recovery attempt, and start tracking the attempt of this plan."""
        self.finish_attempt()
        view = self._context.agent.group_records
        planned_ms = now_ms()
        cause = plan.cause
        plans = [earlier for earlier in view.plans_after(0) if earlier.generation < plan.generation]
        plans.append(plan)

        stored_records = [record for _, record in view.scan(Recovered)]
        recoveries = [record for record in (*stored_records, *self.records) if record.generation < plan.generation]
        last_generation = max((record.generation for record in recoveries), default=0)
        last_recovery = least_exact(record for record in recoveries if record.generation == last_generation)
        detected_ms = self._detection_time_ms(plan, default_ms=planned_ms)

        with self._lock:
            self._attempt = ResumeLevelTracker(plans, is_replica=self._context.is_quorum_mode)
            self._previous_level = "exact"
            if last_recovery is not None and last_recovery.level in LEVELS:
                self._previous_level = last_recovery.level
            self._reported_level = "exact"
            self._owes_outcome = False
            self._may_miss_steps = False
            self._is_in_loop = False
            self.participation = None
            self._timestamps = RecoveryTimestamps(
                generation=plan.generation,
                cause=cause.headline() if cause is not None else plan.reason,
                detect_ms=cause.detect_ms if cause is not None else None,
                detected_ms=detected_ms,
                planned_ms=planned_ms,
            )

            previous = self._last_timestamps
            if (
                previous is not None
                and previous.generation > last_generation
                and _made_no_step(plans, previous.generation)
            ):
                self._timestamps.attempts = previous.attempts + 1
                if cause is not None and cause.on_way_back and cause.exception is not None:
                    self._timestamps.cause = previous.cause  # only the attempt has failed
                self._timestamps.first_failure_ms = previous.downtime_start_ms
            self._last_timestamps = self._timestamps

    def _detection_time_ms(self, plan: Plan, *, default_ms: int) -> int:
        """Return when this agent first learned of the fault that led to ``plan``."""
        cause = plan.cause
        plan_class = cause.failure_class if cause is not None else plan.failure_class
        # An earlier fault that left the workers running must not count as the start of this recovery.
        unrelated_classes = {name for name in FAILURE_CLASSES if failure_traits(name).worker_state == "running"} - {
            plan_class
        }

        first_ms_by_node: dict[str, int] = {}
        for (group, generation, node_id, failure_class), at_ms in self._fault_times_ms.copy().items():
            if group == plan.group and generation == plan.from_generation and failure_class not in unrelated_classes:
                first_ms_by_node.setdefault(node_id, at_ms)

        any_node_ms = first_ms_by_node.get("", default_ms)
        if cause is not None and plan.verdict == "attributed":
            return first_ms_by_node.get(cause.node_id, any_node_ms)
        return any_node_ms

    def finish_attempt(self) -> None:
        """Close the current attempt and report any pending result, because of a new plan or the end of the run."""
        with self._lock:
            attempt = self._attempt
            timestamps = self._timestamps
            if attempt is None:
                return
            if timestamps is not None and timestamps.started_ms is not None:
                if timestamps.first_step_ms is not None:
                    self._complete(attempt, timestamps)
                elif self._may_miss_steps:
                    self._report_level(attempt)
                self._timestamps = None
            if self._owes_outcome:
                self._owes_outcome = False
                log.info(
                    "%s: the comparison of the repeated steps has ended with its workers: nothing has differed so far",
                    format_incident(attempt.plan.generation),
                )

    def on_group_formed(self, generation: int) -> None:
        """Record the time at which the main thread joined this generation's worker group."""
        timestamps = self._timestamps
        if timestamps is not None and timestamps.generation == generation:
            timestamps.formed_ms = now_ms()

    def on_worker_message(self, generation: int, rank: int, message: messages.LinkMessage) -> None:
        """Update the current attempt's timestamps and resume level from a worker's message."""
        with self._lock:
            attempt = self._attempt
            timestamps = self._timestamps
            if attempt is None or attempt.plan.generation != generation:
                return
            match message:
                case messages.WatchStatus() if timestamps is not None:  # Sent once torch is imported.
                    timestamps.setup_done_ms = now_ms()
                case messages.StateRestored() if timestamps is not None:
                    timestamps.restored_ms = now_ms()
                    if not self._is_in_loop:  # The seek was too short for a control cycle to observe.
                        timestamps.setup_done_ms = timestamps.restored_ms - int(message.duration_ms)
                case messages.StartTimes() if timestamps is not None:
                    timestamps.record_start_parts(rank, message.parts, message.monotonic_ms)
                case messages.ReplicasReconciled():
                    self.participation = message.participation

            if not isinstance(message, ResumeMessage):
                return
            attempt.on_message(rank, message)
            if not attempt.stepped_ranks:
                return

            self._report_level(attempt)
            all_stepped = len(attempt.stepped_ranks) == self._context.local_world_size
            if all_stepped and isinstance(message, messages.FirstStep) and self._context.is_quorum_mode:
                self.stepped = Stepped(generation=generation, node_id="", incarnation="", step=message.step)
            if timestamps is not None and all_stepped and not timestamps.first_step_ms:
                timestamps.first_step_ms = now_ms()

            # The verification of a repeated step can downgrade a recovery that was already published.
            resume = attempt.result
            if self._owes_outcome and not resume.is_verifying:
                self._owes_outcome = False
                log.info(
                    "%s: the comparison of the repeated steps has ended: %s",
                    format_incident(generation),
                    resume.outcome_text,
                )
            self.records = tuple(
                _with_level(record, resume) if record.generation == generation else record for record in self.records
            )
        self._context.wake()

    def check(self, worker_group: WorkerGroup) -> None:
        """Update the attempt's timestamps, and report the recovery once the new workers have completed a step."""
        with self._lock:
            attempt = self._attempt
            timestamps = self._timestamps
            started_ms = worker_group.started_ms
            if attempt is None or timestamps is None:
                return
            if worker_group.generation < timestamps.generation and worker_group.stopped_ms is not None:
                timestamps.stopped_ms = worker_group.stopped_ms
            if worker_group.generation != timestamps.generation or started_ms is None:
                return

            timestamps.started_ms = started_ms
            was_in_setup = timestamps.restored_ms is None and not attempt.stepped_ranks and not self._is_in_loop
            if was_in_setup and worker_group.current and all(map(_is_in_loop, worker_group.current)):
                self._is_in_loop = True
                timestamps.setup_done_ms = now_ms()

            self._may_miss_steps = attempt.plan.from_generation > 0 and (
                not attempt.completed_steps or worker_group.step is None
            )
            has_timed_out = (
                self._may_miss_steps and now_ms() - started_ms > FIRST_STEP_TIMEOUT_MS and not worker_group.has_failure
            )
            has_finished = (
                timestamps.restored_ms is not None and worker_group.succeeded_generation == timestamps.generation
            )
            if has_finished and not attempt.stepped_ranks and attempt.plan.from_generation > 0:
                attempt.record_exit_without_step()
                self._complete(attempt, replace(timestamps, first_step_ms=timestamps.restored_ms))
            elif timestamps.first_step_ms is not None or not self._context.attaches_to_workers or has_timed_out:
                self._complete(attempt, timestamps)

    def _report_level(self, attempt: ResumeLevelTracker) -> None:
        """Emit ``resume_degraded`` and a warning if the resume level is less exact than reported so far."""
        resume = attempt.result
        plan = attempt.plan
        if not resume.level or level_severity(resume.level) <= level_severity(self._reported_level):
            return
        if plan.trial is not None and plan.recovery_step:
            return  # An update is meant to change the training, and is rolled back if it loses steps.

        previous_level = "exact"
        if level_severity(self._previous_level) < level_severity(resume.level):
            previous_level = self._previous_level
        self._previous_level = resume.level
        self._reported_level = resume.level
        fields = {
            "from": previous_level,
            "to": resume.level,
            "reason": resume.reason,
            "steps_lost": resume.steps_lost,
            "step": resume.step,
        }
        self._context.events.emit("resume_degraded", plan.generation, **fields)

        source = LEVELS[resume.level].source_text.format(resume.step)
        remedy = ""
        if plan.fallback.failures and resume.level not in RESTORED_LEVELS:
            remedy = f". {LOST_STEPS_ADVICE}"
        if resume.steps_lost is not None:
            source += f" and repeats {pluralize(resume.steps_lost, 'step')}"
        log.warning("the program continues from %s: %s%s", source.removesuffix(","), resume.reason, remedy)

    def _complete(self, attempt: ResumeLevelTracker, timestamps: RecoveryTimestamps) -> None:
        """Publish a finished attempt. Log it if it has resumed, and emit an event unless it is the job's start."""
        self._timestamps = None
        self._report_level(attempt)
        resume = attempt.result
        phases = timestamps.phase_durations()
        generation = timestamps.generation
        is_start = attempt.plan.from_generation == 0
        self._context.recovery_cost.record(timestamps, repeated_s=(resume.steps_lost or 0) * (self.step_s or 0.0))
        heal_fields = {}
        if self.participation is not None:
            heal_fields["healed_from"] = self.participation.sender
        start_parts = merge_start_parts(timestamps.start_parts.values()) or None

        if resume.level or not is_start:  # A new job that starts from a checkpoint has resumed too.
            record = Recovered(
                generation=generation,
                node_id=self._context.me.node_id,
                cause=timestamps.cause,
                phases=phases,
                healed_from=heal_fields.get("healed_from"),
                start_parts=start_parts,
                step_s=self.step_s,
            )
            self.records = (*self.records, _with_level(record, resume))
            self._context.wake()
        if is_start:
            if resume.level in RESTORED_LEVELS:
                self._owes_outcome = resume.is_verifying
                log.info("this job has resumed from step %d, %s", resume.step, resume.outcome_text)
            return

        self._context.events.emit(
            "recovery_completed",
            generation,
            cause=timestamps.cause,
            exact=resume.level == "exact",
            level=resume.level,
            reason=_public_reason(attempt.plan, resume),
            steps_lost=resume.steps_lost,
            step_s=self.step_s,
            verified=resume.verified,
            start_parts=start_parts,
            **heal_fields,
            **phases,
        )
        if timestamps.first_step_ms is None and self._context.attaches_to_workers:
            log.info(
                "%s: the workers reported no optimizer step in %d s",
                format_incident(generation),
                FIRST_STEP_TIMEOUT_MS // 1000,
            )
        elif phases["total_s"] is not None:
            self._log_completion(resume, timestamps, timestamps.earlier_attempts_s + phases["total_s"])

    def _log_completion(self, resume: ReportedResume, timestamps: RecoveryTimestamps, total_s: float) -> None:
        if self._context.is_quorum_mode:
            headline = "this replica trains again after"
        elif self._attempt is not None and self._attempt.plan.trial is not None:
            headline = "the updated program trains after"
        elif resume.level:
            headline = LEVELS[resume.level].completion_text
        else:
            headline = "restarted in"

        details = ""
        if resume.level:
            details = f": from step {resume.step}, {resume.outcome_text}, steps lost: {resume.steps_lost}"
        self._owes_outcome = resume.is_verifying
        attempts = ""
        if timestamps.attempts > 1:
            attempts = f", after {timestamps.attempts} attempts"
        log.info("%s %.2f s%s (%s%s)", headline, total_s, details, format_incident(timestamps.generation), attempts)


def _public_reason(plan: Plan, resume: ReportedResume) -> str:
    """Return why a resume was not exact, without the values of new arguments, which may be secrets."""
    if resume.reason and plan.has_new_arguments:
        return "the program has new arguments"
    return resume.reason


def _made_no_step(plans: Sequence[Plan], generation: int) -> bool:
    """Return whether ``generation`` belongs to the second-to-last plan, and was a restart that completed no step."""
    if len(plans) < 2:
        return False
    previous, plan = plans[-2:]
    return (
        previous.generation == generation and previous.from_generation > 0 and plan.steps_made <= previous.recovery_step
    )


def _is_in_loop(worker: WorkerProcess) -> bool:
    """Return whether a worker has finished its imports and setup. Only workers with hang detection record this."""
    page = worker.progress.read(worker.training_pid)
    return worker.reported.is_seeking or (page is not None and page.in_loop)


def _with_level(record: Recovered, resume: ReportedResume) -> Recovered:
    return replace(
        record,
        level=resume.level,
        reason=resume.reason,
        steps_lost=resume.steps_lost,
        verified=resume.verified,
        proved_by=resume.proved_by,
    )
