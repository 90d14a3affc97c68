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
        before = view.hold(node_id)
        is_drained = before is not None and before.kind == "drain"
        is_usable = not is_drained and view.quarantine_reason(node_id) is None
        if is_drained if kind == "drain" else is_usable:
            return None
        hold = Hold(node_id=node_id, kind=kind, generation=view.generation, reason=reason)
        # Fail if a new plan was committed meanwhile: a readmission must not undo a later quarantine.
        return hold, (view.keys.of(Finished), view.keys.of(Plan, view.generation + 1))

    snapshot, changed = observer.update(change)
    view = snapshot.view
    role = node_role(view, _member(view, node_id))
    successor = None
    if kind == "readmit":
        message = _readmitted(view, node_id, role, changed)
    else:
        successor, message = _drained(view, node_id, role)
        if not changed:
            message = f"{node_id} is already being drained: {message}"
    return HoldResult(
        node_id=node_id,
        kind=kind,
        changed=changed,
        role=role.name,
        generation=view.generation,
        message=message,
        replaced_by=successor,
    )


def _member(view: View, node_id: str) -> Member:
    member = view.member(node_id)
    if member is None:
        known = [m.node_id for m in all_members(view)]
        near = nearest_name(node_id, known)
        if near.startswith("valid here"):
            there = ""
        else:
            there = f" valid here: {first_few(known, 20)}"
        raise ConfigError(f"no node {shown(node_id)} in this run; {near}{there}")
    return member


def _heirs(view: View) -> dict[int, str]:
    """Return the standby that takes each slot next. A broken replica is served first, then one that leaves already."""
    found = dict[int, str]()
    standbys = {m.node_id for m in view.standbys()}
    for own in sorted(group_views(view), key=lambda own: (is_complete(own), not was_asked(own))):
        plan = own.newest_plan()
        decision = next_decisions(view).get(own.group)
        if plan is not None and isinstance(decision, Commit):
            found |= {n.slot: n.node_id for n in decision.plan.active if n.node_id in standbys}
        elif plan is not None and _leaves(view, own):
            chosen = assign(own, plan, missing(own, plan, []), (), taken=set(found.values()), run=view).chosen
            found |= {plan.first_slot + slot: member.node_id for slot, member in chosen.items()}
    return found


def _leaves(view: View, own: View) -> bool:
    """Return whether the replica with the records ``own`` leaves the training after a step."""
    decision = next_decisions(view).get(own.group)
    return was_asked(own) or (isinstance(decision, Wait) and decision.leave is not None)


def _drained(view: View, node_id: str, role: Role) -> tuple[str | None, str]:
    """Return the standby that takes the slot of the drained node, and say what happens."""
    policy = run_policy(view.config)
    parked = f"{node_id} stays out of use until 'lmres readmit {node_id}'"
    if policy is not None and policy.recovery.quarantined == "exit":
        parked = f"the agent of {node_id} then exits with code 69 (recovery.quarantined is exit)"
    if role.name == "gone":
        return None, f"{node_id} has left the run; if it comes back, {parked}"
    if role.slot is None:
        return None, f"{node_id} gets no slot from now on; {parked}"
    own = group_view(view, group_of(view, node_id))
    heir = _heirs(view).get(role.slot)
    decision = next_decisions(view).get(own.group)
    when = "after a step" if _leaves(view, own) else "now"
    if heir is not None:
        return heir, f"standby {heir} takes slot {role.slot} of {node_id} {when}; {parked}"
    if own.group is None:
        return None, f"there is no standby: {node_id} keeps slot {role.slot} and trains until one joins; then {parked}"
    if _leaves(view, own) or isinstance(decision, Commit):
        if own.group == 0 and policy is not None and policy.quorum.world == "fixed":
            parked += "; while the slot is empty, rank 0 saves nothing, not even at the end"
        return None, f"there is no standby: slot {role.slot} is empty {when}, and the other replicas go on; {parked}"
    why = reason_of(decision or next_decisions(view)[None])
    return None, f"{node_id} keeps slot {role.slot} for now: {why}; then {parked}"


def _readmitted(view: View, node_id: str, role: Role, changed: bool) -> str:
    words = {"active": f"active in slot {role.slot}", "joined": "waiting for the run to start", "standby": "a standby"}
    now = words.get(role.name, role.name)
    if not changed:
        return f"nothing to do: {node_id} is {now}, neither drained nor quarantined"
    is_late = was_asked(group_view(view, group_of(view, node_id)))
    if is_late:
        late = "; its replica was asked to leave already, and starts again"
    else:
        late = ""
    slots = [slot for slot, heir in _heirs(view).items() if heir == node_id]
    return {
        "active": f"{node_id} keeps slot {role.slot} and is no longer drained{late}",
        "gone": f"{node_id} has left the run; it may join again when its agent is started",
        "dismissed": f"{node_id} may be used again, but its agent is ending: {role.reason}",
    }.get(
        role.name, f"{node_id} may be used again, and takes slot {slots[0]}" if slots else f"{node_id} is {now} again"
    )


def stop_run(observer: Observer, reason: str, *, discard: bool = False) -> StopResult:
    """Write a stop request, unless there is one already or the run is over. ``discard``: see ``StopRequest``."""

    def change(view: View) -> tuple[object, tuple[str, ...]] | None:
        if view.is_over or view.stop_request() is not None:
            return None
        return StopRequest(reason=reason, discard=discard or None), (view.keys.of(Finished),)

    snapshot, changed = observer.update(change)
    view = snapshot.view
    live = tuple(m.node_id for m in view.live_members())
    state = run_state(view)
    request = view.stop_request()
    why = request.reason if request is not None else state.reason
    if view.is_over:
        message = f"the run has already {state.name} ({state.reason})"
    elif changed:
        agents = counted(len(live), "agent stops its workers and exits", "agents stop their workers and exit")
        message = f"the run is being stopped: its {agents} with code 1, since the training is not finished"
    else:
        message = f"the run is already being stopped ({why})"
    return StopResult(
        run_id=observer.run.run_id,
        changed=changed,
        over=view.is_over,
        reason=why,
        agents=live,
        ended=not live,
        message=message,
    )


def wait_for_end(observer: Observer, timeout_s: float) -> float:
    """Wait until the last agent has left, and with it the store. Returns the seconds waited. Raises NotEnded."""
    start = time.monotonic()
    while True:
        try:
            left = [m.node_id for m in observer.read().view.live_members()]
        except NoSuchRun:
            left = []
        waited = time.monotonic() - start
        if not left:
            return waited
        if waited >= timeout_s:
            raise NotEnded(f"the run has not ended within {timeout_s:g} s; agents still running: {first_few(left, 20)}")
        time.sleep(min(0.25, timeout_s - waited))
