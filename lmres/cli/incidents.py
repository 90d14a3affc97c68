"""``lmres incidents``: list the recoveries of a run, and show the timeline of one."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Sequence

import msgspec

from lmres.cli.command import Command, CommandOutput, file_to_read, write_file
from lmres.cli.run_selection import add_run_options, given_run_id, select_run
from lmres.cli.status import unreadable_lines
from lmres.cli.text import columns, cut, seconds, table, wrap
from lmres.dashboard.page import build_page
from lmres.dashboard.trace import trace_of
from lmres.errors import ConfigError
from lmres.observer.client import Observer
from lmres.observer.event_files import read_events
from lmres.observer.events import choose_run, incidents_of_events
from lmres.observer.history import lost_text
from lmres.observer.incidents import (
    PENDING,
    Incident,
    NodePhases,
    Observation,
    WorkerActivity,
    incidents_of_run,
    removed_incidents,
)
from lmres.observer.run import Unreadable, unreadable
from lmres.policy.messages import listed, shown
from lmres.rendezvous.phases import PHASES, START_PARTS
from lmres.system.stacks import innermost

LAST = "last"
MAX_LINES = 20
SHOWN_FRAMES = 6


def choose(incidents: Sequence[Incident], wanted: str | None, removed: int = 0) -> list[Incident]:
    """Return all incidents, the last one, or the one with the wanted id. Raises ConfigError with the valid ids."""
    if wanted is None:
        return list(incidents)
    if wanted == LAST:
        return list(incidents[-1:])
    number = wanted.rpartition(".")[2]  # a plan for all replicas is also that of each
    chosen = [i for i in incidents if wanted in (i.name, str(i.id)) or i.name == number]
    if not chosen:
        valid = ", ".join(i.name for i in incidents)
        hint = f"valid here: {valid}, {LAST}" if valid else "this run has no incidents"
        raise ConfigError(f"no incident {shown(wanted)}; {hint}" + (f"; {_removed_text(removed)}" if removed else ""))
    return chosen


def _removed_text(removed: int) -> str:
    return f"the store keeps only the newest incidents; --events shows the older ones too ({removed} more)"


# -- for people -------------------------------------------------------------------------------------------------------


def render_list(incidents: Sequence[Incident], width: int) -> list[str]:
    """Format one line for each incident."""
    rows = [["ID", "CLASS", "ACTION", "TOTAL", "LEVEL", "LOST", "FIRST CAUSE"]]
    for i in incidents:
        total = "-" if i.total_s is None else f"{i.total_s:.2f} s"
        rows.append([i.name, i.kind, i.action, total, *level_cells(i), i.cause])
    return table(rows, width=width, shrink=(6,))


def level_cells(incident: Incident) -> tuple[str, str]:
    """Return the level and the lost steps, for a table."""
    level = incident.level or ("failed" if incident.result == "failed" else "-")
    return level, "-" if incident.steps_lost is None else str(incident.steps_lost)


def _result_text(incident: Incident) -> str:
    if not incident.starts_workers:
        return {"stop": "the run was stopped", PENDING: "no plan yet"}.get(incident.action, "the other replicas go on")
    if incident.result == "failed":
        return "no step before the next plan"
    if incident.result is None or incident.total_s is None:
        return "no step reported yet"
    return f"{incident.result} in {incident.total_s:.2f} s"


def _level_lines(incident: Incident, width: int) -> list[str]:
    if incident.level is None and not incident.level_reason:
        return []
    lost = f", {lost_text(incident.steps_lost)}" if incident.steps_lost is not None else ""
    reason = f": {incident.level_reason}" if incident.level_reason else ""
    lines = wrap(f"level {incident.level or 'not known'}{lost}{reason}", width=width, indent="  ", hanging="    ")
    return [*lines, f"  verified: {incident.verified}"] if incident.result == "recovered" else lines


def render_timeline(incident: Incident, width: int) -> list[str]:
    """Format the evidence, the plan and the phases of one incident."""
    what = ", ".join(dict.fromkeys((incident.kind, incident.action)))
    head = f"incident {incident.name}: {what}, {_result_text(incident)}"
    lines = [
        cut(head, width),
        *_level_lines(incident, width),
        "",
        f"  evidence, in order of arrival ({len(incident.evidence)})",
    ]
    for observation in incident.evidence:
        lines += _observation_lines(observation, width)
    if not incident.evidence:
        lines.append("    none")
    if incident.workers:
        lines += ["", "  what the workers were doing"]
        for worker in incident.workers:
            lines += _worker_lines(worker, width)
    lines += _rank0_lines(incident, width)
    return [
        *lines,
        "",
        *_plan_lines(incident, width),
        "",
        *_phase_lines(incident.phases, width),
        *_start_lines(incident, width),
    ]


def _worker_lines(worker: WorkerActivity, width: int) -> list[str]:
    """Format what a worker was doing, with the innermost frames of its stack."""
    activity = f"{worker.phase} for {seconds(worker.phase_s)} s" if worker.phase else "not known"
    step = f", step {worker.step}" if worker.step is not None else ""
    last = f", last collective {worker.last}" if worker.last else ""
    state = f", state {worker.state}" if worker.state else ""
    text = f"rank {worker.rank} on {worker.node_id}: {activity}{step}{last}{state}"
    lines = wrap(text, width=width, indent="    ", hanging="      ")
    return [*lines, *(cut(f"      | {line}", width) for line in innermost(worker.stack, SHOWN_FRAMES))]


def _rank0_lines(incident: Incident, width: int) -> list[str]:
    """Format what rank 0 printed last, without what the evidence shows already."""
    seen = {line for o in incident.evidence if not _is_echo(o) for line in o.output}
    printed = [line for line in incident.rank0_output if line not in seen][-MAX_LINES:]
    return ["", "  last lines of rank 0", *(cut(f"    | {line}", width) for line in printed)] if printed else []


def _moment(at_s: float | None) -> str:
    return "" if at_s is None else f"{at_s:+.2f} s"


def _is_echo(observation: Observation) -> bool:
    """Return whether another failure has caused this one. Then only --json has its details."""
    return observation.weight == "secondary" and not observation.first


def _observation_lines(observation: Observation, width: int) -> list[str]:
    echo = _is_echo(observation)
    seen = f"seen by {observation.reporter}" if observation.reporter else "from the plan"
    pid = f", pid {observation.pid}" if observation.pid is not None else ""
    mark = " <- first cause" if observation.first else ""
    headline = cut(observation.headline, 160 if echo else 400)
    text = f"{headline} ({seen}{pid}{_status(observation)}){mark}"
    text = f"{_moment(observation.at_s):>9}  {observation.weight:<9}  {text}"
    hanging = " " * 26
    lines = wrap(text, width=width, indent="    ", hanging=hanging)
    if not echo:
        error = observation.exception
        printed = error.last_lines if error is not None else observation.output
        lines += [cut(f"{hanging}| {line.rstrip()}", width) for line in innermost(printed, MAX_LINES)]
    return lines


def _status(observation: Observation) -> str:
    status = observation.exit_status
    if status is None or observation.exception is not None:
        return ""
    return f", signal {-status}" if status < 0 else f", exit code {status}"


def _plan_lines(incident: Incident, width: int) -> list[str]:
    if incident.plan_id is None:
        return wrap(f"no plan yet: {incident.decision}", width=width, indent="  ", hanging="    ")
    moment = _moment(incident.plan_at_s)
    when = f" at {moment}" if moment else ""
    lines = wrap(f"plan {incident.plan_id}{when}: {incident.action}", width=width, indent="  ")
    lines += wrap(incident.decision, width=width, indent="    ")
    if incident.exit_code is not None:
        lines.append(f"    the agents exit with code {incident.exit_code}")
    if incident.replica is not None and incident.moves and incident.starts_workers:
        nodes = listed([move.after for move in incident.moves])
        healed = "" if incident.healed_from is None else f", and got the state from replica {incident.healed_from}"
        lines += wrap(f"replica {incident.replica} was started again on {nodes}{healed}", width=width, indent="    ")
    if incident.action != "stop":
        for move in incident.moves:
            changed = move.before is not None and move.before != move.after
            text = f"{move.before or 'empty'} -> {move.after or 'empty'}" if changed else move.after or "empty"
            lines += wrap(f"slot {move.slot}: {text}", width=width, indent="    ")
        lines += wrap(f"standby: {listed(incident.standby)}", width=width, indent="    ")
    how = "drained" if incident.failure_class == "drain" else "quarantined"
    for item in incident.quarantined:
        reason = f": {item.reason}" if item.reason not in incident.reason else ""
        lines += wrap(f"{how} {item.node_id}{reason}", width=width, indent="    ", hanging="      ")
    for node_id, reason in incident.dismissed.items():
        why = f": {reason}" if reason not in incident.reason else ""
        lines += wrap(f"dismissed {node_id}{why}", width=width, indent="    ", hanging="      ")
    if incident.charged:
        lines += wrap(f"spends one of its --max-restarts: {listed(incident.charged)}", width=width, indent="    ")
    return lines


def _phase_lines(phases: Sequence[NodePhases], width: int) -> list[str]:
    if not phases:
        return ["  phases: no node has reported"]
    known = [p for p in PHASES if any(n.phases.get(p) is not None for n in phases)]
    rows = [["NODE", *(p.removesuffix("_s") for p in known)]]
    rows += [[n.node_id, *(seconds(n.phases.get(p)) for p in known)] for n in phases]
    return ["  phases in seconds", *table(rows, width=width, shrink=(0,), indent="    ")]


def _start_lines(incident: Incident, width: int) -> list[str]:
    if (largest := incident.largest_part) is None:
        return []
    text = f"the largest part is {largest.part} ({seconds(largest.time_s)} s): {largest.advice}"
    lines = ["", "  from the workers' start to their first step, in seconds"]
    for node in incident.phases:  # a table would need more than 100 columns
        if parts := node.start_parts:
            times = ", ".join(f"{part}={seconds(parts.get(part))}" for part in START_PARTS)
            lines += wrap(f"{node.node_id}: {times}", width=width, indent="    ", hanging="      ")
    return [*lines, *wrap(text, width=width, indent="  ", hanging="    ")]


def render(
    run_id: str, incidents: Sequence[Incident], problems: Sequence[Unreadable], *, listed: bool, width: int
) -> str:
    """Format the timeline of one incident. With ``listed``, format the list and the timeline of the newest."""
    if not incidents:
        lines = wrap(f"run {run_id}: no incidents", width=width)
    else:
        lines = [cut(f"run {run_id}", width), *render_list(incidents, width), ""] if listed else []
        lines += render_timeline(incidents[-1], width)
    return "\n".join(lines + unreadable_lines(problems, width))


# -- the command ------------------------------------------------------------------------------------------------------


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("id", metavar="ID", nargs="?", help=f"id of one incident, or '{LAST}' (default: all)")
    parser.add_argument(
        "--events",
        metavar="FILE_OR_DIR",
        type=file_to_read,
        nargs="+",
        help="read the events.jsonl of these agents (files or state folders), for example of a run that is over",
    )
    parser.add_argument("--html", metavar="FILE", help="write a web page of the incidents, complete in one file")
    parser.add_argument(
        "--trace",
        metavar="FILE",
        help="write the phases of the recoveries in Chrome's trace format, for ui.perfetto.dev",
    )
    add_run_options(parser)


def _run(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.events:
        source, removed = "events", 0
        relevant, problems = read_events(arguments.events)
        run_id, events = choose_run(relevant, given_run_id(arguments, os.environ))
        incidents = incidents_of_events(events)
    else:
        source, run = "store", select_run(arguments)
        with Observer(run) as observer:
            run_id, snapshot = run.run_id, observer.read()
        incidents, problems = incidents_of_run(snapshot.view), unreadable(snapshot)
        removed = removed_incidents(snapshot.view)
    chosen = choose(incidents, arguments.id, removed)
    value = {"run_id": run_id, "source": source, "incidents": chosen, "removed": removed, "unreadable": problems}
    if arguments.html is not None:
        write_file("--html", arguments.html, build_page(f"run {run_id}: incidents", value))
    if arguments.trace is not None:
        write_file("--trace", arguments.trace, json.dumps(trace_of(run_id, chosen)))
    text = render(run_id, chosen, problems, listed=arguments.id is None, width=columns())
    if removed and arguments.id is None:
        text = "\n".join([text, "", *wrap(_removed_text(removed), width=columns())])
    output.emit(msgspec.to_builtins(value), text)
    return 0


COMMAND = Command(
    name="incidents",
    help="list the recoveries of a run, and show evidence, plan and phases of one",
    configure=_configure,
    run=_run,
)
