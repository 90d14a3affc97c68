"""Ask a run to go back to a step (``lmres.rendezvous.protocol.planner.rollback``), and wait for the result."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace

from lmres.errors import VaultError
from lmres.observer.awaiting import await_result, withdraw
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.run import RunSnapshot, recoveries, run_policy, run_state
from lmres.observer.vaults import RunVaults
from lmres.policy.messages import shown
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.joining import run_is_over
from lmres.rendezvous.protocol.levels import RESTORED, lowest
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import rollback
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Rollback, RollbackDeclined
from lmres.rendezvous.protocol.view import View
from lmres.store.api import Compare, Put


@dataclass(frozen=True, slots=True, kw_only=True)
class RollbackResult:
    """``restarted``: a plan has stopped the workers. ``rolled_back``: they have made a step after ``step``.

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


def _refused(run_id: str, step: int, reason: str) -> RollbackResult:
    return RollbackResult(run_id=run_id, step=step, reason=reason, message=f"no rollback, training goes on: {reason}")


def roll_back(
    observer: Observer, step: int, reason: str, timeout_s: float, *, clock: Callable[[], float] = time.monotonic
) -> RollbackResult:
    """Ask for a rollback and return its result. Raises NoSuchRun.

    A request that no plan has followed is withdrawn after ``timeout_s``, and if the command is interrupted.
    """
    run_id, end_s, view = observer.run.run_id, clock() + timeout_s, observer.read().view
    if run_is_over(view):
        raise NoSuchRun(f"the run {shown(run_id)} is over: {run_state(view).reason}")
    head = view.head()
    if head is None:
        return _refused(run_id, step, "the run has not started yet")
    if obstacle := rollback.obstacle(view, head, Checkpointing.of(run_policy(view.config))):
        return _refused(run_id, step, obstacle)
    with ExitStack() as held:
        # A host that can not reach the vaults may still ask: if the step goes before they freeze, the run declines.
        with suppress(VaultError):
            held.enter_context(RunVaults.of(observer.run, view).hold(step))
        snapshot, request = _ask(observer, head.generation, step, reason)
        if request.step != step:
            return _refused(run_id, step, f"a rollback to step {request.step} is under way ({request.reason})")
        try:
            return await_result(
                observer,
                snapshot,
                lambda view: result_of(view, request, run_id),
                lambda view, when: _unfinished(view, request, run_id, when),
                is_late=lambda: clock() >= end_s,
                give_up=lambda: _withdraw(observer, request, f"it has not begun within {timeout_s:g} s"),
                limit=f"within {timeout_s:g} s",
            )
        except KeyboardInterrupt:
            _withdraw(observer, request, "the command was interrupted")
            raise


def _ask(observer: Observer, generation: int, step: int, reason: str) -> tuple[RunSnapshot, Rollback]:
    """Write the request, unless one is open. Return the one that is there then."""
    key = observer.keys.of(Rollback)

    def change(snapshot: RunSnapshot) -> tuple[Put, tuple[Compare, ...]] | None:
        view = snapshot.view
        last = view.get(Rollback)
        if last is not None and last.generation >= generation and view.get(RollbackDeclined, last.number) is None:
            return None
        request = Rollback(number=last.number + 1 if last else 1, generation=generation, step=step, reason=reason)
        return Put(key=key, value=encode(request)), (Compare(key=key, mod_revision=view.mod_revision(key)),)

    snapshot, _ = observer.update(change)
    request = snapshot.view.get(Rollback)
    assert request is not None
    return snapshot, request


def _withdraw(observer: Observer, request: Rollback, why: str) -> View:
    return withdraw(observer, request.generation, RollbackDeclined(number=request.number, reason=why))


def result_of(view: View, request: Rollback, run_id: str) -> RollbackResult | None:
    """Return the result that these records show, None if it is still to come."""
    declined, plans = view.get(RollbackDeclined, request.number), view.plans_after(request.generation)
    if declined is not None:
        return _refused(run_id, request.step, declined.reason)
    if plans and not plans[0].rollback:
        reason = f"another plan came first ({plans[0].reason}); ask again"
        return replace(_refused(run_id, request.step, reason), message=f"no rollback: {reason}")
    for plan in plans:
        reports = recoveries(view, plan.generation)
        worst = lowest(reports)
        if worst is None or len(reports) < len(plan.active):
            continue
        if plan.recovery_step != request.step and plan.recovery_origin < plans[0].origin:
            return _restarted(run_id, plans[0], f"the run could not continue from it: {plan.reason}")
        if worst.level and worst.level not in RESTORED:
            why = f"the program went on at the level {worst.level}: {worst.reason}"
            if worst.level == "own_checkpoint":
                why += f"; move the program's checkpoints after step {request.step} away, and ask again"
            return _restarted(run_id, plans[0], why)
        total_s = max((s for r in reports if (s := r.phases.get("total_s")) is not None), default=None)
        found = replace(_restarted(run_id, plans[0], ""), generation=plan.generation, reason=worst.reason)
        message = f"the run went back from step {found.from_step} to step {request.step}"
        message += f", at the level {worst.level}" if worst.level else ""
        message += f", in {total_s:.1f} s" if total_s is not None else ""
        message += f": {worst.reason}" if worst.reason else ""
        message += f"; the state of step {found.set_aside_step} is set aside in files" if found.set_aside_step else ""
        return replace(found, rolled_back=True, level=worst.level or None, total_s=total_s, message=message)
    if run_is_over(view):
        return _unfinished(view, request, run_id, f"before the run ended ({run_state(view).reason})")
    return None


def _unfinished(view: View, request: Rollback, run_id: str, when: str) -> RollbackResult:
    plans = view.plans_after(request.generation)
    if plans and plans[0].rollback:
        return _restarted(run_id, plans[0], f"not all workers have made a step {when}")
    reason = f"it has not begun {when}"
    return replace(_refused(run_id, request.step, reason), message=f"no rollback: {reason}")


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
