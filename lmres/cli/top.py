"""``lmres top``: a live view of a run in the terminal."""

from __future__ import annotations

import argparse
import contextlib
import os
import select
import signal
import sys
import termios
import textwrap
import time
import tty
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise

import msgspec

from lmres.cli import status as status_format
from lmres.cli.code_status import format_code
from lmres.cli.incidents import format_cost, level_cells
from lmres.cli.output import CommandOutput
from lmres.cli.run_selection import add_run_options, select_run
from lmres.cli.status import needs_attention
from lmres.cli.text import format_optional, format_table, format_timestamp, truncate, wrap
from lmres.errors import ConfigError
from lmres.observer.history import LossHistory, StepHistory
from lmres.observer.incidents import Incident
from lmres.observer.live import LiveView
from lmres.observer.live_run import LiveRun
from lmres.observer.status import NodeStatus, ReplicaStatus, RunStatus
from lmres.system.formatting import format_step_ranges

REFRESH_S = 1.0
INITIAL_SAMPLING_S = 2.0
"""How long to observe the run before printing a single frame, so that heartbeat ages and the step rate are known."""
MAX_INCIDENTS = 5
MIN_NODE_LINES = 4
"""Number of lines reserved for the node table when there are many warnings."""
MIN_DETAIL_WIDTH = 60
"""Minimum terminal width for showing node notes, resume levels and incident causes."""
QUIT_KEYS = (b"q", b"Q", b"\x1b", b"\x04", b"")
"""Inputs that quit: q, Escape, Ctrl-D, and the empty read from a closed terminal. Ctrl-C arrives as a signal."""
NON_BREAKING_SPACE = "\xa0"
BARS = "▁▂▃▄▅▆▇█"
ASCII_BARS = "_.,-~*'^"
ACTION_MARKERS = {"repeated": "r", "rolled_back": "<", "reported": "?", "left_out": "x", "stopped": "#"}
"""The loss chart's marker for each ``LossMark.action``. Later entries take precedence within a column."""
HEALTH_STYLES = {"ok": "bold green", "warning": "bold yellow", "stopped": "bold", "failed": "bold red"}


def render(view: LiveView, incidents: Sequence[Incident], width: int, height: int) -> list[tuple[str, str]]:
    """Lay out one frame of the display.

    Args:
        view: The current view of the run.
        incidents: The run's incidents, oldest first.
        width: The terminal's width in columns.
        height: The terminal's height in lines.

    Returns:
        The sanitized text and the ``rich`` style of each line.
    """
    status = view.status
    header = _header_lines(view, width)
    summary = _with_style(_summary_lines(view, width), "")
    incident_table = _incident_lines(incidents, status.history, width)
    free_lines = height - len(header) - len(summary) - len(incident_table) - 2

    warning_lines: list[str] = []
    for warning in status.warnings:
        warning_lines += wrap(truncate(warning, 3 * width), width=width, indent="! ", hanging="  ")
    max_warning_lines = max(1, free_lines - MIN_NODE_LINES)
    warnings = _with_style(warning_lines[:max_warning_lines], "yellow")

    node_table = _node_lines(status, width, free_lines - len(warnings))
    return [*header, *warnings, *summary, *node_table, ("", ""), *incident_table]


def _with_style(lines: Iterable[str], style: str) -> list[tuple[str, str]]:
    return [(line, style) for line in lines]


def _header_lines(view: LiveView, width: int) -> list[tuple[str, str]]:
    status = view.status
    title = f"{view.run_id}  {status_format.format_state(status, view.state)}"
    if status.history.time is not None:
        title += f"  {format_timestamp(status.history.time)}"
    lines = [(truncate(title, width), HEALTH_STYLES[view.health])]

    for text in () if view.problem else (status.reason, status.advice, status.clock_note):
        if text:
            lines += _with_style(wrap(truncate(text, 3 * width), width=width), "")
    if view.problem:
        problem = truncate(f"status not updated for {view.silent_s:.0f} s: {view.problem}", 3 * width)
        lines += _with_style(wrap(problem, width=width), "bold yellow")
    return lines


def _summary_lines(view: LiveView, width: int) -> list[str]:
    status = view.status
    lines = ["", *_metric_lines(view, width)]
    if status.risks is not None and not view.problem:
        lines.append(truncate(f"a failure {status.risks.failure.describe()}", width))
    if status.replicas:
        lines += wrap(f"mode {status_format.format_mode(status)}", width=width)
    if status.code is not None and status.code.is_pinned:
        lines.append(truncate(f"code {format_code(status.code)}", width))
    lines += [truncate(f"resume {status_format.format_resume(status.way_back)}", width), ""]
    if status.losses is not None:
        lines += _loss_lines(status.losses, width)
    return lines


def _metric_lines(view: LiveView, width: int) -> list[str]:
    status = view.status
    progress = format_optional(status.step)
    if status.step is not None and view.steps_per_s is not None:
        progress += f", {view.steps_per_s:.3g} a second"

    metrics = {
        "step": progress,
        "restorable": view.restorable_step,
        "agreed": view.verified_step,
        "cost": _format_cost(status),
        "standbys": status.standbys,
    }
    return _wrap_fields((f"{name} {format_optional(value)}" for name, value in metrics.items()), width)


def _format_cost(status: RunStatus) -> str | None:
    if status.cost_share is not None:
        return f"{status.cost_share:.1%}"
    return None if status.startup_cost_s is None else f"{status.startup_cost_s:.2f} s at the start"


def _wrap_fields(texts: Iterable[str], width: int) -> list[str]:
    """Join the texts and wrap the result, using non-breaking spaces to keep each text on one line."""
    joined = "   ".join(text.replace(" ", NON_BREAKING_SPACE) for text in texts)
    return [line.replace(NON_BREAKING_SPACE, " ") for line in textwrap.wrap(joined, width)]


def _loss_lines(losses: LossHistory, width: int) -> list[str]:
    """Draw a sparkline of the highest loss per column, with a row of ``ACTION_MARKERS`` and a legend below it."""
    num_columns = min(status_format.CHART_COLUMNS, width)
    bars = _loss_bars(losses, num_columns)

    markers: dict[int, str] = {}
    legend = []
    for action, marker in ACTION_MARKERS.items():
        step_ranges = [(mark.first, mark.last) for mark in losses.marks if mark.action == action]
        if not step_ranges:
            continue
        for first_step, last_step in step_ranges:
            first_column = _step_to_column(first_step, losses, num_columns)
            last_column = _step_to_column(last_step, losses, num_columns)
            for column in range(first_column, last_column + 1):
                markers[column] = marker
        legend.append(truncate(f"{marker} {action.replace('_', ' ')}: {format_step_ranges(step_ranges)}", width))

    start_step, _ = losses.steps
    low, high = losses.scale
    title = f"loss {status_format.format_loss(losses)}; {low:.3g} to {high:.3g} since step {start_step}"
    lines = [truncate(title, width)]
    for cells in (bars, markers):
        row = "".join(cells.get(column, " ") for column in range(num_columns)).rstrip()
        if row:
            lines.append(row)
    return [*lines, *_wrap_fields(legend, width), ""]


def _step_to_column(step: int, losses: LossHistory, num_columns: int) -> int:
    start_step, end_step = losses.steps
    offset = max(0, min(step, end_step) - start_step)
    return offset * (num_columns - 1) // max(1, end_step - start_step)


def _loss_bars(losses: LossHistory, num_columns: int) -> dict[int, str]:
    """Return the character for each column of the loss chart: a bar, or "!" for a non-finite loss."""
    low, high = losses.scale
    points = []
    nonfinite_columns = []
    for _, step, loss in losses.points:
        column = _step_to_column(step, losses, num_columns)
        if loss is None:
            nonfinite_columns.append(column)
        else:
            clamped_loss = min(max(loss, low), high)
            points.append((column, clamped_loss))

    interpolated = []
    for (left_column, left_loss), (right_column, right_loss) in pairwise(points):
        for column in range(left_column + 1, right_column):
            change = (right_loss - left_loss) * (column - left_column) / (right_column - left_column)
            interpolated.append((column, left_loss + change))

    glyphs = BARS if sys.stdout.encoding == "utf-8" else ASCII_BARS
    loss_range = (high - low) or 1
    bars = {}
    for column, loss in sorted(points + interpolated):  # The highest loss of a column is written last.
        level = round((loss - low) / loss_range * (len(glyphs) - 1))
        bars[column] = glyphs[level]
    for column in nonfinite_columns:
        bars[column] = "!"
    return bars


def _node_lines(status: RunStatus, width: int, max_lines: int) -> list[tuple[str, str]]:
    """Format the node table. If it exceeds ``max_lines``, nodes that need attention take priority."""
    visible_nodes: Sequence[NodeStatus] = status.nodes
    if len(status.nodes) >= max_lines:
        by_urgency = sorted(status.nodes, key=needs_attention, reverse=True)
        visible_nodes = by_urgency[: max(0, max_lines - 2)]

    replicas = {replica.replica: replica for replica in status.replicas}
    columns = ["NODE", "ROLE", "STEP", "HEARTBEAT"]
    if replicas:
        columns += ["REPLICA", "STARTS"]
    min_width_for_host = 100 if replicas else 80
    if width >= min_width_for_host:
        columns += ["RANKS", "HOST"]
    if width >= MIN_DETAIL_WIDTH and any(node.reason for node in visible_nodes):
        columns.append("NOTE")

    rows = [columns]
    styles = ["dim"]
    for node in visible_nodes:
        cells = _node_cells(node, replicas)
        rows.append([cells.get(column, "-") for column in columns])
        styles.append("yellow" if needs_attention(node) else "")
    lines = list(zip(_fit_table(rows, width), styles, strict=True))

    num_hidden = len(status.nodes) - len(visible_nodes)
    if num_hidden:
        lines.append((f"and {num_hidden} more", "dim"))
    return lines


def _node_cells(node: NodeStatus, replicas: Mapping[int, ReplicaStatus]) -> dict[str, str]:
    cells = {
        "NODE": node.node_id,
        "ROLE": status_format.format_role(node),
        "STEP": format_optional(node.step),
        "HEARTBEAT": status_format.format_heartbeat_age(node),
        "RANKS": status_format.format_rank_range(node.ranks),
        "HOST": node.host,
        "NOTE": node.reason,
    }
    if node.replica is not None and node.replica in replicas:
        replica = replicas[node.replica]
        cells["REPLICA"] = f"{node.replica} {status_format.format_replica_state(replica)}"
        cells["STARTS"] = str(replica.starts)
    return cells


def _incident_lines(incidents: Sequence[Incident], history: StepHistory, width: int) -> list[tuple[str, str]]:
    if not incidents:
        return [("no incidents", "dim")]

    start_times: dict[str, float | None] = {}
    if history.points:
        start_times = {incident.name: incident.failure_time or incident.time for incident in incidents}
    for interruption in history.interruptions:
        start_times[interruption.name] = interruption.time

    rows = [["INCIDENT", "CLASS", "TOTAL", "TIME", "LEVEL", "LOST", "FIRST CAUSE"]]
    for incident in reversed(incidents[-MAX_INCIDENTS:]):
        total = incident.action if incident.total_s is None else format_cost(incident)
        start_time = start_times.get(incident.name)
        timestamp = "-" if start_time is None else format_timestamp(start_time, history.time)
        rows.append([incident.name, incident.kind, total, timestamp, *level_cells(incident), incident.cause])
    if width < MIN_DETAIL_WIDTH:
        rows = [row[:4] for row in rows]

    header, *body = _fit_table(rows, width)
    lines = [(header, "dim"), *_with_style(body, "")]
    num_earlier = len(incidents) - len(body)
    if num_earlier:
        lines.append((f"and {num_earlier} earlier", "dim"))
    return lines


def _fit_table(rows: Sequence[Sequence[str]], width: int) -> list[str]:
    """Format a table that never exceeds ``width``, truncating the last column first."""
    last_column = len(rows[0]) - 1
    return [truncate(line, width) for line in format_table(rows, width=width, shrink=(last_column,))]


@contextlib.contextmanager
def _keyboard_input() -> Iterator[list[int]]:
    """Put stdin into cbreak mode, so that single key presses can be read.

    Yields:
        A list with stdin's file descriptor, or an empty list if stdin is not a terminal.
    """
    with contextlib.ExitStack() as stack:
        terminals = []
        if sys.stdin.isatty():
            fd = sys.stdin.fileno()
            stack.callback(termios.tcsetattr, fd, termios.TCSADRAIN, termios.tcgetattr(fd))
            tty.setcbreak(fd)
            terminals.append(fd)
        yield terminals


def configure(parser: argparse.ArgumentParser) -> None:
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    with LiveRun(select_run(arguments)) as live:
        if output.json:
            time.sleep(INITIAL_SAMPLING_S)
            output.emit(msgspec.to_builtins({"view": live.view, "incidents": live.incidents}), "")
        else:
            _show(live)
    return 0


def _show(live: LiveRun) -> None:
    """Refresh the display until the run ends or the user quits. If stdout is not a terminal, print one frame."""
    try:
        from rich.console import Console
        from rich.live import Live
        from rich.text import Text
    except ImportError as error:
        raise ConfigError("lmres top requires the rich package; install it with: pip install rich") from error
    console = Console(highlight=False)

    def render_frame() -> Text:
        height = console.height if console.is_terminal else sys.maxsize
        lines = render(live.view, live.incidents, console.width, height)
        return Text("\n").join(Text(line, style) for line, style in lines)  # Text objects are never parsed as markup.

    if not console.is_terminal:
        time.sleep(INITIAL_SAMPLING_S)
        console.print(render_frame())
        return

    for signum in (signal.SIGTERM, signal.SIGHUP):  # Handle these like Ctrl-C, so that the terminal is restored.
        signal.signal(signum, signal.default_int_handler)

    with contextlib.suppress(KeyboardInterrupt), _keyboard_input() as terminals:
        with Live(render_frame(), console=console, screen=True, auto_refresh=False) as screen:
            while not live.view.ended:
                readable, _, _ = select.select(terminals, [], [], REFRESH_S)
                if any(os.read(fd, 16) in QUIT_KEYS for fd in readable):
                    return
                screen.update(render_frame(), refresh=True)
        console.print(render_frame())
        ending = "the run has ended" if live.view.state != "gone" else "the run's store is gone"
        console.print(f"{ending}; lmres incidents with --checkpoints or --events shows its incidents", markup=False)
