"""Submit operator requests to a run: drain a node, readmit a node, or stop the run.

A request is a store record that the agents act on. Each result also describes what the agents will do, which is
computed by running the planner on the same records. This is only a forecast, because a failure may intervene.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from lmres.errors import ConfigError, ExitCode, LmresError
from lmres.observer.client import NoAnswer, NoSuchRun, NothingListens, Observer
from lmres.observer.run import (
    Role,
    RunSnapshot,
    all_members,
    decision_reason,
    forecast_decisions,
    is_plan_due,
    node_role,
    run_policy,
    run_state,
)
from lmres.policy.messages import format_value, suggest_name
from lmres.rendezvous.protocol.groups import all_slots_live, group_of, group_view, group_views
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.assignment import assign_standbys
from lmres.rendezvous.protocol.planner.decisions import Commit, Wait
from lmres.rendezvous.protocol.planner.replica_rules import has_leave_request
from lmres.rendezvous.protocol.planner.vacancies import find_vacancies
from lmres.rendezvous.protocol.records import Finished, Member, NodeOverride, StopRequest, Unprotected
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import join_truncated, pluralize

HoldKind = Literal["drain", "readmit"]


class NotEnded(LmresError):
    """The run did not end within the timeout after a stop request. It may still end later."""

    exit_code = ExitCode.TRAINING_FAILED


@dataclass(frozen=True, slots=True, kw_only=True)
class HoldResult:
    """The result of a request to drain or readmit a node.

    Attributes:
        changed: Whether the request was written. False if the node was already in the requested state.
        role: The node's role right after the request.
        replaced_by: The standby that is expected to take over the node's slot, if any.
    """

    node_id: str
    kind: HoldKind
    changed: bool
    role: str
    generation: int
    message: str
    replaced_by: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StopResult:
    """The result of a request to stop a run.

    Attributes:
        changed: Whether this call wrote the request.
        over: Whether the run was already over.
        agents: The nodes whose agents were still running at the time of the request.
        ended: Whether all agents have left the run.
        waited_s: How long the caller waited for the agents to leave, if it waited.
        durable_step: After such a wait, the step of the newest checkpoint.
        problem: After such a wait, what is wrong with the final checkpoint. Empty if it is written, or none is due.
    """

    run_id: str
    changed: bool
    over: bool
    reason: str
    agents: tuple[str, ...]
    ended: bool
    message: str
    waited_s: float | None = None
    durable_step: int | None = None
    problem: str = ""


def hold_node(observer: Observer, node_id: str, kind: HoldKind, reason: str, *, force: bool = False) -> HoldResult:
    """Drain or readmit a node by writing a ``NodeOverride``, unless the node is already in that state.

    Args:
        observer: The connection to the run.
        node_id: The id, the host name or the address of the node to drain or readmit.
        kind: The action to request.
        reason: The operator's reason, shown in the status and in the logs.
        force: Whether to drain a node even if the program would then run from its beginning.

    Raises:
        ConfigError: If the run has no such node, or if the node trains and there is no snapshot yet.
        NoSuchRun: If the run is over or unreachable.
    """

    name = node_id

    def change(view: StoreView) -> tuple[object, tuple[str, ...]] | None:
        node_id = find_member(view, name).node_id
        if view.is_over:
            raise NoSuchRun(f"the run {format_value(observer.run.run_id)} is over: {run_state(view).reason}")

        existing_override = view.node_override(node_id)
        is_drained = existing_override is not None and existing_override.kind == "drain"
        if kind == "drain":
            needs_write = not is_drained
        else:
            needs_write = is_drained or view.quarantine_reason(node_id) is not None
        if not needs_write:
            return None
        entry = observer.read_leases().get(node_id) if kind == "drain" and not force else None
        if entry is not None and entry.lease is not None and entry.lease.timeout_ms is not None:
            raise ConfigError(
                f"{node_id} is not drained, because the run has no snapshot yet and might start again from its "
                "beginning; wait until 'lmres status' shows a snapshot, or use 'lmres drain --force'"
            )

        override = NodeOverride(node_id=node_id, kind=kind, generation=view.generation, reason=reason)
        # Fail if a new plan was committed meanwhile: a readmission must not undo a later quarantine.
        return override, (view.keys.key(Finished), view.keys.key(Plan, view.generation + 1))

    snapshot, changed = observer.update(change)
    view = snapshot.view
    member = find_member(view, name)
    node_id = member.node_id
    role = node_role(view, member)

    replacement = None
    if kind == "readmit":
        message = _describe_readmission(view, node_id, role, changed)
    else:
        replacement, message = _describe_drain(view, node_id, role)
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


def find_member(view: StoreView, name: str) -> Member:
    """Return the node with this id, or else the only one on the host with this name or address.

    Raises:
        ConfigError: If there is no such node, or the host has several.
    """
    if (member := view.member(name)) is not None:
        return member

    members = all_members(view)
    host = name.lower().rstrip(".")
    on_host = [each for each in members if host in (each.host.lower(), each.address, *each.other_addresses)]
    # One of the two names may lack the domain.
    on_host = on_host or [
        each for each in members if host.startswith(f"{each.host.lower()}.") or each.host.lower().startswith(f"{host}.")
    ]
    candidates = [each for each in on_host if view.is_live(each.node_id, each.incarnation)] or on_host
    if len(candidates) == 1:
        return candidates[0]
    if candidates:
        node_ids = join_truncated([each.node_id for each in candidates], 20)
        raise ConfigError(f"{format_value(name)} matches several nodes: {node_ids}; pass one of these node ids")

    known = [each.node_id for each in members]
    hint = suggest_name(name, known)
    if not hint.startswith("valid here"):
        hint += f" valid here: {join_truncated(known, 20)}"
    raise ConfigError(f"no node {format_value(name)} in this run, and no such host; {hint}")


def _forecast_replacements(view: StoreView) -> dict[int, str]:
    """Predict which standby will take over each slot.

    Replicas with a missing node get standbys first, followed by replicas that were already asked to leave.
    """
    replacements: dict[int, str] = {}
    standbys = {member.node_id for member in view.standbys()}
    by_urgency = sorted(
        group_views(view), key=lambda records: (all_slots_live(records), not has_leave_request(records))
    )
    for group_records in by_urgency:
        plan = group_records.newest_plan()
        if plan is None:
            continue

        decision = forecast_decisions(view).get(group_records.group)
        if isinstance(decision, Commit):
            replacements |= {node.slot: node.node_id for node in decision.plan.active if node.node_id in standbys}
        elif _is_leaving(view, group_records) or is_plan_due(decision):
            vacancies = find_vacancies(group_records, plan, [])
            assignment = assign_standbys(
                group_records, plan, vacancies, (), taken=set(replacements.values()), run_view=view
            )
            replacements |= {plan.first_slot + slot: member.node_id for slot, member in assignment.chosen.items()}
    return replacements


def _is_leaving(view: StoreView, group_records: StoreView) -> bool:
    """Return whether the group's workers were asked, or are about to be asked, to stop at a step boundary."""
    decision = forecast_decisions(view).get(group_records.group)
    is_asked = isinstance(decision, Wait) and (decision.pause or decision.leave_request is not None)
    return is_asked or has_leave_request(group_records)


def _describe_drain(view: StoreView, node_id: str, role: Role) -> tuple[str | None, str]:
    """Return the standby that will replace a drained node, if any, and a message that explains the effect."""
    policy = run_policy(view.config)
    if policy is not None and policy.recovery.quarantined == "exit":
        outcome = f"the agent of {node_id} exits with code 69 (recovery.quarantined is exit)"
    else:
        outcome = f"{node_id} stays out of use until 'lmres readmit {node_id}'"

    if role.name == "gone":
        return None, f"{node_id} has left the run; if it rejoins, {outcome}"
    if role.slot is None:
        return None, f"{node_id} will not be used for training; {outcome}"

    group_records = group_view(view, group_of(view, node_id))
    is_unprotected = any(record.reason for record in view.by_node(Unprotected, view.generation).values())
    if is_unprotected and group_records.group is None:
        outcome += (
            ". The run is not protected, so the replacement loses all steps since the last snapshot or, "
            "without one, since the program's own checkpoint or step 0"
        )
    replacement = _forecast_replacements(view).get(role.slot)
    decision = forecast_decisions(view).get(group_records.group)
    is_leaving = _is_leaving(view, group_records)
    timing = "at a step boundary" if is_leaving else "now"
    if replacement is not None:
        return replacement, f"standby {replacement} takes the place of {node_id} {timing}; {outcome}"
    if group_records.group is None:
        return None, f"there is no standby: {node_id} keeps its place and trains until one joins; then {outcome}"

    if is_leaving or is_plan_due(decision):
        if group_records.group == 0 and policy is not None and policy.quorum.world == "fixed":
            outcome += "; while that place is vacant, rank 0 saves nothing, not even at the end of training"
        vacancy = f"{node_id} leaves replica {group_records.group} {timing}"
        return None, f"there is no standby: {vacancy}, and the other replicas continue; {outcome}"

    reason = decision_reason(decision or forecast_decisions(view)[None])
    return None, f"{node_id} keeps its place for now: {reason}; then {outcome}"


def _describe_readmission(view: StoreView, node_id: str, role: Role, changed: bool) -> str:
    """Return a message that explains the effect of a readmit request.

    Args:
        view: The run's records after the request.
        node_id: The readmitted node.
        role: The node's role after the request.
        changed: Whether the request was written.
    """
    role_texts = {
        "joined": "waiting for the run to start",
        "standby": "a standby",
    }
    role_text = role_texts.get(role.name, role.name)
    if not changed:
        return f"nothing to do: {node_id} is {role_text}, neither drained nor quarantined"

    if role.name == "active":
        message = f"{node_id} keeps its place and is no longer drained"
        if has_leave_request(group_view(view, group_of(view, node_id))):
            message += "; its replica was already asked to leave the quorum, and will restart"
        return message
    if role.name == "gone":
        return f"{node_id} has left the run; it may join again when its agent is started"
    if role.name == "dismissed":
        return f"{node_id} may be used again, but its agent is exiting: {role.reason}"

    if node_id in _forecast_replacements(view).values():
        return f"{node_id} may be used again, and takes a place in the training at once"
    return f"{node_id} is {role_text} again"


def stop_run(observer: Observer, reason: str, *, discard: bool = False) -> StopResult:
    """Request that the run stop, unless it is already stopping or over.

    Args:
        observer: The connection to the run.
        reason: The operator's reason, shown in the status and in the logs.
        discard: Whether a run without a durable directory drops its training state instead of setting it aside.
            Any run then stops without waiting for the end of an evaluation, even after an earlier request.
    """

    def change(view: StoreView) -> tuple[object, tuple[str, ...]] | None:
        earlier = view.stop_request()
        ends_wait = discard and earlier is not None and not earlier.discard and not earlier.store_host
        if view.is_over or (earlier is not None and not ends_wait):
            return None
        return StopRequest(reason=reason, discard=discard or None), (view.keys.key(Finished),)

    snapshot, changed = observer.update(change)
    view = snapshot.view
    live_nodes = tuple(member.node_id for member in view.live_members())
    state = run_state(view)
    request = view.stop_request()
    stop_reason = request.reason if request is not None else state.reason

    if view.is_over:
        message = f"the run {'is' if state.name == 'stopping' else 'has'} already {state.name} ({state.reason})"
    elif changed:
        agents = pluralize(len(live_nodes), "agent stops its workers and exits", "agents stop their workers and exit")
        message = f"the run is being stopped: its {agents} with code {int(ExitCode.STOPPED)}"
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


def wait_for_end(
    observer: Observer, timeout_s: float, on_read: Callable[[RunSnapshot], None] = lambda _: None
) -> float:
    """Wait until all agents have left the run or the store is gone, and return the seconds waited.

    ``on_read`` receives the run's records after each read, because the last agent deletes them.

    Raises:
        NotEnded: If agents are still running after ``timeout_s``, or if the store does not respond.
    """
    start_s = time.monotonic()
    snapshot = None
    while True:
        try:
            snapshot = observer.read() if snapshot is None else observer.read_changes(snapshot)
            on_read(snapshot)
            running = [member.node_id for member in snapshot.view.live_members()]
            obstacle = f"agents still running: {join_truncated(running, 20)}" if running else ""
        except NoSuchRun as error:
            is_silent = isinstance(error, NoAnswer) and not isinstance(error, NothingListens)
            obstacle = str(error) if is_silent else ""
            snapshot = None

        waited_s = time.monotonic() - start_s
        if not obstacle:
            return waited_s
        if waited_s >= timeout_s:
            raise NotEnded(f"the run did not end within {timeout_s:g} s; {obstacle}")
        time.sleep(0.02 if snapshot is not None and snapshot.view.is_over else 0.1)
