"""``lmres drill``: inject faults into a temporary run on this host, and check that the run recovers."""

import argparse
import shutil
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median

from lmres.cli.command import create_folder, positive_duration
from lmres.cli.output import CommandOutput
from lmres.cli.text import format_seconds, format_table, output_width, wrap
from lmres.drill.campaign import BUILTIN_CAMPAIGNS, Campaign, load_campaign, schedule_faults
from lmres.drill.cluster import exit_on_signals
from lmres.drill.outages import length_days
from lmres.drill.runner import DrillResult, run_campaign
from lmres.drill.score import BurstScore, Effectiveness, estimate_effectiveness
from lmres.drill.trace import read_trace
from lmres.errors import ConfigError, ExitCode
from lmres.policy.load import read_policy
from lmres.policy.schema import AUTO, Policy

MAX_LISTED = 10


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "campaign",
        metavar="CAMPAIGN",
        help=f"fault campaign: {', '.join(BUILTIN_CAMPAIGNS)}, or the path of a YAML file",
    )
    parser.add_argument("trace", metavar="FILE", nargs="?", help="fault trace to replay (default: the built-in trace)")
    parser.add_argument("--policy", metavar="FILE", help="policy file to test (default: the campaign's policy)")
    parser.add_argument(
        "--minutes",
        metavar="MINUTES",
        type=positive_duration(100_000, "minutes"),
        help="how long to inject random or replayed faults",
    )
    parser.add_argument("--seed", metavar="N", type=int, help="seed for choosing the target nodes and random faults")
    parser.add_argument("--keep", metavar="FOLDER", help="keep logs and events in this new folder")


def resolve_campaign(arguments: argparse.Namespace) -> Campaign:
    """Load the campaign and apply the command-line overrides. Raises ``ConfigError`` if the result is invalid."""
    campaign = load_campaign(arguments.campaign)
    if arguments.trace is not None and not campaign.replay:
        raise ConfigError(
            f"a trace can only be given for replay, not for campaign {arguments.campaign}; remove the FILE argument"
        )
    if arguments.minutes is not None and campaign.faults:
        raise ConfigError(
            f"--minutes: campaign {arguments.campaign} has a list of faults and ends after the last one; "
            "remove this option"
        )

    options = {"minutes": arguments.minutes, "seed": arguments.seed}
    overrides = {name: value for name, value in options.items() if value is not None}
    if arguments.policy is not None:
        overrides["policy"] = override_auto_settings(read_policy(arguments.policy), campaign.policy)
    campaign = replace(campaign, **overrides)

    for problem in campaign.problems():
        raise ConfigError(f"{arguments.campaign}: {': '.join(problem)}")
    return campaign


def override_auto_settings(policy: Policy, campaign_policy: Policy) -> Policy:
    """Replace an ``auto`` hang timeout or snapshot interval in the user's policy with the campaign's value.

    The automatic values would make a drill wait for minutes.
    """
    detection = policy.detection
    checkpoint = policy.checkpoint
    if detection.hang_timeout_s == AUTO:
        detection = replace(detection, hang_timeout_s=campaign_policy.detection.hang_timeout_s)
    if checkpoint.interval_steps == AUTO:
        checkpoint = replace(checkpoint, interval_steps=campaign_policy.checkpoint.interval_steps)
    return replace(policy, detection=detection, checkpoint=checkpoint)


def summary_rows(bursts: Sequence[BurstScore], *, is_quorum: bool = False) -> list[list[str]]:
    """Build the summary table, with a header and one row per kind of fault.

    Times are medians, except that the last time column shows the longest recovery or, in quorum mode, the longest
    pause.
    """
    bursts_by_kind: dict[str, list[BurstScore]] = {}
    for burst in bursts:
        if len(burst.faults) == 1:
            bursts_by_kind.setdefault(burst.faults[0].kind, []).append(burst)
        else:
            bursts_by_kind.setdefault("several at once", []).append(burst)

    if is_quorum:
        time_labels = ("rejoin s", "stall s")
    else:
        time_labels = ("next step s", "longest")
    rows = [["fault", "times", "reported s", "class right", "localized", *time_labels, "steps lost", ""]]
    for kind, group in bursts_by_kind.items():
        rows.append(_summary_row(kind, group, is_quorum=is_quorum))
    return rows


def _summary_row(kind: str, bursts: Sequence[BurstScore], *, is_quorum: bool) -> list[str]:
    single_faults = [burst.faults[0] for burst in bursts if len(burst.faults) == 1]
    detection_times = [fault.reported_s for fault in single_faults if fault.reported_s is not None]
    recovery_times = [burst.step_s for burst in bursts if burst.step_s is not None]
    if is_quorum:
        pauses = [burst.pause_s for burst in bursts if burst.pause_s is not None]
        longest_s = max(pauses, default=None)
    else:
        longest_s = max(recovery_times, default=None)
    num_failed = sum(1 for burst in bursts if burst.problems)

    return [
        kind,
        str(len(bursts)),
        _format_median(detection_times),
        _format_accuracy([fault.class_right for fault in single_faults]),
        _format_accuracy([fault.place_right for fault in single_faults]),
        _format_median(recovery_times),
        format_seconds(longest_s),
        str(sum(burst.steps_lost for burst in bursts)),
        f"{num_failed} FAILED" if num_failed else "ok",
    ]


def _format_median(times_s: Sequence[float]) -> str:
    if not times_s:
        return "-"
    return format_seconds(median(times_s))


def _format_accuracy(values: Sequence[bool | None]) -> str:
    """Format the correct diagnoses as "N of M". None marks a fault that needs no report, and is not counted."""
    scored = [value for value in values if value is not None]
    if not scored:
        return "-"
    return f"{scored.count(True)} of {len(scored)}"


def format_totals(result: DrillResult) -> str:
    """Format the total time and steps lost to faults, a cost that a correct final state does not reveal."""
    steps_lost = [burst.steps_lost for burst in result.bursts]
    num_faults = sum(len(burst.faults) for burst in result.bursts)
    pause_s = sum(burst.pause_s or 0.0 for burst in result.bursts)
    last_step = max((step.number for step in result.steps), default=0)
    return (
        f"faults: {num_faults}; time without a step: {pause_s:.0f} s; "
        f"steps repeated: {sum(steps_lost)} of {last_step}, at most {max(steps_lost)} at once"
    )


def render(result: DrillResult, effectiveness: Effectiveness | None, *, width: int) -> str:
    """Format the result of a drill as text, including the goodput estimate if ``effectiveness`` is given."""
    lines = [""]
    if result.bursts:
        lines += format_table(summary_rows(result.bursts, is_quorum=result.is_quorum), width=width)
        lines.append("")

    problems = [f"{burst.faults[0].kind}: {problem}" for burst in result.bursts for problem in burst.problems]
    problems += result.problems
    lines += _problem_lines("failed checks", problems, width)
    lines += _problem_lines("not restored exactly", result.degraded, width)

    if result.digest is not None and not result.problems:
        if result.is_quorum:
            comparison = f"the replicas were equal at each of {result.steps[-1].number} steps"
        else:
            comparison = "the final state is the same as without faults"
        lines.append(f"{comparison} (digest {result.digest})")

    if result.bursts and not result.is_quorum:
        lines += wrap(format_totals(result), width=width)
    if effectiveness is not None:
        lines += wrap(
            f"a fault costs {effectiveness.lost_s_per_fault:.1f} s of training here; at the trace's rate of "
            f"{effectiveness.faults_per_day:.2f} faults a day, the goodput would be {effectiveness.fraction:.3%}",
            width=width,
        )

    if result.passed:
        lines.append("all expectations hold")
    else:
        lines.append("the drill FAILED")
    return "\n".join(lines)


def _problem_lines(title: str, problems: Sequence[str], width: int) -> list[str]:
    """Format up to ``MAX_LISTED`` problems as a bulleted list below a title."""
    if not problems:
        return []

    lines = [f"{title}:"]
    for problem in problems[:MAX_LISTED]:
        for index, line in enumerate(problem.splitlines()):
            indent = "  - " if index == 0 else "    "
            lines += wrap(line, width=width, indent=indent, hanging="    ")
    if len(problems) > MAX_LISTED:
        lines.append(f"  and {len(problems) - MAX_LISTED} more")
    return lines


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    campaign = resolve_campaign(arguments)
    trace = read_trace(arguments.trace) if campaign.replay else ()
    start_s = time.monotonic()

    def print_progress(text: str) -> None:
        if not output.json:
            elapsed_s = time.monotonic() - start_s
            print("\n".join(wrap(f"{elapsed_s:6.1f} s  {text}", width=output_width())), flush=True)

    exit_on_signals()
    keep_folder = arguments.keep is not None
    if keep_folder:
        folder = create_folder("--keep", arguments.keep)
    else:
        folder = Path(tempfile.mkdtemp(prefix="lmres-drill-"))

    try:
        print_progress("starting a temporary run on this host")
        result = run_campaign(campaign, schedule_faults(campaign, trace), folder, print_progress)
        if not result.passed:
            keep_folder = True
    finally:
        if not keep_folder:
            shutil.rmtree(folder, ignore_errors=True)

    effective = None
    if trace:
        faults_per_day = len(trace) / length_days(trace)
        effective = estimate_effectiveness(result.bursts, result.steps, faults_per_day)

    report = {
        "holds": result.passed,
        "problems": result.problems,
        "faults": [asdict(burst) for burst in result.bursts],
        "degraded": result.degraded,
        "digest": result.digest,
        "effective": None if effective is None else asdict(effective),
        "folder": str(folder) if keep_folder else None,
    }
    text = render(result, effective, width=output_width())
    if keep_folder:
        text += f"\nlogs and events: {folder}"
    output.emit(report, text)

    if result.passed:
        return int(ExitCode.SUCCEEDED)
    return int(ExitCode.TRAINING_FAILED)
