"""What the restarts without a failure have in common: a rehearsal, a rollback and a growth.

Each begins with a request in the store (``RestartRequest``). It ends with a plan, or with the record that declines the
request. Each of these two writes compares the key of the other, so only one of them happens. ``rehearsal.py``,
``rollback.py`` and ``growth.py`` say when a restart is due, and what its plan is.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TypeVar

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, some_names
from lmres.rendezvous.protocol.planner.decisions import Commit, Facts, Wait
from lmres.rendezvous.protocol.planner.planning import calm_case, named, recovery_plan, resumed
from lmres.rendezvous.protocol.planner.resume import Checkpointing, Resume
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges
from lmres.rendezvous.protocol.records import Done, Rehearsal, RestartRequest, Rollback
from lmres.rendezvous.protocol.view import View

Request = TypeVar("Request", Rehearsal, Rollback)


def requested(view: View, kind: type[Request]) -> Request | None:
    """Return the operator's request of this kind, unless it was declined or a plan has followed it."""
    request = view.get(kind)
    if request is None or request.generation != view.generation or why_declined(view, request) is not None:
        return None
    return request


def why_declined(view: View, request: Rehearsal | Rollback) -> str | None:
    """Return the reason with which this request was declined, None if it was not."""
    declined = view.get(type(request.declined("")), request.number)
    return declined.reason if declined is not None else None


def obstacle_to_pause(view: View, newest: Plan, kept: Checkpointing) -> str:
    """Return why these workers can not restart without a loss, or ""."""
    if not kept.enabled:
        return "the state is not protected: no policy is given, or it switches checkpoint or workers.resume off"
    if newest.fallback.hands_off:
        return "the state is not protected: the workers run without lmres, because a failure came again and again"
    if view.by_node(Done, newest.generation):
        return "the program has already ended on some nodes"
    return pausing.problem(view, newest)


def paused_state(facts: Facts, newest: Plan, active: tuple[ActiveNode, ...], why: str) -> Resume | Wait | str:
    """Return the state of the step at which all workers are paused, a ``Wait`` for it, or why it will not come."""
    if moving := pausing.moving(facts.view, newest):
        late = f"the workers of {some_names(moving)} did not stop at a step with their state saved in time"
        return facts.wait_for_pause(newest, why) or late
    if waits := facts.wait_for_holdings(facts.observed.silent - {n.node_id for n in newest.active}):
        return replace(waits, pause=True)
    step, state = pausing.target(facts.view, newest), facts.resume(newest, active)
    if state is None or state.step != step:
        return f"the state is not protected: step {step} could not be restored by all ranks"
    return state


def calm_plan(facts: Facts, newest: Plan, active: tuple[ActiveNode, ...], state: Resume, why: str) -> Plan:
    """Return a plan that starts these nodes although nothing has failed."""
    case = calm_case(newest, facts.observed.generation_ms, state, [])
    plan = recovery_plan(facts.view, newest, case, active, SlotChanges())
    return replace(plan, reason=why, steps_made=state.step)


def commit(request: RestartRequest, plan: Plan, state: Resume) -> Commit:
    """Answer the request with this plan. A rollback does not pause the workers."""
    return Commit(plan=named(resumed(plan, state)), settle="now", pause=not plan.rollback, request=request)


def decline(facts: Facts, newest: Plan, request: RestartRequest, reason: str) -> Wait:
    """Decline the request. Paused workers go on only after that is written, because the plan may still come first."""
    is_paused = not isinstance(request, Rollback) and pausing.reach(facts.view, newest) > 0
    return Wait(reason=f"generation {newest.generation} is running", pause=is_paused, record=request.declined(reason))
