"""``lmres dashboard``: a live view of a run as a local web page, on which nodes can be drained and readmitted."""

import argparse
import contextlib

from lmres.cli.command import CommandOutput, between
from lmres.cli.requests import reason_or_command
from lmres.cli.run_selection import add_run_options, select_run
from lmres.dashboard.server import Dashboard
from lmres.observer.client import Observer
from lmres.observer.following import LiveRun
from lmres.observer.requests import HoldResult, Kind, hold_node

HELP = "show a live view of a run as a web page on this host"


def configure(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--host", default="127.0.0.1", help="address to listen on (default: 127.0.0.1, only this host can connect)")
    add("--port", type=between(int, 0, 65535), default=8400, help="default: 8400; 0: any free port")
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    run = select_run(arguments)

    def hold(node_id: str, kind: Kind, reason: str | None) -> HoldResult:
        with Observer(run) as observer:
            return hold_node(observer, node_id, kind, reason_or_command(reason or None, "dashboard"))

    with LiveRun(run) as live, Dashboard(arguments.host, arguments.port, live, hold) as dashboard:
        free = "Every user of this host can read the page. Only draining and readmitting nodes needs"
        if dashboard.may_read_freely:
            text = free
        else:
            text = "Reading the page, and draining and readmitting nodes, needs"
        text = f"{dashboard.url}\n{text} the token in this address.\nCtrl-C ends the dashboard."
        output.emit({"url": dashboard.url, "token": dashboard.token}, text)
        with contextlib.suppress(KeyboardInterrupt):
            dashboard.serve_forever()
    return 0
