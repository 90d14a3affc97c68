"""Ask a run for a rehearsal (``lmres.rendezvous.protocol.planner.rehearsal``), and wait for the workers' reports."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from lmres.observer.awaiting import await_result, withdraw
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.run import RunSnapshot, recoveries, run_policy, run_state
from lmres.policy.messages import shown
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.joining import run_is_over
from lmres.rendezvous.protocol.levels import lowest
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import rehearsal
from lmres.rendezvous.protocol.planner.fallback import is_unproved
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Declined, Rehearsal
from lmres.rendezvous.protocol.view import View
from lmres.store.api import Compare, Put
from lmres.system.words import counted


@dataclass(frozen=True, slots=True, kw_only=True)
class RehearsalResult:
    """``level``: the lowest that a node has reported, None if there is no result. ``reason``: why it is not ``exact``.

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


def refused(run_id: str, reason: str) -> RehearsalResult:
    return RehearsalResult(run_id=run_id, reason=reason, message=f"no rehearsal, nothing was restarted: {reason}")


def rehearse(
    observer: Observer, reason: str, timeout_s: float, *, clock: Callable[[], float] = time.monotonic
) -> RehearsalResult:
    """Ask for a rehearsal and return its result. Raises NoSuchRun.

    After ``timeout_s`` a rehearsal that has not begun is withdrawn.
    """
    run_id, end_s = observer.run.run_id, clock() + timeout_s
    snapshot = observer.read()
    if run_is_over(snapshot.view):
        raise NoSuchRun(f"the run {shown(run_id)} is over: {run_state(snapshot.view).reason}")
    head = snapshot.view.head()
    if head is None:
        return refused(run_id, "the run has not started yet")
    if obstacle := rehearsal.obstacle(snapshot.view, head, Checkpointing.of(run_policy(snapshot.view.config))):
        return refused(run_id, obstacle)
    snapshot, request = _ask(observer, head.generation, reason)
    why = f"it has not begun within {timeout_s:g} s; it needs workers that make steps, and no other change"
    return await_result(
        observer,
        snapshot,
        lambda view: result_of(view, request, run_id),
        lambda view, when: _unfinished(view, request, run_id, when),
        is_late=lambda: clock() >= end_s,
        give_up=lambda: withdraw(observer, request.generation, Declined(number=request.number, reason=why)),
        limit=f"within {timeout_s:g} s",
    )


def _ask(observer: Observer, generation: int, reason: str) -> tuple[RunSnapshot, Rehearsal]:
    """Write the request, or join one that is there for this generation."""
    key = observer.keys.of(Rehearsal)

    def change(snapshot: RunSnapshot) -> tuple[Put, tuple[Compare, ...]] | None:
        view = snapshot.view
        last = view.get(Rehearsal)
        if last is not None and last.generation >= generation and view.get(Declined, last.number) is None:
            return None
        number = 1 + max((d.number for _, d in view.under(Declined)), default=0)
        request = Rehearsal(number=max(number, last.number + 1 if last else 1), generation=generation, reason=reason)
        return Put(key=key, value=encode(request)), (Compare(key=key, mod_revision=view.mod_revision(key)),)

    snapshot, _ = observer.update(change)
    request = snapshot.view.get(Rehearsal)
    assert request is not None
    return snapshot, request


def result_of(view: View, request: Rehearsal, run_id: str) -> RehearsalResult | None:
    """Return the result that these records show, None if it is still to come."""
    declined, plans = view.get(Declined, request.number), view.plans_after(request.generation)
    if declined is not None:
        return refused(run_id, declined.reason)
    if plans and not plans[0].rehearsal:
        return refused(run_id, f"another plan came first: {plans[0].reason}")
    group = plans[0].parts[0].group if plans and plans[0].parts else None  # other replicas have their own plans
    plans = tuple(plan for plan in plans if group is None or plan.generations[group] == plan.generation)
    for attempts, plan in enumerate(plans, start=1):
        reports = recoveries(view, plan.generation)
        worst = lowest(reports)
        if worst is None or len(reports) < len((plan.parts or (plan,))[0].active):
            continue
        is_compared = worst.level == "exact" and group is None and any(r.proved_by is None for r in reports)
        if is_compared and (is_unproved(plans[attempts].cause) if plans[attempts:] else not run_is_over(view)):
            continue
        total_s = max((s for r in reports if (s := r.phases.get("total_s")) is not None), default=None)
        lost = max((r.steps_lost for r in reports if r.steps_lost is not None), default=None)
        how = f"at the level {worst.level}" if worst.level else "at a level that is not known"
        who = "the workers" if group is None else f"the workers of replica {group}"
        message = f"{who} restarted at step {plans[0].recovery_step} and came back {how}"
        message += f" in {total_s:.1f} s" if total_s is not None else ""
        message += f", at attempt {attempts} (see lmres incidents)" if attempts > 1 else ""
        message += f"; {counted(lost, 'step is', 'steps are')} repeated" if lost else ""
        message += f"; the resume is proved, by {worst.proved_by}" if worst.proved_by else ""
        message += f": {worst.reason}" if worst.reason else ""
        found = _restarted(run_id, plans[:attempts], worst.reason, message)
        return replace(
            found, level=worst.level or None, steps_lost=lost, total_s=total_s, proved_by=worst.proved_by or ""
        )
    if run_is_over(view):
        return _unfinished(view, request, run_id, f"before the run ended ({run_state(view).reason})")
    return None


def _unfinished(view: View, request: Rehearsal, run_id: str, when: str) -> RehearsalResult:
    plans = view.plans_after(request.generation)
    if not plans or not plans[0].rehearsal:
        return refused(run_id, f"it has not begun {when}")
    reason = f"not all workers have made a step {when}"
    return _restarted(run_id, plans, reason, f"the workers restarted at step {plans[0].recovery_step}, but {reason}")


def _restarted(run_id: str, plans: tuple[Plan, ...], reason: str, message: str) -> RehearsalResult:
    starts = [plan for plan in plans if plan.action != "stop"]
    return RehearsalResult(
        run_id=run_id,
        restarted=True,
        reason=reason,
        generation=starts[-1].generation,
        step=starts[0].recovery_step,
        attempts=len(starts),
        message=message,
    )
