"""Measure how fast and how accurately faults are detected, and count the false alarms of a healthy run.

    python -m benchmarks.detection [--runs default short store] [--faults 10]
    python -m benchmarks.detection --runs healthy [--minutes 60]

Three agents with one worker each train, beside one standby. The programs mostly sleep, so the runs may share a machine.

- ``default``: a drill with the default policy. The failure classes take turns, and so do the faults within a class.
- ``short``: a drill for the faults that take up to ten minutes each with the default policy. Its limits are printed.
- ``store``: the store of two agents is killed. That ends a run, so each fault has a separate run.
- ``healthy``: ``programs/uneven.py`` with the default policy and without faults.

``drain`` is an operator's request, and ``unknown`` has no fault of its own, so these classes are not measured.

- ``detected``: faults that were reported with the right class; ``median s``, ``max s``: the time until that report
- ``blamed right``: faults for which a report named the faulty node and rank only. For a lost store: no node.
- ``healthy blamed``: reports that named a node without a fault, and plans that quarantined such a node
- ``false alarms``: reports of any kind, with or without a suspect, that no planted fault explains

The exit code is 1 if a healthy node was blamed, an alarm was false, or a drill did not pass.
"""

import argparse
import math
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.measure import cell, show
from benchmarks.products import HERE, START_S
from benchmarks.trial import Trial
from lmres.drill.campaign import Campaign, ClusterSize, ScheduledFaults
from lmres.drill.cluster import exit_on_signals
from lmres.drill.faults import FAULT_KINDS
from lmres.drill.runner import run_campaign
from lmres.drill.score import BurstScore
from lmres.observer.events import EventFields
from lmres.policy.load import load_policy

DEFAULT_POLICY = "schema_version: 1\n"
STEP_S = 0.15


@dataclass(frozen=True, slots=True)
class Drill:
    """The policy fields of a drill that differ from the defaults, and its fault kinds, grouped by failure class."""

    limits: tuple[str, ...]
    kinds: tuple[tuple[str, ...], ...]


DRILLS = {
    "default": Drill(
        limits=(),
        kinds=(
            ("kill_worker",),
            ("exception",),
            ("out_of_memory",),
            ("slow",),
            ("nan",),
            ("unhealthy",),
            ("kill_node", "stop_agent", "kill_agent"),
            ("stop_worker",),
        ),
    ),
    "short": Drill(
        limits=("detection: {hang_timeout_s: 10}", "checkpoint: {interval_steps: 20}"),
        kinds=(
            ("hang", "hang_in_loader", "hang_in_save", "hang_in_c"),
            ("skip_collective", "other_shape"),
            ("flip_bit", "wrong_layer", "flip_moment"),
        ),
    ),
}


@dataclass(slots=True)
class Tally:
    """The results for one failure class in one run. The lists of strings describe each mistake."""

    planted: int = 0
    detect_s: list[float] = field(default_factory=list)
    blamed_right: int = 0
    healthy_blamed: list[str] = field(default_factory=list)
    false_alarms: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def row(self) -> dict[str, str]:
        return {
            "planted": str(self.planted),
            "detected": str(len(self.detect_s)),
            "median s": cell(statistics.median(self.detect_s) if self.detect_s else None),
            "max s": cell(max(self.detect_s, default=None)),
            "blamed right": str(self.blamed_right),
            "healthy blamed": str(len(self.healthy_blamed)),
            "false alarms": str(len(self.false_alarms)),
        }

    def add_unprovoked(self, reports: Iterable[EventFields]) -> None:
        """Count the reports of a period without a fault."""
        for report in reports:
            self.false_alarms.append(report["detail"])
            if report["suspects"]:
                self.healthy_blamed.append(report["detail"])

    def add_burst(self, burst: BurstScore, until_s: float, events: Sequence[EventFields]) -> None:
        """Count a single fault, and what the agents reported between that fault and ``until_s``."""
        (fault,) = burst.faults
        self.planted += 1
        if fault.class_right and fault.reported_s is not None:
            self.detect_s.append(fault.reported_s)
        if fault.place_right:
            self.blamed_right += 1
        self.problems += [f"{fault.kind} on {fault.node}: {problem}" for problem in burst.problems]

        running_plan = first_events(events, "plan_committed", until_s=burst.at_s)[-1]
        for plan in first_events(events, "plan_committed", burst.at_s, until_s):
            for node in set(running_plan["active"].values()).intersection(plan["quarantined"]) - {fault.node}:
                self.healthy_blamed.append(f"{node} was quarantined: {plan['reason']}")

        # A fault that ends a generation also breaks the other ranks, so it explains all reports about that generation.
        planted_class = FAULT_KINDS[fault.kind].failure_class
        for report in first_events(events, "fault_detected", burst.at_s, until_s):
            if any(suspect["node_id"] != fault.node for suspect in report["suspects"]):
                self.healthy_blamed.append(report["detail"])
            is_related = burst.step_s is not None or report["failure_class"] == planted_class
            if not is_related or report["generation"] > running_plan["generation"]:
                self.false_alarms.append(report["detail"])


def first_events(
    events: Iterable[EventFields], name: str, since_s: float = 0.0, until_s: float = math.inf
) -> list[EventFields]:
    """Return the events of a period in order, without the copies that other agents wrote later.

    Args:
        events: The events of all agents.
        name: The kind of event to return.
        since_s: The start of the period, in Unix seconds.
        until_s: The end of the period.
    """
    unique: dict[object, EventFields] = {}
    for event in sorted(events, key=lambda event: float(event["time"])):
        if event["event"] == name:
            unique.setdefault((event["generation"], event.get("detail")), event)
    return [event for event in unique.values() if since_s <= event["time"] < until_s]


def print_progress(line: str) -> None:
    print(time.strftime("%H:%M:%S"), line, flush=True)


def measure_drill(drill: Drill, faults: int, folder: Path) -> dict[str, Tally]:
    """Plant ``faults`` faults of each class in one run, and return the results by class."""
    print_progress(f"limits that differ from the defaults: {', '.join(drill.limits) or 'none'}")
    folder.mkdir(parents=True)
    policy_path = folder / "limits.yaml"
    policy_path.write_text(DEFAULT_POLICY + "\n".join(drill.limits))
    campaign = Campaign(cluster=ClusterSize(active=3, standbys=1), policy=load_policy(policy_path))
    schedule = [ScheduledFaults(kinds=(kinds[turn % len(kinds)],)) for turn in range(faults) for kinds in drill.kinds]
    result = run_campaign(campaign, schedule, folder, print_progress, step_s=STEP_S)

    first_fault_s, *end_times = [*(burst.at_s for burst in result.bursts), math.inf]
    tallies = {"none": Tally(problems=list(result.problems))}
    tallies["none"].add_unprovoked(first_events(result.events, "fault_detected", until_s=first_fault_s))
    for burst, until_s in zip(result.bursts, end_times, strict=True):
        failure_class = str(FAULT_KINDS[burst.faults[0].kind].failure_class)
        tallies.setdefault(failure_class, Tally()).add_burst(burst, until_s, result.events)
    return tallies


def measure_store(faults: int, folder: Path) -> dict[str, Tally]:
    """Kill the store in each of ``faults`` runs."""
    tally = Tally(planted=faults)
    program = [str(HERE / "sleeps.py")]
    for number in range(faults):
        with Trial(folder / str(number), nnodes="2:2", program=program, policy=DEFAULT_POLICY) as trial:
            nodes = trial.form("a", "b")
            (store_pid,) = filter(None, (node.store_pid() for node in nodes))
            print_progress("the store is killed")
            killed_s = time.time()
            os.kill(store_pid, signal.SIGKILL)
            for node in nodes:
                node.wait_event("training_without_store")
            tally.detect_s.append(min(each["time"] for each in trial.all_events("training_without_store")) - killed_s)
            tally.blamed_right += 1
            tally.add_unprovoked(first_events(trial.all_events("fault_detected"), "fault_detected"))
    return {"store_lost": tally}


def measure_healthy(minutes: float, folder: Path) -> dict[str, Tally]:
    """Train without faults. A run that is not watched cannot raise an alarm, so a loss of protection is a problem."""
    tally = Tally()
    program = [str(HERE / "uneven.py"), str(folder / "checkpoint.pt")]
    with Trial(folder, nnodes="3:4", program=program, policy=DEFAULT_POLICY) as trial:
        trial.form("a", "b", "c", "d")
        trial.wait_training(1, START_S)
        end_s = time.monotonic() + 60 * minutes
        while trial.living() and (remaining_s := end_s - time.monotonic()) > 0:
            time.sleep(min(60, remaining_s))
            alarms = len(first_events(trial.all_events("fault_detected"), "fault_detected"))
            print_progress(f"step {trial.lines('step')[-1].number}, {alarms} alarms, load {os.getloadavg()[0]:.1f}")

        tally.add_unprovoked(first_events(trial.all_events("fault_detected"), "fault_detected"))
        _, *restarts = first_events(trial.all_events("plan_committed"), "plan_committed")
        tally.problems += [f"the workers were stopped: {plan['reason']}" for plan in restarts]
        tally.problems += [f"protection is off: {event['reason']}" for event in trial.all_events("protection_off")]
        tally.problems += [f"agent {node.name} has exited" for node in trial.agents if not node.is_alive]
    return {"none": tally}


def report(tallies: dict[str, Tally]) -> bool:
    """Print the table and each mistake of a run, and return whether there was no mistake."""
    show([["class", *Tally().row()], *([name, *tally.row().values()] for name, tally in tallies.items())])
    mistakes = []
    for name, tally in tallies.items():
        mistakes += [f"{name}: healthy node blamed: {detail}" for detail in tally.healthy_blamed]
        mistakes += [f"{name}: false alarm: {detail}" for detail in tally.false_alarms]
        mistakes += [f"{name}: {problem}" for problem in tally.problems]
    print("\n".join(mistakes), flush=True)
    return not mistakes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", nargs="+", choices=[*DRILLS, "store", "healthy"], default=[*DRILLS, "store"])
    parser.add_argument("--faults", type=int, default=10, help="of each failure class")
    parser.add_argument("--minutes", type=float, default=60.0, help="of the healthy run")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    options = parser.parse_args()
    exit_on_signals()

    passed = []
    with tempfile.TemporaryDirectory(prefix="lmres-detection-") as temporary:
        for name in options.runs:
            print_progress(f"run: {name}")
            folder = Path(options.folder or temporary, name).absolute()
            if folder.exists():
                parser.error(f"{folder} exists, and its events would be counted again; choose another --folder")
            if name == "healthy":
                tallies = measure_healthy(options.minutes, folder)
            elif name == "store":
                tallies = measure_store(options.faults, folder)
            else:
                tallies = measure_drill(DRILLS[name], options.faults, folder)
            passed.append(report(tallies))
    if not all(passed):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
