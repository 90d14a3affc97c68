"""``lmres dashboard``: serve a web page that shows a run live and lets the operator drain and readmit nodes."""

import argparse
import contextlib

from lmres.cli.command import CommandOutput, number_in_range
from lmres.cli.requests import resolve_reason
from lmres.cli.run_selection import add_run_options, select_run
from lmres.dashboard.server import Dashboard
from lmres.observer.client import Observer
from lmres.observer.live_run import LiveRun
from lmres.observer.requests import HoldKind, HoldResult, hold_node

HELP = "show a live view of a run as a web page on this host"


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--host", default="127.0.0.1", help="address to listen on (default: 127.0.0.1, only this host can connect)"
    )
    parser.add_argument(
        "--port",
        type=number_in_range(int, 0, 65535),
        default=8400,
        help="port to listen on, or 0 for any free port (default: 8400)",
    )
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    run = select_run(arguments)

    def drain_or_readmit(node_id: str, kind: HoldKind, reason: str | None) -> HoldResult:
        with Observer(run) as observer:
            return hold_node(observer, node_id, kind, resolve_reason(reason or None, "dashboard"))

    with LiveRun(run) as live, Dashboard(arguments.host, arguments.port, live, drain_or_readmit) as dashboard:
        access = "Viewing the page and draining or readmitting nodes require the URL's token."
        text = f"{dashboard.url}\n{access}\nPress Ctrl-C to stop the dashboard."
        output.emit({"url": dashboard.url, "token": dashboard.token}, text)

        with contextlib.suppress(KeyboardInterrupt):
            dashboard.serve_forever()
    return 0
