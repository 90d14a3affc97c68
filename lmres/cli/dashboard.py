"""``lmres dashboard``: serve a web page that shows a run live and lets the operator drain and readmit nodes."""

import argparse
import contextlib
import os

from lmres.cli.command import number_in_range
from lmres.cli.output import CommandOutput
from lmres.cli.requests import resolve_reason
from lmres.cli.run_selection import add_history_option, add_run_options, resolve_run_id, select_run
from lmres.dashboard.server import Dashboard
from lmres.errors import ConfigError
from lmres.observer.client import Observer, RunAddress
from lmres.observer.live_run import LiveRun, RecordedRun
from lmres.observer.requests import HoldKind, HoldResult, hold_node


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
    add_history_option(parser)
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    def drain_or_readmit(node_id: str, kind: HoldKind, reason: str | None) -> HoldResult:
        if isinstance(shown, RecordedRun):
            raise ConfigError("this dashboard shows recorded files; start it without --checkpoints to control a run")
        with Observer(shown.run) as observer:
            return hold_node(observer, node_id, kind, resolve_reason(reason or None, "dashboard"))

    def locate(run: RunAddress) -> RunAddress:
        """Select the same run again, because ``lmres run`` may choose another port for each job."""
        try:
            return select_run(argparse.Namespace(**vars(arguments) | {"rdzv_id": run.run_id}))
        except ConfigError:  # The next job has not started yet.
            return run

    with contextlib.ExitStack() as stack:
        shown: LiveRun | RecordedRun
        if arguments.checkpoints is not None:
            shown = RecordedRun(arguments.checkpoints, resolve_run_id(arguments, os.environ))
        else:
            shown = stack.enter_context(LiveRun(select_run(arguments), with_earlier_jobs=True, locate=locate))
        dashboard = stack.enter_context(Dashboard(arguments.host, arguments.port, shown, drain_or_readmit))
        access = "Viewing the page and draining or readmitting nodes require the URL's token."
        text = f"{dashboard.url}\n{access}\nPress Ctrl-C to stop the dashboard."
        output.emit({"url": dashboard.url, "token": dashboard.token}, text)

        with contextlib.suppress(KeyboardInterrupt):
            dashboard.serve_forever()
    return 0
