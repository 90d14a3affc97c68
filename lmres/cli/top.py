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
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

import msgspec

from lmres.cli import status as words
from lmres.cli.command import CommandOutput
from lmres.cli.incidents import level_cells
from lmres.cli.run_selection import select_run
from lmres.cli.text import clock_text, cut, dashed, table, wrap
from lmres.errors import ConfigError
from lmres.observer.following import LiveRun
from lmres.observer.history import LossHistory, StepHistory
from lmres.observer.incidents import Incident
from lmres.observer.live import LiveView
from lmres.observer.status import NodeStatus, RunStatus
from lmres.system.words import steps_text

HELP = "show a live view of a run in the terminal; q ends it"
REFRESH_S = 1.0
FIRST_S = 2.0
"""After this time the ages of heartbeats and the speed are known."""
MAX_INCIDENTS = 5
NODE_LINES = 4
"""Warnings leave so many lines for the nodes."""
WIDE = 60
"""A narrower terminal shows no notes, levels and causes."""
SILENT_S = 3.0
"""A heartbeat that is older stands out."""
LEAVE_KEYS = (b"q", b"Q", b"\x1b", b"\x04", b"")
"""q, Escape, Ctrl-D, and a terminal that is gone. Ctrl-C is a signal."""
GLUE = "\xa0"
BARS = "▁▂▃▄▅▆▇█"
ASCII_BARS = "_.,-~*'^"
SIGNS = {"repeated": "r", "rolled_back": "<", "reported": "?", "left_out": "x", "stopped": "#"}
"""What was done with steps. In a column with several, the last one shows."""
STYLES = {"ok": "bold green", "warning": "bold yellow", "stopped": "bold", "failed": "bold red"}


def render(view: LiveView, incidents: Sequence[Incident], width: int, height: int) -> list[tuple[str, str]]:
    """Return the lines for a terminal of this size, each with its style. All text is cleaned."""
    status = view.status
    if status.history.time is None:
        now = ""
    else:
        now = f"  {clock_text(status.history.time)}"
    lines = [(cut(f"{view.run_id}  {words.state_text(status)}{now}", width), STYLES[view.health])]
    for text in filter(None, (status.reason, status.advice)):
        lines += [(line, "") for line in wrap(cut(text, 3 * width), width=width)]
    if view.problem:
        problem = cut(f"not read for {view.silent_s:.0f} s: {view.problem}", 3 * width)
        lines += [(line, "bold yellow") for line in wrap(problem, width=width)]
    facts = ["", *_number_lines(view, width)]
    facts += wrap(f"mode {words.mode_text(status)}", width=width) if status.replicas else []
    facts += [cut(f"resume {words.resume_text(status.way_back)}", width), ""]
    facts += _loss_lines(status.losses, width) if status.losses is not None else []
    newest = _incident_lines(incidents, status.history, width)
    warnings = (wrap(cut(text, 3 * width), width=width, indent="! ", hanging="  ") for text in status.warnings)
    room = height - len(lines) - len(facts) - len(newest) - 2
    warned = [(line, "yellow") for text in warnings for line in text][: max(1, room - NODE_LINES)]
    nodes = _node_lines(status, width, room - len(warned))
    return [*lines, *warned, *((line, "") for line in facts), *nodes, ("", ""), *newest]


def _number_lines(view: LiveView, width: int) -> list[str]:
    share = view.status.waiting_share
    if view.steps_per_s is None:
        speed = ""
    else:
        speed = f", {view.steps_per_s:.3g} a second"
    found = {
        "step": f"{view.status.step}{speed}" if view.status.step is not None else None,
        "restorable": view.restorable_step,
        "lag": None if view.status.lag is None else words.lag_text(view.status.lag),
        "verified": view.verified_step,
        "waits for captures and replays": None if share is None else f"{share:.1%}",
        "standbys": view.status.standbys,
    }
    return _side_by_side((f"{name} {dashed(value)}" for name, value in found.items()), width)


def _side_by_side(texts: Iterable[str], width: int) -> list[str]:
    glued = "   ".join(text.replace(" ", GLUE) for text in texts)  # non-breaking spaces keep each text on one line
    return [line.replace(GLUE, " ") for line in textwrap.wrap(glued, width)]


def _loss_lines(losses: LossHistory, width: int) -> list[str]:
    """Draw the highest loss of the steps in each column, and below it what was done with them."""
    (start, end), (low, high) = losses.steps, losses.scale
    count = min(words.CHART_COLUMNS, width)
    bars = BARS if sys.stdout.encoding == "utf-8" else ASCII_BARS

    def column(step: int) -> int:
        return max(0, min(step, end) - start) * (count - 1) // max(1, end - start)

    finite = [(column(step), min(max(loss, low), high)) for _, step, loss in losses.points if loss is not None]
    between = [(at, a + (b - a) * (at - i) / (j - i)) for (i, a), (j, b) in pairwise(finite) for at in range(i + 1, j)]
    cells = {
        at: bars[round((loss - low) / (high - low or 1) * (len(bars) - 1))] for at, loss in sorted(finite + between)
    }
    cells |= {column(step): "!" for _, step, loss in losses.points if loss is None}
    signs: dict[int, str] = {}
    legend = []
    for action, sign in SIGNS.items():
        if found := [(mark.first, mark.last) for mark in losses.marks if mark.action == action]:
            signs |= {at: sign for first, last in found for at in range(column(first), column(last) + 1)}
            legend.append(cut(f"{sign} {action.replace('_', ' ')}: {steps_text(found)}", width))
    title = f"loss {words.loss_text(losses)}; {low:.3g} to {high:.3g} since step {start}"
    rows = ("".join(row.get(at, " ") for at in range(count)).rstrip() for row in (cells, signs))
    return [cut(title, width), *filter(None, rows), *_side_by_side(legend, width), ""]


def _node_lines(status: RunStatus, width: int, room: int) -> list[tuple[str, str]]:
    """Format a line for each node, as far as there is room. Nodes that need attention come first if there is not."""
    nodes = status.nodes
    replicas = {replica.replica: replica for replica in status.replicas}
    is_too_long = len(nodes) >= room
    shown = sorted(nodes, key=lambda n: not needs_attention(n))[: max(0, room - 2)] if is_too_long else nodes
    columns = ["NODE", "ROLE", "STEP", "HEARTBEAT"]
    columns += ["REPLICA", "STARTS"] if replicas else []
    columns += ["RANKS", "HOST"] if width >= (100 if replicas else 80) else []
    columns += ["NOTE"] if width >= WIDE and any(n.reason for n in shown) else []
    rows = [columns]
    for n in shown:
        cells = {"NODE": n.node_id, "ROLE": words.role_text(n), "STEP": dashed(n.step), "HEARTBEAT": words.age_text(n)}
        cells |= {"RANKS": words.ranks_text(n.ranks), "HOST": n.host, "NOTE": n.reason}
        if n.replica in replicas:
            replica = replicas[n.replica]
            cells |= {"REPLICA": f"{n.replica} {words.replica_text(replica)}", "STARTS": str(replica.starts)}
        rows.append([cells.get(column, "-") for column in columns])
    texts = _table(rows, width)
    styles = ["dim", *("yellow" if needs_attention(n) else "" for n in shown)]
    left = [(f"and {len(nodes) - len(shown)} more", "dim")] if len(shown) < len(nodes) else []
    return [*zip(texts, styles, strict=True), *left]


def needs_attention(node: NodeStatus) -> bool:
    is_silent = node.heartbeat_age_s is not None and node.heartbeat_age_s > SILENT_S
    is_out = node.role in ("quarantined", "drained") or node.replica_state not in (None, "training", "finished")
    return node.role != "gone" and (bool(node.reason or node.unprotected or node.differences) or is_silent or is_out)


def _incident_lines(incidents: Sequence[Incident], history: StepHistory, width: int) -> list[tuple[str, str]]:
    if not incidents:
        return [("no incidents", "dim")]
    began = {i.name: i.time for i in incidents if history.points} | {i.name: i.time for i in history.interruptions}
    times = {name: clock_text(time, history.time) for name, time in began.items() if time is not None}
    rows = [["INCIDENT", "CLASS", "TOTAL", "TIME", "LEVEL", "LOST", "FIRST CAUSE"]]
    for i in incidents[::-1][:MAX_INCIDENTS]:
        total = i.action if i.total_s is None else f"{i.total_s:.2f} s"
        rows.append([i.name, i.kind, total, times.get(i.name, "-"), *level_cells(i), i.cause])
    head, *lines = _table(rows if width >= WIDE else [row[:4] for row in rows], width)
    earlier = len(incidents) - len(lines)
    return [(head, "dim"), *((line, "") for line in lines), *([(f"and {earlier} earlier", "dim")] if earlier else [])]


def _table(rows: Sequence[Sequence[str]], width: int) -> list[str]:
    """Align the columns. In a narrow terminal the last one is cut first."""
    return [cut(line, width) for line in table(rows, width=width, shrink=(len(rows[0]) - 1,))]


@contextlib.contextmanager
def _keyboard() -> Iterator[list[int]]:
    """Yield the terminal from which single keys can be read, in a list that is empty without one."""
    with contextlib.ExitStack() as stack:
        terminals = [sys.stdin.fileno()] if sys.stdin.isatty() else []
        for fd in terminals:
            stack.callback(termios.tcsetattr, fd, termios.TCSADRAIN, termios.tcgetattr(fd))
            tty.setcbreak(fd)
        yield terminals


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    with LiveRun(select_run(arguments)) as live:
        if output.json:
            time.sleep(FIRST_S)
            output.emit(msgspec.to_builtins({"view": live.view, "incidents": live.incidents}), "")
        else:
            _show(live)
    return 0


def _show(live: LiveRun) -> None:
    """Show the run until it ends or the user leaves. Without a terminal, print it once."""
    try:
        from rich.console import Console
        from rich.live import Live
        from rich.text import Text
    except ImportError as error:
        raise ConfigError("lmres top needs the library rich: pip install rich") from error
    console = Console(highlight=False)

    def frame() -> Text:
        height = console.height if console.is_terminal else sys.maxsize
        lines = render(live.view, live.incidents, console.width, height)
        return Text("\n").join(Text(line, style) for line, style in lines)  # never read as markup

    if not console.is_terminal:
        time.sleep(FIRST_S)
        console.print(frame())
        return
    for each in (signal.SIGTERM, signal.SIGHUP):  # like Ctrl-C, so that the terminal gets its screen back
        signal.signal(each, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), _keyboard() as terminals:
        with Live(frame(), console=console, screen=True, auto_refresh=False) as screen:
            while not live.view.ended:
                if any(os.read(fd, 16) in LEAVE_KEYS for fd in select.select(terminals, [], [], REFRESH_S)[0]):
                    return
                screen.update(frame(), refresh=True)
        console.print(frame())
        console.print("the run has ended; lmres incidents --events shows its incidents", markup=False)
