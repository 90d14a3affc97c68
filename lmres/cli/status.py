"""``lmres status``: show the state of a run and of each node."""

import argparse
from bisect import bisect_left
from collections.abc import Sequence

import msgspec

from lmres.cli.command import CommandOutput
from lmres.cli.run_selection import select_run
from lmres.cli.text import clock_text, columns, dashed, duration_text, item, size_text, table, wrap
from lmres.gemini.protocol.budget import NO_MEMORY_FOR
from lmres.gemini.protocol.lag import MeasuredLag
from lmres.gemini.protocol.pace import Reason, replay_interval
from lmres.observer.client import Observer, RunAddress
from lmres.observer.history import LossHistory, StepHistory, lost_text
from lmres.observer.last_resume import LastResume
from lmres.observer.run import OVER, Unreadable
from lmres.observer.status import NodeStatus, ReplicaStatus, RunStatus
from lmres.rendezvous.protocol.plan import some_names
from lmres.rendezvous.protocol.records import VaultSummary
from lmres.system.words import counted, first_few, steps_text

HELP = "show the state of a run and of each node"
MAX_LISTED = 10
CHART_COLUMNS = 60
CHART_ROWS = 4
MARKS = "_-'"
"""The heights within a row. They are ASCII, so every terminal and every log shows them."""
MAX_CHARTED = 5
WHY: dict[Reason, str] = {
    "unmeasured": "that is still being measured",
    "failures": "a failure is expected every {between}, so this interval loses least",
    "corruption": "failures are rare, but replicas are compared at least every ten minutes",
    "files": "each checkpoint needs a new one (checkpoint.durable)",
    "budget": "more of them would exceed checkpoint.overhead_budget{budget}",
    "device": "the device needs so many steps to copy one",
    "bound": "checkpoint.max_interval_s demands this interval",
    "fixed": "checkpoint.interval_steps sets the interval",
}


def render_status(run: RunAddress, value: RunStatus, width: int) -> str:
    """Format the status as text."""
    lines = wrap(f"run {run.run_id} at {run.endpoint}: {state_text(value)}", width=width)
    for text in filter(None, (value.reason, value.advice)):
        lines += wrap(text, width=width, indent="  ")
    if value.stop_requested is not None and value.state not in OVER:
        lines += wrap(f"stop requested: {value.stop_requested}", width=width, indent="  ")
    for text in value.warnings:
        lines += wrap(text, width=width, indent="! ", hanging="  ")
    lines += ["", *_summary(value, width), "", *chart_lines(value.history, width)]
    lines += [*replica_lines(value, width), *_node_lines(value, width), *_cost_lines(value, width)]
    facts: dict[str, list[str]] = {}
    for node in value.nodes:
        for name, text in node.facts.items():
            facts.setdefault(f"{name}: {text}", []).append(node.node_id)
    for title, texts in (
        ("workers", [f"{fact} ({some_names(names)})" for fact, names in sorted(facts.items())]),
        ("could not join", [f"{r.node_id} on host {r.host}: {r.reason}" for r in value.refused]),
        ("reported", [f"{f.failure_class}: {f.detail}" for f in value.findings]),
        ("not covered", [text for text in value.not_covered if text not in value.warnings and value.state not in OVER]),
    ):
        lines += ["", title] if texts else []
        for text in texts:
            lines += wrap(text, width=width, indent="- ", hanging="  ")
    return "\n".join(lines + unreadable_lines(value.unreadable, width))


def state_text(value: RunStatus) -> str:
    count = len(value.warnings)
    return str(value.state).replace("_", " ") + (f", {counted(count, 'warning')}" if count else "")


def _summary(value: RunStatus, width: int) -> list[str]:
    now = value.history.time
    lines = [] if now is None else [f"time        {clock_text(now)}"]
    lines += wrap(mode_text(value), width=width, indent="mode        ", hanging=" " * 12)
    plan = value.plan
    if plan is not None:
        action = "growth" if plan.newcomers else plan.action
        lines += wrap(f"generation  {value.generation} ({action}, plan {plan.plan_id})", width=width)
        lines += wrap(f"reason at that time: {plan.reason}", width=width, indent=" " * 12)
    if value.min_nodes is not None:
        count = (value.world_size or 0) // (value.local_world_size or 1) or value.min_nodes
        shape = f"{counted(count, 'node')} x {value.local_world_size or '?'}"
        limit = f"standbys: {value.standbys}"
        if value.max_nodes is not None:
            limit += f"; at most {counted(value.max_nodes, 'node')}"
        lines.append(f"world size  {value.world_size or '-'} ({shape}; {limit})")
    if value.step is not None:
        lines.append(f"step        {value.step}")
    if value.losses is not None:
        lines += wrap(loss_text(value.losses), width=width, indent="loss        ", hanging=" " * 12)
    if plan is not None and plan.skipped:
        lines += wrap(steps_text(plan.skipped), width=width, indent="left out    ", hanging=" " * 12)
    if value.state in OVER:
        lines.append(f"restorable  {value.restorable_step or 'no step'} (in files)")
    if value.lag is not None:
        text = f"{lag_text(value.lag)}; a step is safe {value.lag.safe_after_s:.2f} s after its capture"
        lines += wrap(text, width=width, indent="lag         ", hanging=" " * 12)
    if (share := value.replayed_share) is not None:
        percent = round(share * 10_000) // 10 / 10  # rounded down, so 100% means all
        text = f"covers {percent:g}% of the model (by parameters, on the rank with the least)"
        text = text if share else "covers 0% of the model so far: at least one rank has had no layer compared"
        steps = (n.state.certified_step for n in value.nodes if n.state is not None and n.role == "active")
        step = max(filter(None, steps), default=None)
        text += f"; step {step} is verified and kept" if step else "; no step is verified yet" if share else ""
        lines += wrap(text, width=width, indent="replay      ", hanging=" " * 12)
    lines += wrap(resume_text(value.way_back), width=width, indent="resume      ", hanging=" " * 12)
    if value.way_back.unsought:
        lines += wrap(value.way_back.unsought, width=width, indent=" " * 12)
    return lines


def mode_text(value: RunStatus) -> str:
    if value.epoch is None:
        text = value.mode
    else:
        text = f"{value.mode}, epoch {value.epoch}"
    if value.untrained_share is not None:
        text += f"; {value.untrained_share:.1%} of the batches were not trained ({value.untrained_batches})"
    return text


def replica_text(replica: ReplicaStatus) -> str:
    return replica.state.replace("_", " ") + (f" from {replica.heals_from}" if replica.heals_from is not None else "")


def replica_lines(value: RunStatus, width: int) -> list[str]:
    if not value.replicas:
        return []
    rows = [["REPLICA", "STATE", "STEP", "STARTS", "NODES"]]
    for r in value.replicas:
        rows.append([str(r.replica), replica_text(r), dashed(r.step), str(r.starts), ", ".join(r.nodes) or "-"])
    lines = table(rows, width=width, shrink=(4,))
    for r in (r for r in value.replicas if r.reason):
        lines += item(f"replica {r.replica}: {r.reason}", width, 2)
    return [*lines, ""]


def resume_text(tried: LastResume) -> str:
    """Say how the last try went."""
    if tried.generation is None:
        if tried.level == "none":
            return "none: the training state is not kept"
        return tried.level
    took = f", {tried.total_s:.2f} s" if tried.total_s is not None else ""
    if tried.steps_lost is not None:
        lost = f", {lost_text(tried.steps_lost)}"
    else:
        lost = ""
    reason = f": {tried.reason}" if tried.reason else ""
    if tried.proved_by:
        proof = f"; proved by {tried.proved_by}"
    else:
        proof = "; not proved yet" * (tried.level == "exact")
    return f"{tried.level} at the last try (generation {tried.generation}{took}{lost}){reason}{proof}"


def loss_text(losses: LossHistory) -> str:
    _, step, loss = losses.points[-1]
    update = "" if losses.update is None else f", update size {losses.update:g}"
    return f"{'not finite' if loss is None else f'{loss:g}'} at step {step}{update}"


def lag_text(lag: MeasuredLag) -> str:
    """Say what a fault would have cost lately, at worst."""
    return f"up to {lag.lag_s:.1f} s, {counted(lag.lag_steps, 'step')}"


def _node_lines(value: RunStatus, width: int) -> list[str]:
    nodes = value.nodes
    if not nodes:
        return ["no node has registered"]
    domains = any(n.failure_domain != n.node_id for n in nodes)
    header = ["NODE", "ROLE", "RANKS", "HOST", "ADDRESS", "PID", "HEARTBEAT", "STEP", "STRIKES"]
    rows = [[*header, "DOMAIN"] if domains else header]
    for n in nodes:
        row = [n.node_id, role_text(n), ranks_text(n.ranks), n.host, n.address, str(n.pid), age_text(n)]
        row += [dashed(n.step), str(n.strikes)]
        rows.append([*row, n.failure_domain] if domains else row)
    lines = table(rows, width=width, shrink=(3, 4, 9) if domains else (3, 4))
    for n in nodes:
        if n.reason:
            if n.taken_out:
                advice = f"; to use it again: lmres readmit {n.node_id}"
            else:
                advice = ""
            lines += item(f"{n.node_id}: {n.reason}{advice}", width, 2)
    there = [n for n in nodes if n.role != "gone"]
    if len({n.kernel for n in there if n.kernel}) > 1:  # a cause of stragglers and of failing collectives
        kernels = ", ".join(f"{n.node_id} {n.kernel}" for n in there if n.kernel)
        lines += ["", *wrap(f"kernels differ: {kernels}", width=width)]
    if value.state in OVER:  # no worker starts again, and no vault keeps a state
        return lines
    if pids := [f"{' '.join(map(str, n.worker_pids))} ({n.node_id})" for n in there if n.worker_pids]:
        lines += ["", *wrap(f"pids of the workers: {first_few(pids, 4)}", width=width)]
    warm = {n.node_id: n.warm_workers for n in there if n.warm_workers is not None}
    wanted = value.local_world_size
    is_wrapped = any(n.role == "active" and n.warm_workers is None for n in there)  # a standby cannot know that
    if warm and wanted is not None and not is_wrapped:
        missing = ", ".join(f"{node_id} ({ready} of {wanted})" for node_id, ready in warm.items() if ready < wanted)
        if missing:
            text = f"are not ready yet on {missing}: a restart is slower"
        else:
            text = "are ready on every node"
        lines += ["", *wrap(f"warm workers {text}", width=width)]
    return lines + _state_lines(there, width, is_recovering=value.state == "recovering")


def _state_lines(nodes: Sequence[NodeStatus], width: int, *, is_recovering: bool) -> list[str]:
    kept = [(n.node_id, n.state) for n in nodes if n.state is not None]
    if not kept:
        return []
    # A standby has no state of its own to copy, and in a recovery a vault may still count a lost holder.
    copied = {n.node_id for n in nodes if n.role == "active" and not is_recovering}
    rows = [["STATE IN MEMORY", "RESTORABLE", "VERIFIED", "COPIES", "USED", "LIMIT", "DURABLE STEP"]]
    problems = []
    lacking: dict[str, dict[str, VaultSummary]] = {}  # nodes that lack the same share a line
    for node_id, state in kept:
        if state.safe_step is not None and node_id in copied:
            copies = f"{state.copies} of {state.copies_wanted}"
        else:
            copies = "-"
        steps = (state.safe_step, state.verified_step)
        memory = (state.memory_bytes, state.memory_limit_bytes)
        rows.append([node_id, *map(dashed, steps), copies, *map(size_text, memory), dashed(state.durable_step)])
        problems += item(f"{node_id}: {state.problem}", width, 2) if state.problem else []
        if state.buffers is not None and state.state_bytes + state.copies_bytes:
            lacking.setdefault(state.lacks, {})[node_id] = state
    lines = ["", *table(rows, width=width, shrink=(0,)), *problems]
    if write_s := max(state.write_s or 0.0 for _, state in kept):
        lines += item(f"a checkpoint is written in {write_s:.2f} s", width, 2)
    for lacks, states in lacking.items():
        state = max(states.values(), key=lambda state: state.state_bytes + state.copies_bytes)
        sizes = f"{size_text(state.state_bytes)} of state and {size_text(state.copies_bytes)} of copies"
        if lacks:
            text = f"{NO_MEMORY_FOR[lacks]}: {state.shortage}"
        else:
            text = f"everything fits: {state.buffers} x ({sizes})"
        lines += item(f"{first_few(states, 20)}: {text}", width, 2)
    return lines


def _cost_lines(value: RunStatus, width: int) -> list[str]:
    """Show the interval of snapshots and its reason, what a failure would cost, and how long the program waits."""
    states = [n.state for n in value.nodes if n.state is not None and n.role == "active"]
    choices = [state.interval_choice for state in states if state.interval_choice is not None]
    share = value.waiting_share
    choice = max(choices, key=lambda choice: choice.steps, default=None)
    if share is None or choice is None:
        return []
    steps = choice.steps
    budget = value.overhead_budget
    interval_s = steps * choice.step_s
    behind_s = value.lag.safe_after_s if value.lag is not None else 0.0
    between = duration_text(choice.between_failures_s)
    why = WHY[choice.reason].format(budget="" if budget is None else f" ({budget:.2%})", between=between)
    notes = [
        f"why: a snapshot costs {1000 * choice.cost_s:.1f} ms, and {why}",
        f"a failure costs a restart and {duration_text(interval_s / 2 + behind_s)} of work on average",
        f"training waits {share:.1%} of its time for captures and replays",
        "not measured: the hooks in each step, and the processor time of agent, vault and copying",
    ]
    is_compared = value.replayed_share or any(state.verified_step for state in states)
    if value.replayed_share is not None and choice.replay_steps and is_compared:
        replays = max(each.replay_steps for each in choices)
        replays = replays if budget is None else replay_interval(steps, replays)
        notes.append(f"replicas are compared at each snapshot, and a layer is replayed every {_every(replays)}")
    lines = wrap(f"a snapshot every {_every(steps)} ({duration_text(interval_s)})", width=width)
    return ["", *lines, *(line for note in notes for line in wrap(note, width=width, indent="  ", hanging="    "))]


def _every(steps: int) -> str:
    return "step" if steps == 1 else f"{steps} steps"


def role_text(node: NodeStatus) -> str:
    slot = node.slot
    if node.role == "active":
        if node.replica_state in (None, "training"):
            doing = "active"
        else:
            doing = str(node.replica_state).replace("_", " ")
        return f"{doing} slot {slot}"
    if slot is None:
        return node.role
    return f"{node.role} (slot {slot})"


def ranks_text(ranks: Sequence[int]) -> str:
    if not ranks:
        return "-"
    if len(ranks) == 1:
        return str(ranks[0])
    return f"{ranks[0]}-{ranks[-1]}"


def age_text(node: NodeStatus) -> str:
    if node.heartbeat_age_s is None:
        return "-"
    return f"{'' if node.heartbeat_moved else '> '}{node.heartbeat_age_s:.1f} s"


def unreadable_lines(records: Sequence[Unreadable], width: int) -> list[str]:
    """Format the unreadable records, ``MAX_LISTED`` at most."""
    if not records:
        return []
    lines = ["", f"{len(records)} unreadable (ignored)"]
    for record in records[:MAX_LISTED]:
        lines += wrap(f"{record.key}: {record.problem}", width=width, indent="- ", hanging="  ")
    if len(records) > MAX_LISTED:
        lines.append(f"- and {len(records) - MAX_LISTED} more (--json has all)")
    return lines


def chart_lines(history: StepHistory, width: int) -> list[str]:
    """Return the chart, the newest incidents and an empty line. Returns nothing before the first step."""
    points = history.points
    steps = [step for _, step in points]
    if not points or min(steps) == max(steps) or points[0][0] == points[-1][0]:
        return []
    (start, _), (end, _), low, high = points[0], points[-1], min(steps), max(steps)
    left = len(str(high))
    count = min(CHART_COLUMNS, width - left - 2)
    rows = [[" "] * count for _ in range(CHART_ROWS)]
    axis = ["-"] * count
    for column in range(count):
        time = min(end, start + (end - start) * column / (count - 1))
        after = bisect_left(points, time, key=lambda point: point[0])
        (t0, s0), (t1, s1) = points[max(0, after - 1)], points[after]
        step = s1 if t0 == t1 else s0 + (s1 - s0) * (time - t0) / (t1 - t0)  # on the straight line between the two
        row, mark = divmod(round((step - low) / (high - low) * (CHART_ROWS * len(MARKS) - 1)), len(MARKS))
        rows[-1 - row][column] = MARKS[mark]
    for each in history.interruptions:
        first, last = (round((t - start) / (end - start) * (count - 1)) for t in (each.time, each.time + each.total_s))
        for column in range(max(0, first), min(last + 1, count)):
            axis[column] = "x"
    labels = [str(high), *[""] * (CHART_ROWS - 2), str(low)]
    lines = ["steps over time" + " (x: incident)" * bool(history.interruptions)]
    lines += [f"{label:>{left}} |{''.join(row)}".rstrip() for label, row in zip(labels, rows, strict=True)]
    since = clock_text(start, end)
    lines += [f"{'':{left}} +{''.join(axis)}", f"{'':{left}}  {since}{clock_text(end, end):>{count - len(since)}}"]
    if shown := history.interruptions[-MAX_CHARTED:]:
        cells = [[each.name, clock_text(each.time, history.time), each.kind, each.cost] for each in shown]
        lines += ["", *table([["INCIDENT", "TIME", "CLASS", "COST"], *cells], width=width, shrink=(2, 3))]
        earlier = len(history.interruptions) - len(shown) + history.removed
        lines += [f"and {earlier} earlier (lmres incidents)"] if earlier else []
    return [*lines, ""]


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    run = select_run(arguments)
    with Observer(run) as observer:
        status = observer.status()
    address = {"run_id": run.run_id, "endpoint": run.endpoint, "store_type": run.store.type}
    output.emit(address | msgspec.to_builtins(status), render_status(run, status, columns()))
    return 0
