"""Decide the restarts that are asked for while nothing has failed: a rehearsal, a growth and a rollback.

Each ends with a plan, or with a record that declines it; the two exclude each other. ``rehearsal.py``, ``growth.py``
and ``rollback.py`` say when one is due and what stands in its way.
"""

from __future__ import annotations

from dataclasses import replace

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, some_names
from lmres.rendezvous.protocol.planner import growth, rehearsal, rollback
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, Facts, Wait
from lmres.rendezvous.protocol.planner.planning import calm_case, named, recovery_plan, resumed
from lmres.rendezvous.protocol.planner.resume import Resume, resume
from lmres.rendezvous.protocol.planner.vacancies import assign
from lmres.rendezvous.protocol.records import Declined, Growth, GrowthDeclined, Rehearsal, Rollback, RollbackDeclined


def rehearse(facts: Facts, head: Plan, request: Rehearsal) -> Decision:
    """Restart the workers at the step that all of them have saved, a few steps after it, or decline."""
    why = f"a rehearsal ({request.reason})"
    found = rehearsal.obstacle(facts.view, head, facts.checkpointing) or _paused_state(facts, head, head.active, why)
    if isinstance(found, str):
        return _decline(facts, head, Declined(number=request.number, reason=found))
    if isinstance(found, Wait):
        return replace(found, beyond=pausing.REHEARSED_STEPS)
    made = found.step + pausing.REHEARSED_STEPS
    plan = replace(_calm_plan(facts, head, head.active, found), reason=why, rehearsal=True, steps_made=made)
    return Commit(plan=named(resumed(plan, found)), settle="now", pause=True, rehearsals=(request.number,))


def grow(facts: Facts, head: Plan, attempt: Growth) -> Decision:
    """Start the larger group at the step at which all workers are paused, or decline."""
    view, seen = facts.view, facts.observed
    active = growth.larger_group(view, head, attempt, seen.silent | seen.holdings_overdue)
    newcomers = tuple(n.node_id for n in active[len(head.active) :])
    why = f"the group grows from {len(head.active)} to {len(active)} nodes, with {some_names(newcomers)}"
    obstacle = growth.obstacle(view, head, facts.policy, facts.checkpointing)
    if not newcomers:
        obstacle = f"{some_names([n.node_id for n in attempt.nodes]) or 'the standby'} can not take a slot any more"
    found = obstacle or _paused_state(facts, head, active, why)
    if isinstance(found, str):
        return _decline(facts, head, GrowthDeclined(generation=head.generation, number=attempt.number, reason=found))
    if isinstance(found, Wait):
        return found
    plan = replace(_calm_plan(facts, head, active, found), reason=why, newcomers=newcomers)
    return Commit(plan=named(resumed(plan, found)), settle="now", pause=True, growths=(attempt.number,))


def roll_back(facts: Facts, head: Plan, request: Rollback) -> Decision:
    """Restart the workers at the step that the operator asks for, or decline."""
    view, observed, why = facts.view, facts.observed, f"a rollback to step {request.step} ({request.reason})"

    def decline(reason: str) -> Wait:
        declined = RollbackDeclined(number=request.number, reason=reason)
        return Wait(reason=f"generation {head.generation} is running", declined=declined)

    if obstacle := rollback.obstacle(view, head, facts.checkpointing):
        return decline(obstacle)
    waits = facts.wait_for_holdings(head, observed.silent - {n.node_id for n in head.active})
    if waits is not None:
        return waits
    known = facts.known(head)
    found = rollback.candidates(head, known)
    key, now = rollback.target(found, request.step), facts.resume(head, head.active)
    reshards = facts.reshards(head)
    state = key and resume(view, facts.config, head, head.active, known, trusted=key, reshards=reshards, is_wanted=True)
    if key is None or now is None or not state or (state.step, state.from_origin) != key:
        if (known.is_partial or known.stock.unlisted) and not observed.files_overdue:
            return Wait(reason=f"{why}; waiting to learn which steps are in files", for_state=True, freeze=True)
        return decline(rollback.refusal(found, request.step, known))
    plan = _calm_plan(facts, head, head.active, state)
    made, aside = max(facts.made(head, None), now.step, key.step), rollback.left_behind(now, key)
    plan = replace(plan, reason=why, rollback=True, steps_made=made, set_aside=aside)
    state = replace(state, words=f"resumes at step {key.step}, and abandons all later states{state.silence}")
    return Commit(plan=named(resumed(plan, state)), settle="now", rollbacks=(request.number,))


def _paused_state(facts: Facts, head: Plan, active: tuple[ActiveNode, ...], why: str) -> Resume | Wait | str:
    """Return the state of the step at which all workers are paused, a ``Wait`` for it, or why it will not come."""
    if moving := pausing.moving(facts.view, head):
        late = f"the workers of {some_names(moving)} did not stop at a step with their state saved in time"
        return facts.wait_for_pause(head, why) or late
    waits = facts.wait_for_holdings(head, facts.observed.silent - {n.node_id for n in head.active})
    if waits is not None:
        return replace(waits, pause=True)
    step, state = pausing.target(facts.view, head), facts.resume(head, active)
    if state is None or state.step != step:
        return f"the state is not protected: step {step} could not be restored by all ranks"
    return state


def _calm_plan(facts: Facts, head: Plan, active: tuple[ActiveNode, ...], state: Resume) -> Plan:
    case = calm_case(head, facts.observed.generation_ms, state, [])
    plan = recovery_plan(facts.view, head, case, active, assign(facts.view, head, (), ()))
    return replace(plan, steps_made=state.step)


def _decline(facts: Facts, head: Plan, record: Declined | GrowthDeclined) -> Wait:
    """Paused workers go on only after the record is written, because another agent may commit the plan first."""
    is_paused = pausing.reach(facts.view, head) > 0
    return Wait(reason=f"generation {head.generation} is running", pause=is_paused, declined=record)
