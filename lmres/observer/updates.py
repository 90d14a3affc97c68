"""Request a code update, and wait until the new version is accepted or rolled back.

The procedure is that of ``restarts.py``. The agents decide the trial themselves, so it also ends if the caller goes
away. Their side is in ``lmres.rendezvous.protocol.planner.updates``.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from lmres.errors import ConfigError
from lmres.observer.client import Observer, secret_of
from lmres.observer.restarts import await_result, refusal_reason, withdraw
from lmres.observer.run import recovery_reports, slowest_recovery_s
from lmres.rendezvous.protocol.levels import least_exact
from lmres.rendezvous.protocol.plan import Plan, sanitize_text
from lmres.rendezvous.protocol.planner import restarts, updates
from lmres.rendezvous.protocol.planner.fallback import full_headline
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Update, UpdateAccepted, UpdateDeclined
from lmres.rendezvous.protocol.view import StoreView

UpdateOutcome = Literal["applied", "checked", "unchanged", "declined", "rolled_back", "not_rolled_back", "unfinished"]
MAX_STEP_TIMEOUT_S = 7 * 24 * 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateResult:
    """The outcome of an update.

    Attributes:
        outcome: ``checked`` is a dry run without a problem. ``not_rolled_back`` means that the trial ended early when
            the previous version's snapshot was already gone, or because the program ended. ``unfinished`` means
            that the trial's result is unknown.
        succeeded: Whether the outcome is ``applied``, ``checked`` or ``unchanged``.
        version: The number of the new code version, if the workers were restarted with it.
        step: The last step of the previous version.
        changed: The files that differ from the previous version.
        applied: The changed settings that took effect.
        overridden: The changed settings that a user checkpoint or the restored state has replaced.
        not_restored: The parts of the training state that the restore has left out or reset.
        level: The lowest resume level of the new version's workers.
        reason: Why the update failed, or why ``level`` is not ``exact``.
        error_lines: The last lines of the failed worker's traceback or output.
        total_s: The time from the plan to the new version's first step.
    """

    run_id: str
    outcome: UpdateOutcome
    succeeded: bool = False
    version: int | None = None
    step: int | None = None
    generation: int | None = None
    changed: tuple[str, ...] = ()
    applied: tuple[str, ...] = ()
    overridden: tuple[str, ...] = ()
    not_restored: tuple[str, ...] = ()
    level: str | None = None
    reason: str = ""
    error_lines: tuple[str, ...] = ()
    total_s: float | None = None
    message: str


def update(
    observer: Observer,
    reason: str,
    timeout_s: float,
    *,
    arguments: Sequence[str] | None = None,
    same: bool = False,
    allow_state_loss: bool = False,
    dry_run: bool = False,
    step_timeout_s: float | None = None,
) -> UpdateResult:
    """Switch all ranks to the program's files on disk, and wait for the result.

    Args:
        observer: The connection to the run.
        reason: The operator's reason, shown in the status and in the logs.
        timeout_s: How long to wait. On a timeout or a ``KeyboardInterrupt``, the request is withdrawn unless a plan has
            already been committed.
        arguments: The program's new arguments, or None to keep the current ones.
        same: Whether the new version must repeat some steps with the same results.
        allow_state_loss: Whether the new version may discard state, such as that of an optimizer.
        dry_run: Whether the nodes only compare and compile the files.
        step_timeout_s: How long the new version may take to start, and for each step of its trial. By default, the
            limits follow from the run's slowest start and step.

    Raises:
        ConfigError: If the arguments or ``step_timeout_s`` exceed their limits.
        NoSuchRun: If the run is over or unreachable.
    """
    run_id = observer.run.run_id
    if problem := updates.arguments_problem(arguments or ()):
        raise ConfigError(problem)
    if step_timeout_s is not None and not 0 < step_timeout_s <= MAX_STEP_TIMEOUT_S:
        raise ConfigError(
            f"the step timeout must be above 0 and at most {MAX_STEP_TIMEOUT_S} s, found {step_timeout_s}"
        )
    if arguments is not None and not secret_of(observer.run).is_private:
        # Checked here too, so that no credentials reach a host that has proven nothing.
        return _declined(run_id, updates.UNTRUSTED_ARGUMENTS)

    request = Update(
        number=0,
        generation=0,
        version=0,
        reason=reason,
        arguments=None if arguments is None else tuple(arguments),
        same=same,
        allow_state_loss=allow_state_loss or None,
        dry_run=dry_run,
        step_timeout_ms=None if step_timeout_s is None else math.ceil(step_timeout_s * 1000),
    )
    obstacle = ""

    def change(view: StoreView) -> tuple[Update, tuple[str, ...]] | None:
        nonlocal request, obstacle
        if view.has_record(request):  # an unanswered write has succeeded
            return None
        obstacle = refusal_reason(
            view, run_id, lambda _, plan, settings: _blocked_reason(view, plan, settings, request)
        )
        if obstacle:
            return None
        request = _numbered(view, request)
        return request, (view.keys.key(Plan, view.generation + 1),)

    snapshot, _ = observer.update(change)
    if obstacle:
        return _declined(run_id, obstacle)
    try:
        return await_result(observer, snapshot, request, update_result, timeout_s)
    except KeyboardInterrupt:
        withdraw(observer, request, "the command was interrupted")
        raise


def _blocked_reason(view: StoreView, newest: Plan, checkpointing: Checkpointing, request: Update) -> str:
    """Return why an update cannot be requested now, or an empty string.

    Args:
        view: The run's records.
        newest: The newest committed plan.
        checkpointing: The run's snapshot and checkpoint settings.
        request: The request that is about to be written.
    """
    if view.open_trial() is not None or updates.pending_update(view) is not None:
        return "another update is in progress; try again when it has ended"
    if request.dry_run:
        return ""
    if view.awaited_update() is None:
        return restarts.pause_blocked_reason(view, newest, checkpointing)
    if request.same:
        return "the running version has failed, so --same has no steps to compare with; try again without it"
    return ""


def _numbered(view: StoreView, request: Update) -> Update:
    """Address a request to the newest generation, with an unused request number and version number."""
    newest = view.newest_plan()
    assert newest is not None
    numbers = [answer.number for _, answer in view.scan(UpdateDeclined, newest.generation)]
    numbers += [previous.number for _, previous in view.scan(Update)]
    version = restarts.next_version_number(view, newest)
    return replace(request, number=max(numbers, default=0) + 1, generation=newest.generation, version=version)


def update_result(view: StoreView, request: Update, run_id: str, cutoff_text: str = "") -> UpdateResult | None:
    """Derive the result of an update from the run's records, or return None while it is pending.

    Args:
        view: The run's records.
        request: The update request.
        run_id: The id of the run.
        cutoff_text: How the wait ended, such as "within 900 s". If non-empty, a result is always returned.
    """
    if (answer := view.get(UpdateDeclined, request.generation, request.number)) is not None:
        return _not_restarted(run_id, answer)
    plans = view.plans_after(request.generation)
    if not plans:
        return _declined(run_id, f"it did not start {cutoff_text}") if cutoff_text else None
    if plans[0].trial is None or plans[0].code_version.number != request.version:
        return _declined(run_id, f"another recovery began first ({plans[0].reason}); try again")

    code = plans[0].code_version
    reason = f"its trial did not end {cutoff_text}"
    started = UpdateResult(
        run_id=run_id,
        outcome="unfinished",
        version=code.number,
        step=code.from_step,
        generation=plans[0].generation,
        changed=code.changed,
        reason=reason,
        message=f"code version {code.number} started after step {code.from_step}, but {reason}; see lmres status",
    )
    for plan in plans:
        if plan.rejected_code is not None:
            return _rolled_back(view, started, plan)
        if (accepted := view.get(UpdateAccepted, plan.generation)) is not None:
            return _accepted(view, started, accepted)
        if plan.action == "stop":
            message = f"the run ended during the trial, with a snapshot of code version {code.number}: {plan.reason}"
            return replace(started, outcome="not_rolled_back", reason=plan.reason, message=message)
    return started if cutoff_text else None


def _declined(run_id: str, reason: str) -> UpdateResult:
    message = f"no update, nothing was restarted: {sanitize_text(reason)}"
    return UpdateResult(run_id=run_id, outcome="declined", reason=reason, message=message)


def _not_restarted(run_id: str, answer: UpdateDeclined) -> UpdateResult:
    if answer.outcome == "declined":
        return _declined(run_id, answer.reason)
    if answer.outcome == "unchanged":
        message = "nothing to update: the files on disk equal the running version"
    else:
        message = "dry run: the files compile and the nodes have the same changes; nothing was restarted"
    return UpdateResult(run_id=run_id, outcome=answer.outcome, succeeded=True, changed=answer.changed, message=message)


def _accepted(view: StoreView, started: UpdateResult, accepted: UpdateAccepted) -> UpdateResult:
    result = replace(started, generation=accepted.generation, applied=accepted.applied, overridden=accepted.overridden)
    result = replace(result, not_restored=accepted.not_restored or ())
    if accepted.has_ended:
        reason = "the program ended before its trial was over"
        message = f"code version {result.version} has run from step {result.step} on, but {reason}; check its results"
        return replace(result, outcome="not_rolled_back", reason=reason, message=message)
    if accepted.problem:
        message = (
            f"code version {result.version} failed, but stays in use, because it had already replaced the snapshot of"
            f" step {result.step}: {accepted.problem}; fix the program, and update again"
        )
        return replace(result, outcome="not_rolled_back", reason=accepted.problem, message=message)

    reports = recovery_reports(view, accepted.generation)
    total_s = slowest_recovery_s(reports)
    message = f"updated to code version {result.version} after step {result.step}"
    if total_s is not None:
        message += f", in {total_s:.1f} s"
    result = replace(result, outcome="applied", succeeded=True, reason="", total_s=total_s, message=message)
    if (worst := least_exact(reports)) is not None:
        result = replace(result, level=worst.level or None, reason=worst.reason)
    return result


def _rolled_back(view: StoreView, started: UpdateResult, plan: Plan) -> UpdateResult:
    cause = plan.cause
    reason = plan.reason
    error_lines: tuple[str, ...] = ()
    if cause is not None:
        reason = full_headline(cause)
        error_lines = cause.exception.last_lines if cause.exception is not None else cause.output

    if plan.action == "stop":
        sequel = "the run has ended"
    elif view.awaited_update() is not None:
        sequel = "the run waits for another update"
    else:
        sequel = f"code version {plan.code_version.number} continues from step {plan.recovery_step}"
    return replace(
        started,
        outcome="rolled_back",
        generation=plan.generation,
        reason=reason,
        error_lines=error_lines,
        message=f"the update was rolled back, and {sequel}: {reason}",
    )
