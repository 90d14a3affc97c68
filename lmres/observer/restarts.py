"""Request a rehearsal or a rollback, and wait for its result.

Both requests follow the same procedure:

1. Fail immediately if the run's records show that the request is impossible.
2. Write the request, or join one that is already pending.
3. Poll the run until the restarted workers have reported.
4. Withdraw the request if it does not start before the timeout.

The agents' side is in ``lmres.rendezvous.protocol.planner.restarts``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from typing import TypeVar

from lmres.errors import VaultError
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.run import RunSnapshot, max_steps_lost, recovery_reports, run_policy, run_state, slowest_recovery_s
from lmres.observer.vaults import RunVaults
from lmres.policy.messages import format_value
from lmres.rendezvous.protocol.levels import RESTORED_LEVELS, least_exact
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.fallback import is_verification_failure
from lmres.rendezvous.protocol.planner.numerical_faults import describe_skipped
from lmres.rendezvous.protocol.planner.restarts import (
    Request,
    decline_reason,
    pause_blocked_reason,
    rollback_blocked_reason,
)
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Recovered, Rehearsal, Rollback, Update
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize

Result = TypeVar("Result")
AnyRequest = TypeVar("AnyRequest", Rehearsal, Rollback, Update)
ResultReader = Callable[[StoreView, AnyRequest, str, str], Result | None]
"""A function of ``(view, request, run_id, cutoff_text)`` that returns a request's result, or None while it is pending.

A non-empty ``cutoff_text``, such as "within 900 s", means that the wait is over and a result must be returned.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RehearsalResult:
    """The outcome of a rehearsal.

    Attributes:
        restarted: Whether the workers were restarted.
        level: The lowest resume level that a node reported, or None if there is no result.
        reason: Why the level is not ``exact``.
        step: The step at which the workers were stopped.
        attempts: The number of times that the workers were started.
        total_s: The duration of the last attempt, up to its first new step.
        proved_by: The resume strategy, if verification confirmed it.
    """

    run_id: str
    restarted: bool = False
    level: str | None = None
    reason: str = ""
    generation: int | None = None
    step: int | None = None
    steps_lost: int | None = None
    attempts: int = 0
    total_s: float | None = None
    proved_by: str = ""
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RollbackResult:
    """The outcome of a rollback.

    Attributes:
        step: The target step.
        restarted: Whether a plan stopped the workers for the rollback.
        rolled_back: Whether the workers resumed from the target step and completed another step.
        reason: Why the rollback failed, or why ``level`` is not ``exact``.
        from_step: The step that the run had reached before the rollback.
        set_aside_step: The step whose state is set aside in files, or None if no state is newer than the target.
    """

    run_id: str
    step: int
    restarted: bool = False
    rolled_back: bool = False
    level: str | None = None
    reason: str = ""
    generation: int | None = None
    from_step: int | None = None
    set_aside_step: int | None = None
    total_s: float | None = None
    message: str


def refusal_reason(view: StoreView, run_id: str, rule: Callable[[StoreView, Plan, Checkpointing], str]) -> str:
    """Return why a request cannot be submitted according to ``rule``, or an empty string if it can.

    Raises:
        NoSuchRun: If the run is over.
    """
    if view.is_over:
        raise NoSuchRun(f"the run {format_value(run_id)} is over: {run_state(view).reason}")
    plan = view.newest_plan()
    if plan:
        return rule(view, plan, Checkpointing.from_policy(run_policy(view.config)))
    return "the run has not started yet"


def _submit(observer: Observer, new_request: Request) -> tuple[RunSnapshot, Request]:
    """Write a request under the next unused number, unless one of the same type is already pending.

    Returns:
        The run's records and the request that is now in the store.
    """
    request_type = type(new_request)

    def change(view: StoreView) -> tuple[Request, tuple[str, ...]] | None:
        previous = view.get(request_type)
        if (
            previous is not None
            and previous.generation >= new_request.generation
            and decline_reason(view, previous) is None
        ):
            return None

        number = previous.number + 1 if previous else 1
        request = replace(new_request, number=number)
        # If the previous request is unreadable, this number may already have been declined.
        while decline_reason(view, request) is not None:
            request = replace(request, number=request.number + 1)
        return request, ()

    snapshot, _ = observer.update(change)
    request = snapshot.view.get(request_type)
    assert request is not None
    return snapshot, request


def withdraw(observer: Observer, request: AnyRequest, reason: str) -> StoreView:
    """Mark a request as declined, unless it already is or a new plan was committed. Return the updated records."""
    declined = request.declined(reason)
    next_plan_key = observer.keys.key(Plan, request.generation + 1)

    def change(view: StoreView) -> tuple[object, tuple[str, ...]] | None:
        is_answered = view.mod_revision(view.keys.record_key(declined)) or view.mod_revision(next_plan_key)
        if is_answered:
            return None
        return declined, (next_plan_key,)

    snapshot, _ = observer.update(change)
    return snapshot.view


def await_result(
    observer: Observer,
    snapshot: RunSnapshot,
    request: AnyRequest,
    read_result: ResultReader[AnyRequest, Result],
    timeout_s: float,
) -> Result:
    """Poll the run until a request has a result, the run ends, or the timeout expires.

    Args:
        observer: The connection to the run.
        snapshot: The run's records right after the request was submitted.
        request: The pending request.
        read_result: Derives the result from the records.
        timeout_s: How long to wait. A request that has not started by then is withdrawn.
    """
    keys = observer.keys
    run_id = observer.run.run_id
    deadline_s = time.monotonic() + timeout_s
    view = snapshot.view
    cutoff_text = ""
    while (result := read_result(view, request, run_id, cutoff_text)) is None:
        if view.is_over:
            cutoff_text = f"before the run ended ({run_state(view).reason})"
        elif time.monotonic() >= deadline_s:
            cutoff_text = f"within {timeout_s:g} s"
            reason = f"it did not start {cutoff_text}"
            if not isinstance(request, Rollback):
                reason += "; it requires that the workers complete steps and that no other restart is pending"
            view = withdraw(observer, request, reason)
        else:
            try:
                observer.wait((keys.ctl, keys.reg, keys.reports), 1_000)
                snapshot = observer.read_changes(snapshot)
                view = snapshot.view
            except NoSuchRun as error:
                cutoff_text = f"before the run became unreachable ({error})"
    return result


def _completed_attempts(
    view: StoreView, plans: tuple[Plan, ...]
) -> Iterator[tuple[int, tuple[Recovered, ...], Recovered]]:
    """Yield the 1-based attempt number, the reports and the worst report of each plan that all nodes reported on."""
    for attempt, plan in enumerate(plans, start=1):
        reports = recovery_reports(view, plan.generation)
        worst = least_exact(reports)
        group_plan = plan.parts[0] if plan.parts else plan
        if worst is not None and len(reports) >= len(group_plan.active):
            yield attempt, reports, worst


# -- Rehearsals --------------------------------------------------------------------------------------------------------


def rehearse(observer: Observer, reason: str, timeout_s: float, *, from_disk: bool = False) -> RehearsalResult:
    """Restart the workers to test their resume, and wait for the result.

    Args:
        observer: The connection to the run.
        reason: The reason that the logs and the status show.
        timeout_s: The request is withdrawn if the rehearsal has not started within this time.
        from_disk: Whether to continue with the program's files as they are on disk, without a trial.

    Raises:
        NoSuchRun: If the run is over or unreachable.
    """
    run_id = observer.run.run_id
    view = observer.read().view
    if obstacle := refusal_reason(view, run_id, pause_blocked_reason):
        return _rehearsal_not_started(run_id, obstacle)
    new_request = Rehearsal(number=1, generation=view.generation, reason=reason, from_disk=from_disk or None)
    snapshot, request = _submit(observer, new_request)
    if request.from_disk != new_request.from_disk:
        return _rehearsal_not_started(run_id, "another rehearsal is pending, which differs in --from-disk")
    return await_result(observer, snapshot, request, rehearsal_result, timeout_s)


def rehearsal_result(view: StoreView, request: Rehearsal, run_id: str, cutoff_text: str = "") -> RehearsalResult | None:
    """Derive the result of a rehearsal from the run's records, or return None while it is pending.

    Args:
        view: The run's records.
        request: The rehearsal request.
        run_id: The id of the run.
        cutoff_text: How the wait ended, such as "within 900 s". If non-empty, a result is always returned.
    """
    refusal = decline_reason(view, request)
    plans = view.plans_after(request.generation)
    if refusal is not None:
        return _rehearsal_not_started(run_id, refusal)
    if not plans:
        if not cutoff_text:
            return None
        return _rehearsal_not_started(run_id, f"it did not start {cutoff_text}")

    first_plan = plans[0]
    if not first_plan.rehearsal:
        return _rehearsal_not_started(run_id, f"another recovery began first: {first_plan.reason}")

    step = first_plan.recovery_step
    group = first_plan.parts[0].group if first_plan.parts else None
    group_plans = tuple(plan for plan in plans if group is None or plan.generations[group] == plan.generation)
    for attempts, reports, worst in _completed_attempts(view, group_plans):
        is_verifying = worst.level == "exact" and group is None and any(report.proved_by is None for report in reports)
        if is_verifying:
            later_plans = group_plans[attempts:]
            if later_plans and is_verification_failure(later_plans[0].cause):
                continue  # the verification failed, so a later attempt decides
            if not later_plans and not view.is_over:
                continue  # the verification is still running

        total_s = slowest_recovery_s(reports)
        steps_lost = max_steps_lost(reports)
        workers = "the workers"
        if group is not None:
            workers += f" of replica {group}"
        message = f"{workers} restarted at step {step} and {_describe_resume(worst, total_s, attempts, steps_lost)}"
        return replace(
            _rehearsal_started(run_id, group_plans[:attempts], worst.reason, message),
            level=worst.level or None,
            steps_lost=steps_lost,
            total_s=total_s,
            proved_by=worst.proved_by or "",
        )

    if not cutoff_text:
        return None
    reason = f"not all workers completed a step {cutoff_text}"
    return _rehearsal_started(run_id, plans, reason, f"the workers restarted at step {step}, but {reason}")


def _describe_resume(worst: Recovered, total_s: float | None, attempts: int, steps_lost: int | None) -> str:
    """Describe how the workers resumed, as a clause that starts with "resumed".

    Args:
        worst: The report with the lowest resume level.
        total_s: The recovery time of the slowest node, if known.
        attempts: The number of times that the workers were started.
        steps_lost: The number of steps that are repeated, if known.
    """
    if worst.level:
        text = f"resumed at the level {worst.level}"
    else:
        text = "resumed at an unknown level"

    if total_s is not None:
        text += f" in {total_s:.1f} s"
    if attempts > 1:
        text += f", at attempt {attempts} (see lmres incidents)"
    if steps_lost:
        text += f"; {pluralize(steps_lost, 'step is', 'steps are')} repeated"
    if worst.proved_by:
        text += f"; the repeated steps match (strategy: {worst.proved_by})"
    if worst.reason:
        text += f": {worst.reason}"
    return text


def _rehearsal_started(run_id: str, plans: tuple[Plan, ...], reason: str, message: str) -> RehearsalResult:
    """Build the result of a rehearsal that restarted the workers, leaving the resume level unset.

    Args:
        run_id: The id of the run.
        plans: The rehearsal's plan, followed by the plans of any further attempts.
        reason: Why the resume was not exact, or an empty string.
        message: The summary to show to the operator.
    """
    restart_plans = [plan for plan in plans if plan.action != "stop"]
    return RehearsalResult(
        run_id=run_id,
        restarted=True,
        reason=reason,
        generation=restart_plans[-1].generation,
        step=restart_plans[0].recovery_step,
        attempts=len(restart_plans),
        message=message,
    )


def _rehearsal_not_started(run_id: str, reason: str) -> RehearsalResult:
    return RehearsalResult(run_id=run_id, reason=reason, message=f"no rehearsal, nothing was restarted: {reason}")


# -- Rollbacks ---------------------------------------------------------------------------------------------------------


def roll_back(
    observer: Observer, step: int, reason: str, timeout_s: float, skip: int = 0, *, from_disk: bool = False
) -> RollbackResult:
    """Roll the run back to a saved step, and wait for the result.

    Args:
        observer: The connection to the run.
        step: The step to restore.
        reason: The operator's reason, shown in the status and in the logs.
        timeout_s: How long to wait. On a timeout or a ``KeyboardInterrupt``, the request is withdrawn unless a plan has
            already been committed.
        skip: The number of optimizer updates to skip after ``step``.
        from_disk: Whether to continue with the program's files as they are on disk, without a trial.

    Raises:
        NoSuchRun: If the run is over or unreachable.
    """
    run_id = observer.run.run_id
    view = observer.read().view
    if obstacle := refusal_reason(view, run_id, rollback_blocked_reason):
        return _rollback_not_started(run_id, step, obstacle)

    with ExitStack() as stack:
        # Holding the step is best effort, so a host that cannot reach the vaults can still request a rollback. If the
        # vaults drop the step before they freeze, the run declines the request.
        with suppress(VaultError):
            stack.enter_context(RunVaults.from_view(observer.run, view).hold(step))

        new_request = Rollback(
            number=1,
            generation=view.generation,
            step=step,
            reason=reason,
            skip=skip or None,
            from_disk=from_disk or None,
        )
        snapshot, request = _submit(observer, new_request)
        if (request.step, request.skip, request.from_disk) != (step, new_request.skip, new_request.from_disk):
            conflict = f"a rollback to step {request.step} is already in progress ({request.reason})"
            return _rollback_not_started(run_id, step, conflict)

        try:
            return await_result(observer, snapshot, request, rollback_result, timeout_s)
        except KeyboardInterrupt:
            withdraw(observer, request, "the command was interrupted")
            raise


def rollback_result(view: StoreView, request: Rollback, run_id: str, cutoff_text: str = "") -> RollbackResult | None:
    """Derive the result of a rollback from the run's records, or return None while it is pending.

    Args:
        view: The run's records.
        request: The rollback request.
        run_id: The id of the run.
        cutoff_text: How the wait ended, such as "within 900 s". If non-empty, a result is always returned.
    """
    refusal = decline_reason(view, request)
    plans = view.plans_after(request.generation)
    if refusal is not None:
        return _rollback_not_started(run_id, request.step, refusal)
    if not plans:
        if not cutoff_text:
            return None
        return _rollback_not_started(run_id, request.step, f"it did not start {cutoff_text}", is_training=False)

    first_plan = plans[0]
    if not first_plan.rollback:
        reason = f"another recovery began first ({first_plan.reason}); try again"
        return _rollback_not_started(run_id, request.step, reason, is_training=False)

    for attempts, reports, worst in _completed_attempts(view, plans):
        plan = plans[attempts - 1]
        if plan.recovery_step != request.step and plan.recovery_origin < first_plan.origin:
            return _rollback_started(run_id, first_plan, f"the run could not resume from that step: {plan.reason}")
        if worst.level and worst.level not in RESTORED_LEVELS:
            reason = f"the program resumed at the level {worst.level}: {worst.reason}"
            if worst.level == "own_checkpoint":
                reason += f"; move the program's checkpoints after step {request.step} away, and try again"
            return _rollback_started(run_id, first_plan, reason)

        result = replace(
            _rollback_started(run_id, first_plan, worst.reason),
            generation=plan.generation,
            rolled_back=True,
            level=worst.level or None,
            total_s=slowest_recovery_s(reports),
        )
        return replace(result, message=_describe_rollback(request, result))

    if not cutoff_text:
        return None
    return _rollback_started(run_id, first_plan, f"not all workers completed a step {cutoff_text}")


def _describe_rollback(request: Rollback, result: RollbackResult) -> str:
    text = f"the run rolled back from step {result.from_step} to step {request.step}"
    if result.level:
        text += f", at the level {result.level}"
    if result.total_s is not None:
        text += f", in {result.total_s:.1f} s"
    if result.reason:
        text += f": {result.reason}"
    if request.skip:
        skipped_range = (request.step + 1, request.step + request.skip)
        text += f"; {describe_skipped((skipped_range,))}"
    if result.set_aside_step:
        text += f"; the state of step {result.set_aside_step} is set aside in files"
    return text


def _rollback_not_started(run_id: str, step: int, reason: str, *, is_training: bool = True) -> RollbackResult:
    """Build the result of a rollback that never started.

    Args:
        run_id: The id of the run.
        step: The requested step.
        reason: Why the rollback did not start.
        is_training: Whether the message should state that training continues.
    """
    outcome = "no rollback"
    if is_training:
        outcome += ", training continues"
    return RollbackResult(run_id=run_id, step=step, reason=reason, message=f"{outcome}: {reason}")


def _rollback_started(run_id: str, plan: Plan, reason: str) -> RollbackResult:
    """Build the result of a rollback that restarted the workers but is not confirmed to have succeeded."""
    set_aside_step = None
    if plan.set_aside is not None:
        set_aside_step, _origin = plan.set_aside

    return RollbackResult(
        run_id=run_id,
        step=plan.recovery_step,
        restarted=True,
        reason=reason,
        generation=plan.generation,
        from_step=plan.steps_made,
        set_aside_step=set_aside_step,
        message=f"the workers were restarted to roll back to step {plan.recovery_step}, but {reason}",
    )
