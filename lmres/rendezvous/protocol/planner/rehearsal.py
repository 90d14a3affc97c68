"""Decide about a rehearsal: a restart without a failure, which tests the resume before it is needed.

The operator asks for one with a ``Rehearsal`` record, the policy with ``recovery.rehearse_at_step``. All workers save
one step (``pausing``) and make a few more. The plan restores that step, so the others are repeated and compared. If
that is not possible, an agent writes ``Declined``, the workers continue, and nothing restarts.

In ``mode: quorum`` one replica leaves and comes back instead (``replicas.py``).
"""

from __future__ import annotations

from dataclasses import replace

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import restarts
from lmres.rendezvous.protocol.planner.decisions import Decision, Facts, Wait
from lmres.rendezvous.protocol.records import Declined, Rehearsal
from lmres.rendezvous.protocol.view import View

BY_POLICY = 0
"""The number of the rehearsal that the policy asks for. Those of the operator count from 1."""


def appointment(view: View, newest: Plan, at_step: int | None) -> int | None:
    """Return the step at which the policy's rehearsal is still to come, or None.

    It comes once in a run, and not at all if a plan has followed or restored that step.
    """
    if at_step is None or newest.recovery_step >= at_step or view.get(Declined, BY_POLICY) is not None:
        return None
    is_past = any(max(plan.steps_made, plan.recovery_step) >= at_step for plan in view.plans_after(0))
    return None if is_past else at_step


def due(view: View, newest: Plan, at_step: int | None, step: int) -> Rehearsal | None:
    """Return the rehearsal that begins now, or None. ``at_step``: the appointment. ``step``: the newest one made."""
    if view.formed(newest.generation) is None and not newest.parts:
        return None
    request = restarts.requested(view, Rehearsal)
    if request is not None and step > newest.recovery_step:
        return request
    if at_step is not None and max(step, pausing.reach(view, newest)) >= at_step:
        reason = f"recovery.rehearse_at_step is {at_step}"
        return Rehearsal(number=BY_POLICY, generation=newest.generation, reason=reason)
    return None


def rehearse(facts: Facts, newest: Plan, request: Rehearsal) -> Decision:
    """Restart the workers at the step that all of them have saved, a few steps after it, or decline."""
    why = f"a rehearsal ({request.reason})"
    obstacle = restarts.obstacle_to_pause(facts.view, newest, facts.checkpointing)
    found = obstacle or restarts.paused_state(facts, newest, newest.active, why)
    if isinstance(found, str):
        return restarts.decline(facts, newest, request, found)
    if isinstance(found, Wait):
        return replace(found, beyond=pausing.REHEARSED_STEPS)
    plan = restarts.calm_plan(facts, newest, newest.active, found, why)
    plan = replace(plan, rehearsal=True, steps_made=found.step + pausing.REHEARSED_STEPS)
    return restarts.commit(request, plan, found)
