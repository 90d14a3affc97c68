"""``lmres drain``, ``readmit``, ``rehearse``, ``rollback`` and ``stop``: ask a run for something."""

from __future__ import annotations

import argparse
import getpass
import socket
from dataclasses import asdict, replace
from functools import partial

from lmres.cli.command import Command, CommandOutput, between, up_to
from lmres.cli.run_selection import add_run_options, select_run
from lmres.cli.text import columns, wrap
from lmres.errors import ConfigError
from lmres.observer.client import Observer
from lmres.observer.requests import HoldResult, Kind, StopResult, hold_node, stop_run, wait_for_end
from lmres.observer.restarts import RehearsalResult, RollbackResult, rehearse, roll_back
from lmres.policy.messages import shown

MAX_REASON_CHARS = 300
MAX_WAIT_S = 86_400.0
RESULT_S = 900.0
MAX_STEP = 10**15


def checked_reason(text: str | None, default: str) -> str:
    """Return the reason, or the default. Raises ConfigError if it is not one line of limited length."""
    if text is None:
        return default
    if not text.strip() or not text.isprintable() or len(text) > MAX_REASON_CHARS:
        raise ConfigError(
            f"--reason: found {shown(text)}; allowed: one printable line, 1 to {MAX_REASON_CHARS} characters"
        )
    return text.strip()


def reason_or_command(text: str | None, command: str) -> str:
    """Return the reason that was given, or the command with its user and host. Raises ConfigError."""
    try:
        user = getpass.getuser()
    except (OSError, KeyError, ImportError):
        user = "unknown"
    return checked_reason(text, f"lmres {command} by {user}@{socket.gethostname()}")


def _emit(result: HoldResult | StopResult | RehearsalResult | RollbackResult, output: CommandOutput) -> None:
    output.emit(asdict(result), "\n".join(wrap(result.message, width=columns())))


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--reason", metavar="TEXT", help="reason, shown by lmres status and in the logs")
    add_run_options(parser)


def _configure_hold(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("node", metavar="NODE", help="node id, as shown by lmres status")
    _add_options(parser)


def _hold(kind: Kind, arguments: argparse.Namespace, output: CommandOutput) -> int:
    run, reason = select_run(arguments), reason_or_command(arguments.reason, kind)
    with Observer(run) as observer:
        _emit(hold_node(observer, arguments.node, kind, reason), output)
    return 0


def _configure_stop(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--wait",
        metavar="SECONDS",
        nargs="?",
        const=60.0,
        type=up_to(MAX_WAIT_S, "seconds"),
        help="wait for the run to end (default: 60 s); exit 1 if it does not",
    )
    parser.add_argument(
        "--discard", action="store_true", help="without a durable directory, drop the state instead of setting it aside"
    )
    _add_options(parser)


def _stop(arguments: argparse.Namespace, output: CommandOutput) -> int:
    run, reason = select_run(arguments), reason_or_command(arguments.reason, "stop")
    with Observer(run) as observer:
        result = stop_run(observer, reason, discard=arguments.discard)
        if arguments.wait is not None:
            waited_s = wait_for_end(observer, arguments.wait)
            message = f"{result.message}; all agents have left the run after {waited_s:.1f} s"
            result = replace(result, ended=True, waited_s=round(waited_s, 3), message=message)
    _emit(result, output)
    return 0


def _configure_restart(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--wait",
        metavar="SECONDS",
        default=RESULT_S,
        type=up_to(MAX_WAIT_S, "seconds"),
        help=f"how long to wait for the result (default: {RESULT_S:g} s)",
    )
    _add_options(parser)


def _rehearse(arguments: argparse.Namespace, output: CommandOutput) -> int:
    run, reason = select_run(arguments), reason_or_command(arguments.reason, "rehearse")
    with Observer(run) as observer:
        result = rehearse(observer, reason, arguments.wait)
    _emit(result, output)
    return 0 if result.level == "exact" else 1


def _configure_rollback(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "step", metavar="STEP", type=between(int, 1, MAX_STEP), help="a step that lmres checkpoints list shows"
    )
    _configure_restart(parser)


def _rollback(arguments: argparse.Namespace, output: CommandOutput) -> int:
    run, reason = select_run(arguments), reason_or_command(arguments.reason, "rollback")
    with Observer(run) as observer:
        result = roll_back(observer, arguments.step, reason, arguments.wait)
    _emit(result, output)
    return 0 if result.rolled_back else 1


DRAIN = Command(
    name="drain",
    help="take a node out of use until it is readmitted; a standby replaces it",
    configure=_configure_hold,
    run=partial(_hold, "drain"),
)
READMIT = Command(
    name="readmit",
    help="allow a drained or quarantined node to be used again",
    configure=_configure_hold,
    run=partial(_hold, "readmit"),
)
REHEARSE = Command(
    name="rehearse",
    help="restart the workers once, and repeat three steps to prove the resume; exit 1 unless it is exact",
    configure=_configure_restart,
    run=_rehearse,
)
ROLLBACK = Command(
    name="rollback",
    help="take a run back to a kept step, and set its newest state aside; exit 1 unless it trains on from there",
    configure=_configure_rollback,
    run=_rollback,
)
STOP = Command(
    name="stop",
    help="end a run and all its agents; its state goes to checkpoint.durable.directory, or is set aside in files",
    configure=_configure_stop,
    run=_stop,
)
