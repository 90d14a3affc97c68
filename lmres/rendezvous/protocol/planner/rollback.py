"""Take a run back to an older state because the operator asks for it, as after a spike of the loss.

The operator writes ``Rollback``. The vaults freeze and report what they hold, while the workers go on. If all ranks can
restore the step, one plan restarts the workers there. Otherwise an agent writes ``RollbackDeclined``, and nothing
restarts.

The plan sets the newest state aside, and has a ``Doubt`` about all states after the step. Later plans inherit it. A new
job has no plans, so the vault of slot 0 marks the files of these states as banned (``gemini.vault.abandon``).

The workers are not paused first: the steps that they make meanwhile are given up anyway, and NaN can not be captured.
"""

from __future__ import annotations

from dataclasses import replace

from lmres.gemini.protocol.inventory import Key, newest_first
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import restarts
from lmres.rendezvous.protocol.planner.decisions import Decision, Facts, Wait
from lmres.rendezvous.protocol.planner.resume import Checkpointing, Known, resume
from lmres.rendezvous.protocol.records import Done, Rollback
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted

_MAX_LISTED = 20


def roll_back(facts: Facts, newest: Plan, request: Rollback) -> Decision:
    """Restart the workers at the step that the operator asks for, or decline."""
    view, observed, why = facts.view, facts.observed, f"a rollback to step {request.step} ({request.reason})"
    if problem := obstacle(view, newest, facts.checkpointing):
        return restarts.decline(facts, newest, request, problem)
    if waits := facts.wait_for_holdings(observed.silent - {n.node_id for n in newest.active}):
        return waits
    known, now, reshards = facts.known, facts.resume(newest, newest.active), facts.reshards(newest)
    found = candidates(newest, known)
    # Of a step that was made twice, the later one counts.
    key = max((k for k, problem in found.items() if k.step == request.step and not problem), default=None)
    state = key and resume(
        view, facts.config, newest, newest.active, known, trusted=key, reshards=reshards, is_wanted=True
    )
    if key is None or now is None or not state or (state.step, state.from_origin) != key:
        if (known.is_partial or known.stock.unlisted) and not observed.files_overdue:
            return Wait(reason=f"{why}; waiting to learn which steps are in files", for_state=True, freeze=True)
        return restarts.decline(facts, newest, request, refusal(found, request.step, known))
    plan = restarts.calm_plan(facts, newest, newest.active, state, why)
    made, aside = max(facts.made(newest, None), now.step, key.step), now.newest
    if aside in (None, key):
        aside = (now.step, now.from_origin) if now.from_origin > key.origin else None
    plan = replace(plan, rollback=True, steps_made=made, set_aside=aside)
    state = replace(state, words=f"resumes at step {key.step}, and abandons all later states{state.silence}")
    return restarts.commit(request, plan, state)


def obstacle(view: View, newest: Plan, kept: Checkpointing) -> str:
    """Return why this run can not go back to any step, or ""."""
    if newest.generations:
        return (
            "in mode: quorum each replica keeps states of its own, and they can not go back together;"
            " stop the job, move the folders of the newer steps away, and start it again"
        )
    if not kept.enabled:
        return "no state is kept: no policy is given, or it switches checkpoint or workers.resume off"
    if view.by_node(Done, newest.generation):
        return "the program has already ended on some nodes"
    return ""


def _obstacle_of(key: Key, newest: Plan, known: Known, history: int) -> str:
    copies = known.stock.copies[key]
    if any(doubt.covers(key) for doubt in newest.doubts) or any(copy.is_banned for copy in copies):
        return "the run has abandoned it before"
    if all(copy.root != history for copy in copies):
        return "it is from another start of the training"
    if not all(copy.finite for copy in copies):
        return "it has values that are not finite"
    ranks = {copy.rank for copy in copies}
    return "" if any(copy.for_all or len(ranks) >= copy.world_size for copy in copies) else "not all ranks have it"


def candidates(newest: Plan, known: Known) -> dict[Key, str]:
    """Return the reported keys, newest first, each with the reason why the run can not go back to it, or ""."""
    stock = known.stock
    keys = newest_first(stock.samples)
    own = (key for key in keys if key.origin == newest.origin or key == (newest.recovery_step, newest.recovery_origin))
    current = next(own, None)
    # Without a state of this generation, only a restored one shows that the files are of this history.
    current = current or next(iter(keys if newest.recovery_step else ()), None)
    history = stock.copies[current][0].root if current is not None else newest.origin
    return {key: _obstacle_of(key, newest, known, history) for key in keys}


def refusal(found: dict[Key, str], step: int, known: Known) -> str:
    """Return why the run does not go back to this step, with the steps to which it can."""
    why = next((why or "not all ranks have it" for key, why in found.items() if key.step == step), "")
    steps = sorted({key.step for key, problem in found.items() if not problem and key.step != step}, reverse=True)
    more = f" and {counted(len(steps) - _MAX_LISTED, 'older one')}" if len(steps) > _MAX_LISTED else ""
    kept = f"kept are the steps {', '.join(map(str, steps[:_MAX_LISTED]))}{more}" if steps else "no other step is kept"
    unread = next((f"; {node} has not read the files ({text})" for node, text in known.stock.unlisted.items()), "")
    return f"step {step} {f'can not be used, because {why}' if why else 'is not kept'}{unread}; {kept}"
