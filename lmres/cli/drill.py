"""``lmres drill``: cause faults in a throw-away run on this host, and check that it deals with them."""

import argparse
import shutil
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median

from lmres.cli.command import CommandOutput, new_folder, up_to
from lmres.cli.text import columns, seconds, table, wrap
from lmres.drill.campaign import SHIPPED, Campaign, due_faults, load_campaign
from lmres.drill.cluster import exit_on_signals
from lmres.drill.conduct import DrillResult, carry_out
from lmres.drill.outages import length_days
from lmres.drill.score import BurstScore, Effectiveness, effectiveness
from lmres.drill.trace import read_trace
from lmres.errors import ConfigError, ExitCode
from lmres.policy.load import on_this_host, read_policy
from lmres.policy.schema import AUTO, Policy

HELP = "cause faults in a throw-away run on this host, and check that it deals with them; exit 1 if it does not"
MAX_LISTED = 10


def configure(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    minutes = up_to(100_000, "minutes")
    add("campaign", metavar="CAMPAIGN", help=f"{', '.join(SHIPPED)}, or the path of a YAML file")
    add("trace", metavar="FILE", nargs="?", help="trace for replay (default: the shipped one)")
    add("--policy", metavar="FILE", help="policy of the run, in place of the campaign's")
    add("--minutes", metavar="MINUTES", type=minutes, help="how long random or replayed faults are caused")
    add("--seed", metavar="N", type=int, help="chooses the nodes that are hit, and random faults")
    add("--keep", metavar="FOLDER", help="keep logs and events in this new folder")


def chosen(arguments: argparse.Namespace) -> Campaign:
    """Return the campaign with the changes that the options make. Raises ConfigError."""
    campaign = load_campaign(arguments.campaign)
    if arguments.trace is not None and not campaign.replay:
        raise ConfigError(f"a trace can only be given for replay, not for {arguments.campaign}")
    if arguments.minutes is not None and campaign.faults:
        raise ConfigError(f"--minutes: {arguments.campaign} has a list of faults; it ends after the last one")
    changes = {"minutes": arguments.minutes, "seed": arguments.seed}
    if arguments.policy is not None:
        policy = on_this_host(read_policy(arguments.policy), source=f"policy {arguments.policy}")
        changes["policy"] = without_waiting(policy, campaign.policy)
    campaign = replace(campaign, **{name: value for name, value in changes.items() if value is not None})
    for problem in campaign.problems():
        raise ConfigError(f"{arguments.campaign}: {': '.join(problem)}")
    return campaign


def without_waiting(policy: Policy, own: Policy) -> Policy:
    """Return the user's policy with the campaign's own hang timeout and capture interval where it has ``auto``. With
    ``auto`` a drill would wait for minutes."""
    detection = policy.detection
    checkpoint = policy.checkpoint
    if detection.hang_timeout_s == AUTO:
        detection = replace(detection, hang_timeout_s=own.detection.hang_timeout_s)
    if checkpoint.interval_steps == AUTO:
        checkpoint = replace(checkpoint, interval_steps=own.checkpoint.interval_steps)
    return replace(policy, detection=detection, checkpoint=checkpoint)


def summary(bursts: Sequence[BurstScore], *, is_quorum: bool = False) -> list[list[str]]:
    """Return a table with a row for each kind of fault. Times are medians, apart from the longest and the pause."""
    if is_quorum:
        times = ("back s", "others stood s")
    else:
        times = ("next step s", "longest")
    rows = [["fault", "times", "reported s", "class right", "place right", *times, "steps lost", ""]]
    groups: dict[str, list[BurstScore]] = {}
    for burst in bursts:
        groups.setdefault(burst.faults[0].kind if len(burst.faults) == 1 else "several at once", []).append(burst)
    for name, group in groups.items():
        faults = [burst.faults[0] for burst in group if len(burst.faults) == 1]
        reported = [fault.reported_s for fault in faults if fault.reported_s is not None]
        steps = [burst.step_s for burst in group if burst.step_s is not None]
        pauses = [burst.pause_s for burst in group if burst.pause_s is not None]
        failed = sum(bool(burst.problems) for burst in group)
        rights = _share([fault.class_right for fault in faults]), _share([fault.place_right for fault in faults])
        reported_s, step_s = (seconds(median(values) if values else None) for values in (reported, steps))
        longest_s = seconds(max(pauses if is_quorum else steps, default=None))
        lost = str(sum(burst.steps_lost for burst in group))
        result = f"{failed} FAILED" if failed else "ok"
        rows.append([name, str(len(group)), reported_s, *rights, step_s, longest_s, lost, result])
    return rows


def _share(values: Sequence[bool | None]) -> str:
    """Return how many are right. A fault that needs no report does not count."""
    known = [value for value in values if value is not None]
    return f"{sum(known)} of {len(known)}" if known else "-"


def totals(result: DrillResult) -> str:
    """Return what all faults have cost together. A right final state says nothing about that."""
    bursts = result.bursts
    lost = [burst.steps_lost for burst in result.bursts]
    faults = sum(len(burst.faults) for burst in bursts)
    pause_s = sum(burst.pause_s or 0.0 for burst in bursts)
    return (
        f"faults: {faults}; time without a step: {pause_s:.0f} s; steps made again: {sum(lost)} of "
        f"{max((step.number for step in result.steps), default=0)}, at most {max(lost)} at once"
    )


def render(result: DrillResult, effective: Effectiveness | None, *, width: int) -> str:
    """Format the result as text."""
    rows = summary(result.bursts, is_quorum=result.is_quorum)
    lines = ["", *table(rows, width=width), ""] if result.bursts else [""]
    problems = [f"{burst.faults[0].kind}: {problem}" for burst in result.bursts for problem in burst.problems]
    for title, texts in (("does not hold", [*problems, *result.problems]), ("not restored exactly", result.degraded)):
        lines += [f"{title}:"] if texts else []
        for text in texts[:MAX_LISTED]:
            for number, line in enumerate(text.splitlines()):
                lines += wrap(line, width=width, indent="    " if number else "  - ", hanging="    ")
        lines += [f"  and {len(texts) - MAX_LISTED} more"] if len(texts) > MAX_LISTED else []
    if result.digest is not None and not result.problems:
        same = "the final state is the same as without faults"
        if result.is_quorum:
            same = f"the replicas were equal at each of {result.steps[-1].number} steps"
        lines.append(f"{same} (digest {result.digest})")
    if result.bursts and not result.is_quorum:
        lines += wrap(totals(result), width=width)
    if effective is not None:
        lines += wrap(
            f"a fault costs {effective.lost_s_per_fault:.1f} s of training here; at the {effective.faults_per_day:.2f} "
            f"faults a day of the trace, {effective.fraction:.3%} of the time would be training",
            width=width,
        )
    lines.append("all expectations hold" if result.holds else "the drill FAILED")
    return "\n".join(lines)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    campaign = chosen(arguments)
    trace = read_trace(arguments.trace) if campaign.replay else ()
    began_s = time.monotonic()

    def say(text: str) -> None:
        if not output.json:
            print("\n".join(wrap(f"{time.monotonic() - began_s:6.1f} s  {text}", width=columns())), flush=True)

    exit_on_signals()
    keep = arguments.keep is not None
    if keep:
        folder = new_folder("--keep", arguments.keep)
    else:
        folder = Path(tempfile.mkdtemp(prefix="lmres-drill-"))
    try:
        say("starting a throw-away run on this host")
        result = carry_out(campaign, due_faults(campaign, trace), folder, say)
        keep = keep or not result.holds
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)
    if trace:
        effective = effectiveness(result.bursts, result.steps, len(trace) / length_days(trace))
    else:
        effective = None
    value = {
        "holds": result.holds,
        "problems": result.problems,
        "faults": [asdict(burst) for burst in result.bursts],
        "degraded": result.degraded,
        "digest": result.digest,
        "effective": None if effective is None else asdict(effective),
        "folder": str(folder) if keep else None,
    }
    text = render(result, effective, width=columns())
    output.emit(value, f"{text}\nlogs and events: {folder}" if keep else text)
    return int(ExitCode.SUCCEEDED if result.holds else ExitCode.TRAINING_FAILED)
