"""``lmres incidents``: list the recoveries of a run, and show the timeline of one."""

import argparse
import json
import os
from collections.abc import Sequence

import msgspec

from lmres.cli.command import CommandOutput, file_to_read, write_file
from lmres.cli.run_selection import add_run_options, given_run_id, select_run
from lmres.cli.status import unreadable_lines
from lmres.cli.text import columns, cut, item, seconds, table, wrap
from lmres.dashboard.page import build_page
from lmres.dashboard.trace import trace_of
from lmres.errors import ConfigError
from lmres.observer.client import Observer
from lmres.observer.event_files import read_events
from lmres.observer.events import choose_run, incidents_of_events
from lmres.observer.history import lost_text
from lmres.observer.incidents import PENDING, Incident, Observation, incidents_of_run, removed_incidents
from lmres.observer.run import Unreadable, unreadable
from lmres.policy.messages import shown
from lmres.rendezvous.phases import PHASES, START_PARTS
from lmres.system.stacks import innermost
from lmres.system.words import first_few

HELP = "list the recoveries of a run, and show evidence, plan and phases of one"
LAST = "last"
MAX_LINES = 20
SHOWN_FRAMES = 6
_REMOVED = "the store keeps only the newest incidents; --events shows the older ones too ({} more)"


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
        if valid:
            hint = f"valid here: {valid}, {LAST}"
        else:
            hint = "this run has no incidents"
        raise ConfigError(f"no incident {shown(wanted)}; {hint}" + (f"; {_REMOVED.format(removed)}" if removed else ""))
    return chosen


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


def render_timeline(incident: Incident, width: int) -> list[str]:
    """Format the evidence, the plan and the phases of one incident."""
    lines = [*_result_lines(incident, width), "", f"  evidence, in order of arrival ({len(incident.evidence)})"]
    lines += [line for seen in incident.evidence for line in _observation_lines(seen, width)] or ["    none"]
    lines += ["", "  what the workers were doing"] if incident.workers else []
    for worker in incident.workers:
        if worker.phase:
            activity = f"{worker.phase} for {seconds(worker.phase_s)} s"
        else:
            activity = "not known"
        step = f", step {worker.step}" if worker.step is not None else ""
        last = f", last collective {worker.last}" if worker.last else ""
        state = f", state {worker.state}" if worker.state else ""
        lines += item(f"rank {worker.rank} on {worker.node_id}: {activity}{step}{last}{state}", width, 4)
        lines += [cut(f"      | {line}", width) for line in innermost(worker.stack, SHOWN_FRAMES)]
    in_evidence = {line for o in incident.evidence if not _is_echo(o) for line in o.output}
    if printed := [line for line in incident.rank0_output if line not in in_evidence][-MAX_LINES:]:
        lines += ["", "  last lines of rank 0", *(cut(f"    | {line}", width) for line in printed)]
    return [*lines, "", *_plan_lines(incident, width), "", *_phase_lines(incident, width)]


def _result_lines(incident: Incident, width: int) -> list[str]:
    if not incident.starts_workers:
        result = {"stop": "the run was stopped", PENDING: "no plan yet"}.get(
            incident.action, "the other replicas go on"
        )
    elif incident.result == "failed":
        result = "no step before the next plan"
    elif incident.result is None or incident.total_s is None:
        result = "no step reported yet"
    else:
        result = f"{incident.result} in {incident.total_s:.2f} s"
    what = ", ".join(dict.fromkeys((incident.kind, incident.action)))
    lines = [cut(f"incident {incident.name}: {what}, {result}", width)]
    if incident.level is not None or incident.level_reason:
        if incident.steps_lost is not None:
            lost = f", {lost_text(incident.steps_lost)}"
        else:
            lost = ""
        reason = f": {incident.level_reason}" if incident.level_reason else ""
        lines += item(f"level {incident.level or 'not known'}{lost}{reason}", width, 2)
        lines += [f"  verified: {incident.verified}"] if incident.result == "recovered" else []
    return lines


def _phase_lines(incident: Incident, width: int) -> list[str]:
    if not incident.phases:
        return ["  phases: no node has reported"]
    known = [p for p in PHASES if any(n.phases.get(p) is not None for n in incident.phases)]
    rows = [["NODE", *(p.removesuffix("_s") for p in known)]]
    rows += [[n.node_id, *(seconds(n.phases.get(p)) for p in known)] for n in incident.phases]
    lines = ["  phases in seconds", *table(rows, width=width, shrink=(0,), indent="    ")]
    if (largest := incident.largest_part) is not None:
        lines += ["", "  from the workers' start to their first step, in seconds"]
        for node in incident.phases:  # a table would need more than 100 columns
            if parts := node.start_parts:
                times = ", ".join(f"{part}={seconds(parts.get(part))}" for part in START_PARTS)
                lines += item(f"{node.node_id}: {times}", width, 4)
        lines += item(f"the largest part is {largest.part} ({seconds(largest.time_s)} s): {largest.advice}", width, 2)
    return lines


def _is_echo(observation: Observation) -> bool:
    """Return whether another failure has caused this one. Then only --json has its details."""
    return observation.weight == "secondary" and not observation.first


def _observation_lines(observation: Observation, width: int) -> list[str]:
    echo = _is_echo(observation)
    if observation.reporter:
        seen = f"seen by {observation.reporter}"
    else:
        seen = "from the plan"
    pid = f", pid {observation.pid}" if observation.pid is not None else ""
    mark = " <- first cause" if observation.first else ""
    headline = cut(observation.headline, 160 if echo else 400)
    status = observation.exit_status
    ending = ""
    if status is not None and observation.exception is None:
        ending = f", signal {-status}" if status < 0 else f", exit code {status}"
    text = f"{headline} ({seen}{pid}{ending}){mark}"
    moment = "" if observation.at_s is None else f"{observation.at_s:+.2f} s"
    text = f"{moment:>9}  {observation.weight:<9}  {text}"
    hanging = " " * 26
    lines = wrap(text, width=width, indent="    ", hanging=hanging)
    if not echo:
        error = observation.exception
        printed = error.last_lines if error is not None else observation.output
        lines += [cut(f"{hanging}| {line.rstrip()}", width) for line in innermost(printed, MAX_LINES)]
    return lines


def _plan_lines(incident: Incident, width: int) -> list[str]:
    if incident.plan_id is None:
        return item(f"no plan yet: {incident.decision}", width, 2)
    if incident.plan_at_s is None:
        when = ""
    else:
        when = f" at {incident.plan_at_s:+.2f} s"
    lines = wrap(f"plan {incident.plan_id}{when}: {incident.action}", width=width, indent="  ")
    lines += wrap(incident.decision, width=width, indent="    ")
    if incident.exit_code is not None:
        lines.append(f"    the agents exit with code {incident.exit_code}")
    if incident.replica is not None and incident.moves and incident.starts_workers:
        nodes = first_few([move.after for move in incident.moves], 20)
        if incident.healed_from is None:
            healed = ""
        else:
            healed = f", and got the state from replica {incident.healed_from}"
        lines += wrap(f"replica {incident.replica} was started again on {nodes}{healed}", width=width, indent="    ")
    if incident.action != "stop":
        for move in incident.moves:
            changed = move.before is not None and move.before != move.after
            if changed:
                text = f"{move.before or 'empty'} -> {move.after or 'empty'}"
            else:
                text = move.after or "empty"
            lines += wrap(f"slot {move.slot}: {text}", width=width, indent="    ")
        lines += wrap(f"standby: {first_few(incident.standby, 20)}", width=width, indent="    ")
    how = "drained" if incident.failure_class == "drain" else "quarantined"
    removed = [(f"{how} {each.node_id}", each.reason) for each in incident.quarantined]
    for what, reason in (*removed, *((f"dismissed {node_id}", why) for node_id, why in incident.dismissed.items())):
        lines += item(what if reason in incident.reason else f"{what}: {reason}", width, 4)
    if incident.charged:
        charged = first_few(incident.charged, 20)
        lines += wrap(f"spends one of its --max-restarts: {charged}", width=width, indent="    ")
    return lines


def render(
    run_id: str, incidents: Sequence[Incident], problems: Sequence[Unreadable], *, listed: bool, width: int
) -> str:
    """Format the timeline of one incident. With ``listed``, format the list and the timeline of the newest."""
    if not incidents:
        lines = wrap(f"run {run_id}: no incidents", width=width)
    else:
        if listed:
            lines = [cut(f"run {run_id}", width), *render_list(incidents, width), ""]
        else:
            lines = []
        lines += render_timeline(incidents[-1], width)
    return "\n".join(lines + unreadable_lines(problems, width))


def configure(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("id", metavar="ID", nargs="?", help=f"id of one incident, or '{LAST}' (default: all)")
    text = "read the events.jsonl of these agents (files or state folders), for example of a run that is over"
    add("--events", metavar="FILE_OR_DIR", type=file_to_read, nargs="+", help=text)
    add("--html", metavar="FILE", help="write a web page of the incidents, complete in one file")
    text = "write the phases of the recoveries in Chrome's trace format, for ui.perfetto.dev"
    add("--trace", metavar="FILE", help=text)
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.events:
        source = "events"
        removed = 0
        relevant, problems = read_events(arguments.events)
        run_id, events = choose_run(relevant, given_run_id(arguments, os.environ))
        incidents = incidents_of_events(events)
    else:
        source = "store"
        run = select_run(arguments)
        with Observer(run) as observer:
            run_id = run.run_id
            snapshot = observer.read()
        incidents = incidents_of_run(snapshot.view)
        problems = unreadable(snapshot)
        removed = removed_incidents(snapshot.view)
    chosen = choose(incidents, arguments.id, removed)
    value = {"run_id": run_id, "source": source, "incidents": chosen, "removed": removed, "unreadable": problems}
    if arguments.html is not None:
        write_file("--html", arguments.html, build_page(f"run {run_id}: incidents", value))
    if arguments.trace is not None:
        write_file("--trace", arguments.trace, json.dumps(trace_of(run_id, chosen)))
    text = render(run_id, chosen, problems, listed=arguments.id is None, width=columns())
    if removed and arguments.id is None:
        text = "\n".join([text, "", *wrap(_REMOVED.format(removed), width=columns())])
    output.emit(msgspec.to_builtins(value), text)
    return 0
