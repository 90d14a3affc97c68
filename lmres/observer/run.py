"""Derive the state of a run and of its replicas, and the role of each node from the run's records."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec

from lmres.policy.schema import Policy, Recovery
from lmres.rendezvous.protocol.groups import group_views, have_all, training
from lmres.rendezvous.protocol.plan import some_names
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockFacts, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.preemption import was_stopped
from lmres.rendezvous.protocol.planner.replicas import Decisions, decide_run, was_asked
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Done, Epoch, Gone, Lease, Member, Ready, Recovered, RunConfig, Stepped
from lmres.rendezvous.protocol.view import View

State = Literal["forming", "running", "recovering", "waiting_for_standby", "succeeded", "stopped", "failed"]
OVER = ("succeeded", "stopped", "failed")
ReplicaState = Literal[
    "starting", "healing", "training", "leaving", "left_out", "recovering", "lost", "empty", "finished", "stopped"
]
RoleName = Literal["active", "standby", "quarantined", "drained", "dismissed", "joined", "gone"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseEntry:
    """A lease in the store: the record (None if unreadable), and the revision of its last change."""

    lease: Lease | None
    revision: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSnapshot:
    """All records of a run at one revision. ``leases`` maps node ids to leases.

    ``store_host``: the one host that has the records, None if they are in etcd.
    """

    view: View
    leases: Mapping[str, LeaseEntry]
    store_host: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Unreadable:
    """A record or a line that can not be decoded. It is ignored, by the agents too."""

    key: str
    problem: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RunState:
    name: State
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    """What a node is in the run. ``slot`` is set for nodes of the newest plan."""

    name: RoleName
    slot: int | None = None
    reason: str = ""


def run_policy(config: RunConfig | None) -> Policy | None:
    """Return the policy of the run, or None if it has none or an unreadable one.

    The agents may have another version of this package: unknown fields are ignored, missing ones have their defaults.
    """
    try:
        if config is not None and config.policy:
            return msgspec.json.decode(config.policy, type=Policy)
        return None
    except msgspec.DecodeError:
        return None


def next_decisions(view: View) -> Decisions:
    """Return what the agents would decide now. What only their clocks and vaults know is missing here."""

    def decided() -> Decisions:
        policy = run_policy(view.config)
        if policy is None:
            return {None: decide(view, Recovery(), ClockFacts())}
        quorum = policy.quorum if policy.mode == "quorum" else None
        watched = policy.detection.enabled
        return decide_run(view, quorum, policy.recovery, lambda _: ClockFacts(), Checkpointing(), watched=watched)

    return view.derived("forecast", decided)


def reason_of(decision: Decision | None) -> str:
    if isinstance(decision, Commit):
        return f"the agents are deciding: {decision.plan.reason}"
    if isinstance(decision, Wait):
        return decision.reason
    return ""


def replica_state(view: View, own: View) -> ReplicaState:
    """Return what the replica with the records ``own`` is doing."""
    plan = own.newest_plan()
    epoch = view.get(Epoch) or Epoch(number=0, members=())
    group = own.group
    done = own.by_node(Done, own.generation)
    if plan is not None:
        missing = [n for n in plan.active if not own.is_live(n.node_id, n.incarnation)]
    else:
        missing = []
    rules: dict[ReplicaState, bool] = {  # the first that holds counts
        "stopped": plan is not None and plan.action == "stop",
        "finished": have_all(own, Done),
        "lost": any(n.node_id and n.node_id not in done for n in missing),
        "empty": any(not n.node_id for n in missing),
        "recovering": own.has_failed() or isinstance(next_decisions(view).get(group), Commit),
        "leaving": was_asked(own),
        "training": group in training(view) or bool(done) or group in epoch.finished,
        "left_out": have_all(own, Stepped),
        "healing": own.generation > 1 and group in epoch.slots and bool(training(view)),
        "starting": True,
    }
    return next(state for state, holds in rules.items() if holds)


def run_state(view: View) -> RunState:
    """Return the state of the run, with the reason."""
    finished = view.finished
    plan = view.newest_plan()
    if finished is not None:
        return _ended(view, finished.exit_code, finished.reason)
    if plan is not None and plan.action == "stop":
        return _ended(view, plan.exit_code, plan.reason)
    decision = next_decisions(view)[None]
    if not isinstance(decision, Commit | Wait):
        return _ended(view, decision.exit_code, decision.reason)
    if isinstance(decision, Commit):
        return RunState(name="forming" if plan is None else "recovering", reason=decision.plan.reason)
    if plan is None:
        return RunState(name="forming", reason=decision.reason)
    for each in next_decisions(view).values():
        if isinstance(each, Wait) and each.for_standby:
            return RunState(name="waiting_for_standby", reason=each.reason)
    if plan.generations:
        return _of_replicas(view, decision)
    if view.formed(plan.generation) is None:
        ready = view.by_node(Ready, plan.generation)
        missing = ", ".join(n.node_id for n in plan.active if n.node_id not in ready)
        if missing:
            reason = f"waiting for these nodes to be ready: {missing}"
        else:
            reason = "the worker group is forming"
        return RunState(name="recovering" if plan.generation > 1 else "forming", reason=reason)
    counts_steps = view.config is not None and view.config.policy is not None
    is_resuming = counts_steps and plan.generation > 1 and not recoveries(view, plan.generation)
    reason = f"generation {plan.generation} has started, but has not finished a step yet"
    return RunState(name="running", reason=reason if is_resuming else decision.reason)


def _ended(view: View, code: int | None, reason: str) -> RunState:
    name: State = "stopped" if was_stopped(view, code) else "succeeded" if code == 0 else "failed"
    return RunState(name=name, reason=reason)


def _of_replicas(view: View, wait: Wait) -> RunState:
    """Return the state of a run in ``mode: quorum``. It is running as long as enough replicas train."""
    used = [own for own in group_views(view) if (plan := own.newest_plan()) is not None and plan.starts]
    states = [replica_state(view, own) for own in used]
    policy = run_policy(view.config) or Policy()
    others = {
        state.replace("_", " "): [own.group for own, each in zip(used, states, strict=True) if each == state]
        for state in states
        if state != "training"
    }
    reason = "; ".join((wait.reason, *(f"{state}: replica {some_names(names)}" for state, names in others.items())))
    if view.generation == 1 and set(states) <= {"starting", "training"}:
        return RunState(name="running" if all(own.formed(1) for own in used) else "forming", reason=reason)
    goes_on = "finished" in states or states.count("training") + states.count("leaving") >= policy.quorum.min_replicas
    return RunState(name="running" if goes_on else "recovering", reason=reason)


def recoveries(view: View, generation: int) -> tuple[Recovered, ...]:
    """Return the nodes' reports about the recovery that started this generation, sorted by node id."""
    return tuple(report for _, report in sorted(view.by_node(Recovered, generation).items()))


def slowest_s(reports: Iterable[Recovered]) -> float | None:
    """Return the time of a recovery. Training continues only when all nodes do."""
    return max((s for report in reports if (s := report.phases.get("total_s")) is not None), default=None)


def most_steps_lost(reports: Iterable[Recovered]) -> int | None:
    return max((report.steps_lost for report in reports if report.steps_lost is not None), default=None)


def has_made_no_step(view: View, generation: int) -> bool:
    """Return whether the next plan came before the workers of this generation made a step.

    That is not known for an old generation, whose records are deleted.
    """
    is_over = view.generation > generation
    return is_over and bool(view.by_node(Ready, generation)) and not recoveries(view, generation)


def node_role(view: View, member: Member) -> Role:
    """Return what this node is in the run."""
    plan = view.newest_plan()
    gone = view.get(Gone, member.node_id)
    if plan is not None:
        slot = plan.slot_of(member.node_id, member.incarnation)
    else:
        slot = None
    if gone is not None and gone.incarnation == member.incarnation:
        return Role(name="gone", slot=slot, reason=f"{gone.how}: {gone.reason}")
    held = view.quarantine_reason(member.node_id)
    hold = view.hold(member.node_id)
    drained = hold is not None and hold.kind == "drain"
    unfit = view.unfit_reason(member.node_id)
    if slot is not None:
        if drained:
            why = held
        elif unfit is not None:
            why = f"unhealthy: {unfit}"
        else:
            why = None
        if plan is not None and plan.generations:
            when = "its replica can leave"
        else:
            when = "a standby is available"
        return Role(name="active", slot=slot, reason=f"will be replaced when {when} ({why})" if why is not None else "")
    if held is not None:
        return Role(name="drained" if drained else "quarantined", reason=held)
    if plan is not None and member.node_id in plan.dismissed and member not in view.standbys():
        return Role(name="dismissed", reason=plan.dismissed[member.node_id])
    if unfit is not None:
        reason = f"not used, because it is unhealthy: {unfit}"
    else:
        reason = ""
    return Role(name="standby" if plan is not None else "joined", reason=reason)


def all_members(view: View) -> tuple[Member, ...]:
    """Return every node that has ever registered, sorted by node id."""
    return tuple(m for _, m in view.under(Member))


def unreadable(snapshot: RunSnapshot) -> tuple[Unreadable, ...]:
    """Return the records that can not be decoded."""
    view = snapshot.view
    leases = [view.keys.lease(node_id) for node_id, entry in sorted(snapshot.leases.items()) if entry.lease is None]
    problems = [*sorted(view.problems.items()), *((key, "not a Lease record") for key in leases)]
    return tuple(Unreadable(key=key, problem=problem) for key, problem in problems)
