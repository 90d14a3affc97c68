"""Ask a run for something: to drain or readmit a node, or to stop.

A request is a record in the store, and the agents act on it. The answer also says what they will do, as computed by
``decide`` from the same records. This is a forecast: another failure may come first.
"""

import time
from dataclasses import dataclass
from typing import Literal

from lmres.errors import ConfigError, ExitCode, LmresError
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.run import Role, all_members, next_decisions, node_role, reason_of, run_policy, run_state
from lmres.policy.messages import nearest_name, shown
from lmres.rendezvous.protocol.groups import group_of, group_view, group_views, is_complete
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import Commit, Wait
from lmres.rendezvous.protocol.planner.replicas import was_asked
from lmres.rendezvous.protocol.planner.vacancies import assign, missing
from lmres.rendezvous.protocol.records import Finished, Hold, Member, StopRequest
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted, first_few

Kind = Literal["drain", "readmit"]


class NotEnded(LmresError):
    """The run has not ended in time after the stop request. It may still end."""

    exit_code = ExitCode.TRAINING_FAILED


@dataclass(frozen=True, slots=True, kw_only=True)
class HoldResult:
    """What happened to the node. ``replaced_by`` is the standby that will take its slot."""

    node_id: str
    kind: Kind
    changed: bool
    role: str
    generation: int
    message: str
    replaced_by: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StopResult:
    """What happened to the run. ``agents``: those that had not ended when the request was written."""

    run_id: str
    changed: bool
    over: bool
    reason: str
    agents: tuple[str, ...]
    ended: bool
    message: str
    waited_s: float | None = None


def hold_node(observer: Observer, node_id: str, kind: Kind, reason: str) -> HoldResult:
    """Write the Hold record if it changes anything. Raises ConfigError (no such node) or NoSuchRun (run over)."""

    def change(view: View) -> tuple[object, tuple[str, ...]] | None:
        _member(view, node_id)  # raises ConfigError for an unknown node
        if view.is_over:
            raise NoSuchRun(f"the run {shown(observer.run.run_id)} is over: {run_state(view).reason}")

        existing_hold = view.hold(node_id)
        is_drained = existing_hold is not None and existing_hold.kind == "drain"
        if kind == "drain":
            needs_write = not is_drained
        else:
            needs_write = is_drained or view.quarantine_reason(node_id) is not None
        if not needs_write:
            return None

        hold = Hold(node_id=node_id, kind=kind, generation=view.generation, reason=reason)
        # Fail if a new plan was committed meanwhile: a readmission must not undo a later quarantine.
        return hold, (view.keys.of(Finished), view.keys.of(Plan, view.generation + 1))

    snapshot, changed = observer.update(change)
    view = snapshot.view
    role = node_role(view, _member(view, node_id))

    replacement = None
    if kind == "readmit":
        message = _readmitted(view, node_id, role, changed)
    else:
        replacement, message = _drained(view, node_id, role)
        if not changed:
            message = f"{node_id} is already being drained: {message}"

    return HoldResult(
        node_id=node_id,
        kind=kind,
        changed=changed,
        role=role.name,
        generation=view.generation,
        message=message,
        replaced_by=replacement,
    )


def _member(view: View, node_id: str) -> Member:
    member = view.member(node_id)
    if member is None:
        node_ids = [registered.node_id for registered in all_members(view)]
        hint = nearest_name(node_id, node_ids)
        if not hint.startswith("valid here"):
            hint += f" valid here: {first_few(node_ids, 20)}"
        raise ConfigError(f"no node {shown(node_id)} in this run; {hint}")
    return member


def _heirs(view: View) -> dict[int, str]:
    """Return the standby that takes each slot next. A broken replica is served first, then one that leaves already."""
    replacements: dict[int, str] = {}
    standbys = {member.node_id for member in view.standbys()}
    by_urgency = sorted(group_views(view), key=lambda records: (is_complete(records), not was_asked(records)))
    for group_records in by_urgency:
        plan = group_records.newest_plan()
        if plan is None:
            continue

        decision = next_decisions(view).get(group_records.group)
        if isinstance(decision, Commit):
            replacements |= {node.slot: node.node_id for node in decision.plan.active if node.node_id in standbys}
        elif _leaves(view, group_records):
            vacancies = missing(group_records, plan, [])
            assignment = assign(group_records, plan, vacancies, (), taken=set(replacements.values()), run=view)
            replacements |= {plan.first_slot + slot: member.node_id for slot, member in assignment.chosen.items()}
    return replacements


def _leaves(view: View, own: View) -> bool:
    """Return whether the replica with the records ``own`` leaves the training after a step."""
    decision = next_decisions(view).get(own.group)
    return was_asked(own) or (isinstance(decision, Wait) and decision.leave is not None)


def _drained(view: View, node_id: str, role: Role) -> tuple[str | None, str]:
    """Return the standby that takes the slot of the drained node, and say what happens."""
    policy = run_policy(view.config)
    if policy is not None and policy.recovery.quarantined == "exit":
        outcome = f"the agent of {node_id} exits with code 69 (recovery.quarantined is exit)"
    else:
        outcome = f"{node_id} stays out of use until 'lmres readmit {node_id}'"

    if role.name == "gone":
        return None, f"{node_id} has left the run; if it rejoins, {outcome}"
    if role.slot is None:
        return None, f"{node_id} will not be assigned a slot; {outcome}"

    group_records = group_view(view, group_of(view, node_id))
    replacement = _heirs(view).get(role.slot)
    decision = next_decisions(view).get(group_records.group)
    is_leaving = _leaves(view, group_records)
    timing = "at a step boundary" if is_leaving else "now"
    if replacement is not None:
        return replacement, f"standby {replacement} takes slot {role.slot} of {node_id} {timing}; {outcome}"
    if group_records.group is None:
        return None, f"there is no standby: {node_id} keeps slot {role.slot} and trains until one joins; then {outcome}"

    if is_leaving or isinstance(decision, Commit):
        if group_records.group == 0 and policy is not None and policy.quorum.world == "fixed":
            outcome += "; while the slot is empty, rank 0 saves nothing, not even at the end of training"
        vacancy = f"slot {role.slot} is vacated {timing}"
        return None, f"there is no standby: {vacancy}, and the other replicas continue; {outcome}"

    reason = reason_of(decision or next_decisions(view)[None])
    return None, f"{node_id} keeps slot {role.slot} for now: {reason}; then {outcome}"


def _readmitted(view: View, node_id: str, role: Role, changed: bool) -> str:
    role_texts = {
        "active": f"active in slot {role.slot}",
        "joined": "waiting for the run to start",
        "standby": "a standby",
    }
    role_text = role_texts.get(role.name, role.name)
    if not changed:
        return f"nothing to do: {node_id} is {role_text}, neither drained nor quarantined"

    if role.name == "active":
        message = f"{node_id} keeps slot {role.slot} and is no longer drained"
        if was_asked(group_view(view, group_of(view, node_id))):
            message += "; its replica was already asked to leave the quorum, and will restart"
        return message
    if role.name == "gone":
        return f"{node_id} has left the run; it may join again when its agent is started"
    if role.name == "dismissed":
        return f"{node_id} may be used again, but its agent is exiting: {role.reason}"

    for slot, replacement in _heirs(view).items():
        if replacement == node_id:
            return f"{node_id} may be used again, and takes slot {slot}"
    return f"{node_id} is {role_text} again"


def stop_run(observer: Observer, reason: str, *, discard: bool = False) -> StopResult:
    """Write a stop request, unless there is one already or the run is over. ``discard``: see ``StopRequest``."""

    def change(view: View) -> tuple[object, tuple[str, ...]] | None:
        if view.is_over or view.stop_request() is not None:
            return None
        return StopRequest(reason=reason, discard=discard or None), (view.keys.of(Finished),)

    snapshot, changed = observer.update(change)
    view = snapshot.view
    live_nodes = tuple(member.node_id for member in view.live_members())
    state = run_state(view)
    request = view.stop_request()
    stop_reason = request.reason if request is not None else state.reason

    if view.is_over:
        message = f"the run has already {state.name} ({state.reason})"
    elif changed:
        agents = counted(len(live_nodes), "agent stops its workers and exits", "agents stop their workers and exit")
        message = f"the run is being stopped: its {agents} with code 1, since the training is not finished"
    else:
        message = f"the run is already being stopped ({stop_reason})"

    return StopResult(
        run_id=observer.run.run_id,
        changed=changed,
        over=view.is_over,
        reason=stop_reason,
        agents=live_nodes,
        ended=not live_nodes,
        message=message,
    )


def wait_for_end(observer: Observer, timeout_s: float) -> float:
    """Wait until the last agent has left, and with it the store. Returns the seconds waited. Raises NotEnded."""
    start_s = time.monotonic()
    while True:
        try:
            running = [member.node_id for member in observer.read().view.live_members()]
        except NoSuchRun:
            running = []

        waited_s = time.monotonic() - start_s
        if not running:
            return waited_s
        if waited_s >= timeout_s:
            raise NotEnded(
                f"the run did not end within {timeout_s:g} s; agents still running: {first_few(running, 20)}"
            )
        time.sleep(min(0.25, timeout_s - waited_s))
