"""Assemble the ``RunStatus`` that ``lmres status``, ``lmres top`` and the dashboard display.

The status covers the state of the run and its nodes, reported problems, and gaps in the run's fault tolerance.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from lmres.gemini.protocol.budget import SHORTAGE_MESSAGES
from lmres.gemini.protocol.interval import blocking_fraction, total_fraction
from lmres.gemini.protocol.lag import MeasuredLag
from lmres.link.messages import Participation
from lmres.observer import run
from lmres.observer.clocks import RunClocks, compare_clocks
from lmres.observer.code import CodeStatus, PinnedFiles, code_status
from lmres.observer.history import LossHistory, StepHistory, loss_history, recent_step_s, step_history
from lmres.observer.last_resume import LastResume, last_resume, worst_resume
from lmres.observer.progress import (
    current_step,
    current_vault_summary,
    final_checkpoint_failures,
    final_checkpoint_step,
    without_steps,
)
from lmres.observer.risks import Protection, Risks, assess_risks
from lmres.observer.run import (
    TERMINAL_STATES,
    TRAINING_STATES,
    ReplicaState,
    RoleName,
    RunSnapshot,
    RunState,
    RunStateName,
    Unreadable,
)
from lmres.observer.store_host import SinglePointOfFailure, find_single_point_of_failure
from lmres.policy.schema import AUTO, Policy
from lmres.rendezvous.protocol.groups import group_of, group_view, group_views
from lmres.rendezvous.protocol.levels import LEVELS
from lmres.rendezvous.protocol.plan import Cause, Plan, format_names
from lmres.rendezvous.protocol.planner import growth, hang_reports
from lmres.rendezvous.protocol.planner.corruption import comparison_disabled_reason
from lmres.rendezvous.protocol.planner.fingerprints import fingerprint_differences
from lmres.rendezvous.protocol.planner.preemption import slow_write_warning
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.vacancies import find_vacancies
from lmres.rendezvous.protocol.quorum_history import count_final_steps, count_steps
from lmres.rendezvous.protocol.records import (
    Epoch,
    Member,
    QuorumHistory,
    Ready,
    Refused,
    ResumeWarning,
    SilenceTimeouts,
    Unprotected,
    VaultSummary,
)
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.hangs.in_force import HangTimeouts
from lmres.system.option_names import OptionNames

Health = Literal["ok", "warning", "stopped", "failed"]

MAX_LOCAL_WORLD_SIZE = 4096
MAX_SIMILAR_WARNINGS = 3
"""Number of warnings of one kind to list before summarizing the rest. Many nodes often share a problem."""
LATE_HEARTBEAT_INTERVALS = 2.5
"""Number of intervals after which a heartbeat is late. The protocol uses the same threshold for a silent lease."""
NO_ANSWER_S = 4.0
"""The minimum time without a heartbeat from any agent, after which the records no longer describe the run."""
_ONE_COPY = "the training state has only one copy in memory, which is lost if its host fails"
_NO_STANDBY_CONSEQUENCES = {
    "wait": "the run waits for one to join",
    "shrink": "the remaining nodes continue, and keep the training state only if it can be resharded",
    "fail": "the run ends",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseAge:
    """The measured age of a node's last heartbeat.

    Attributes:
        moved: Whether a heartbeat arrived while the lease was being watched.
        age_s: The time since the last heartbeat. Only a lower bound unless ``moved`` is set.
        clock_ahead_s: How far the node's clock was ahead of the local clock, minus the heartbeat's latency.
    """

    moved: bool
    age_s: float
    clock_ahead_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """The status of one node. Unknown values are None, 0 or empty.

    Attributes:
        node_id: The name of the node, which ``lmres drain`` and ``lmres readmit`` accept.
        role: ``active``, ``standby``, ``quarantined``, ``drained``, ``dismissed`` (told to exit), ``gone``, or
            ``joined`` before the run starts.
        slot: The position of an active node, which determines its ranks.
        pid: The process id of the agent.
        worker_pids: The process ids of the workers.
        strikes: The number of recent crashes and hangs that count against the node.
        taken_out: Whether the node is drained or quarantined.
        heartbeat_moved: Whether a heartbeat arrived while the status was being read.
        state: The status of the node's vault: its steps, its memory, and the reason for its snapshot interval
            (``interval_choice``).
        unprotected: Why the node's workers train without restorable snapshots, although these are enabled, or empty.
        differences: How the node's packages, GPU driver and RDMA ports differ from those of most active nodes.
        facts: Details that the node's workers reported about themselves, by name.
        hang_timeouts: The hang timeouts of the node's workers, and their reasons.
        is_exiting: Whether the node's killed workers are still releasing their memory.
        stalled_s: For how long the node's workers have ended no step, if that is unusually long.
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
    cold_reason: str | None = None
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
    hang_timeouts: HangTimeouts | None = None
    is_exiting: bool = False
    stalled_s: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaStatus:
    """The status of one replica group in quorum mode.

    Attributes:
        state: ``starting``, ``healing``, ``training``, ``leaving``, ``left_out``, ``recovering``, ``finished`` or
            ``stopped``; ``lost`` or ``empty`` while it waits for a standby.
        reason: What happens next, if the replica is recovering or has a slot to fill.
        starts: The number of times that its workers were started.
        generation: The generation of its newest plan.
        heals_from: The replica that is currently donating the training state to it.
    """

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
    """A problem that was detected in the current generation but does not trigger a recovery."""

    failure_class: str
    node_id: str
    rank: int | None
    detail: str
    reaction: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStatus:
    """The complete status of a run, as printed by ``lmres status --json``.

    Attributes:
        state: The state of the run, such as ``running``.
        step: The current step of the training.
        nodes: The status of each node.
        replicas: The status of each replica, in quorum mode.
        advice: How to end the run's wait for a node or an update, or when a shrunken group will grow again.
        plan: The newest plan. Its ``skipped`` has the ranges of steps whose optimizer updates are skipped.
        stop_requested: The reason of the stop request, if there is one.
        overhead_budget: The policy's ``checkpoint.overhead_budget``, or None if the snapshot interval is fixed.
        refused: The agents that could not join.
        not_covered: The failures that the run is not protected against, given its settings, standbys and snapshots.
        way_back: The outcome of the last resume; in quorum mode, the worst among the replicas.
        risks: What a ``failure`` and a ``lost_job`` would lose now: ``steps``, their ``work_s``, and the ``outcome``. A
            figure is None if it is unknown. None while the run does not train.
        lag: The most steps that a recent failure would have lost, and their duration. It is no bound on later ones.
            None until a snapshot is safe.
        epoch: The membership epoch, in quorum mode.
        steps_by_replicas: The number of steps that each number of replicas has trained, in quorum mode.
        untrained_batches: The number of batches that were skipped while their replica was missing, or None if the
            number of replicas is not fixed.
        untrained_share: The skipped batches as a fraction of all batches.
        replayed_share: The fraction of the model that replay has checked (minimum over all ranks), or None if unknown.
        verified_age_s: The age of the newest state that replay has verified, or None if unknown.
        health: ``ok`` only if the run has succeeded, or is running without warnings. Otherwise ``warning``,
            ``stopped`` or ``failed``.
        warnings: The problems that need attention, most severe first. What the run's settings imply, and so cannot
            change, is only in ``not_covered``.
        cost_share: The fraction of the time that protection costs in total, on the rank where it costs most.
            None until the steady cost of the current workers is known.
        cost_parts: That fraction by source: ``steps``, ``captures``, ``copies``, ``replays`` and ``beside``.
        waiting_share: The fraction of the time that captures and replays block a rank (maximum over all nodes).
        startup_cost_s: The seconds that protection has cost only once, in the first steps of the current workers
            (maximum over all ranks). It is not part of ``cost_share``, and is final once that is known.
        restorable_step: The newest safe step in memory or, once the run is over, the newest step in a checkpoint.
        durable_step: The newest step in a complete checkpoint.
        stalled_s: For how long no node has ended a step, if that is unusually long.
        silence_timeouts: With ``heartbeat.timeout_s: auto``, how long a silent ``host`` or ``replica`` is awaited and
            why, and the longest silence that has ended by itself. None before the first safe snapshot.
        single_point_of_failure: The host of the ``tcp`` store, or None with etcd.
        code: The code versions, or None before the first plan.
        history: The steps over time, and the incidents among them.
        losses: The loss curve.
        clocks: The clocks that differ from the one in ``history``.
        clock_note: Why the times do not match the observer's clock. Empty if they do.
    """

    state: RunStateName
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
    steps_by_replicas: dict[int, int] = field(default_factory=dict)
    untrained_batches: int | None = None
    untrained_share: float | None = None
    replayed_share: float | None = None
    health: Health = "warning"
    warnings: tuple[str, ...] = ()
    cost_share: float | None = None
    cost_parts: dict[str, float] = field(default_factory=dict)
    waiting_share: float | None = None
    history: StepHistory = field(default_factory=StepHistory)
    restorable_step: int | None = None
    losses: LossHistory | None = None
    verified_age_s: float | None = None
    single_point_of_failure: SinglePointOfFailure | None = None
    code: CodeStatus | None = None
    clocks: RunClocks = field(default_factory=RunClocks)
    clock_note: str = ""
    startup_cost_s: float | None = None
    durable_step: int | None = None
    stalled_s: int | None = None
    risks: Risks | None = None
    silence_timeouts: SilenceTimeouts | None = None


def build_status(
    snapshot: RunSnapshot, heartbeats: Mapping[str, LeaseAge], pinned: PinnedFiles | None = None
) -> RunStatus:
    """Build the status of a run from its records, any measured heartbeat ages by node id, and its pinned files."""
    view = snapshot.view
    config = view.config
    plan = view.newest_plan()
    state = _observed_state(snapshot, heartbeats)
    stop = view.stop_request()
    policy = run.run_policy(config)
    mode = policy.mode if policy is not None else "restart"
    groups = group_views(view)
    epoch = view.get(Epoch)
    replica_states = {
        records.group: run.replica_state(view, records) for records in groups if records.group is not None
    }

    # The status lists every rank, so treat an implausibly large value as unknown.
    local_world_size = None
    if config is not None and 0 < config.local_world_size <= MAX_LOCAL_WORLD_SIZE:
        local_world_size = config.local_world_size

    members = run.all_members(view)
    nodes = [
        _node_status(member, snapshot, heartbeats.get(member.node_id), local_world_size or 0) for member in members
    ]
    step = max((node.step for node in nodes if node.role == "active" and node.step is not None), default=None)
    recorded_state = run.run_state(view)
    for index, node in enumerate(nodes):
        vault = current_vault_summary(group_view(view, node.replica), recorded_state, node.role, node.state, step)
        replica_state = None
        if node.replica is not None:
            replica_state = replica_states[node.replica]
        nodes[index] = replace(node, state=vault, replica_state=replica_state)

    durable_step = _durable_step(view, nodes)
    safe_steps = (node.state.safe_step for node in nodes if node.state is not None)
    restorable_step = durable_step if view.is_over else max(filter(None, safe_steps), default=None)
    if view.is_over:  # The last heartbeats predate the final plan, and the vaults have released their memory.
        step = step or restorable_step
        for index, node in enumerate(nodes):
            if node.state is not None:
                nodes[index] = replace(node, state=without_steps(node.state))
    nodes.sort(key=_display_order)

    can_resume = Checkpointing.from_policy(policy).enabled or mode == "quorum" or config is None
    if can_resume:
        resume = worst_resume([last_resume(records) for records in groups])
    else:
        resume = LastResume(level="none")

    active = [node for node in nodes if node.role == "active"]
    participation = _participation_by_replica(snapshot, active)
    step_counts = count_final_steps(view) or count_steps(view.get(QuorumHistory), step)
    vaults = [node.state for node in active if node.state is not None]
    replayed_shares = (vault.replayed_share for vault in vaults if vault.replayed_share is not None)
    verified_ages_s = (vault.certified_age_s for vault in vaults if vault.certified_age_s is not None)
    cost_parts = max((vault.overhead for vault in vaults), key=total_fraction, default={})
    startup_costs_s = (vault.startup_cost_s for vault in vaults if vault.startup_cost_s is not None)
    store_host = find_single_point_of_failure(view, snapshot.store_host)
    measured = {node.node_id: node.clock_ahead_s for node in nodes if node.clock_ahead_s is not None}
    clocks = compare_clocks(view, measured)
    history = step_history(snapshot, step, clocks)
    step_s = _step_s(vaults, history)

    status = RunStatus(
        state=state.name,
        reason=state.reason,
        advice=_advice(view, state, nodes, policy, history),
        generation=view.generation,
        plan=plan,
        world_size=_world_size(plan, policy, local_world_size),
        min_nodes=config.min_nodes if config is not None else None,
        max_nodes=config.max_nodes if config is not None else None,
        local_world_size=local_world_size,
        step=step,
        standbys=sum(1 for node in nodes if node.role == "standby"),
        stop_requested=stop.reason if stop is not None else None,
        overhead_budget=_overhead_budget(policy),
        nodes=tuple(nodes),
        findings=_findings(groups),
        refused=view.refusals(),
        not_covered=(
            *_protection_warnings(nodes),
            *_policy_gaps(policy),
            *_redundancy_gaps(view, policy),
            *_standby_gaps(policy, nodes),
            *total_loss_risks(policy, store_host, view.option_names),
        ),
        unreadable=run.unreadable_records(snapshot),
        way_back=resume,
        lag=_snapshot_lag(nodes, step_s),
        mode=mode,
        replicas=_replica_statuses(view, replica_states, nodes, participation),
        epoch=epoch.number if epoch is not None else None,
        steps_by_replicas=step_counts.steps_by_replicas if step_counts is not None else {},
        untrained_batches=step_counts.untrained_batches if step_counts is not None else None,
        untrained_share=step_counts.untrained_share if step_counts is not None else None,
        replayed_share=min(replayed_shares, default=None),
        verified_age_s=min(verified_ages_s, default=None),
        cost_share=total_fraction(cost_parts) if cost_parts else None,
        cost_parts=cost_parts,
        startup_cost_s=max(startup_costs_s, default=None),
        waiting_share=max((blocking_fraction(vault.overhead) for vault in vaults if vault.overhead), default=None),
        history=history,
        silence_timeouts=view.get(SilenceTimeouts),
        restorable_step=restorable_step,
        durable_step=durable_step,
        stalled_s=state.stalled_s,
        losses=loss_history(snapshot),
        single_point_of_failure=store_host,
        code=code_status(view, step, pinned),
        clocks=clocks,
        clock_note=clocks.observer_note(),
    )
    return _with_health(replace(status, risks=_risks(status, view, policy, step_s)), view, policy)


def _display_order(node: NodeStatus) -> tuple[bool, str, int, str]:
    is_inactive = node.slot is None or node.role == "gone"
    return is_inactive, node.role, node.slot or 0, node.node_id


def _observed_state(snapshot: RunSnapshot, heartbeats: Mapping[str, LeaseAge]) -> RunState:
    """Return the state that the records show, unless no agent is left to keep them up to date."""
    view = snapshot.view
    state = run.shown_state(snapshot, [node_id for node_id, heartbeat in heartbeats.items() if not heartbeat.moved])
    members = view.live_members()
    ages_s = [heartbeats[member.node_id].age_s for member in members if member.node_id in heartbeats]
    if state.name in TERMINAL_STATES or not ages_s or len(ages_s) < len(members):
        return state
    if min(ages_s) < max(NO_ANSWER_S, LATE_HEARTBEAT_INTERVALS * heartbeat_interval_s(view)):
        return state
    reason = (
        f"no agent has sent a heartbeat for at least {min(ages_s):.0f} s: the job was killed, is suspended, or cannot"
        f" reach its store. It was last seen {state.name.replace('_', ' ')}"
    )
    return RunState(name="no_answer", reason=reason)


def _durable_step(view: StoreView, nodes: Sequence[NodeStatus]) -> int | None:
    reported_steps = (node.state.durable_step for node in nodes if node.state is not None)
    final_step = final_checkpoint_step(view) if view.is_over else None
    return final_step or max(filter(None, reported_steps), default=None)


def _step_s(vaults: Sequence[VaultSummary], history: StepHistory) -> float | None:
    """Return the usual duration of a step: as the workers have timed it, or until then from the chart's samples."""
    timed_s = max((vault.interval_choice.step_s for vault in vaults if vault.interval_choice), default=0.0)
    return timed_s or recent_step_s(history)


def _risks(status: RunStatus, view: StoreView, policy: Policy | None, step_s: float | None) -> Risks | None:
    """Return what a failure would lose now, or None unless the current workers have completed a step.

    Args:
        status: The status so far.
        view: The run's records.
        policy: The run's policy, if it has one.
        step_s: The usual duration of a step, if it is known.
    """
    if status.state not in TRAINING_STATES:
        return None
    vaults = [node.state for node in status.nodes if node.role == "active" and node.state is not None]
    resume_warnings = (group.by_node(ResumeWarning, group.generation) for group in group_views(view))
    protection = Protection(
        has_snapshots=Checkpointing.from_policy(policy).enabled,
        has_directory=policy is not None and policy.checkpoint.durable.directory is not None,
        is_refused=any(record.is_blocking for by_node in resume_warnings for record in by_node.values()),
        memory_step=status.restorable_step,
        files_step=status.durable_step,
        copies=min((vault.copies for vault in vaults), default=0),
        replicas=sum(replica.state == "training" for replica in status.replicas),
    )
    return assess_risks(protection, status.step, step_s)


def _overhead_budget(policy: Policy | None) -> float | None:
    return policy.checkpoint.budget if policy and policy.checkpoint.interval_steps == AUTO else None


def _has_dynamic_world(policy: Policy | None) -> bool:
    return policy is not None and policy.mode == "quorum" and policy.quorum.world == "dynamic"


def _world_size(plan: Plan | None, policy: Policy | None, local_world_size: int | None) -> int | None:
    if plan is None or local_world_size is None:
        return None
    if _has_dynamic_world(policy):
        return len(plan.active_map()) * local_world_size
    return len(plan.active) * local_world_size


def _participation_by_replica(snapshot: RunSnapshot, active: Sequence[NodeStatus]) -> dict[int | None, Participation]:
    by_replica = {}
    for node in active:
        if node.replica_state not in ("healing", "training", "leaving", "finished"):
            continue
        entry = snapshot.leases.get(node.node_id)
        if entry is not None and entry.lease is not None and entry.lease.participation:
            by_replica[node.replica] = entry.lease.participation
    return by_replica


def _findings(groups: Sequence[StoreView]) -> tuple[Finding, ...]:
    unique = {}
    for group_records in groups:
        for evidence in group_records.evidence(group_records.generation):
            if evidence.reaction != "recover":
                key = evidence.cause.trouble or evidence  # Every node may report the same numerical fault.
                unique[key] = evidence

    findings = []
    for evidence in unique.values():
        cause = evidence.cause
        findings.append(Finding(cause.failure_class, cause.node_id, cause.rank, cause.headline(), evidence.reaction))
    for cause in (cause for group_records in groups for cause in _reported_causes(group_records)):
        findings.append(Finding(cause.failure_class, cause.node_id, cause.rank, cause.headline(), "report"))
    return tuple(findings)


def _reported_causes(view: StoreView) -> Iterator[Cause]:
    """Yield the unhealthy hosts and the hang that are only reported, because of ``detection.action``."""
    plan = view.newest_plan()
    if plan is None or plan.action == "stop":
        return
    for node in plan.active:
        if reason := view.unhealthy_reason(node.node_id, is_report_only=True):
            yield view.make_cause(node, "node_unhealthy", reason)
    if hang_reports.is_report_only(view, plan) and not (diagnosis := hang_reports.diagnose(view, plan)).tolerated:
        yield hang_reports.to_fault(view, plan, diagnosis).cause


def _with_health(status: RunStatus, view: StoreView, policy: Policy | None) -> RunStatus:
    """Fill in ``health`` and ``warnings``. All user interfaces take their color and warnings from these fields."""
    warnings: tuple[str, ...] = ()
    if view.is_over:
        warnings = tuple(_group_by_problem(final_checkpoint_failures(view)))
    elif status.plan is not None and status.state not in ("stopping", "succeeded", "no_answer"):
        warnings = tuple(_warnings(status, view, policy))

    if status.state == "failed":
        return replace(status, health="failed", warnings=warnings)
    if status.state == "stopped" and not warnings:
        return replace(status, health="stopped")
    if status.state in ("running", "succeeded") and not warnings:
        return replace(status, health="ok")
    return replace(status, health="warning", warnings=warnings)


def _warnings(status: RunStatus, view: StoreView, policy: Policy | None) -> Iterator[str]:
    """Yield the warnings for a run, most severe first.

    A warning is something that can come and go. What follows from the run's settings would hide it, and is left out.
    """
    nodes = [node for node in status.nodes if node.role in ("active", "standby")]
    active = [node for node in nodes if node.role == "active"]
    stalls_s = {node.node_id: node.stalled_s for node in active if node.stalled_s}
    if status.state == "running" and stalls_s:
        yield f"{format_names(list(stalls_s))}: no step has ended for {min(stalls_s.values())} s"
    yield from _protection_warnings(nodes)

    if status.state in TRAINING_STATES and Checkpointing.from_policy(policy).enabled:
        yield from _redundancy_warnings(active, status.replicas, _possible_copies(view, policy))

    write_times = [(node.state.write_s, node.node_id) for node in active if node.state and node.state.write_s]
    if write_times and policy is not None:
        write_s, slowest_node = max(write_times)
        if warning := slow_write_warning(write_s, policy.recovery.leave_within_s):
            yield f"{slowest_node}: {warning}"

    idle_replicas = []
    for replica in status.replicas:
        if replica.state not in ("training", "finished") and status.state not in ("forming", "starting"):
            idle_replicas.append((f"replica {replica.replica}", f"not training ({replica.state.replace('_', ' ')})"))
    yield from _group_by_problem(idle_replicas)

    plan = status.plan
    if plan is not None:
        missing_nodes = growth.missing_node_count(view, plan)
        if missing_nodes:
            yield f"the group has only {len(plan.active)} of {len(plan.active) + missing_nodes} nodes"
    has_room_for_standby = (status.max_nodes or 0) > (status.min_nodes or 0)
    if has_room_for_standby and not _has_dynamic_world(policy):  # In a dynamic world, all nodes train.
        yield from _standby_gaps(policy, nodes)

    late_s = LATE_HEARTBEAT_INTERVALS * heartbeat_interval_s(view)
    yield from _group_by_problem(
        [(node.node_id, problem) for node in nodes for problem in _node_problems(node, late_s)]
    )
    outliers = ((node.node_id, format_names(node.differences)) for node in nodes if node.differences)
    yield from _group_by_problem(
        [(node_id, f"differs from most active nodes ({details})") for node_id, details in outliers]
    )

    resume = status.way_back
    if resume.unsought:
        yield resume.unsought
    if resume.level == "failed" or (resume.level in LEVELS and not LEVELS[resume.level].is_restored):
        yield f"the last resume did not restore the state ({resume.level}): {resume.reason}"

    yield from _group_by_problem([(refused.node_id, "could not join") for refused in status.refused])
    yield from _group_by_problem(status.clocks.node_problems())
    if status.unreadable:
        yield "some records of the run cannot be read"


def _possible_copies(view: StoreView, policy: Policy | None) -> int:
    """Return the number of in-memory copies that the policy asks for and that the run's size allows."""
    if policy is None or view.config is None:
        return 0
    return min(policy.checkpoint.replicas, view.config.max_nodes)


def _redundancy_warnings(
    active: Sequence[NodeStatus], replicas: Sequence[ReplicaStatus], possible_copies: int
) -> list[str]:
    training_replicas = sum(1 for replica in replicas if replica.state == "training")
    other_replicas = max(0, training_replicas - 1)

    problems = []
    for node in active:
        if node.unprotected or node.replica_state not in (None, "training"):
            continue
        if problem := _redundancy_problem(node.state, other_replicas, possible_copies):
            problems.append((node.node_id, problem))
    return _group_by_problem(problems)


def heartbeat_interval_s(view: StoreView) -> float:
    if view.config is not None:
        interval_ms = view.config.heartbeat_interval_ms
    else:
        interval_ms = 500
    return min(60_000, max(0, interval_ms)) / 1000


def _redundancy_problem(vault: VaultSummary | None, other_replicas: int, possible_copies: int) -> str:
    """Return a warning if a node's training state has too few in-memory copies, or else an empty string.

    Each of the ``other_replicas`` that are training counts as one additional copy.
    """
    if vault is None or vault.safe_step is None:
        return "no step can be restored yet"

    copies = vault.copies + other_replicas
    target_copies = max(vault.copies_wanted + other_replicas, possible_copies)
    if copies >= target_copies:
        return ""
    return _ONE_COPY if copies == 1 else f"the training state has {copies} copies instead of {target_copies}"


def _node_problems(node: NodeStatus, late_s: float) -> Iterator[str]:
    """Yield the problems of an active node or standby. A heartbeat counts as late from an age of ``late_s``."""
    if node.reason:
        yield node.reason
    if node.heartbeat_age_s is not None and node.heartbeat_age_s >= late_s:
        yield "the heartbeat is late"
    if node.is_exiting:
        yield "the killed workers are still releasing their memory"
    if node.restarts_left == 0 and node.role == "active":
        yield "no restarts left (--max-restarts): the agent exits at the next worker crash on this node"

    vault = node.state
    if vault is not None:
        yield from filter(None, (vault.problem, vault.detour, SHORTAGE_MESSAGES.get(vault.lacks, "")))


def _group_by_problem(problems: Sequence[tuple[str, str]]) -> list[str]:
    """Format ``(name, problem)`` pairs as one line per distinct problem, truncating a long list."""
    names_by_problem: dict[str, list[str]] = {}
    for name, problem in problems:
        names_by_problem.setdefault(problem, []).append(name)
    lines = [f"{format_names(names)}: {problem}" for problem, names in names_by_problem.items()]
    omitted = len(lines) - MAX_SIMILAR_WARNINGS
    if omitted > 1:
        return [*lines[:MAX_SIMILAR_WARNINGS], f"and {omitted} more of this kind"]
    return lines


def _snapshot_lag(nodes: Sequence[NodeStatus], step_s: float | None) -> MeasuredLag | None:
    """Return the worst lag of the safe snapshots behind training, or None if no active node has measured it.

    A vault's measurement ends at its last safe step, so the steps since then count too. The seconds are those of the
    steps: the vault's own figure also grows while no step ends.
    """
    vaults = []
    current_lags = []
    for node in nodes:
        vault = node.state
        if node.role == "active" and vault is not None and vault.safe_step is not None and vault.lag_s is not None:
            vaults.append(vault)
            current_lags.append((node.step or 0) - vault.safe_step)
    if not vaults:
        return None

    measured_steps = max(vault.lag_steps or 0 for vault in vaults)
    measured_s = max(vault.lag_s or 0.0 for vault in vaults)
    lag_steps = max(measured_steps, *current_lags)
    return MeasuredLag(
        safe_after_s=max(vault.safe_after_s or 0.0 for vault in vaults),
        lag_s=measured_s if step_s is None else round(lag_steps * step_s, 3),
        lag_steps=lag_steps,
    )


def _replica_statuses(
    view: StoreView,
    states: Mapping[int, ReplicaState],
    nodes: Sequence[NodeStatus],
    participation: Mapping[int | None, Participation],
) -> tuple[ReplicaStatus, ...]:
    """Build the status of each replica that has been started at least once.

    Args:
        view: The run's records.
        states: The state of each replica.
        nodes: The statuses of all nodes.
        participation: Each replica's participation report, which names the donor during a heal.
    """
    steps = {node.node_id: node.step or 0 for node in nodes}
    replicas = []
    for group, state in states.items():
        group_records = group_view(view, group)
        plan = group_records.newest_plan()
        if plan is None or not plan.starts:
            continue

        reason = ""
        if state == "recovering" or find_vacancies(group_records, plan, []):
            reason = run.decision_reason(run.forecast_decisions(view).get(group))
        donor = None
        if state == "healing" and group in participation:
            donor = participation[group].sender

        node_ids = tuple(plan.active_map().values())
        replicas.append(
            ReplicaStatus(
                replica=group,
                state=state,
                reason=reason,
                starts=plan.starts,
                generation=plan.generation,
                nodes=node_ids,
                step=max((steps.get(node_id, 0) for node_id in node_ids), default=0) or None,
                heals_from=donor,
            )
        )
    return tuple(replicas)


def _node_status(
    member: Member, snapshot: RunSnapshot, heartbeat: LeaseAge | None, local_world_size: int
) -> NodeStatus:
    """Build the status of one node. The caller adds the replica state and corrects the vault's steps.

    Args:
        member: The node's registration.
        snapshot: The run's records.
        heartbeat: The age of the node's heartbeat, if it was measured.
        local_world_size: The number of workers per node, or 0 if unknown.
    """
    view = snapshot.view
    role = run.node_role(view, member)
    entry = snapshot.leases.get(member.node_id)
    lease = entry.lease if entry is not None else None
    if lease is not None and lease.incarnation != member.incarnation:
        lease = None
    if view.is_over:  # The last view of a run stays on screen, where an age would look live.
        heartbeat = None

    group = None
    ranks: tuple[int, ...] = ()
    if role.slot is not None:
        group = group_of(view, member.node_id)
        ranks = tuple(range(role.slot * local_world_size, (role.slot + 1) * local_world_size))

    group_records = group_view(view, group)
    plan = group_records.newest_plan()
    ready = group_records.get(Ready, group_records.generation, member.node_id)
    strikes = 0
    if plan is not None:
        strikes = sum(1 for strike in plan.strikes if strike.node_id == member.node_id)

    unprotected_reason = ""
    step = None
    worker_pids: tuple[int, ...] = ()
    facts: dict[str, str] = {}
    if role.name == "active":
        unprotected = group_records.get(Unprotected, group_records.generation, member.node_id)
        if unprotected is not None:
            unprotected_reason = unprotected.reason
        if lease is not None:
            step = current_step(group_records, member.node_id, lease.step)
            worker_pids = lease.worker_pids or ()
            facts = lease.facts or {}

    return replace(
        msgspec.convert(member, NodeStatus, from_attributes=True),
        role=role.name,
        slot=role.slot,
        reason=role.reason,
        taken_out=view.quarantine_reason(member.node_id) is not None,
        ranks=ranks,
        clock_ahead_s=heartbeat.clock_ahead_s if heartbeat is not None else None,
        heartbeat_age_s=heartbeat.age_s if heartbeat is not None else None,
        heartbeat_moved=heartbeat.moved if heartbeat is not None else None,
        step=step,
        worker_pids=worker_pids,
        warm_workers=lease.warm if lease is not None else None,
        cold_reason=lease.cold_reason if lease is not None else None,
        state=lease.keeping if lease is not None else None,
        strikes=strikes,
        restarts_left=ready.restarts_left if ready is not None else None,
        unprotected=unprotected_reason,
        replica=group_records.group,
        differences=tuple(fingerprint_differences(view).get(member.node_id, {}).values()),
        facts=facts,
        hang_timeouts=lease.hang_timeouts if lease is not None and role.name == "active" else None,
        is_exiting=lease is not None and role.name != "gone" and bool(lease.is_exiting),
        stalled_s=lease.stalled_s if lease is not None and role.name == "active" else None,
    )


def _advice(
    view: StoreView, state: RunState, nodes: Sequence[NodeStatus], policy: Policy | None, history: StepHistory
) -> str:
    """Explain how to end the run's wait for a node or an update, or whether and when a shrunken group will grow.

    Args:
        view: The run's records.
        state: The state of the run.
        nodes: The statuses of all nodes.
        policy: The run's policy, if it has one.
        history: The incidents so far, which show since when the run has waited.

    Returns:
        The advice, or an empty string if there is none.
    """
    config = view.config
    plan = view.newest_plan()
    if state.name in TRAINING_STATES and plan is not None and policy is not None and policy.mode != "quorum":
        return _growth_advice(view, plan, policy)

    if state.name == "waiting_for_update":
        return "lmres incidents shows the error; fix the program and run lmres update, or end the run with lmres stop"

    joined = sum(1 for node in nodes if node.role == "joined")
    has_too_few_nodes = plan is None and config is not None and joined < config.min_nodes
    needs_node = state.name == "waiting_for_standby" or (state.name == "forming" and has_too_few_nodes)
    if not needs_node:
        return ""

    timeouts_s = [member.join_timeout_s for member in view.live_members() if member.join_timeout_s > 0]
    timeout = "join_timeout"
    if timeouts_s:
        timeout = f"{min(timeouts_s)} s (join_timeout)"

    launcher = "lmres run" if config is not None and config.is_from_lmres_run else "torchrun"
    remedy = f"run the same {launcher} command on another host"
    excluded = [node.node_id for node in nodes if node.taken_out and node.role != "gone"]
    if excluded:
        remedy += f", or: lmres readmit {excluded[0]}"
    advice = f"to add a node, {remedy}; the run ends if none joins within {timeout}"
    waited_s = max((incident.total_s for incident in history.interruptions if incident.is_open), default=None)
    return advice if waited_s is None else f"the run has waited for {waited_s:.0f} s; {advice}"


def _growth_advice(view: StoreView, plan: Plan, policy: Policy) -> str:
    missing_nodes = growth.missing_node_count(view, plan)
    if not missing_nodes:
        return ""

    size = f"the group has {len(plan.active)} of {len(plan.active) + missing_nodes} nodes"
    if obstacle := growth.blocked_reason(view, plan, policy.recovery, Checkpointing.from_policy(policy)):
        return f"{size}, and does not grow: {obstacle}"
    if growth.pending_attempt(view, plan) is not None:
        return f"{size}; the workers are pausing at a step boundary, so that nodes can be added"
    return f"{size}; it grows when a healthy standby has waited at least {policy.recovery.grow_after_s:g} s"


def _protection_warnings(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return warnings for the nodes whose workers train without restorable snapshots."""
    affected = [node for node in nodes if node.unprotected]
    lines = [
        f"the training state is not protected on {node.node_id}: {node.unprotected}"
        for node in affected[:MAX_SIMILAR_WARNINGS]
    ]
    omitted = len(affected) - len(lines)
    if omitted:
        return [*lines, f"the training state is not protected on {omitted} more of the nodes"]
    return lines


def total_loss_risks(policy: Policy | None, store_host: SinglePointOfFailure | None, names: OptionNames) -> list[str]:
    """Describe the failures that would end the run or lose all training state. ``store_host`` is None for etcd."""
    lines = []
    if policy is not None and Checkpointing.from_policy(policy).enabled and policy.checkpoint.durable.directory is None:
        lines.append(
            f"the state is only in memory: it is lost if the job is killed or all hosts fail "
            f"({names.checkpoints} is not set)"
        )
    if store_host is not None:
        lines.append(store_host.describe())
    return lines


def _policy_gaps(policy: Policy | None) -> list[str]:
    """Describe the failures that the run cannot detect or recover from with its policy."""
    lines = []
    if policy is None or not policy.detection.enabled:
        lines.append("hangs, stragglers, silent corruption and unhealthy hosts are not detected (detection is off)")
    elif reason := comparison_disabled_reason(policy):
        lines.append(f"silent corruption is not detected, because {reason}")

    if policy is None:
        lines.append(
            "no policy was given: lmres is not active inside the workers, and cannot track exceptions or steps"
        )
    if not Checkpointing.from_policy(policy).enabled:
        trigger = "if all replicas are lost," if policy is not None and policy.mode == "quorum" else "after a failure"
        lines.append(f"training state is not kept: {trigger} the program starts from its own checkpoint, or at step 0")
    return lines


def _redundancy_gaps(view: StoreView, policy: Policy | None) -> list[str]:
    """Say so if the run can never have a second copy of its state. In quorum mode, another replica is one."""
    if policy is None or view.config is None or not Checkpointing.from_policy(policy).enabled:
        return []
    has_replicas = policy.mode == "quorum" and view.config.max_nodes > policy.quorum.replica_nodes
    return [_ONE_COPY] if _possible_copies(view, policy) == 1 and not has_replicas else []


def _standby_gaps(policy: Policy | None, nodes: Sequence[NodeStatus]) -> list[str]:
    """Describe what the loss of a node would lead to, if there is no healthy standby."""
    if any(node.role == "standby" and not node.reason for node in nodes):
        return []
    on_no_standby = policy.recovery.on_no_standby if policy is not None else "wait"
    if policy is not None and policy.mode == "quorum" and on_no_standby != "fail":
        consequence = "its replica is missing until one joins"
    else:
        consequence = _NO_STANDBY_CONSEQUENCES[on_no_standby]
    return [f"there is no standby: if a node is lost, {consequence}"]
