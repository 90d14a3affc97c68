"""``lmres drain``, ``readmit``, ``save``, ``rehearse``, ``rollback`` and ``stop``: an operator's requests to a run."""

import argparse
import getpass
import os
import socket
from dataclasses import asdict

from lmres.cli.command import number_in_range, positive_duration
from lmres.cli.output import CommandOutput
from lmres.cli.run_selection import add_run_options, resolve_run_id, select_run
from lmres.cli.text import output_width, wrap
from lmres.errors import ConfigError
from lmres.export.rollback import roll_back_files
from lmres.observer.client import Observer
from lmres.observer.requests import HoldResult, StopResult, hold_node, stop_run
from lmres.observer.restarts import RehearsalResult, RollbackResult, rehearse, roll_back
from lmres.observer.saves import SavedCheckpoint, save_now
from lmres.observer.stopping import stop_and_wait
from lmres.policy.messages import format_value

MAX_REASON_CHARS = 300


def validate_reason(text: str | None, default: str) -> str:
    """Validate and strip the value of ``--reason``, or return ``default`` if it is None.

    Raises:
        ConfigError: If the text is blank, too long, or not a single printable line.
    """
    if text is None:
        return default
    if not text.strip() or not text.isprintable() or len(text) > MAX_REASON_CHARS:
        allowed = f"one printable line, 1 to {MAX_REASON_CHARS} characters"
        raise ConfigError(f"--reason: found {format_value(text)}; allowed: {allowed}")
    return text.strip()


def resolve_reason(text: str | None, command: str) -> str:
    """Apply ``validate_reason`` with a default that names the command, the user and the host."""
    try:
        user = getpass.getuser()
    except (OSError, KeyError, ImportError):
        user = "unknown"
    return validate_reason(text, f"lmres {command} by {user}@{socket.gethostname()}")


def configure(parser: argparse.ArgumentParser) -> None:
    name = parser.get_default("command").name
    parse_seconds = positive_duration(86_400, "seconds")
    if name in ("drain", "readmit"):
        parser.add_argument("node", metavar="NODE", help="node id, host name or address, as shown by lmres status")
        if name == "drain":
            parser.add_argument(
                "--force", action="store_true", help="drain the node even if the run has no snapshot yet"
            )
    elif name == "stop":
        parser.add_argument(
            "--wait",
            metavar="SECONDS",
            nargs="?",
            const=60.0,
            type=parse_seconds,
            help="wait for the run to end (default: 60 s); exit 1 if it does not, or if its final checkpoint fails",
        )
        parser.add_argument(
            "--discard",
            action="store_true",
            help="do not wait for the end of an evaluation; without a checkpoint directory, discard the training state",
        )
    else:
        if name == "rollback":
            parser.add_argument(
                "step",
                metavar="STEP",
                type=number_in_range(int, 1, 10**15),
                help="step to roll back to, as shown by lmres checkpoints list",
            )
            parser.add_argument(
                "--skip",
                metavar="N",
                default=0,
                type=number_in_range(int, 0, 10**9),
                help="in restart mode: skip the optimizer updates of the next N steps, also in later jobs (default: 0)",
            )
            parser.add_argument(
                "--checkpoints",
                metavar="DIR",
                help="between two jobs: make the next one start at STEP from this checkpoint directory",
            )
        if name != "save":
            parser.add_argument(
                "--from-disk",
                action="store_true",
                help="continue with the program's files as they are on disk (default: keep the running code)",
            )
        awaited = "the result or a step of COMMAND" if name == "rehearse" else "the result"
        parser.add_argument(
            "--wait",
            metavar="SECONDS",
            default=900.0,
            type=parse_seconds,
            help=f"how long to wait for {awaited} (default: 900 s)",
        )

    parser.add_argument("--reason", metavar="TEXT", help="reason to record with the request")
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    name = arguments.command.name
    if name == "rollback" and arguments.checkpoints is not None:
        run_id = resolve_run_id(arguments, os.environ)
        marked = roll_back_files(arguments.checkpoints, run_id, arguments.step, arguments.skip)
        output.emit(asdict(marked), "\n".join(wrap(marked.message, width=output_width())))
        return 0

    run = select_run(arguments)
    reason = resolve_reason(arguments.reason, name)

    has_succeeded = True
    result: HoldResult | StopResult | RehearsalResult | RollbackResult | SavedCheckpoint
    with Observer(run) as observer:
        if name == "rehearse":
            result = rehearse(observer, reason, arguments.wait, from_disk=arguments.from_disk)
            has_succeeded = result.level == "exact"
        elif name == "rollback":
            result = roll_back(
                observer, arguments.step, reason, arguments.wait, arguments.skip, from_disk=arguments.from_disk
            )
            has_succeeded = result.rolled_back
        elif name == "save":
            result = save_now(observer, reason, arguments.wait)
            has_succeeded = result.step is not None
        elif name == "stop" and arguments.wait is not None:
            result = stop_and_wait(observer, reason, arguments.wait, discard=arguments.discard)
            has_succeeded = not result.problem
        elif name == "stop":
            result = stop_run(observer, reason, discard=arguments.discard)
        else:
            result = hold_node(observer, arguments.node, name, reason, force=name == "drain" and arguments.force)

    output.emit(asdict(result), "\n".join(wrap(result.message, width=output_width())))
    return 0 if has_succeeded else 1
