"""``lmres status``: show the state of a run and of each node."""

import argparse
import os
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace

import msgspec

from lmres.cli.code_status import code_sections, format_code
from lmres.cli.output import CommandOutput
from lmres.cli.run_selection import add_history_option, add_run_options, resolve_run_id, select_run
from lmres.cli.text import (
    bullet_section,
    format_optional,
    format_table,
    format_timestamp,
    output_width,
    wrap,
    wrap_item,
)
from lmres.gemini.protocol.budget import SHORTAGE_MESSAGES
from lmres.gemini.protocol.interval import IntervalReason
from lmres.gemini.protocol.lag import MeasuredLag
from lmres.gemini.protocol.link_summary import describe_links
from lmres.observer.client import Observer, RunAddress
from lmres.observer.history import LossHistory, StepHistory, format_lost_steps
from lmres.observer.jobs import with_lost_steps
from lmres.observer.last_resume import LastResume
from lmres.observer.run import TERMINAL_STATES, Unreadable
from lmres.observer.status import NodeStatus, ReplicaStatus, RunStatus
from lmres.rendezvous.protocol.plan import format_incident, format_names
from lmres.rendezvous.protocol.quorum_history import describe_steps
from lmres.rendezvous.protocol.records import VaultSummary
from lmres.scout.hangs.in_force import EarlyWaits, HangTimeouts
from lmres.system.formatting import format_bytes, format_duration, format_step_ranges, join_truncated, pluralize

MAX_LISTED = 10
CHART_COLUMNS = 60
CHART_ROWS = 4
CHART_GLYPHS = "_-'"
"""Glyphs for the three heights within a chart row. They are ASCII, so that any terminal or log can display them."""
MAX_RECENT_INCIDENTS = 5
MAX_BRIEF_INCIDENTS = 3
STALE_HEARTBEAT_S = 3.0
"""Heartbeat age above which a node needs attention."""
COST_PARTS = {
    "steps": "monitoring",
    "captures": "snapshots",
    "copies": "their copies",
    "replays": "replay",
    "beside": "the agent",
}
INTERVAL_REASONS: dict[IntervalReason, str] = {
    "unmeasured": "the cost of a snapshot is still being measured",
    "failures": "a failure is expected every {between}, so this interval minimizes the lost time",
    "corruption": "failures are rare, but replicas are compared at least every ten minutes",
    "files": "each checkpoint needs a new snapshot (checkpoint.durable)",
    "budget": "more frequent snapshots would exceed checkpoint.overhead_budget{budget}",
    "device": "copying a snapshot from the device takes this many steps",
    "transfer": "the next one is taken as soon as the last one is safe",
    "bound": "checkpoint.max_interval_s limits the interval",
    "fixed": "checkpoint.interval_steps sets the interval",
}
SILENCE_REASONS = {
    "floor": "the minimum",
    "recovery": "a tenth of what a recovery costs, up to the maximum",
    "pause": "raised by a silence that ended by itself",
    "no_standby": "no standby is ready",
    "many": "several hosts are silent",
}
_LABEL_WIDTH = 12


def render_status(run: RunAddress, status: RunStatus, width: int, *, verbose: bool = True) -> str:
    """Format the status as text. The first paragraph says whether the run is healthy, and what a failure would lose.

    Args:
        run: The address of the run.
        status: Its status.
        width: The output width in columns.
        verbose: Whether to include all nodes and the details.
    """
    lines = _head_lines(run, status, width)
    lines += _detail_lines(status, width) if verbose else _brief_lines(status, width)

    rejections = [f"{node.node_id} on host {node.host}: {node.reason}" for node in status.refused]
    findings = [f"{finding.failure_class}: {finding.detail}" for finding in status.findings]
    lines += bullet_section("could not join", rejections, width)
    lines += bullet_section("reported", findings, width)
    lines += unreadable_lines(status.unreadable, width)

    gaps = [] if status.state in TERMINAL_STATES else [gap for gap in status.not_covered if gap not in status.warnings]
    if verbose:
        lines += bullet_section("not covered", gaps, width)
    elif gaps:
        lines += ["", f"--verbose shows the details, and {pluralize(len(gaps), 'risk')} that this setup does not cover"]
    return "\n".join(lines)


def _labeled(label: str, text: str, width: int) -> list[str]:
    return wrap(text, width=width, indent=label.ljust(_LABEL_WIDTH), hanging=" " * _LABEL_WIDTH)


def _head_lines(run: RunAddress, status: RunStatus, width: int) -> list[str]:
    lines = wrap(f"run {run.run_id} at {run.endpoint}: {format_state(status)}", width=width)
    is_reason_obvious = status.state == "running" and status.reason == "training is running"
    for text in ("" if is_reason_obvious else status.reason, status.advice):
        if text:
            lines += wrap(text, width=width, indent="  ")
    if status.stop_requested is not None and status.state not in (*TERMINAL_STATES, "stopping"):
        lines += wrap(f"stop requested: {status.stop_requested}", width=width, indent="  ")

    if status.step is not None:
        lines += _labeled("step", str(status.step), width)
    if status.risks is not None:
        lines += _labeled("a failure", status.risks.failure.describe(), width)
        lines += _labeled("a lost job", status.risks.lost_job.describe(), width)
    elif status.state in (*TERMINAL_STATES, "unknown"):
        lines += _labeled("restorable", f"{status.restorable_step or 'no step'} (in files)", width)
    for warning in status.warnings:
        lines += wrap(warning, width=width, indent="! ", hanging="  ")
    return lines


def _brief_lines(status: RunStatus, width: int) -> list[str]:
    """Format the last resume and incidents, and the nodes. A large run shows only those that need attention."""
    lines = [""]
    if status.state == "unknown" and status.history.time is not None:
        lines += _labeled("time", format_timestamp(status.history.time), width)
    if status.replicas:
        lines += _labeled("mode", format_mode(status), width)
    if status.min_nodes is not None:
        lines += _labeled("world size", _format_world_size(status, status.min_nodes) + _format_waits(status), width)
    code = status.code
    if code is not None and (len(code.versions) > 1 or (code.pinned is not None and code.pinned.num_differing)):
        lines += _labeled("code", format_code(code), width)
    if status.way_back.generation is not None:
        lines += _labeled("resume", format_resume(replace(status.way_back, proved_by="")), width)
    early = _longest_early_waits(status.nodes)
    if early is not None and early.are_raised and status.state not in (*TERMINAL_STATES, "unknown"):
        lines += _labeled("a hang", f"restart {early.describe()}", width)
    lines += _recent_incident_lines(status.history, width, MAX_BRIEF_INCIDENTS)

    nodes: Sequence[NodeStatus] = status.nodes
    if len(nodes) > MAX_LISTED:
        nodes = [node for node in nodes if needs_attention(node)][:MAX_LISTED]
    elif status.replicas:
        lines += ["", *replica_lines(status, width)[:-1]]
    if nodes:
        lines += ["", *_node_table(nodes, width), *_node_note_lines(nodes, width)]
    if num_omitted := len(status.nodes) - len(nodes):
        lines += [f"and {num_omitted} more" if nodes else f"none of the {num_omitted} nodes needs attention"]
    if status.state not in (*TERMINAL_STATES, "unknown"):
        lines += _worker_pid_lines([node for node in nodes if node.role != "gone"], width)[1:]
    return lines


def _detail_lines(status: RunStatus, width: int) -> list[str]:
    lines = ["", *_summary_lines(status, width), ""]
    lines += chart_lines(status.history, width)
    lines += replica_lines(status, width)
    lines += _node_lines(status, width)
    lines += _cost_lines(status, width)
    if status.code is not None:
        lines += code_sections(status.code, width)
    if status.state not in TERMINAL_STATES:
        lines += bullet_section("hang timeouts", _hang_timeout_lines(status.nodes), width)
    return lines + bullet_section("workers", _worker_details(status.nodes), width)


def needs_attention(node: NodeStatus) -> bool:
    if node.role == "gone":
        return False
    has_problem = bool(node.reason or node.unprotected or node.differences)
    is_unresponsive = node.heartbeat_age_s is not None and node.heartbeat_age_s > STALE_HEARTBEAT_S
    is_excluded = node.role in ("quarantined", "drained")
    is_replica_down = node.replica_state not in (None, "training", "finished")
    return has_problem or is_unresponsive or is_excluded or is_replica_down


def _hang_timeout_lines(nodes: Sequence[NodeStatus]) -> list[str]:
    """Describe the hang timeouts. Nodes are grouped by their reasons, and each group shows its longest timeouts."""
    groups: dict[tuple[str, str], dict[str, HangTimeouts]] = {}
    for node in nodes:
        if (timeouts := node.hang_timeouts) is not None:
            groups.setdefault((timeouts.short_reason, timeouts.long_reason), {})[node.node_id] = timeouts

    lines = []
    for by_node in groups.values():
        longest = max(by_node.values(), key=lambda timeouts: timeouts.long_s)
        text = replace(longest, short_s=max(timeouts.short_s for timeouts in by_node.values())).describe()
        lines.append(text if len(groups) == 1 else f"{format_names(list(by_node))}: {text}")
    pauses_s = [timeouts.longest_pause_s or 0.0 for by_node in groups.values() for timeouts in by_node.values()]
    if (early := _longest_early_waits(nodes)) is not None:
        lines.insert(0, early.describe())
    if max(pauses_s, default=0.0) >= 1:
        lines.append(f"the longest pause that has ended by itself: {format_duration(max(pauses_s))}")
    return lines


def _longest_early_waits(nodes: Sequence[NodeStatus]) -> EarlyWaits | None:
    """Return the waits before an early restart, of the node that waits longest."""
    waits = (node.hang_timeouts.early for node in nodes if node.hang_timeouts is not None)
    return max(filter(None, waits), key=lambda each: (each.deadlock.wait_s, each.blocked.wait_s), default=None)


def _worker_details(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return each detail that workers report about themselves, with the nodes that report it."""
    nodes_by_detail: dict[str, list[str]] = {}
    for node in nodes:
        for name, text in node.facts.items():
            nodes_by_detail.setdefault(f"{name}: {text}", []).append(node.node_id)
    return [f"{detail} ({format_names(node_ids)})" for detail, node_ids in sorted(nodes_by_detail.items())]


def format_state(status: RunStatus, state: str | None = None) -> str:
    """Format the heading of a status. ``state`` replaces that of a status which is no longer current."""
    text = (state or status.state).replace("_", " ")
    if status.warnings and state in (None, status.state):
        text += f", {pluralize(len(status.warnings), 'warning')}"
    return text


def _summary_lines(status: RunStatus, width: int) -> list[str]:
    def labeled(label: str, text: str) -> list[str]:
        return _labeled(label, text, width)

    lines = []
    if status.history.time is not None:
        lines.append(f"time        {format_timestamp(status.history.time)}")
        lines += labeled("", status.clock_note) if status.clock_note else []
    lines += labeled("mode", format_mode(status))

    plan = status.plan
    if plan is not None:
        action = "growth" if plan.newcomers else plan.action
        lines += labeled("last action", f"{action} ({format_incident(status.generation)})")
        lines += labeled("", f"reason at that time: {plan.reason}")
    if status.min_nodes is not None:
        lines += labeled("world size", _format_world_size(status, status.min_nodes) + _format_waits(status))
    if (timeouts := status.silence_timeouts) is not None and timeouts.longest_silence_ms:
        longest = f"{timeouts.longest_silence_ms / 1000:g} s, of {timeouts.longest_silence_of}"
        lines += labeled("", f"longest silence {longest}, which ended by itself")

    if status.code is not None:
        lines += labeled("code", format_code(status.code))
    if status.losses is not None:
        lines += labeled("loss", format_loss(status.losses))
    if plan is not None and plan.skipped:
        lines += labeled("left out", format_step_ranges(plan.skipped))

    if status.lag is not None:
        text = f"{format_lag(status.lag)}; a step is safe {status.lag.safe_after_s:.2f} s after its capture"
        lines += labeled("lag", text)
    if status.replayed_share is not None:
        lines += labeled("replay", _format_replay_coverage(status, status.replayed_share))

    lines += labeled("resume", format_resume(status.way_back))
    if status.way_back.unsought:
        lines += labeled("", status.way_back.unsought)
    return lines


def _format_world_size(status: RunStatus, min_nodes: int) -> str:
    num_nodes = (status.world_size or 0) // (status.local_world_size or 1)
    if num_nodes == 0:
        num_nodes = min_nodes

    details = f"{pluralize(num_nodes, 'node')} x {status.local_world_size or '?'}; standbys: {status.standbys}"
    if status.max_nodes is not None:
        details += f"; at most {pluralize(status.max_nodes, 'node')}"
    return f"{status.world_size or '-'} ({details})"


def _format_waits(status: RunStatus) -> str:
    """Return a clause that says how long a silent host or replica is awaited, and why, or an empty string."""
    timeouts = status.silence_timeouts
    if timeouts is None or status.state in TERMINAL_STATES:
        return ""
    host_outcome = "counts as lost" if timeouts.host.reason == "no_standby" else "is replaced"
    waits = ((timeouts.replica, "replica is dropped"), (timeouts.host, f"host {host_outcome}"))
    return "".join(
        f"; a silent {what} after {wait.ms / 1000:g} s ({SILENCE_REASONS[wait.reason]})"
        for wait, what in waits
        if wait is not None and wait.reason != "no_snapshot"
    )


def _format_replay_coverage(status: RunStatus, coverage: float) -> str:
    if coverage:
        percent = round(coverage * 10_000) // 10 / 10  # Round down, so that 100% means full coverage.
        text = f"covers {percent:g}% of the model (by parameters, minimum over all ranks)"
    else:
        text = "covers 0% of the model so far: at least one rank has not checked any layer"

    certified_steps = [vault.certified_step for vault in _active_vaults(status) if vault.certified_step]
    if certified_steps:
        text += f"; step {max(certified_steps)} has passed replay and is kept"
        if status.verified_age_s is not None:
            text += f" ({format_duration(status.verified_age_s)} old)"
    elif coverage:  # the column AGREED may have a step, because comparing the replicas needs no replay
        text += "; no step has passed replay yet"
    return text


def _active_vaults(status: RunStatus) -> list[VaultSummary]:
    return [node.state for node in status.nodes if node.state is not None and node.role == "active"]


def format_mode(status: RunStatus) -> str:
    text = status.mode
    if status.untrained_share is not None:
        text += f"; {describe_steps(status.steps_by_replicas, status.untrained_share)} ({status.untrained_batches})"
    return text


def format_replica_state(replica: ReplicaStatus) -> str:
    text = replica.state.replace("_", " ")
    if replica.heals_from is not None:
        text += f" from {replica.heals_from}"
    return text


def replica_lines(status: RunStatus, width: int) -> list[str]:
    if not status.replicas:
        return []

    rows = [["REPLICA", "STATE", "STEP", "STARTS", "NODES"]]
    for replica in status.replicas:
        nodes = ", ".join(replica.nodes) or "-"
        rows.append(
            [
                str(replica.replica),
                format_replica_state(replica),
                format_optional(replica.step),
                str(replica.starts),
                nodes,
            ]
        )
    lines = format_table(rows, width=width, shrink=(4,))

    for replica in status.replicas:
        if replica.reason:
            lines += wrap_item(f"replica {replica.replica}: {replica.reason}", width, depth=2)
    return [*lines, ""]


def format_resume(resume: LastResume) -> str:
    """Describe the outcome of the last resume attempt in one line."""
    if resume.generation is None:
        if resume.level == "none":
            return "none: the training state is not saved"
        return resume.level

    details = format_incident(resume.generation)
    if resume.total_s is not None:
        details += f", {resume.total_s:.2f} s"
    if resume.steps_lost is not None:
        details += f", {format_lost_steps(resume.steps_lost)}"
    elif resume.least_steps_lost:
        details += f", at least {format_lost_steps(resume.least_steps_lost)}"
    elif resume.level != "failed":
        details += ", lost steps not known"

    text = f"{resume.level} on the last attempt ({details})"
    if resume.reason:
        text += f": {resume.reason}"
    if resume.proved_by:
        text += f"; repeated steps match (strategy: {resume.proved_by})"
    return text


def format_loss(losses: LossHistory) -> str:
    _, step, loss = losses.points[-1]
    if loss is None:
        text = f"not finite at step {step}"
    else:
        text = f"{loss:g} at step {step}"
    if losses.update:
        text += f", update size {losses.update:g}"
    return text


def format_lag(lag: MeasuredLag) -> str:
    """Format the most steps that a fault would recently have cost, and their duration."""
    return f"{pluralize(lag.lag_steps, 'step')} ({lag.lag_s:.1f} s) at the recent worst"


def _node_lines(status: RunStatus, width: int) -> list[str]:
    if not status.nodes:
        return ["no node has registered"]

    lines = [*_node_table(status.nodes, width), *_node_note_lines(status.nodes, width)]
    live_nodes = [node for node in status.nodes if node.role != "gone"]
    distinct_kernels = {node.kernel for node in live_nodes if node.kernel}
    if len(distinct_kernels) > 1:  # Mixed kernel versions can cause stragglers and failing collectives.
        kernels = ", ".join(f"{node.node_id} {node.kernel}" for node in live_nodes if node.kernel)
        lines += ["", *wrap(f"kernels differ: {kernels}", width=width)]
    if status.state in TERMINAL_STATES:  # The workers and vaults of a finished run are gone.
        return lines

    lines += _worker_pid_lines(live_nodes, width)
    lines += _warm_worker_lines(live_nodes, status.local_world_size, width)
    lines += _vault_lines(live_nodes, width, is_recovering=status.state == "recovering")
    return lines


def _node_note_lines(nodes: Sequence[NodeStatus], width: int) -> list[str]:
    lines = []
    for node in nodes:
        if node.reason:
            text = f"{node.node_id}: {node.reason}"
            if node.taken_out:
                text += f"; to use it again: lmres readmit {node.node_id}"
            lines += wrap_item(text, width, depth=2)
    return lines


def _node_table(nodes: Sequence[NodeStatus], width: int) -> list[str]:
    header = ["NODE", "ROLE", "RANKS", "HOST", "ADDRESS", "PID", "HEARTBEAT", "STEP", "STRIKES"]
    show_domains = any(node.failure_domain != node.node_id for node in nodes)
    if show_domains:
        header.append("DOMAIN")

    rows = [header]
    for node in nodes:
        row = [
            node.node_id,
            format_role(node),
            format_rank_range(node.ranks),
            node.host,
            node.address,
            str(node.pid),
            format_heartbeat_age(node),
            format_optional(node.step),
            str(node.strikes),
        ]
        if show_domains:
            row.append(node.failure_domain)
        rows.append(row)

    shrinkable = [index for index, label in enumerate(header) if label in ("HOST", "ADDRESS", "DOMAIN")]
    return format_table(rows, width=width, shrink=shrinkable)


def _worker_pid_lines(nodes: Sequence[NodeStatus], width: int) -> list[str]:
    entries = []
    for node in nodes:
        if node.worker_pids:
            pids = " ".join(map(str, node.worker_pids))
            entries.append(f"{pids} ({node.node_id})")
    if not entries:
        return []
    return ["", *wrap(f"pids of the workers: {join_truncated(entries, 4)}", width=width)]


def _warm_worker_lines(nodes: Sequence[NodeStatus], local_world_size: int | None, width: int) -> list[str]:
    ready_by_node = {node.node_id: node.warm_workers for node in nodes if node.warm_workers is not None}
    # A standby cannot know whether the command supports warm starts.
    starts_cold = any(node.role == "active" and node.warm_workers is None for node in nodes)
    if not ready_by_node or local_world_size is None or starts_cold:
        return []

    pending = [
        f"{node_id} ({num_ready} of {local_world_size})"
        for node_id, num_ready in ready_by_node.items()
        if num_ready < local_world_size
    ]
    if pending:
        text = f"warm workers are not ready yet on {', '.join(pending)}: a restart is slower until they are"
        if reasons := dict.fromkeys(node.cold_reason for node in nodes if node.cold_reason):
            text += f" ({join_truncated(list(reasons), 2)})"
    else:
        text = "warm workers are ready on every node"
    return ["", *wrap(text, width=width)]


def _vault_lines(nodes: Sequence[NodeStatus], width: int, *, is_recovering: bool) -> list[str]:
    vaults = [(node.node_id, node.state) for node in nodes if node.state is not None]
    if not vaults:
        return []

    # Hide the copy count for a standby, which has no state to replicate, and during a recovery, when a vault may still
    # count the copy on a lost node.
    replicated_nodes = {node.node_id for node in nodes if node.role == "active" and not is_recovering}
    rows = [["STATE IN MEMORY", "RESTORABLE", "AGREED", "COPIES", "USED", "LIMIT", "DURABLE STEP"]]
    for node_id, vault in vaults:
        if vault.safe_step is not None and node_id in replicated_nodes:
            copies = f"{vault.copies} of {vault.copies_wanted}"
        else:
            copies = "-"
        row = [
            node_id,
            format_optional(vault.safe_step),
            format_optional(vault.verified_step),
            copies,
            format_bytes(vault.memory_bytes),
            format_bytes(vault.memory_limit_bytes),
            format_optional(vault.durable_step),
        ]
        rows.append(row)
    lines = ["", *format_table(rows, width=width, shrink=(0,))]

    for node_id, vault in vaults:
        if vault.problem:
            lines += wrap_item(f"{node_id}: {vault.problem}", width, depth=2)

    write_s = max(vault.write_s or 0.0 for _, vault in vaults)
    if write_s:
        lines += wrap_item(f"a checkpoint is written in {write_s:.2f} s", width, depth=2)
    return lines + _link_lines(vaults, width) + _memory_lines(vaults, width)


def _link_lines(vaults: Sequence[tuple[str, VaultSummary]], width: int) -> list[str]:
    """Name the slowest of the links over which the nodes fetch snapshots, and the links that do not work."""
    links = {node_id: vault.link for node_id, vault in vaults if vault.link is not None}
    state_bytes = max(vault.state_bytes for _, vault in vaults)
    return [line for text in describe_links(links, state_bytes) for line in wrap_item(text, width, depth=2)]


def _memory_lines(vaults: Sequence[tuple[str, VaultSummary]], width: int) -> list[str]:
    """Report whether the snapshots fit in memory. Nodes with the same kind of shortage share a line."""
    vaults_by_shortage: dict[str, dict[str, VaultSummary]] = {}
    for node_id, vault in vaults:
        if vault.buffers is not None and vault.state_bytes + vault.copies_bytes != 0:
            vaults_by_shortage.setdefault(vault.lacks, {})[node_id] = vault

    lines: list[str] = []
    for shortage, vaults_by_node in vaults_by_shortage.items():
        largest = max(vaults_by_node.values(), key=lambda vault: vault.state_bytes + vault.copies_bytes)
        if shortage:
            text = f"{SHORTAGE_MESSAGES[shortage]}: {largest.shortage}"
        else:
            sizes = (
                f"{format_bytes(largest.state_bytes)} of state and {format_bytes(largest.copies_bytes)} of peer copies"
            )
            text = f"snapshots fit in memory: {largest.buffers} x ({sizes})"
        lines += wrap_item(f"{join_truncated(vaults_by_node, 20)}: {text}", width, depth=2)
    return lines


def _describe_overhead(status: RunStatus) -> list[str]:
    if status.cost_share is None:
        return [
            f"protection has cost {status.startup_cost_s:.2f} s in the first steps; its steady cost is not known yet"
        ]
    parts = status.cost_parts
    listed = ", ".join(f"{name} {parts[source]:.1%}" for source, name in COST_PARTS.items() if source in parts)
    notes = [f"protection costs {status.cost_share:.1%} of the time: {listed}"]
    if status.startup_cost_s is not None:
        notes.append(f"it also cost {status.startup_cost_s:.2f} s once, in the workers' first steps")
    return notes


def _cost_lines(status: RunStatus, width: int) -> list[str]:
    """Format the snapshot interval and its reason, the expected cost of a failure, and the measured overhead."""
    vaults = _active_vaults(status)
    choices = [vault.interval_choice for vault in vaults if vault.interval_choice is not None]
    if (status.cost_share is None and status.startup_cost_s is None) or not choices:
        return []

    interval = max(choices, key=lambda choice: choice.steps)
    interval_s = interval.steps * interval.step_s
    lost_work_s = interval_s / 2
    if status.lag is not None:
        lost_work_s += status.lag.safe_after_s

    budget = status.overhead_budget
    budget_text = "" if budget is None else f" ({budget:.2%})"
    reason = INTERVAL_REASONS[interval.reason].format(
        budget=budget_text, between=format_duration(interval.between_failures_s)
    )
    verb = "is assumed to cost" if interval.is_cost_assumed else "costs"
    cost = f"a snapshot {verb} {1000 * interval.cost_s:.1f} ms, and " if interval.cost_s else ""
    notes = [f"why: {cost}{reason}"]
    title = f"a snapshot every {_format_step_interval(interval.steps)}"
    if interval_s:  # 0 until the steps are measured
        title += f" ({format_duration(interval_s)})"
        notes.append(f"a failure costs a restart and {format_duration(lost_work_s)} of work on average")
    notes += _describe_overhead(status)

    has_comparisons = status.replayed_share or any(vault.verified_step for vault in vaults)
    if status.replayed_share is not None and interval.replay_steps and has_comparisons:
        replay_steps = max(choice.replay_steps for choice in choices)
        notes.append(
            "replicas are compared at each snapshot, "
            f"and a layer is replayed every {_format_step_interval(replay_steps)}"
        )
        pass_steps = replay_steps * max(choice.replay_parts for choice in choices)
        if pass_steps and interval.step_s:
            notes.append(f"replaying the whole model takes {format_duration(pass_steps * interval.step_s)}")

    lines = ["", *wrap(title, width=width)]
    for note in notes:
        lines += wrap_item(note, width, depth=2)
    return lines


def _format_step_interval(steps: int) -> str:
    return "step" if steps == 1 else f"{steps} steps"


def format_role(node: NodeStatus) -> str:
    if node.role != "active":
        return node.role if node.slot is None else f"{node.role}, not replaced"
    if node.replica_state in (None, "training"):
        return "active"
    return f"replica {node.replica_state}".replace("_", " ")


def format_rank_range(ranks: Sequence[int]) -> str:
    if not ranks:
        return "-"
    if len(ranks) == 1:
        return str(ranks[0])
    return f"{ranks[0]}-{ranks[-1]}"


def format_heartbeat_age(node: NodeStatus) -> str:
    if node.heartbeat_age_s is None:
        return "-"
    if node.heartbeat_moved:
        return f"{node.heartbeat_age_s:.1f} s"
    return f"> {node.heartbeat_age_s:.1f} s"


def unreadable_lines(records: Sequence[Unreadable], width: int) -> list[str]:
    """Format a list of up to ``MAX_LISTED`` unreadable records."""
    entries = [f"{record.key}: {record.problem}" for record in records[:MAX_LISTED]]
    lines = bullet_section(f"{len(records)} unreadable (ignored)", entries, width)
    if len(records) > MAX_LISTED:
        lines.append(f"- and {len(records) - MAX_LISTED} more (use --json to see all)")
    return lines


def chart_lines(history: StepHistory, width: int) -> list[str]:
    """Draw an ASCII chart of steps over time, followed by the recent incidents and a blank line.

    The result is empty until the run has completed a step.
    """
    points = history.points
    if not points:
        return []
    start_s, _ = points[0]
    end_s, _ = points[-1]
    min_step = min(step for _, step in points)
    max_step = max(step for _, step in points)
    if min_step == max_step or start_s == end_s:
        return []

    label_width = len(str(max_step))
    num_columns = min(CHART_COLUMNS, width - label_width - 2)
    max_level = CHART_ROWS * len(CHART_GLYPHS) - 1
    rows = [[" "] * num_columns for _ in range(CHART_ROWS)]
    for column in range(num_columns):
        time_s = min(end_s, start_s + (end_s - start_s) * column / (num_columns - 1))
        step = _interpolate_step(points, time_s)
        level = round((step - min_step) / (max_step - min_step) * max_level)
        row_from_bottom, mark_index = divmod(level, len(CHART_GLYPHS))
        rows[-1 - row_from_bottom][column] = CHART_GLYPHS[mark_index]

    title = "steps over time"
    if history.interruptions:
        title += " (x: incident)"
    labels = [str(max_step), *[""] * (CHART_ROWS - 2), str(min_step)]

    lines = [title]
    for label, row in zip(labels, rows, strict=True):
        lines.append(f"{label:>{label_width}} |{''.join(row)}".rstrip())
    lines += _time_axis_lines(history, num_columns, indent=" " * label_width)
    lines += _recent_incident_lines(history, width, MAX_RECENT_INCIDENTS)
    return [*lines, ""]


def _interpolate_step(points: Sequence[tuple[float, int]], time_s: float) -> float:
    """Return the step at a given time, interpolated linearly between the two nearest ``(time, step)`` points."""
    next_index = bisect_left(points, time_s, key=lambda point: point[0])
    previous_s, previous_step = points[max(0, next_index - 1)]
    next_s, next_step = points[next_index]
    if previous_s == next_s:
        return next_step
    return previous_step + (next_step - previous_step) * (time_s - previous_s) / (next_s - previous_s)


def _time_axis_lines(history: StepHistory, num_columns: int, *, indent: str) -> list[str]:
    """Draw the time axis of the chart and its labels, with an "x" wherever an incident interrupted training."""
    start_s, _ = history.points[0]
    end_s, _ = history.points[-1]

    def to_column(time_s: float) -> int:
        return round((time_s - start_s) / (end_s - start_s) * (num_columns - 1))

    axis = ["-"] * num_columns
    for interruption in history.interruptions:
        first_column = to_column(interruption.time)
        last_column = to_column(interruption.time + interruption.total_s)
        for column in range(max(0, first_column), min(last_column + 1, num_columns)):
            axis[column] = "x"

    start_label = format_timestamp(start_s, end_s)
    end_label = format_timestamp(end_s, end_s).rjust(num_columns - len(start_label))
    return [f"{indent} +{''.join(axis)}", f"{indent}  {start_label}{end_label}"]


def _recent_incident_lines(history: StepHistory, width: int, limit: int) -> list[str]:
    recent = history.interruptions[-limit:]
    if not recent:
        return []

    rows = [["INCIDENT", "TIME", "CLASS", "COST"]]
    for incident in recent:
        rows.append([incident.name, format_timestamp(incident.time, history.time), incident.kind, incident.cost])
    lines = ["", *format_table(rows, width=width, shrink=(2, 3))]

    num_earlier = len(history.interruptions) - len(recent) + history.removed
    if num_earlier:
        lines.append(f"and {num_earlier} earlier (lmres incidents)")
    return lines


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        help="also show all nodes, the chart of steps, memory, costs, timeouts, and the risks that are not covered",
    )
    add_history_option(parser)
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.checkpoints is not None:
        from lmres.observer.archive import read_history  # most live statuses need no storage

        *earlier, job = read_history(arguments.checkpoints, resolve_run_id(arguments, os.environ)).jobs
        run = RunAddress(job.endpoint, job.run_id, {"store_type": job.store_type})
        status = with_lost_steps(job.recorded_status, earlier)
    else:
        run = select_run(arguments)
        with Observer(run) as observer:
            status = observer.status()
            if status.way_back.is_job_start and (config := observer.read().view.config) is not None:
                from lmres.observer.archive import history_of_live_run

                jobs = history_of_live_run(config, run.run_id).jobs
                status = with_lost_steps(status, [job for job in jobs if job.token != config.token])
    address = {"run_id": run.run_id, "endpoint": run.endpoint, "store_type": run.store.type}
    text = render_status(run, status, output_width(), verbose=arguments.verbose)
    output.emit(address | msgspec.to_builtins(status), text)
    return 0
