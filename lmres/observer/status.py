"""The status of a run as one value: the run, its nodes, what was found, and what it is not protected from."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from lmres.gemini.protocol.budget import NO_MEMORY_FOR
from lmres.gemini.protocol.lag import MeasuredLag
from lmres.gemini.protocol.pace import waiting_share
from lmres.link.messages import Participation
from lmres.observer import run
from lmres.observer.history import LossHistory, StepHistory, history_of, losses_of
from lmres.observer.last_resume import LastResume, last_resume, worst_resume
from lmres.observer.progress import current_state, current_step, last_step, unwritten, without_steps
from lmres.observer.run import OVER, ReplicaState, RoleName, RunSnapshot, RunState, State, Unreadable
from lmres.policy.schema import AUTO, Policy
from lmres.rendezvous.protocol.groups import group_of, group_view, group_views
from lmres.rendezvous.protocol.levels import LEVELS
from lmres.rendezvous.protocol.plan import Plan, some_names
from lmres.rendezvous.protocol.planner import growth
from lmres.rendezvous.protocol.planner.corruption import why_not_compared
from lmres.rendezvous.protocol.planner.preemption import slow_write
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.vacancies import differences, missing
from lmres.rendezvous.protocol.records import Epoch, Member, Ready, Refused, Unprotected, VaultSummary
from lmres.rendezvous.protocol.view import View

Health = Literal["ok", "warning", "stopped", "failed"]

MAX_LOCAL_WORLD_SIZE = 4096
MAX_NAMED = 3
"""Nodes often have the same trouble, so only the first few are named."""
INTERVALS = 2.5
"""A heartbeat is late after this many intervals. After as many the protocol calls a lease silent."""
_NO_STANDBY = {
    "wait": "the run waits for one to join",
    "shrink": "the others go on without it, and keep the state only if it can be resharded",
    "fail": "the run ends",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseAge:
    """The age of a heartbeat. ``moved``: one was seen, ``age_s`` ago. Otherwise the last one is at least that old.

    ``clock_ahead_s``: how far the host's clock was ahead of this host's, less the time that the heartbeat took.
    """

    moved: bool
    age_s: float
    clock_ahead_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """One node. ``state``: what its vault keeps. What is not known is None, 0 or empty.

    ``taken_out``: it is drained or quarantined, and gets no slot until it is readmitted. ``unprotected``: why its
    workers train without captures that can be restored. ``differences``: from the packages, the GPU driver and the
    RDMA ports of most active nodes.
    """

    node_id: str
    role: RoleName = "joined"
    slot: int | None = None
    reason: str = ""
    taken_out: bool = False
    ranks: tuple[int, ...] = ()
    host: str = ""
    kernel: str = ""
    lmres: str = ""
    torch: str = ""
    python: str = ""
    address: str
    pulse_port: int = 0
    pid: int = 0
    worker_pids: tuple[int, ...] = ()
    clock_ahead_s: float | None = None
    heartbeat_age_s: float | None = None
    heartbeat_moved: bool | None = None
    step: int | None = None
    warm_workers: int | None = None
    state: VaultSummary | None = None
    failure_domain: str
    strikes: int = 0
    restarts_left: int | None = None
    state_dir: str = ""
    unprotected: str = ""
    replica: int | None = None
    replica_state: ReplicaState | None = None
    differences: tuple[str, ...] = ()
    facts: dict[str, str] = field(default_factory=dict)
    """What its workers have reported about themselves, by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaStatus:
    """One replica of ``mode: quorum``. ``reason``: what happens next, if something is wrong. ``starts``: how often its
    workers were started. ``generation``: its newest plan. ``heals_from``: the replica that gives it its state now."""

    replica: int
    state: ReplicaState
    reason: str
    starts: int
    generation: int
    nodes: tuple[str, ...]
    step: int | None
    heals_from: int | None


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem that was found in this generation but needs no recovery."""

    failure_class: str
    node_id: str
    rank: int | None
    detail: str
    reaction: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStatus:
    """A run. ``plan`` is the newest plan.

    ``overhead_budget`` is the allowed cost of protection as a fraction of step time, None if the capture interval is
    fixed. ``advice`` says how to bring a node that the run waits for, or when a smaller group grows. ``refused`` lists
    agents that could not join.
    ``not_covered`` lists the failures that the run is not protected from, with its settings, its standbys and
    its captures. ``lag``: the worst figures of the active nodes, None until a captured step is safe.
    ``replayed_share``: how much of the model replay has compared, on the rank where it is least; None if not known.

    ``epoch`` counts the changes of the replicas that take part. ``untrained_batches``: those that were left out while
    their replica was missing, None if the number of replicas is not fixed. ``untrained_share``: of all batches.

    ``health`` is ``ok`` only if the run has succeeded, or trains and has no ``warnings``: these say what is missing.
    ``restorable_step``: the newest one in memory; once the run is over, the newest one in files.
    ``waiting_share``: the measured share of the time in which a rank waits for captures and replays, on the rank where
    it is highest. Protection costs more than that; the rest can only be measured beside a run without it.
    """

    state: State
    reason: str
    advice: str
    generation: int
    plan: Plan | None
    world_size: int | None
    min_nodes: int | None
    max_nodes: int | None
    local_world_size: int | None
    step: int | None
    standbys: int
    stop_requested: str | None
    overhead_budget: float | None
    nodes: tuple[NodeStatus, ...]
    findings: tuple[Finding, ...]
    refused: tuple[Refused, ...]
    not_covered: tuple[str, ...]
    unreadable: tuple[Unreadable, ...]
    way_back: LastResume = field(default_factory=LastResume)
    lag: MeasuredLag | None = None
    mode: str = "restart"
    replicas: tuple[ReplicaStatus, ...] = ()
    epoch: int | None = None
    untrained_batches: int | None = None
    untrained_share: float | None = None
    replayed_share: float | None = None
    health: Health = "warning"
    warnings: tuple[str, ...] = ()
    waiting_share: float | None = None
    history: StepHistory = field(default_factory=StepHistory)
    restorable_step: int | None = None
    losses: LossHistory | None = None


def status_of(snapshot: RunSnapshot, heartbeats: Mapping[str, LeaseAge]) -> RunStatus:
    """Return the status of the run. ``heartbeats``: by node id, as far as they were watched."""
    view = snapshot.view
    config = view.config
    plan = view.newest_plan()
    state = run.run_state(view)
    stop = view.stop_request()
    policy = run.run_policy(config)
    # The ranks are listed, so an absurd number counts as unknown.
    known = config is not None and 0 < config.local_world_size <= MAX_LOCAL_WORLD_SIZE
    size = config.local_world_size if config is not None and known else None
    groups = group_views(view)
    epoch = view.get(Epoch)
    states = {own.group: run.replica_state(view, own) for own in groups if own.group is not None}
    nodes = [_node(m, snapshot, heartbeats.get(m.node_id), size or 0) for m in run.all_members(view)]
    step = max((n.step for n in nodes if n.role == "active" and n.step is not None), default=None)
    for at, n in enumerate(nodes):
        vault = current_state(group_view(view, n.replica), state, n.role, n.state, step)
        nodes[at] = replace(n, state=vault, replica_state=states[n.replica] if n.replica is not None else None)
    kept = [n.state for n in nodes if n.state is not None]
    is_over = state.name in OVER
    restorable = max(filter(None, (k.durable_step if is_over else k.safe_step for k in kept)), default=None)
    if is_over:  # the last heartbeats are older than the last plan, and the memory is given up
        restorable = last_step(view) or restorable
        step = step or restorable
        nodes = [replace(n, state=n.state and without_steps(n.state)) for n in nodes]
    nodes.sort(key=lambda n: (n.slot is None or n.role == "gone", n.role, n.slot or 0, n.node_id))
    standbys = sum(n.role == "standby" for n in nodes)
    if policy is not None and policy.checkpoint.interval_steps == AUTO:
        budget = policy.checkpoint
    else:
        budget = None
    mode = policy.mode if policy is not None else "restart"
    can_return = Checkpointing.of(policy).enabled or mode == "quorum" or config is None
    is_dynamic = mode == "quorum" and policy is not None and policy.quorum.world == "dynamic"
    active = [n for n in nodes if n.role == "active"]
    there = (n for n in active if n.replica_state in ("healing", "training", "leaving", "finished"))
    leases = ((n.replica, snapshot.leases[n.node_id].lease) for n in there if n.node_id in snapshot.leases)
    told = {replica: lease.participation for replica, lease in leases if lease is not None and lease.participation}
    newest = max(told.values(), key=lambda each: each.step, default=Participation())
    batches, missed = newest.counts(step or 0) if newest.replicas > 1 else (0, 0)
    vaults = [n.state for n in active if n.state is not None]
    evidence = (e for own in groups for e in own.evidence(own.generation) if e.reaction != "recover")
    reported = {e.cause.trouble or e: e for e in evidence}.values()  # every node may find the same bad numbers
    status = RunStatus(
        state=state.name,
        reason=state.reason,
        advice=_advice(view, state, nodes, policy),
        generation=view.generation,
        plan=plan,
        world_size=len(plan.active_map() if is_dynamic else plan.active) * size if plan and size else None,
        min_nodes=config.min_nodes if config is not None else None,
        max_nodes=config.max_nodes if config is not None else None,
        local_world_size=size,
        step=step,
        standbys=standbys,
        stop_requested=stop.reason if stop is not None else None,
        overhead_budget=budget.overhead_budget if budget is not None else None,
        nodes=tuple(nodes),
        findings=tuple(
            Finding(e.cause.failure_class, e.cause.node_id, e.cause.rank, e.cause.headline(), e.reaction)
            for e in reported
        ),
        refused=view.refused(),
        not_covered=(*_unprotected(nodes), *_not_covered(policy, nodes), *total_losses(policy, snapshot.store_host)),
        unreadable=run.unreadable(snapshot),
        way_back=worst_resume([last_resume(own) for own in groups]) if can_return else LastResume(level="none"),
        lag=_lag(nodes),
        mode=mode,
        replicas=_replicas(view, states, nodes, told),
        epoch=epoch.number if epoch is not None else None,
        untrained_batches=missed if batches else None,
        untrained_share=missed / batches if batches else None,
        replayed_share=min((v.replayed_share for v in vaults if v.replayed_share is not None), default=None),
        waiting_share=max((waiting_share(v.overhead) for v in vaults if v.overhead), default=None),
        history=history_of(snapshot, step),
        restorable_step=restorable,
        losses=losses_of(snapshot),
    )
    # Every view takes its colour and its warnings from here.
    if state.name == "stopped":
        warnings = tuple(_named(unwritten(view)))
        return replace(status, health="warning" if warnings else "stopped", warnings=warnings)
    if is_over:
        return replace(status, health="ok" if state.name == "succeeded" else "failed")
    if plan is not None:
        warnings = tuple(filter(None, _warnings(status, view, policy)))
    else:
        warnings = ()
    return replace(status, health="ok" if state.name == "running" and not warnings else "warning", warnings=warnings)


def _warnings(status: RunStatus, view: View, policy: Policy | None) -> Iterator[str]:
    """Yield what is missing, the worst first. Files and a store on several hosts are optional, so they are not."""
    nodes = [n for n in status.nodes if n.role in ("active", "standby")]
    plan = status.plan
    tried = status.way_back
    yield from _unprotected(nodes)
    is_running = status.state == "running"
    if is_running and policy is not None:
        is_resuming = status.generation > 1 and not status.replicas and not run.recoveries(view, status.generation)
        yield "the new workers have not made a step yet" * is_resuming
        active = (
            n for n in nodes if n.role == "active" and not n.unprotected and n.replica_state in (None, "training")
        )
        others = max(0, sum(r.state == "training" for r in status.replicas) - 1)
        if Checkpointing.of(policy).enabled:
            yield from _named([(n.node_id, lack) for n in active if (lack := _lack(n.state, others, policy))])
    writes = [(n.state.write_s, n.node_id) for n in nodes if n.role == "active" and n.state and n.state.write_s]
    if writes and policy is not None and (slow := slow_write(max(writes)[0], policy.recovery.leave_within_s)):
        yield f"{max(writes)[1]}: {slow}"
    absent = [r for r in status.replicas if r.state not in ("training", "finished")]
    yield from _named([(f"replica {r.replica}", f"does not train ({r.state.replace('_', ' ')})") for r in absent])
    if plan is not None and (lacking := growth.lacking(view, plan)):
        yield f"the group has only {len(plan.active)} of {len(plan.active) + lacking} nodes"
    yield from _not_covered(policy, nodes, only_missing=True)
    late_s = INTERVALS * heartbeat_interval_s(view)
    yield from _named([(n.node_id, trouble) for n in nodes for trouble in _troubles(n, late_s) if trouble])
    odd = ((n.node_id, some_names(n.differences)) for n in nodes if n.differences)
    yield from _named([(node_id, f"differs from most active nodes ({how})") for node_id, how in odd])
    yield tried.unsought
    if tried.level == "failed" or (tried.level in LEVELS and not LEVELS[tried.level].is_restored):
        yield f"the last resume did not restore the state ({tried.level}): {tried.reason}"
    yield from _named([(refused.node_id, "could not join") for refused in status.refused])
    yield "some records of the run cannot be read" * bool(status.unreadable)


def heartbeat_interval_s(view: View) -> float:
    if view.config is not None:
        interval_ms = view.config.heartbeat_interval_ms
    else:
        interval_ms = 500
    return min(60_000, max(0, interval_ms)) / 1000


def _lack(kept: VaultSummary | None, others: int, policy: Policy) -> str:
    """Say if a node's state has too few copies. Each of the ``others``, the replicas that train, has one too."""
    if kept is None or kept.safe_step is None:
        return "no step can be restored yet"
    held = kept.copies + others
    wanted = max(kept.copies_wanted + others, policy.checkpoint.replicas)
    if held == 1:
        return "the state has only one copy in memory, which is lost with its host"
    if held < wanted:
        return f"the state has {held} copies instead of {wanted}"
    return ""


def _troubles(node: NodeStatus, late_s: float) -> Iterator[str]:
    """Yield what is wrong with an active node or a standby. A text is empty if all is well."""
    yield node.reason
    yield "the heartbeat is late" * (node.heartbeat_age_s is not None and node.heartbeat_age_s >= late_s)
    if node.restarts_left == 0 and node.role == "active":
        yield "no restarts left (--max-restarts): the next crash of a worker here ends the agent"
    if node.state is not None:
        yield from (node.state.problem, node.state.detour, NO_MEMORY_FOR.get(node.state.lacks, ""))


def _named(found: Sequence[tuple[str, str]]) -> list[str]:
    """Return lines for pairs of a name and its trouble. Names with the same trouble share a line."""
    names: dict[str, list[str]] = {}
    for name, trouble in found:
        names.setdefault(trouble, []).append(name)
    lines = [f"{some_names(each)}: {trouble}" for trouble, each in names.items()]
    more = len(lines) - MAX_NAMED
    if more > 1:
        return [*lines[:MAX_NAMED], f"and {more} more of this kind"]
    return lines


def _lag(nodes: Sequence[NodeStatus]) -> MeasuredLag | None:
    """A vault measures up to its last safe step. If more steps have come since, they count, at the usual pace."""
    states = ((n.step or 0, n.state) for n in nodes if n.role == "active" and n.state is not None)
    kept = [(step, state) for step, state in states if state.safe_step is not None and state.lag_s is not None]
    if not kept:
        return None
    measured = max(state.lag_steps or 0 for _, state in kept)
    steps = max(measured, *(step - (state.safe_step or 0) for step, state in kept))
    lag_s = max(state.lag_s or 0.0 for _, state in kept)
    step_s = max((state.interval_choice.step_s for _, state in kept if state.interval_choice), default=0.0)
    return MeasuredLag(
        safe_after_s=max(state.safe_after_s or 0.0 for _, state in kept),
        lag_s=lag_s + (steps - measured) * (step_s or (lag_s / measured if measured else 0.0)),
        lag_steps=steps,
    )


def _replicas(
    view: View,
    states: Mapping[int, ReplicaState],
    nodes: Sequence[NodeStatus],
    told: Mapping[int | None, Participation],
) -> tuple[ReplicaStatus, ...]:
    """Return the replicas that were ever started."""
    steps = {n.node_id: n.step or 0 for n in nodes}
    found = []
    for group, state in states.items():
        own = group_view(view, group)
        if (plan := own.newest_plan()) is None or not plan.starts:
            continue
        names = tuple(plan.active_map().values())
        has_news = state == "recovering" or bool(missing(own, plan, []))
        found.append(
            ReplicaStatus(
                replica=group,
                state=state,
                reason=run.reason_of(run.next_decisions(view).get(group)) if has_news else "",
                starts=plan.starts,
                generation=plan.generation,
                nodes=names,
                step=max((steps.get(name, 0) for name in names), default=0) or None,
                heals_from=told[group].sender if state == "healing" and group in told else None,
            )
        )
    return tuple(found)


def _node(member: Member, snapshot: RunSnapshot, heartbeat: LeaseAge | None, size: int) -> NodeStatus:
    view = snapshot.view
    role = run.node_role(view, member)
    entry = snapshot.leases.get(member.node_id)
    lease = entry.lease if entry is not None else None
    if lease is not None and lease.incarnation != member.incarnation:
        lease = None
    own = group_view(view, group_of(view, member.node_id) if role.slot is not None else None)
    plan = own.newest_plan()
    ready = own.get(Ready, own.generation, member.node_id)
    if role.name == "active":
        exposed = own.get(Unprotected, own.generation, member.node_id)
    else:
        exposed = None
    return replace(
        msgspec.convert(member, NodeStatus, from_attributes=True),
        role=role.name,
        slot=role.slot,
        reason=role.reason,
        taken_out=view.quarantine_reason(member.node_id) is not None,
        ranks=() if role.slot is None else tuple(range(role.slot * size, (role.slot + 1) * size)),
        clock_ahead_s=heartbeat.clock_ahead_s if heartbeat is not None else None,
        heartbeat_age_s=heartbeat.age_s if heartbeat is not None else None,
        heartbeat_moved=heartbeat.moved if heartbeat is not None else None,
        step=current_step(own, member.node_id, lease.step) if lease is not None and role.name == "active" else None,
        worker_pids=(lease.worker_pids or ()) if lease is not None and role.name == "active" else (),
        warm_workers=lease.warm if lease is not None else None,
        state=lease.keeping if lease is not None else None,
        strikes=sum(s.node_id == member.node_id for s in plan.strikes) if plan is not None else 0,
        restarts_left=ready.restarts_left if ready is not None else None,
        unprotected=exposed.reason if exposed is not None else "",
        replica=own.group,
        differences=differences(view).get(member.node_id, ()),
        facts=(lease.facts or {}) if lease is not None and role.name == "active" else {},
    )


def _advice(view: View, state: RunState, nodes: Sequence[NodeStatus], policy: Policy | None) -> str:
    """Return how to bring the node that the run waits for, or whether and when a group that has shrunk grows again."""
    joined = sum(n.role == "joined" for n in nodes)
    config = view.config
    plan = view.newest_plan()
    can_grow = state.name == "running" and policy is not None and policy.mode != "quorum"
    if can_grow and plan is not None and policy is not None and (lacking := growth.lacking(view, plan)):
        size = f"the group has {len(plan.active)} of {len(plan.active) + lacking} nodes"
        if why := growth.obstacle(view, plan, policy.recovery, Checkpointing.of(policy)):
            return f"{size}, and does not grow: {why}"
        if growth.requested(view, plan) is not None:
            return f"{size}; the workers pause at a step, so that it can grow"
        return f"{size}; it grows when a healthy standby has waited at least {policy.recovery.grow_after_s:g} s"
    is_short = plan is None and config is not None and joined < config.min_nodes
    if state.name != "waiting_for_standby" and not (state.name == "forming" and is_short):
        return ""
    limit_s = min((m.join_timeout_s for m in view.live_members() if m.join_timeout_s > 0), default=None)
    limit = "join_timeout" if limit_s is None else f"{limit_s} s (join_timeout)"
    held = [f", or: lmres readmit {n.node_id}" for n in nodes if n.taken_out and n.role != "gone"]
    bring = f"run the same torchrun command on another host{''.join(held[:1])}"
    return f"to bring a node, {bring}; the run ends if none joins within {limit}"


def _unprotected(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return why nodes train without protection."""
    found = [n for n in nodes if n.unprotected]
    lines = [f"the training state is not protected on {n.node_id}: {n.unprotected}" for n in found[:MAX_NAMED]]
    more = len(found) - len(lines)
    if more:
        return [*lines, f"the training state is not protected on {more} more of the nodes"]
    return lines


def total_losses(policy: Policy | None, store_host: str | None) -> list[str]:
    """Return the failures that would cost the whole run or its state. ``store_host``: None for etcd."""
    lines = []
    if policy is not None and Checkpointing.of(policy).enabled and policy.checkpoint.durable.directory is None:
        lost = "it is lost with the job or with all hosts (no checkpoint.durable.directory)"
        lines.append(f"the state is only in memory: {lost}")
    if store_host is not None:
        lines.append(f"the store is on one host, {store_host}: if that is lost, the run ends (store_type is not etcd)")
    return lines


def _not_covered(policy: Policy | None, nodes: Sequence[NodeStatus], *, only_missing: bool = False) -> list[str]:
    """``only_missing``: without single checks that the policy leaves out, and standbys where all nodes train."""
    lines = []
    keeps_state = Checkpointing.of(policy).enabled
    is_quorum = policy is not None and policy.mode == "quorum"
    if policy is None or not policy.detection.enabled:
        lines.append("hangs, stragglers, silent corruption and unhealthy hosts are not detected (detection is off)")
    elif not only_missing and (why := why_not_compared(policy)):
        lines.append(f"silent corruption is not detected, because {why}")
    if policy is None:
        inactive = "lmres is not active inside the workers, and does not see exceptions and steps"
        lines.append(f"no policy was given: {inactive}")
    if not keeps_state:
        when = "if all replicas are lost," if is_quorum else "after a failure"
        lines.append(f"training state is not kept: {when} the program starts from its own checkpoint, or at step 0")
    is_dynamic = policy is not None and is_quorum and policy.quorum.world == "dynamic"
    if not any(n.role == "standby" and not n.reason for n in nodes) and not (only_missing and is_dynamic):
        choice = policy.recovery.on_no_standby if policy is not None else "wait"
        if is_quorum and choice != "fail":
            then = "its replica is missing until one joins"
        else:
            then = _NO_STANDBY[choice]
        lines.append(f"there is no standby: if a node is lost, {then}")
    return lines
