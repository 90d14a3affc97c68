"""``lmres incidents``: list the recoveries of a run, and show the timeline of one."""

import argparse
import json
import os
from collections.abc import Sequence

import msgspec

from lmres.cli.command import input_path, write_file
from lmres.cli.output import CommandOutput
from lmres.cli.run_selection import add_history_option, add_run_options, resolve_run_id, select_run
from lmres.cli.status import unreadable_lines
from lmres.cli.text import (
    format_optional,
    format_seconds,
    format_table,
    format_timestamp,
    output_width,
    truncate,
    wrap,
    wrap_item,
)
from lmres.dashboard.page import build_page
from lmres.dashboard.trace import build_trace
from lmres.errors import ConfigError
from lmres.observer.archive import history_of_live_run, read_history
from lmres.observer.client import Observer
from lmres.observer.clocks import compare_clocks
from lmres.observer.event_files import read_events
from lmres.observer.events import incidents_of_jobs, split_into_jobs
from lmres.observer.history import MAX_NUMBER, format_lost_steps
from lmres.observer.incidents import (
    PENDING,
    Incident,
    Observation,
    WorkerActivity,
    incidents_of_run,
    on_displayed_clock,
    removed_incident_count,
)
from lmres.observer.jobs import earlier_incidents, with_recorded_incidents
from lmres.observer.run import Unreadable, unreadable_records
from lmres.observer.status import build_status
from lmres.policy.messages import format_value
from lmres.rendezvous.phases import PHASES, START_PART_ADVICE
from lmres.system.formatting import join_truncated
from lmres.system.stacks import truncate_stack

LAST = "last"
MAX_LISTED_IDS = 40
MAX_OUTPUT_LINES = 20
MAX_STACK_FRAMES = 6
_REMOVED_INCIDENTS_HINT = "only the newest incidents of a job are kept; use --events to see the older ones ({} more)"


def select_incidents(incidents: Sequence[Incident], incident_id: str | None, num_removed: int = 0) -> list[Incident]:
    """Select the incidents that the ``ID`` argument refers to.

    Args:
        incidents: All incidents, oldest first.
        incident_id: An incident id, ``LAST`` for the newest incident, or None for all.
        num_removed: The number of older incidents that were deleted from the store, for the error message.

    Raises:
        ConfigError: If no incident matches. The message lists the valid ids.
    """
    if incident_id is None:
        return list(incidents)
    if incident_id == LAST:
        return list(incidents[-1:])

    job, _, name = incident_id.rpartition(":")
    plan_number = name.rpartition(".")[2]  # REPLICA.ID also matches a plan that applies to all replicas.
    matches = [
        incident
        for incident in incidents
        if str(incident.job or "") == job
        and (incident.name.rpartition(":")[2] in (name, plan_number) or str(incident.id) == name)
    ]
    if matches:
        return matches

    valid_ids = ", ".join(incident.name for incident in incidents[-MAX_LISTED_IDS:])
    if valid_ids:
        hint = f"valid ids: {valid_ids}, {LAST}"
    else:
        hint = "this run has no incidents"
    if num_removed:
        hint += f"; {_REMOVED_INCIDENTS_HINT.format(num_removed)}"
    raise ConfigError(f"no incident {format_value(incident_id)}; {hint}")


def render_list(incidents: Sequence[Incident], width: int) -> list[str]:
    """Format the incidents as a table with one row each."""
    rows = [["ID", "CLASS", "ACTION", "TOTAL", "LEVEL", "LOST", "FIRST CAUSE"]]
    for incident in incidents:
        total = format_cost(incident)
        rows.append([incident.name, incident.kind, incident.action, total, *level_cells(incident), incident.cause])
    return format_table(rows, width=width, shrink=(6,))


def format_cost(incident: Incident) -> str:
    """Return the table cell for the time that an incident has cost, including its repeated steps."""
    if incident.cost_s is not None:
        return f"{incident.cost_s:.2f} s"
    return "-" if incident.total_s is None else f"> {incident.total_s:.2f} s"


def level_cells(incident: Incident) -> tuple[str, str]:
    """Return the table cells for an incident's resume level and lost steps."""
    steps_lost = (
        f">= {incident.least_steps_lost}" if incident.least_steps_lost else format_optional(incident.steps_lost)
    )
    if incident.result == "no_progress":
        return "no new step", steps_lost
    if incident.level:
        return incident.level, steps_lost
    if incident.result == "failed":
        return "failed", steps_lost
    return "-", steps_lost


def render_timeline(incident: Incident, width: int) -> list[str]:
    """Format the evidence, the plan and the phases of one incident."""
    lines = _result_lines(incident, width)
    if incident.is_job_lost:
        lost = incident.least_steps_lost
        cost = f"at least {format_lost_steps(lost)}" if lost else "lost steps not known"
        return [*lines, *wrap_item(f"{incident.cause}; {cost}", width, depth=2)]

    lines += ["", f"  evidence, in order of arrival ({len(incident.evidence)})"]
    for observation in incident.evidence:
        lines += _observation_lines(observation, width)
    if not incident.evidence:
        lines.append("    none")

    if incident.workers:
        lines += ["", "  what the workers were doing"]
        for worker in incident.workers:
            lines += _worker_lines(worker, width)

    lines += _rank0_output_lines(incident, width)
    lines += ["", *_plan_lines(incident, width)]
    lines += ["", *_phase_lines(incident, width)]
    return lines


def _worker_lines(worker: WorkerActivity, width: int) -> list[str]:
    if worker.phase:
        activity = f"{worker.phase} for {format_seconds(worker.phase_s)} s"
    else:
        activity = "not known"
    if worker.step is not None:
        activity += f", step {worker.step}"
    if worker.last:
        activity += f", last collective {worker.last}"
    if worker.state:
        activity += f", state {worker.state}"

    lines = wrap_item(f"rank {worker.rank} on {worker.node_id}: {activity}", width, depth=4)
    lines += [truncate(f"      | {frame}", width) for frame in truncate_stack(worker.stack, MAX_STACK_FRAMES)]
    return lines


def _rank0_output_lines(incident: Incident, width: int) -> list[str]:
    """Format the last output of rank 0, without the lines that are already part of the evidence."""
    evidence_output: set[str] = set()
    for observation in incident.evidence:
        if not _is_secondary_failure(observation):
            evidence_output.update(observation.output)

    new_output = [line for line in incident.rank0_output if line not in evidence_output]
    if not new_output:
        return []
    quoted_lines = [truncate(f"    | {line}", width) for line in new_output[-MAX_OUTPUT_LINES:]]
    return ["", "  last lines of rank 0", *quoted_lines]


def _describe_outcome(incident: Incident) -> str:
    if incident.is_job_lost:
        return "the run continued in a new job"
    if not incident.starts_workers:
        if incident.action == "stop":
            return "the run was stopped"
        if incident.action == PENDING:
            return "no decision yet"
        return "the other replicas continue"
    if incident.result == "failed":
        return "no step completed before the next incident"
    if incident.result == "no_progress":
        return "failed again before a new step"
    if incident.result is None or incident.total_s is None:
        return "no step reported yet"
    return f"{incident.result} in {incident.total_s:.2f} s"


def _result_lines(incident: Incident, width: int) -> list[str]:
    title = f"incident {incident.name}: {incident.kind}"
    if incident.action != incident.kind and not incident.is_job_lost:
        title += f", {incident.action}"
    lines = [truncate(f"{title}, {_describe_outcome(incident)}", width)]
    if incident.failure_time is not None and 0 <= incident.failure_time < MAX_NUMBER:
        text = f"at {format_timestamp(incident.failure_time)}"
        if incident.result in ("recovered", "restarted") and incident.cost_s not in (None, incident.total_s):
            text += f"; it cost {format_cost(incident)} with the repeated steps"
        lines += wrap_item(text, width, depth=2)

    if incident.level is not None or incident.level_reason:
        text = f"level {incident.level or 'not known'}"
        if incident.steps_lost is not None:
            text += f", {format_lost_steps(incident.steps_lost)}"
        if incident.level_reason:
            text += f": {incident.level_reason}"
        lines += wrap_item(text, width, depth=2)
        if incident.result == "recovered":
            lines.append(f"  compared: {incident.verified}")
    return lines


def _phase_lines(incident: Incident, width: int) -> list[str]:
    nodes = incident.phases
    if not nodes:
        return ["  phases: no node has reported"]

    reported_phases = [phase for phase in PHASES if any(node.phases.get(phase) is not None for node in nodes)]
    rows = [["NODE", *(phase.removesuffix("_s") for phase in reported_phases)]]
    for node in nodes:
        durations = [format_seconds(node.phases.get(phase)) for phase in reported_phases]
        rows.append([node.node_id, *durations])
    lines = ["  phases in seconds", *format_table(rows, width=width, shrink=(0,), indent="    ")]

    largest = incident.largest_part
    if largest is not None:
        lines += ["", "  from the workers' start to their first step, in seconds"]
        for node in nodes:  # a table would need more than 100 columns
            if parts := node.start_parts:
                times = ", ".join(f"{part}={format_seconds(parts.get(part))}" for part in START_PART_ADVICE)
                lines += wrap_item(f"{node.node_id}: {times}", width, depth=4)
        advice = f"the largest part is {largest.part} ({format_seconds(largest.time_s)} s): {largest.advice}"
        lines += wrap_item(advice, width, depth=2)
    return lines


def _is_secondary_failure(observation: Observation) -> bool:
    """Return whether the fault is a consequence of another failure. Only ``--json`` shows its full details."""
    return observation.weight == "secondary" and not observation.first


def _describe_source(observation: Observation) -> str:
    """Return who reported the observation, with the pid and exit status of the failed process if known."""
    if observation.reporter:
        text = f"seen by {observation.reporter}"
    else:
        text = "from the decision"
    if observation.pid is not None:
        text += f", pid {observation.pid}"

    exit_status = observation.exit_status
    if exit_status is not None and observation.exception is None:
        if exit_status < 0:
            text += f", signal {-exit_status}"
        else:
            text += f", exit code {exit_status}"
    return text


def _observation_lines(observation: Observation, width: int) -> list[str]:
    is_secondary = _is_secondary_failure(observation)
    max_headline_chars = 160 if is_secondary else 400
    headline = truncate(observation.headline, max_headline_chars)
    time_offset = "" if observation.at_s is None else f"{observation.at_s:+.2f} s"
    text = f"{time_offset:>9}  {observation.weight:<9}  {headline} ({_describe_source(observation)})"
    if observation.first:
        text += " <- first cause"

    hanging = " " * 26
    lines = wrap(text, width=width, indent="    ", hanging=hanging)
    if not is_secondary:
        if observation.exception is not None:
            details = observation.exception.last_lines
        else:
            details = observation.output
        lines += [truncate(f"{hanging}| {line.rstrip()}", width) for line in truncate_stack(details, MAX_OUTPUT_LINES)]
    return lines


def _plan_lines(incident: Incident, width: int) -> list[str]:
    if incident.plan_id is None:
        return wrap_item(f"no decision yet: {incident.decision}", width, depth=2)

    title = "decision"
    if incident.plan_at_s is not None:
        title += f" at {incident.plan_at_s:+.2f} s"
    lines = wrap(f"{title}: {incident.action}", width=width, indent="  ")
    lines += wrap(incident.decision, width=width, indent="    ")
    if code := _describe_code(incident):
        lines += wrap_item(code, width, depth=4)
    if incident.exit_code is not None:
        lines.append(f"    the agents exit with code {incident.exit_code}")

    if incident.replica is not None and incident.moves and incident.starts_workers:
        nodes = join_truncated([move.after for move in incident.moves], 20)
        text = f"replica {incident.replica} was restarted on {nodes}"
        if incident.healed_from is not None:
            text += f", and received the state from replica {incident.healed_from}"
        lines += wrap(text, width=width, indent="    ")

    if incident.action != "stop":
        lines += _slot_lines(incident, width)
    lines += _excluded_node_lines(incident, width)
    if incident.charged:
        charged_nodes = join_truncated(incident.charged, 20)
        lines += wrap(f"counts against --max-restarts on: {charged_nodes}", width=width, indent="    ")
    return lines


def _describe_code(incident: Incident) -> str:
    """Describe the code version that runs after a plan. The text is empty while the job has its original code."""
    if incident.code_version == 1 and incident.rejected_version is None:
        return ""

    text = f"code: version {incident.code_version}"
    if incident.recovery_step and incident.replica is None and incident.starts_workers:
        text += f" from step {incident.recovery_step + 1}"
    if incident.rejected_version is not None:
        text += f"; version {incident.rejected_version} was rolled back"
    if incident.changed:
        text += f"; changed: {', '.join(incident.changed)}"
    return text


def _slot_lines(incident: Incident, width: int) -> list[str]:
    lines: list[str] = []
    others = []
    for move in incident.moves:
        if move.before is None or move.before == move.after:
            others.append(move.after or "(vacant)")
        elif not move.after:
            lines += wrap_item(f"the place of {move.before} stays vacant", width, depth=4)
        elif not move.before:
            lines += wrap_item(f"{move.after} fills a vacant place", width, depth=4)
        else:
            lines += wrap_item(f"{move.after} takes the place of {move.before}", width, depth=4)
    if others:
        label = "other nodes" if lines else "nodes"
        lines += wrap_item(f"{label}, in rank order: {', '.join(others)}", width, depth=4)
    lines += wrap(f"standby: {join_truncated(incident.standby, 20)}", width=width, indent="    ")
    return lines


def _excluded_node_lines(incident: Incident, width: int) -> list[str]:
    verb = "drained" if incident.failure_class == "drain" else "quarantined"
    exclusions = [(f"{verb} {node.node_id}", node.reason) for node in incident.quarantined]
    exclusions += [(f"dismissed {node_id}", reason) for node_id, reason in incident.dismissed.items()]

    lines: list[str] = []
    for label, reason in exclusions:
        if reason in incident.reason:
            lines += wrap_item(label, width, depth=4)
        else:
            lines += wrap_item(f"{label}: {reason}", width, depth=4)
    return lines


def render(
    run_id: str, incidents: Sequence[Incident], problems: Sequence[Unreadable], *, show_list: bool, width: int
) -> str:
    """Format the text output, which shows the timeline of the newest selected incident.

    Args:
        run_id: The id of the run.
        incidents: The selected incidents, oldest first.
        problems: The records or event lines that could not be decoded.
        show_list: Whether a table of all the incidents precedes the timeline.
        width: The output width in columns.
    """
    if not incidents:
        lines = wrap(f"run {run_id}: no incidents", width=width)
    elif show_list:
        lines = [truncate(f"run {run_id}", width), *render_list(incidents, width), ""]
        lines += render_timeline(incidents[-1], width)
    else:
        lines = render_timeline(incidents[-1], width)
    return "\n".join(lines + unreadable_lines(problems, width))


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("id", metavar="ID", nargs="?", help=f"id of one incident, or '{LAST}' (default: all)")
    parser.add_argument(
        "--events",
        metavar="FILE_OR_DIR",
        type=input_path,
        nargs="+",
        help="read incidents from these events.jsonl files or agent state directories, for example after a run ended",
    )
    add_history_option(parser)
    parser.add_argument("--html", metavar="FILE", help="write the incidents to a self-contained web page")
    parser.add_argument(
        "--trace", metavar="FILE", help="write the recovery phases in Chrome's trace format, for ui.perfetto.dev"
    )
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.events and arguments.checkpoints is not None:
        raise ConfigError("--events and --checkpoints are two sources of the same incidents; pass only one")
    if arguments.checkpoints is not None:
        source = "checkpoints"
        history = read_history(arguments.checkpoints, resolve_run_id(arguments, os.environ))
        *earlier, newest = history.jobs
        run_id = newest.run_id
        incidents = [*earlier_incidents(earlier, newest.status), *newest.incidents]
        problems = history.unreadable
        num_removed = sum(job.removed for job in history.jobs)
    elif arguments.events:
        source = "events"
        num_removed = 0
        all_events, problems = read_events(arguments.events)
        run_id, jobs = split_into_jobs(all_events, resolve_run_id(arguments, os.environ))
        incidents = incidents_of_jobs(jobs)
    else:
        source = "store"
        run = select_run(arguments)
        with Observer(run) as observer:
            run_id = run.run_id
            snapshot = observer.read()
        view = snapshot.view
        history = history_of_live_run(view.config, run_id)
        stored = on_displayed_clock(incidents_of_run(view), compare_clocks(view, {}))
        token = view.config.token if view.config else ""
        incidents = with_recorded_incidents(stored, history.jobs, token, build_status(snapshot, {}))
        problems = (*unreadable_records(snapshot), *history.unreadable)
        num_restored = sum(incident.job is None for incident in incidents) - len(stored)
        num_removed = max(0, removed_incident_count(view) - num_restored)

    selected = select_incidents(incidents, arguments.id, num_removed)
    report = {"run_id": run_id, "source": source, "incidents": selected, "removed": num_removed, "unreadable": problems}
    if arguments.html is not None:
        write_file("--html", arguments.html, build_page(f"run {run_id}: incidents", report))
    if arguments.trace is not None:
        write_file("--trace", arguments.trace, json.dumps(build_trace(run_id, selected)))

    text = render(run_id, selected, problems, show_list=arguments.id is None, width=output_width())
    if num_removed and arguments.id is None:
        text = "\n".join([text, "", *wrap(_REMOVED_INCIDENTS_HINT.format(num_removed), width=output_width())])
    output.emit(msgspec.to_builtins(report), text)
    return 0
