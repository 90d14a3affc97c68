"""Ask a run for a rehearsal or a rollback (``lmres.rendezvous.protocol.planner.restarts``), and wait for the result.

Both go the same way: refuse at once if the records show an obstacle, write the request or join an
open one, follow the run until its workers have reported, and withdraw a request that has not begun in time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from typing import TypeVar

from lmres.errors import VaultError
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.run import RunSnapshot, most_steps_lost, recoveries, run_policy, run_state, slowest_s
from lmres.observer.vaults import RunVaults
from lmres.policy.messages import shown
from lmres.rendezvous.protocol.levels import RESTORED, lowest
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.fallback import is_unproved
from lmres.rendezvous.protocol.planner.numbers import left_out
from lmres.rendezvous.protocol.planner.restarts import Request, obstacle_to_pause, obstacle_to_rollback, why_declined
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Recovered, Rehearsal, Rollback
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted

Result = TypeVar("Result")
ResultOf = Callable[[View, Request, str, str], Result | None]
"""Returns the result for the records, the request and the run id, or None while it is still to come. The last argument
says when the wait has ended; with it there is always a result."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RehearsalResult:
    """What came of a rehearsal.

    ``level``: the lowest that a node has reported, None if there is no result. ``reason``: why it is not ``exact``.
    ``step``: where the workers were stopped. ``attempts``: how often they were started. ``total_s``: the time of the
    last attempt, up to the first new step. ``proved_by``: the way of the resume, if the repeated steps have proved it.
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
    """What came of a rollback.

    ``restarted``: a plan has stopped the workers. ``rolled_back``: they have made a step after ``step``.
    ``from_step``: how far the run had come. ``set_aside_step``: the state that is written to files, None if there is
    none after ``step``. ``reason``: why the run is not rolled back, or not at the ``level`` exact.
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


def _obstacle(view: View, run_id: str, rule: Callable[[View, Plan, Checkpointing], str]) -> str:
    """Return why the run is not asked at all, or "". Raises NoSuchRun if it is over."""
    if view.is_over:
        raise NoSuchRun(f"the run {shown(run_id)} is over: {run_state(view).reason}")
    plan = view.newest_plan()
    if plan:
        return rule(view, plan, Checkpointing.of(run_policy(view.config)))
    return "the run has not started yet"


def _ask(observer: Observer, wanted: Request) -> tuple[RunSnapshot, Request]:
    """Write the request with the next free number, unless one is open. Return the one that is there then."""
    kind = type(wanted)

    def change(view: View) -> tuple[Request, tuple[str, ...]] | None:
        last = view.get(kind)
        if last is not None and last.generation >= wanted.generation and why_declined(view, last) is None:
            return None
        request = replace(wanted, number=last.number + 1 if last else 1)
        while why_declined(view, request) is not None:  # the last request can not be read
            request = replace(request, number=request.number + 1)
        return request, ()

    snapshot, _ = observer.update(change)
    request = snapshot.view.get(kind)
    assert request is not None
    return snapshot, request


def _withdraw(observer: Observer, request: Request, why: str) -> View:
    """Decline a request, unless that is done already or a plan has followed it."""
    declined = request.declined(why)
    next_plan = observer.keys.of(Plan, request.generation + 1)

    def change(view: View) -> tuple[object, tuple[str, ...]] | None:
        is_answered = view.mod_revision(view.keys.of_record(declined)) or view.mod_revision(next_plan)
        return None if is_answered else (declined, (next_plan,))

    return observer.update(change)[0].view


def _await_result(
    observer: Observer, snapshot: RunSnapshot, request: Request, result_of: ResultOf[Request, Result], timeout_s: float
) -> Result:
    """Follow the run from ``snapshot`` until it shows a result. A request that has not begun in time is withdrawn."""
    keys = observer.keys
    run_id = observer.run.run_id
    end_s = time.monotonic() + timeout_s
    view = snapshot.view
    ended = ""
    while (result := result_of(view, request, run_id, ended)) is None:
        if view.is_over:
            ended = f"before the run ended ({run_state(view).reason})"
        elif time.monotonic() >= end_s:
            ended = f"within {timeout_s:g} s"
            if isinstance(request, Rehearsal):
                needs = "; it needs workers that make steps, and no other change"
            else:
                needs = ""
            view = _withdraw(observer, request, f"it has not begun {ended}{needs}")
        else:
            try:
                observer.wait((keys.ctl, keys.reg, keys.reports), 1_000)
                snapshot = observer.read_changes(snapshot)
                view = snapshot.view
            except NoSuchRun as error:
                ended = f"before the run was out of reach ({error})"
    return result


def _attempts(view: View, plans: tuple[Plan, ...]) -> Iterator[tuple[int, tuple[Recovered, ...], Recovered]]:
    """Yield the plans on which all nodes have reported: their number from 1, the reports, and the worst report."""
    for number, plan in enumerate(plans, start=1):
        reports = recoveries(view, plan.generation)
        worst = lowest(reports)
        if worst is not None and len(reports) >= len((plan.parts or (plan,))[0].active):
            yield number, reports, worst


# -- a rehearsal ------------------------------------------------------------------------------------------------------


def rehearse(observer: Observer, reason: str, timeout_s: float) -> RehearsalResult:
    """Ask for a rehearsal and return its result. Raises NoSuchRun.

    After ``timeout_s`` a rehearsal that has not begun is withdrawn.
    """
    run_id = observer.run.run_id
    view = observer.read().view
    if obstacle := _obstacle(view, run_id, obstacle_to_pause):
        return _no_rehearsal(run_id, obstacle)
    snapshot, request = _ask(observer, Rehearsal(number=1, generation=view.generation, reason=reason))
    return _await_result(observer, snapshot, request, rehearsal_result, timeout_s)


def rehearsal_result(view: View, request: Rehearsal, run_id: str, ended: str = "") -> RehearsalResult | None:
    """See ``ResultOf``."""
    declined = why_declined(view, request)
    plans = view.plans_after(request.generation)
    if declined is not None:
        return _no_rehearsal(run_id, declined)
    if not plans:
        if not ended:
            return None
        return _no_rehearsal(run_id, f"it has not begun {ended}")
    if not plans[0].rehearsal:
        return _no_rehearsal(run_id, f"another plan came first: {plans[0].reason}")
    step = plans[0].recovery_step
    group = plans[0].parts[0].group if plans[0].parts else None
    own = tuple(plan for plan in plans if group is None or plan.generations[group] == plan.generation)
    for attempts, reports, worst in _attempts(view, own):
        is_compared = worst.level == "exact" and group is None and any(r.proved_by is None for r in reports)
        if is_compared and (is_unproved(own[attempts].cause) if own[attempts:] else not view.is_over):
            continue
        total_s = slowest_s(reports)
        lost = most_steps_lost(reports)
        if worst.level:
            how = f"at the level {worst.level}"
        else:
            how = "at a level that is not known"
        if group is None:
            who = "the workers"
        else:
            who = f"the workers of replica {group}"
        message = f"{who} restarted at step {step} and came back {how}"
        message += f" in {total_s:.1f} s" if total_s is not None else ""
        message += f", at attempt {attempts} (see lmres incidents)" if attempts > 1 else ""
        message += f"; {counted(lost, 'step is', 'steps are')} repeated" if lost else ""
        message += f"; the resume is proved, by {worst.proved_by}" if worst.proved_by else ""
        message += f": {worst.reason}" if worst.reason else ""
        found = _rehearsed(run_id, own[:attempts], worst.reason, message)
        level = worst.level or None
        proved_by = worst.proved_by or ""
        return replace(found, level=level, steps_lost=lost, total_s=total_s, proved_by=proved_by)
    reason = f"not all workers have made a step {ended}"
    if not ended:
        return None
    return _rehearsed(run_id, plans, reason, f"the workers restarted at step {step}, but {reason}")


def _rehearsed(run_id: str, plans: tuple[Plan, ...], reason: str, message: str) -> RehearsalResult:
    starts = [plan for plan in plans if plan.action != "stop"]
    found = RehearsalResult(run_id=run_id, restarted=True, reason=reason, message=message)
    return replace(found, generation=starts[-1].generation, step=starts[0].recovery_step, attempts=len(starts))


def _no_rehearsal(run_id: str, reason: str) -> RehearsalResult:
    return RehearsalResult(run_id=run_id, reason=reason, message=f"no rehearsal, nothing was restarted: {reason}")


# -- a rollback -------------------------------------------------------------------------------------------------------


def roll_back(observer: Observer, step: int, reason: str, timeout_s: float, skip: int = 0) -> RollbackResult:
    """Ask for a rollback after which ``skip`` updates are left out, and return its result. Raises NoSuchRun.

    A request that no plan has followed is withdrawn after ``timeout_s``, and if the command is interrupted.
    """
    run_id = observer.run.run_id
    view = observer.read().view
    if obstacle := _obstacle(view, run_id, obstacle_to_rollback):
        return _no_rollback(run_id, step, obstacle)
    with ExitStack() as held:
        # A host that can not reach the vaults may still ask: if the step goes before they freeze, the run declines.
        with suppress(VaultError):
            held.enter_context(RunVaults.of(observer.run, view).hold(step))
        wanted = Rollback(number=1, generation=view.generation, step=step, reason=reason, skip=skip or None)
        snapshot, request = _ask(observer, wanted)
        if (request.step, request.skip) != (step, wanted.skip):
            return _no_rollback(run_id, step, f"a rollback to step {request.step} is under way ({request.reason})")
        try:
            return _await_result(observer, snapshot, request, rollback_result, timeout_s)
        except KeyboardInterrupt:
            _withdraw(observer, request, "the command was interrupted")
            raise


def rollback_result(view: View, request: Rollback, run_id: str, ended: str = "") -> RollbackResult | None:
    """See ``ResultOf``."""
    declined = why_declined(view, request)
    plans = view.plans_after(request.generation)
    if declined is not None:
        return _no_rollback(run_id, request.step, declined)
    if not plans:
        if not ended:
            return None
        return _no_rollback(run_id, request.step, f"it has not begun {ended}", then="")
    if not plans[0].rollback:
        return _no_rollback(run_id, request.step, f"another plan came first ({plans[0].reason}); ask again", then="")
    for attempts, reports, worst in _attempts(view, plans):
        plan = plans[attempts - 1]
        total_s = slowest_s(reports)
        if plan.recovery_step != request.step and plan.recovery_origin < plans[0].origin:
            return _restarted(run_id, plans[0], f"the run could not continue from it: {plan.reason}")
        if worst.level and worst.level not in RESTORED:
            why = f"the program went on at the level {worst.level}: {worst.reason}"
            if worst.level == "own_checkpoint":
                why += f"; move the program's checkpoints after step {request.step} away, and ask again"
            return _restarted(run_id, plans[0], why)
        found = replace(_restarted(run_id, plans[0], worst.reason), generation=plan.generation)
        message = f"the run went back from step {found.from_step} to step {request.step}"
        message += f", at the level {worst.level}" if worst.level else ""
        message += f", in {total_s:.1f} s" if total_s is not None else ""
        message += f": {worst.reason}" if worst.reason else ""
        message += f"; {left_out(((request.step + 1, request.step + request.skip),))}" if request.skip else ""
        message += f"; the state of step {found.set_aside_step} is set aside in files" if found.set_aside_step else ""
        return replace(found, rolled_back=True, level=worst.level or None, total_s=total_s, message=message)
    if not ended:
        return None
    return _restarted(run_id, plans[0], f"not all workers have made a step {ended}")


def _no_rollback(run_id: str, step: int, reason: str, then: str = ", training goes on") -> RollbackResult:
    return RollbackResult(run_id=run_id, step=step, reason=reason, message=f"no rollback{then}: {reason}")


def _restarted(run_id: str, plan: Plan, reason: str) -> RollbackResult:
    return RollbackResult(
        run_id=run_id,
        step=plan.recovery_step,
        restarted=True,
        reason=reason,
        generation=plan.generation,
        from_step=plan.steps_made,
        set_aside_step=None if plan.set_aside is None else plan.set_aside[0],
        message=f"the workers were restarted to go back to step {plan.recovery_step}, but {reason}",
    )
