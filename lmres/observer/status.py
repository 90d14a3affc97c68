"""The status of a run as one value: the run, its nodes, what was found, and what it is not protected from."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from lmres.gemini.protocol.lag import MeasuredLag
from lmres.observer.progress import current_state, current_step
from lmres.observer.run import (
    RoleName,
    RunSnapshot,
    RunState,
    State,
    Unreadable,
    all_members,
    node_role,
    run_policy,
    run_state,
    unreadable,
)
from lmres.observer.way_back import WayBack, way_back, worst_way_back
from lmres.policy.schema import AUTO, Policy
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Member, Ready, Refused, Unprotected, VaultSummary
from lmres.rendezvous.protocol.view import View

MAX_LOCAL_WORLD_SIZE = 4096
MAX_UNPROTECTED = 3
_NO_STANDBY = {
    "wait": "the run waits for one to join",
    "shrink": "the others go on without it, from the program's own newest checkpoint",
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
    workers train without captures that can be restored.
    """

    node_id: str
    role: RoleName
    slot: int | None
    reason: str
    taken_out: bool
    ranks: tuple[int, ...] = ()
    host: str = ""
    kernel: str = ""
    lmres: str = ""
    torch: str = ""
    python: str = ""
    address: str
    pulse_port: int = 0
    pid: int = 0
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


@dataclass(frozen=True, slots=True, kw_only=True)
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
    fixed. ``advice`` says how to bring a node that the run waits for. ``refused`` lists agents that could not join.
    ``not_covered`` lists the failures that the run is not protected from, with its settings, its standbys and
    its captures. ``lag``: the worst figures of the active nodes, None until a captured step is safe.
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
    way_back: WayBack = field(default_factory=WayBack)
    lag: MeasuredLag | None = None


def status_of(snapshot: RunSnapshot, heartbeats: Mapping[str, LeaseAge]) -> RunStatus:
    """Return the status of the run. ``heartbeats``: by node id, as far as they were watched."""
    view = snapshot.view
    config, head, state, stop = view.config, view.head(), run_state(view), view.stop_request()
    policy = run_policy(config)
    # The ranks are listed, so an absurd number counts as unknown.
    known = config is not None and 0 < config.local_world_size <= MAX_LOCAL_WORLD_SIZE
    size = config.local_world_size if config is not None and known else None
    nodes = [_node(m, snapshot, heartbeats.get(m.node_id), size or 0) for m in all_members(view)]
    step = max((n.step for n in nodes if n.role == "active" and n.step is not None), default=None)
    nodes = [replace(n, state=current_state(view, state, n.role, n.state, step)) for n in nodes]
    nodes.sort(key=lambda n: (n.slot is None or n.role == "gone", n.role, n.slot or 0, n.node_id))
    standbys = sum(n.role == "standby" for n in nodes)
    budget = policy.checkpoint if policy is not None and policy.checkpoint.interval_steps == AUTO else None
    can_return = Checkpointing.of(policy).enabled or (policy is not None and policy.mode == "quorum")
    return RunStatus(
        state=state.name,
        reason=state.reason,
        advice=_advice(view, state, nodes),
        generation=view.generation,
        plan=head,
        world_size=len(head.active) * size if head is not None and size is not None else None,
        min_nodes=config.min_nodes if config is not None else None,
        max_nodes=config.max_nodes if config is not None else None,
        local_world_size=size,
        step=step,
        standbys=standbys,
        stop_requested=stop.reason if stop is not None else None,
        overhead_budget=budget.overhead_budget if budget is not None else None,
        nodes=tuple(nodes),
        findings=_findings(view, head),
        refused=view.refused(),
        not_covered=(
            *unprotected_lines(nodes),
            *_not_covered(policy, standbys),
            *total_losses(policy, snapshot.store_host),
        ),
        unreadable=unreadable(snapshot),
        way_back=way_back(view, step) if can_return or config is None else WayBack(level="none"),
        lag=_lag(nodes),
    )


def _lag(nodes: Sequence[NodeStatus]) -> MeasuredLag | None:
    states = (n.state for n in nodes if n.role == "active" and n.state is not None)
    kept = [state for state in states if state.safe_step is not None and state.lag_s is not None]
    if not kept:
        return None
    return MeasuredLag(
        safe_after_s=max(state.safe_after_s or 0.0 for state in kept),
        lag_s=max(state.lag_s or 0.0 for state in kept),
        lag_steps=max(state.lag_steps or 0 for state in kept),
    )


def status_of_replicas(
    found: Mapping[int, RunStatus], standbys: int, drained: Mapping[str, tuple[str, str]], losses: Sequence[str] = ()
) -> RunStatus:
    """Return the status of a run in ``mode: quorum``, given that of each slot, which is a run of its own.

    ``drained``: address and reason of each drained node, by node id. It may still train. ``losses``: see
    ``total_losses``.
    """
    order = sorted(found)
    shown = next((found[slot] for slot in order if found[slot].state == "running"), found[order[0]])
    nodes = []
    for slot in order:
        size = (found[slot].local_world_size or 0) * (found[slot].min_nodes or 1)
        for node in found[slot].nodes:
            ranks = tuple(rank + slot * size for rank in node.ranks)
            is_drained = node.node_id in drained and node.role != "gone"
            reason = f"drained: {drained[node.node_id][1]}" if is_drained else node.reason
            mine = None if node.slot is None else slot
            taken_out = node.taken_out or is_drained
            step = node.step or None  # a new replica counts from 0 until it has the state of the others
            nodes.append(replace(node, slot=mine, ranks=ranks, reason=reason, taken_out=taken_out, step=step))
    there = {node.node_id for node in nodes if node.role != "gone"}
    nodes += [_drained(node_id, *why) for node_id, why in sorted(drained.items()) if node_id not in there]
    there |= drained.keys()
    nodes = [node for node in nodes if node.role != "gone" or node.node_id not in there]
    no_standby = () if standbys else ("there is no standby: if a node is lost, its slot stays empty",)
    return replace(
        shown,
        generation=max(status.generation for status in found.values()),
        plan=None,
        world_size=sum(status.world_size or 0 for status in found.values()),
        min_nodes=len(found),
        max_nodes=None,
        step=max((status.step for status in found.values() if status.step), default=None),
        standbys=standbys,
        nodes=tuple(nodes),
        findings=tuple(finding for slot in order for finding in found[slot].findings),
        refused=tuple(refused for slot in order for refused in found[slot].refused),
        not_covered=(*unprotected_lines(nodes), *no_standby, *losses),
        unreadable=tuple(item for slot in order for item in found[slot].unreadable),
        way_back=worst_way_back([found[slot].way_back for slot in order]),
        lag=_lag(nodes),
    )


def _drained(node_id: str, address: str, reason: str) -> NodeStatus:
    """Return a node without a slot in ``mode: quorum``. Little is known of it."""
    return NodeStatus(
        node_id=node_id,
        role="drained",
        slot=None,
        reason=reason,
        taken_out=True,
        address=address,
        failure_domain=node_id,
    )


def _node(member: Member, snapshot: RunSnapshot, heartbeat: LeaseAge | None, size: int) -> NodeStatus:
    view = snapshot.view
    role, head, entry = node_role(view, member), view.head(), snapshot.leases.get(member.node_id)
    lease = entry.lease if entry is not None else None
    if lease is not None and lease.incarnation != member.incarnation:
        lease = None
    ready = view.get(Ready, head.generation, member.node_id) if head is not None else None
    exposed = view.get(Unprotected, view.generation, member.node_id) if role.name == "active" else None
    return NodeStatus(
        node_id=member.node_id,
        role=role.name,
        slot=role.slot,
        reason=role.reason,
        taken_out=view.quarantine_reason(member.node_id) is not None,
        ranks=() if role.slot is None else tuple(range(role.slot * size, (role.slot + 1) * size)),
        host=member.host,
        kernel=member.kernel,
        lmres=member.lmres,
        torch=member.torch,
        python=member.python,
        address=member.address,
        pulse_port=member.pulse_port,
        pid=member.pid,
        clock_ahead_s=heartbeat.clock_ahead_s if heartbeat is not None else None,
        heartbeat_age_s=heartbeat.age_s if heartbeat is not None else None,
        heartbeat_moved=heartbeat.moved if heartbeat is not None else None,
        step=current_step(view, member.node_id, lease.step) if lease is not None and role.name == "active" else None,
        warm_workers=lease.warm if lease is not None else None,
        state=lease.keeping if lease is not None else None,
        failure_domain=member.failure_domain,
        strikes=sum(s.node_id == member.node_id for s in head.strikes) if head is not None else 0,
        restarts_left=ready.restarts_left if ready is not None else None,
        state_dir=member.state_dir,
        unprotected=exposed.reason if exposed is not None else "",
    )


def _advice(view: View, state: RunState, nodes: Sequence[NodeStatus]) -> str:
    """Return how to bring the node that the run waits for and how long it waits, "" if no node is missing."""
    joined, config = sum(n.role == "joined" for n in nodes), view.config
    is_short = view.head() is None and config is not None and joined < config.min_nodes
    if state.name != "waiting_for_standby" and not (state.name == "forming" and is_short):
        return ""
    limit_s = min((m.join_timeout_s for m in view.live_members() if m.join_timeout_s > 0), default=None)
    limit = "join_timeout" if limit_s is None else f"{limit_s} s (join_timeout)"
    held = [f", or: lmres readmit {n.node_id}" for n in nodes if n.taken_out and n.role != "gone"]
    bring = f"run the same torchrun command on another host{''.join(held[:1])}"
    return f"to bring a node, {bring}; the run ends if none joins within {limit}"


def _findings(view: View, head: Plan | None) -> tuple[Finding, ...]:
    evidence = view.evidence(head.generation) if head is not None else ()
    return tuple(
        Finding(
            failure_class=e.cause.failure_class,
            node_id=e.cause.node_id,
            rank=e.cause.rank,
            detail=e.cause.headline(),
            reaction=e.reaction,
        )
        for e in evidence
        if e.reaction != "recover"
    )


def unprotected_lines(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return why nodes train without protection. Often all have the same cause, so only the first few are named."""
    found = [n for n in nodes if n.unprotected]
    lines = [f"the training state is not protected on {n.node_id}: {n.unprotected}" for n in found[:MAX_UNPROTECTED]]
    more = len(found) - len(lines)
    return [*lines, f"the training state is not protected on {more} more of the nodes"] if more else lines


def total_losses(policy: Policy | None, store_host: str | None) -> list[str]:
    """Return the failures that would cost the whole run or its state. ``store_host``: None for etcd."""
    lines = []
    if policy is not None and Checkpointing.of(policy).enabled and policy.checkpoint.durable.directory is None:
        lines.append(
            "the state is only in memory: it is lost with the job or with all hosts (no checkpoint.durable.directory)"
        )
    if store_host is not None:
        lines.append(f"the store is on one host, {store_host}: if that is lost, the run ends (store_type is not etcd)")
    return lines


def _not_covered(policy: Policy | None, standbys: int) -> list[str]:
    lines = []
    keeps_state = Checkpointing.of(policy).enabled
    if policy is None or not policy.detection.enabled:
        lines.append("hangs, stragglers, silent corruption and unhealthy hosts are not detected (detection is off)")
    elif not keeps_state:
        lines.append("silent corruption is not detected, because the check needs captured states (checkpoint is off)")
    if policy is None:
        lines.append(
            "no policy was given: lmres is not active inside the workers, and does not see exceptions and steps"
        )
    if not keeps_state:
        lines.append(
            "training state is not kept: after a failure the program starts from its own checkpoint, or at step 0"
        )
    if standbys == 0:
        then = _NO_STANDBY[policy.recovery.on_no_standby if policy is not None else "wait"]
        lines.append(f"there is no standby: if a node is lost, {then}")
    return lines
