"""Find out whether a rehearsal is due: a restart without a failure, which tests the resume before it is needed.

The operator asks for one with a ``Rehearsal`` record, the policy with ``recovery.rehearse_at_step``. All workers save
one step (``pausing``) and make a few more. The plan restores that step, so the others are repeated and compared. If
that is not possible, an agent writes ``Declined``, the workers continue, and nothing restarts. The plan and that record
exclude each other.

In ``mode: quorum`` one replica leaves and comes back instead (``replicas.py``).
"""

from __future__ import annotations

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Declined, Done, Rehearsal
from lmres.rendezvous.protocol.view import View

BY_POLICY = 0
"""The number of the rehearsal that the policy asks for. Those of the operator count from 1."""


def requested(view: View) -> Rehearsal | None:
    """Return the operator's request, unless it was declined or a plan has followed it."""
    request = view.get(Rehearsal)
    if request is None or request.generation != view.generation or view.get(Declined, request.number) is not None:
        return None
    return request


def appointment(view: View, head: Plan, at_step: int | None) -> int | None:
    """Return the step at which the policy's rehearsal is still to come, or None.

    It comes once in a run, and not at all if a plan has followed or restored that step.
    """
    if at_step is None or head.recovery_step >= at_step or view.get(Declined, BY_POLICY) is not None:
        return None
    is_past = any(max(plan.steps_made, plan.recovery_step) >= at_step for plan in view.plans_after(0))
    return None if is_past else at_step


def due(view: View, head: Plan, at_step: int | None, step: int) -> Rehearsal | None:
    """Return the rehearsal that begins now, or None. ``at_step``: the appointment. ``step``: the newest one made."""
    if view.formed(head.generation) is None and not head.parts:
        return None
    request = requested(view)
    if request is not None and step > head.recovery_step:
        return request
    if at_step is not None and max(step, pausing.reach(view, head)) >= at_step:
        return Rehearsal(number=BY_POLICY, generation=head.generation, reason=f"recovery.rehearse_at_step is {at_step}")
    return None


def obstacle(view: View, head: Plan, kept: Checkpointing) -> str:
    """Return why these workers can not restart without a loss, or ""."""
    if not kept.enabled:
        return "the state is not protected: no policy is given, or it switches checkpoint or workers.resume off"
    if head.fallback.hands_off:
        return "the state is not protected: the workers run without lmres, because a failure came again and again"
    if view.by_node(Done, head.generation):
        return "the program has already ended on some nodes"
    return pausing.problem(view, head)
