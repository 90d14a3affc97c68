"""Watch this node's workers during the trial of a new code version (see ``protocol/planner/trials.py``).

The hang detector tolerates a busy worker for a long time, because stopping it would lose steps. A rollback loses
nothing, so a trial has plain time limits. They follow from the slowest start and step, which are measured here too.
"""

from dataclasses import replace

from lmres.gemini.protocol.limits import replication_timeout_s
from lmres.link.messages import UpdatedSettings
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.levels import RESTORED_LEVELS, ReportedResume
from lmres.rendezvous.protocol.plan import Plan, UpdateTrial, sanitize_text
from lmres.rendezvous.protocol.planner.trials import MAX_SETTINGS
from lmres.rendezvous.protocol.records import TrialReport, VaultSummary

MAX_SETTING_CHARS = 300


class TrialMonitor:
    """Produces the node's ``TrialReport``. The control thread calls ``check``, and the worker monitor ``on_settings``.

    Attributes:
        report: The report on the latest trial, if there is anything to report.
        longest_start_ms: The longest time from starting the workers to their first step, or 0 if unknown.
        longest_step_ms: The longest time between two later steps, or 0 if unknown.
    """

    def __init__(self, context: AgentContext, workers: WorkerGroup) -> None:
        self.report: TrialReport | None = None
        self.longest_start_ms = 0
        self.longest_step_ms = 0
        self._context = context
        self._workers = workers
        self._generation = 0
        self._step = 0  # 0 until the generation's first step
        self._progress_ms = 0
        self._settings = TrialReport(generation=0, node_id="", incarnation="")

    def has_stepped(self, generation: int) -> bool:
        """Return whether the local workers of this generation have completed a step."""
        return self._generation == generation and self._step > 0

    def on_settings(self, generation: int, message: UpdatedSettings) -> None:
        """Add a worker's changed settings to those of the other local workers."""
        known = self._settings
        if known.generation != generation:
            known = TrialReport(generation=generation, node_id="", incarnation="")
        self._settings = replace(
            known,
            applied=_merged(known.applied, message.applied),
            overridden=_merged(known.overridden, message.overridden),
            not_restored=_merged(known.not_restored or (), message.not_restored) or None,
        )

    def check(self, plan: Plan | None, resume: ReportedResume | None, summary: VaultSummary | None) -> None:
        """Measure the workers' progress after a control cycle, and update the report if a trial is open."""
        workers = self._workers
        if plan is None or plan.generation != workers.generation or workers.stopping:
            return
        trial = self._context.agent.view.open_trial()
        self._record_progress(trial)
        if trial is None:
            return

        empty = TrialReport(generation=plan.generation, node_id="", incarnation="")
        previous = self.report if self.report is not None and self.report.generation == plan.generation else empty
        if previous.problem:
            return
        report = self._settings if self._settings.generation == plan.generation else empty
        if problem := _lost_steps_problem(plan, resume):
            report = replace(report, problem=problem)
        elif self._has_passed(plan, trial, summary):
            report = replace(report, has_passed=True)
        elif problem := self._overdue_problem(trial, summary):
            report = replace(report, problem=problem, is_overdue=True)
        if report != previous:
            self.report = report
            self._context.wake()

    def _record_progress(self, trial: UpdateTrial | None) -> None:
        workers = self._workers
        if self._generation != workers.generation:
            self._generation = workers.generation
            self._step = 0
            self._progress_ms = now_ms()

        step = max((worker.progress.step for worker in workers.current if worker.reported.stepped), default=0)
        awaits_snapshot = trial is not None and self._step >= trial.until_step
        if step == self._step or awaits_snapshot:
            return
        elapsed_ms = max(1, now_ms() - self._progress_ms)
        if self._step:
            self.longest_step_ms = max(self.longest_step_ms, elapsed_ms)
        else:
            self.longest_start_ms = max(self.longest_start_ms, elapsed_ms)
        self._step = step
        self._progress_ms = now_ms()

    def _has_passed(self, plan: Plan, trial: UpdateTrial, summary: VaultSummary | None) -> bool:
        if self._step < trial.until_step:
            return False
        if trial.follows_wait and not plan.recovery_step:
            return True  # The program may be one of which no snapshot can be taken.
        polled_step = (summary.safe_step or 0) if summary is not None else 0
        return max(self._workers.faults.safe_step, polled_step) >= trial.until_step

    def _overdue_problem(self, trial: UpdateTrial, summary: VaultSummary | None) -> str:
        """Return which time limit the workers have exceeded, or an empty string."""
        workers = self._workers
        limit_s = (trial.step_timeout_ms if self._step else trial.start_timeout_ms) / 1000
        # The duration of the code after the training loop is unknown.
        is_ending = any(worker.has_left_loop or worker.exit_status() == 0 for worker in workers.current)
        if not limit_s or workers.has_failure or is_ending:
            return ""

        if not self._step:
            goal = "complete their first step"
        elif self._step < trial.until_step:
            goal = f"complete step {self._step + 1}"
        else:
            goal = f"take a snapshot of step {trial.until_step}"
            if summary is not None:
                limit_s += replication_timeout_s(summary.state_bytes, summary.safe_after_s)
        if now_ms() - self._progress_ms < 1000 * limit_s:
            return ""
        return (
            f"the updated workers on {self._context.me.node_id} did not {goal} within {limit_s:.0f} s"
            " (if the new code needs longer, use lmres update --step-timeout)"
        )


def _lost_steps_problem(plan: Plan, resume: ReportedResume | None) -> str:
    """Return a message if the workers have ignored the snapshot and continue from an older step."""
    if resume is None or resume.level in ("", *RESTORED_LEVELS) or resume.step >= plan.recovery_step:
        return ""
    return f"the updated program continued from step {resume.step} instead of {plan.recovery_step}: {resume.reason}"


def _merged(known: tuple[str, ...], lines: tuple[str, ...]) -> tuple[str, ...]:
    new_lines = (sanitize_text(line[:MAX_SETTING_CHARS]) for line in lines)
    return tuple(dict.fromkeys((*known, *new_lines)))[:MAX_SETTINGS]
