"""Restart the workers although nothing has failed: for a rehearsal, a rollback or a growth (``growth.py``).

Each begins with a request in the store (``RestartRequest``). It ends with a plan, or with the record that declines the
request, and then the workers continue. Each of these two writes compares the key of the other, so only one happens.

A *rehearsal* tests the resume before it is needed. The operator asks for one, or ``recovery.rehearse_at_step``. All
workers save one step (``pausing``) and make a few more. The plan restores that step, so the others are repeated and
compared. In ``mode: quorum`` one replica leaves and comes back instead (``replicas.py``).

A *rollback* takes the run back to an older state, as after a spike of the loss. The workers are not paused first: the
steps that they make meanwhile are given up anyway, and NaN can not be captured. The plan sets the newest state aside,
and has a ``Doubt`` about all states after the step. Later plans inherit it. A new job has no plans, so the vault of
slot 0 marks the files of these states as banned (``gemini.vault.persisting``).
"""

from dataclasses import replace
from typing import TypeVar

from lmres.gemini.protocol.inventory import Key, newest_first
from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, some_names
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, Facts, Wait
from lmres.rendezvous.protocol.planner.numbers import joined, left_out
from lmres.rendezvous.protocol.planner.planning import calm_case, named, recovery_plan, resumed
from lmres.rendezvous.protocol.planner.resume import Checkpointing, Known, Resume, resume
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges
from lmres.rendezvous.protocol.records import Declined, Done, Rehearsal, RestartRequest, Rollback
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted

Request = TypeVar("Request", Rehearsal, Rollback)
BY_POLICY = 0
"""The number of the rehearsal that the policy asks for. Those of the operator count from 1."""
_MAX_LISTED = 20


def requested(view: View, kind: type[Request]) -> Request | None:
    """Return the operator's request of this kind, unless it was declined or a plan has followed it."""
    request = view.get(kind)
    if request is None or request.generation != view.generation or why_declined(view, request) is not None:
        return None
    return request


def why_declined(view: View, request: Rehearsal | Rollback) -> str | None:
    """Return the reason with which this request was declined, None if it was not."""
    record_type = type(request.declined(""))
    declined = view.get(record_type, request.number)
    if declined is None:
        return None
    return declined.reason


def obstacle_to_pause(view: View, newest: Plan, kept: Checkpointing) -> str:
    """Return why these workers can not restart without a loss, or ""."""
    if not kept.enabled:
        return "the state is not protected: no policy is given, or it disables checkpoint or workers.resume"
    if newest.fallback.hands_off:
        return "the state is not protected: the workers run without lmres, because the same failure kept recurring"
    if view.by_node(Done, newest.generation):
        return "the program has already ended on some nodes"
    return pausing.problem(view, newest)


def paused_state(facts: Facts, newest: Plan, active: tuple[ActiveNode, ...], why: str) -> Resume | Wait | str:
    """Return the state of the step at which all workers are paused, a ``Wait`` for it, or why it will not come."""
    if unpaused := pausing.moving(facts.view, newest):
        if wait := facts.wait_for_pause(newest, why):
            return wait
        return f"the workers on {some_names(unpaused)} did not pause and take a snapshot in time"
    silent_standbys = facts.observed.silent - {n.node_id for n in newest.active}
    if wait := facts.wait_for_holdings(silent_standbys):
        return replace(wait, pause=True)

    step = pausing.target(facts.view, newest)
    state = facts.resume(newest, active)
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


# -- rehearsals --------------------------------------------------------------------------------------------------------


def appointment(view: View, newest: Plan, at_step: int | None) -> int | None:
    """Return the step at which the policy's rehearsal is still to come, or None.

    It comes once in a run, and not at all if a plan has followed or restored that step.
    """
    if at_step is None or newest.recovery_step >= at_step or view.get(Declined, BY_POLICY) is not None:
        return None
    if any(max(plan.steps_made, plan.recovery_step) >= at_step for plan in view.plans_after(0)):
        return None
    return at_step


def due_rehearsal(view: View, newest: Plan, at_step: int | None, step: int) -> Rehearsal | None:
    """Return the rehearsal that begins now, or None. ``at_step``: the appointment. ``step``: the newest one made."""
    if view.formed(newest.generation) is None and not newest.parts:
        return None
    request = requested(view, Rehearsal)
    if request is not None and step > newest.recovery_step:
        return request
    if at_step is not None and max(step, pausing.reach(view, newest)) >= at_step:
        reason = f"recovery.rehearse_at_step is {at_step}"
        return Rehearsal(number=BY_POLICY, generation=newest.generation, reason=reason)
    return None


def rehearse(facts: Facts, newest: Plan, request: Rehearsal) -> Decision:
    """Restart the workers at the step that all of them have saved, a few steps after it, or decline."""
    if problem := obstacle_to_pause(facts.view, newest, facts.checkpointing):
        return decline(facts, newest, request, problem)

    reason = f"a rehearsal ({request.reason})"
    pause_result = paused_state(facts, newest, newest.active, reason)
    if isinstance(pause_result, str):
        return decline(facts, newest, request, pause_result)
    if isinstance(pause_result, Wait):
        return replace(pause_result, beyond=pausing.REHEARSED_STEPS)
    plan = calm_plan(facts, newest, newest.active, pause_result, reason)
    plan = replace(plan, rehearsal=True, steps_made=pause_result.step + pausing.REHEARSED_STEPS)
    return commit(request, plan, pause_result)


# -- rollbacks ---------------------------------------------------------------------------------------------------------


def roll_back(facts: Facts, newest: Plan, request: Rollback) -> Decision:
    """Restart the workers at the step that the operator asks for, or decline."""
    view = facts.view
    observed = facts.observed
    reason = f"a rollback to step {request.step} ({request.reason})"
    if problem := obstacle_to_rollback(view, newest, facts.checkpointing):
        return decline(facts, newest, request, problem)
    silent_standbys = observed.silent - {n.node_id for n in newest.active}
    if wait := facts.wait_for_holdings(silent_standbys):
        return wait

    reports = facts.known
    latest = facts.resume(newest, newest.active)
    reshards = facts.reshards(newest)
    problems = _states(newest, reports)
    # Of a step that was made twice, the later one counts.
    key = max((k for k, problem in problems.items() if k.step == request.step and not problem), default=None)
    state = None
    if key is not None:
        state = resume(
            view, facts.config, newest, newest.active, reports, trusted=key, reshards=reshards, is_wanted=True
        )
    if key is None or latest is None or state is None or (state.step, state.from_origin) != key:
        if (reports.is_partial or reports.stock.unlisted) and not observed.files_overdue:
            return Wait(reason=f"{reason}; waiting for the list of checkpoints", for_state=True, freeze=True)
        return decline(facts, newest, request, _refusal(problems, request.step, reports))

    if request.skip:
        step_range = (key.step + 1, key.step + request.skip)
        newest = replace(newest, skipped=joined((*newest.skipped, step_range)))
        reason = f"{reason}; {left_out((step_range,))}"
    plan = calm_plan(facts, newest, newest.active, state, reason)
    steps_made = max(facts.made(newest, None), latest.step, key.step)
    set_aside = None
    if latest.newest not in (None, key):
        set_aside = latest.newest
    elif latest.from_origin > key.origin:
        set_aside = (latest.step, latest.from_origin)
    plan = replace(plan, rollback=True, steps_made=steps_made, set_aside=set_aside)
    state = replace(state, words=f"resumes at step {key.step}, and abandons all later states{state.silence}")
    return commit(request, plan, state)


def obstacle_to_rollback(view: View, newest: Plan, kept: Checkpointing) -> str:
    """Return why this run can not go back to any step, or ""."""
    if newest.generations:
        return (
            "in mode: quorum each replica keeps its own snapshots, so the replicas cannot roll back together;"
            " stop the job, move the checkpoint directories of the newer steps away, and restart the job"
        )
    if not kept.enabled:
        return "no snapshots are taken: no policy is given, or it disables checkpoint or workers.resume"
    if view.by_node(Done, newest.generation):
        return "the program has already ended on some nodes"
    return ""


def _obstacle_of(key: Key, newest: Plan, known: Known, history: int) -> str:
    copies = known.stock.copies[key]
    if any(suspect_range.covers(key) for suspect_range in newest.doubts) or any(copy.is_banned for copy in copies):
        return "an earlier rollback or recovery discarded it"
    if all(copy.root != history for copy in copies):
        return "it belongs to a different training run with the same id"
    if not all(copy.finite for copy in copies):
        return "it contains non-finite values"
    ranks = {copy.rank for copy in copies}
    if any(copy.for_all or len(ranks) >= copy.world_size for copy in copies):
        return ""
    return "not all ranks have it"


def _states(newest: Plan, known: Known) -> dict[Key, str]:
    """Return the reported keys, newest first, each with the reason why the run can not go back to it, or ""."""
    index = known.stock
    keys = newest_first(index.samples)
    restored_key = (newest.recovery_step, newest.recovery_origin)
    current = next((key for key in keys if key.origin == newest.origin or key == restored_key), None)
    # Without a state of this generation, only a restored one shows that the files are of this history.
    if current is None and newest.recovery_step:
        current = next(iter(keys), None)

    if current is not None:
        lineage = index.copies[current][0].root
    else:
        lineage = newest.origin
    return {key: _obstacle_of(key, newest, known, lineage) for key in keys}


def _refusal(found: dict[Key, str], step: int, known: Known) -> str:
    """Return why the run does not go back to this step, with the steps to which it can."""
    problem = next((problem for key, problem in found.items() if key.step == step), None)
    if problem is None:
        message = f"step {step} has no snapshot or checkpoint"
    else:
        problem = problem or "not all ranks have it"
        message = f"step {step} cannot be restored, because {problem}"
    if known.stock.unlisted:
        node_id, error = next(iter(known.stock.unlisted.items()))
        message += f"; {node_id} has not read the checkpoint directory ({error})"

    steps = sorted({key.step for key, problem in found.items() if not problem and key.step != step}, reverse=True)
    if not steps:
        return f"{message}; no other step is available"
    message += f"; available steps: {', '.join(map(str, steps[:_MAX_LISTED]))}"
    if len(steps) > _MAX_LISTED:
        message += f" and {counted(len(steps) - _MAX_LISTED, 'older one')}"
    return message
