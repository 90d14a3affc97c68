"""``lmres drain``, ``readmit``, ``rehearse``, ``rollback`` and ``stop``: submit an operator's request to a run."""

import argparse
import getpass
import socket
from dataclasses import asdict, replace

from lmres.cli.command import CommandOutput, number_in_range, positive_duration
from lmres.cli.run_selection import add_run_options, select_run
from lmres.cli.text import output_width, wrap
from lmres.errors import ConfigError
from lmres.observer.client import Observer
from lmres.observer.requests import HoldResult, StopResult, hold_node, stop_run, wait_for_end
from lmres.observer.restarts import RehearsalResult, RollbackResult, rehearse, roll_back
from lmres.policy.messages import format_value

HELP = {
    "drain": "take a node out of service until it is readmitted; a standby replaces it",
    "readmit": "allow a drained or quarantined node to be used again",
    "rehearse": "test the resume: restart the workers and repeat three steps; exit 1 unless it is exact",
    "rollback": "roll a run back to a saved step, and set its newest state aside; exit 1 unless training resumes there",
    "stop": "stop a run and all its agents; its state is saved to its checkpoint directory, or set aside in files",
}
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


def configure(name: str, parser: argparse.ArgumentParser) -> None:
    parse_seconds = positive_duration(86_400, "seconds")
    if name in ("drain", "readmit"):
        parser.add_argument("node", metavar="NODE", help="node id, as shown by lmres status")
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
            help="wait for the run to end (default: 60 s); exit 1 if it does not",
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
                help="skip the optimizer updates of the next N steps, also in later recoveries and jobs (default: 0)",
            )
        parser.add_argument(
            "--from-disk",
            action="store_true",
            help="continue with the program's files as they are on disk (default: keep the running code)",
        )
        parser.add_argument(
            "--wait",
            metavar="SECONDS",
            default=900.0,
            type=parse_seconds,
            help="how long to wait for the result (default: 900 s)",
        )

    parser.add_argument("--reason", metavar="TEXT", help="reason, shown by lmres status and in the logs")
    add_run_options(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    name = arguments.command.name
    run = select_run(arguments)
    reason = resolve_reason(arguments.reason, name)

    has_succeeded = True
    result: HoldResult | StopResult | RehearsalResult | RollbackResult
    with Observer(run) as observer:
        if name == "rehearse":
            result = rehearse(observer, reason, arguments.wait, from_disk=arguments.from_disk)
            has_succeeded = result.level == "exact"
        elif name == "rollback":
            result = roll_back(
                observer, arguments.step, reason, arguments.wait, arguments.skip, from_disk=arguments.from_disk
            )
            has_succeeded = result.rolled_back
        elif name == "stop":
            result = stop_run(observer, reason, discard=arguments.discard)
            if arguments.wait is not None:
                waited_s = wait_for_end(observer, arguments.wait)
                message = f"{result.message}; all agents left the run after {waited_s:.1f} s"
                result = replace(result, ended=True, waited_s=round(waited_s, 3), message=message)
        else:
            result = hold_node(observer, arguments.node, name, reason, force=name == "drain" and arguments.force)

    output.emit(asdict(result), "\n".join(wrap(result.message, width=output_width())))
    return 0 if has_succeeded else 1
