"""Derive the state of a run, the states of its replicas and the roles of its nodes from the store records."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec

from lmres.policy.schema import Policy, Recovery
from lmres.rendezvous.protocol.groups import all_nodes_reported, group_views, training_groups
from lmres.rendezvous.protocol.joining import exit_for_ended_run
from lmres.rendezvous.protocol.plan import format_names
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.preemption import final_checkpoint_plan, pending_writers, was_stopped
from lmres.rendezvous.protocol.planner.replica_rules import Decisions, has_leave_request
from lmres.rendezvous.protocol.planner.replicas import decide_run
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import (
    Done,
    Epoch,
    Finished,
    Gone,
    Lease,
    Member,
    Ready,
    Recovered,
    RunConfig,
    Stepped,
)
from lmres.rendezvous.protocol.view import StoreView

RunStateName = Literal[
    "forming",
    "starting",
    "running",
    "stalled",
    "recovering",
    "waiting_for_standby",
    "waiting_for_update",
    "stopping",
    "no_answer",
    "unknown",
    "succeeded",
    "stopped",
    "failed",
]
TERMINAL_STATES = ("succeeded", "stopped", "failed")
TRAINING_STATES = ("running", "stalled")
"""The states in which the current workers have completed a step."""
ReplicaState = Literal[
    "starting", "healing", "training", "leaving", "left_out", "recovering", "lost", "empty", "finished", "stopped"
]
RoleName = Literal["active", "standby", "quarantined", "drained", "dismissed", "joined", "gone"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseEntry:
    """A node's lease (None if it cannot be decoded) and the store revision at which it last changed."""

    lease: Lease | None
    revision: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSnapshot:
    """A copy of all store records of a run at one revision. This is unrelated to snapshots of the training state.

    Attributes:
        view: All records except the leases.
        leases: The leases, by node id.
        store_host: The host that runs the TCP store, or None for etcd.
    """

    view: StoreView
    leases: Mapping[str, LeaseEntry]
    store_host: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Unreadable:
    """A store record or event line that cannot be decoded and is ignored. Agents ignore such records too."""

    key: str
    problem: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RunState:
    """The lifecycle state of a run, with an explanation. ``stalled_s`` is set in the state ``stalled``."""

    name: RunStateName
    reason: str
    stalled_s: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    """A node's role in the run. ``slot`` is set if the newest plan assigns the node a slot."""

    name: RoleName
    slot: int | None = None
    reason: str = ""


def run_policy(config: RunConfig | None) -> Policy | None:
    """Decode the run's policy, or return None if it is missing or unreadable.

    The agents may run another version of lmres, so unknown fields are ignored and missing fields get their defaults.
    """
    if config is None or not config.policy:
        return None
    try:
        return msgspec.json.decode(config.policy, type=Policy)
    except msgspec.DecodeError:
        return None


def forecast_decisions(view: StoreView) -> Decisions:
    """Run the planner on the agents' records, but without their local clocks.

    A ``Wait`` says what the agents are waiting for. A ``Commit`` only shows that a plan is due: the agents may commit
    another one, so its reason must not be displayed.
    """

    def forecast() -> Decisions:
        policy = run_policy(view.config)
        if policy is None:
            return {None: decide(view, Recovery(), ClockObservations())}
        quorum = policy.quorum if policy.mode == "quorum" else None
        has_detection = policy.detection.enabled
        checkpointing = Checkpointing.from_policy(policy)
        return decide_run(
            view, quorum, policy.recovery, lambda _: ClockObservations(), checkpointing, is_monitored=has_detection
        )

    return view.memoize("forecast", forecast)


def is_plan_due(decision: Decision | None) -> bool:
    """Return whether the agents are about to commit a plan, at the latest when the vaults have reported."""
    return isinstance(decision, Commit) or (isinstance(decision, Wait) and decision.freeze and not decision.for_standby)


def decision_reason(decision: Decision | None) -> str:
    """Describe what the agents are doing, without predicting their plan."""
    if isinstance(decision, Commit):
        cause = decision.plan.cause
        deciding = "the agents are deciding how to continue"
        return deciding if cause is None else f"{cause.headline()}; {deciding}"
    if isinstance(decision, Wait):
        return decision.reason
    return ""


def replica_state(view: StoreView, group_records: StoreView) -> ReplicaState:
    """Return the state of a replica, given the records of the whole run and those of the replica's group."""
    plan = group_records.newest_plan()
    epoch = view.get(Epoch) or Epoch(number=0, members=())
    group = group_records.group
    done = group_records.by_node(Done, group_records.generation)
    missing = []
    if plan is not None:
        missing = [node for node in plan.active if not group_records.is_live(node.node_id, node.incarnation)]

    if plan is not None and plan.action == "stop":
        return "stopped"
    if all_nodes_reported(group_records, Done):
        return "finished"
    if any(node.node_id and node.node_id not in done for node in missing):
        return "lost"
    if any(not node.node_id for node in missing):
        return "empty"
    if group_records.has_failed() or is_plan_due(forecast_decisions(view).get(group)):
        return "recovering"
    if has_leave_request(group_records):
        return "leaving"
    if group in training_groups(view) or done or group in epoch.finished:
        return "training"
    if all_nodes_reported(group_records, Stepped):
        return "left_out"
    if group_records.generation > 1 and group in epoch.slots and training_groups(view):
        return "healing"
    return "starting"


def run_state(view: StoreView) -> RunState:
    """Derive the state of the run from its records, and from what the planner is waiting for.

    The records do not show steps, so ``running`` only means that workers exist. Display ``shown_state`` instead.
    """
    plan = view.newest_plan()
    if view.is_over:
        return _ending_state(view)

    decision = forecast_decisions(view)[None]
    if isinstance(decision, Finished) and decision.outcome == "succeeded" and decision.files is None:
        return RunState(
            name="succeeded", reason=decision.reason
        )  # all workers have exited, and nothing is to be written
    if reason := _stopping_reason(view, decision):
        return RunState(name="stopping", reason=reason)
    assert isinstance(decision, Commit | Wait)
    if isinstance(decision, Commit):
        return RunState(name="forming" if plan is None else "recovering", reason=decision_reason(decision))
    if plan is None:
        return RunState(name="forming", reason=decision.reason)
    if view.awaited_update() is not None:
        return RunState(name="waiting_for_update", reason=decision.reason)

    for group_decision in forecast_decisions(view).values():
        if isinstance(group_decision, Wait) and group_decision.for_standby:
            return RunState(name="waiting_for_standby", reason=group_decision.reason)
    if plan.generations:
        return _quorum_run_state(view, decision)
    if is_plan_due(decision):
        return RunState(name="recovering", reason=decision.reason)

    if view.formed(plan.generation) is None:
        ready = view.by_node(Ready, plan.generation)
        missing = ", ".join(node.node_id for node in plan.active if node.node_id not in ready)
        if missing:
            reason = f"waiting for these nodes to be ready: {missing}"
        else:
            reason = "the worker group is forming"
        return RunState(name="recovering" if plan.generation > 1 else "forming", reason=reason)
    return RunState(name="running", reason=decision.reason)


def shown_state(snapshot: RunSnapshot, silent: Collection[str] = ()) -> RunState:
    """Return the state for the status, the dashboard and the metrics. It is ``running`` only while steps are ending.

    Args:
        snapshot: The run's records and heartbeats.
        silent: The nodes whose heartbeats have stopped, and which therefore cannot report a stall.
    """
    view = snapshot.view
    state = run_state(view)
    plan = view.newest_plan()
    if state.name != "running" or plan is None or view.config is None or view.config.policy is None:
        return state  # Without a policy, no steps are counted.

    leases = {}
    for node in plan.active:
        entry = snapshot.leases.get(node.node_id)
        if entry and entry.lease and entry.lease.step and view.is_live(node.node_id, entry.lease.incarnation):
            leases[node.node_id] = entry.lease

    if not recovery_reports(view, plan.generation):
        first_step = max(part.recovery_step for part in plan.parts or (plan,))
        if plan.generation == 1 and all((lease.step or 0) <= first_step for lease in leases.values()):
            return RunState(name="starting", reason="the workers have started, but have not finished a step yet")
        if plan.generation > 1 and not plan.generations:
            return RunState(name="recovering", reason="the workers have restarted, but have not finished a step yet")

    stalls_s = (lease.stalled_s or 0 for node_id, lease in leases.items() if node_id not in silent)
    if stalled_s := min(stalls_s, default=0):
        reason = f"no step has ended for {stalled_s} s: the program is evaluating or saving, or it hangs"
        return RunState(name="stalled", reason=reason, stalled_s=stalled_s)
    return state


def _stopping_reason(view: StoreView, decision: Decision) -> str:
    """Return what ends a run whose end is not recorded yet, or an empty string if the run may continue."""
    plan = view.newest_plan()
    stop = view.stop_request()
    live = [] if plan is None else [node for node in plan.active if view.is_live(node.node_id, node.incarnation)]
    notices = [view.preemption_notice(node.node_id) for node in live]
    if stop is not None:
        reason = stop.reason if stop.store_host else f"a stop was requested: {stop.reason}"
    elif all(group.newest_plan() and all_nodes_reported(group, Done) for group in group_views(view)):
        reason = "all workers have exited with code 0"
    elif notices and all(notices) and not view.standbys():
        reason = "all active nodes have received a termination signal"
    else:
        return "" if isinstance(decision, Commit | Wait) else "the agents are ending the run"

    if isinstance(decision, Wait) and decision.reason:
        return (
            decision.reason if stop is not None and stop.reason in decision.reason else f"{reason}; {decision.reason}"
        )
    return reason


def _ending_state(view: StoreView) -> RunState:
    """Return the state of a run whose end is recorded. It is still stopping until its final checkpoint has a result."""
    files = final_checkpoint_plan(view)
    if files is not None and (writers := pending_writers(view, files)):
        reason = (view.finished or files).reason
        return RunState(name="stopping", reason=f"{reason}; still writing: {format_names(writers)}")

    end = exit_for_ended_run(view)
    if was_stopped(end.exit_code):
        return RunState(name="stopped", reason=end.reason)
    return RunState(name="failed" if end.exit_code else "succeeded", reason=end.reason)


def _quorum_run_state(view: StoreView, wait: Wait) -> RunState:
    """Return the state of a run in quorum mode, which counts as running while enough replicas are training."""
    started = []
    replicas_by_state: dict[ReplicaState, list[int | None]] = {}
    for group_records in group_views(view):
        plan = group_records.newest_plan()
        if plan is not None and plan.starts:
            started.append(group_records)
            state = replica_state(view, group_records)
            replicas_by_state.setdefault(state, []).append(group_records.group)

    reason = wait.reason
    for state, replicas in replicas_by_state.items():
        if state != "training":
            reason += f"; {state.replace('_', ' ')}: replica {format_names(replicas)}"

    if view.generation == 1 and set(replicas_by_state) <= {"starting", "training"}:
        if all(group_records.formed(1) for group_records in started):
            return RunState(name="running", reason=reason)
        return RunState(name="forming", reason=reason)

    policy = run_policy(view.config) or Policy()
    participants = replicas_by_state.get("training", []) + replicas_by_state.get("leaving", [])
    if "finished" in replicas_by_state or len(participants) >= policy.quorum.min_replicas:
        return RunState(name="running", reason=reason)
    return RunState(name="recovering", reason=reason)


def recovery_reports(view: StoreView, generation: int) -> tuple[Recovered, ...]:
    """Return the nodes' reports about the recovery that started this generation, sorted by node id."""
    return tuple(report for _, report in sorted(view.by_node(Recovered, generation).items()))


def slowest_recovery_s(reports: Iterable[Recovered]) -> float | None:
    """Return the recovery time of the slowest node, which determines when training continues."""
    totals_s = (report.phases.get("total_s") for report in reports)
    return max((total_s for total_s in totals_s if total_s is not None), default=None)


def max_steps_lost(reports: Iterable[Recovered]) -> int | None:
    return max((report.steps_lost for report in reports if report.steps_lost is not None), default=None)


def ended_without_step(view: StoreView, generation: int) -> bool:
    """Return whether a new plan superseded the generation before its workers completed a step.

    Returns False for an old generation whose records were deleted, because its outcome is unknown.
    """
    is_over = view.generation > generation
    return is_over and bool(view.by_node(Ready, generation)) and not recovery_reports(view, generation)


def node_role(view: StoreView, member: Member) -> Role:
    """Return a node's current role, with the reason if the node is gone, excluded or about to be replaced."""
    plan = view.newest_plan()
    gone = view.get(Gone, member.node_id)
    if plan is not None:
        slot = plan.slot_of(member.node_id, member.incarnation)
    else:
        slot = None
    if gone is not None and gone.incarnation == member.incarnation:
        return Role(name="gone", slot=slot, reason=f"{gone.how}: {gone.reason}")

    quarantine_reason = view.quarantine_reason(member.node_id)
    override = view.node_override(member.node_id)
    is_drained = override is not None and override.kind == "drain"
    health_problem = view.unhealthy_reason(member.node_id)
    if slot is not None:
        replacement_reason = None
        if is_drained:
            replacement_reason = quarantine_reason
        elif health_problem is not None:
            replacement_reason = f"unhealthy: {health_problem}"
        if replacement_reason is None:
            return Role(name="active", slot=slot)

        if plan is not None and plan.generations:
            condition = "its replica can leave"
        else:
            condition = "a standby is available"
        return Role(name="active", slot=slot, reason=f"will be replaced when {condition} ({replacement_reason})")

    if quarantine_reason is not None:
        return Role(name="drained" if is_drained else "quarantined", reason=quarantine_reason)
    if plan is not None and member.node_id in plan.dismissed and member not in view.standbys():
        return Role(name="dismissed", reason=plan.dismissed[member.node_id])

    if health_problem is not None:
        reason = f"not used, because it is unhealthy: {health_problem}"
    else:
        reason = ""
    return Role(name="standby" if plan is not None else "joined", reason=reason)


def all_members(view: StoreView) -> tuple[Member, ...]:
    """Return every node that has ever registered, sorted by node id."""
    return tuple(member for _, member in view.scan(Member))


def unreadable_records(snapshot: RunSnapshot) -> tuple[Unreadable, ...]:
    """Return the records and leases that cannot be decoded."""
    view = snapshot.view
    records = [Unreadable(key=key, problem=problem) for key, problem in sorted(view.decode_errors.items())]
    for node_id, entry in sorted(snapshot.leases.items()):
        if entry.lease is None:
            records.append(Unreadable(key=view.keys.lease(node_id), problem="not a Lease record"))
    return tuple(records)
