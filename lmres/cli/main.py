"""The ``lmres`` command: run a subcommand and turn errors into exit codes.

Exit codes: 0, 64 (usage or configuration), 69 (no such run), and those that a subcommand's help names.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Final

from lmres import __version__
from lmres.cli import (
    bench,
    checkpoints,
    dashboard,
    drill,
    explain,
    incidents,
    lighthouse,
    policy,
    requests,
    secret,
    simulate,
    status,
    top,
    version,
)
from lmres.cli.command import Command, CommandOutput, Parser, add_json_option
from lmres.cli.doctor import command as doctor
from lmres.cli.text import clean
from lmres.errors import LmresError

# To add a subcommand: write a module with a COMMAND and list it here.
COMMANDS: Final[tuple[Command, ...]] = (
    status.COMMAND,
    top.COMMAND,
    dashboard.COMMAND,
    incidents.COMMAND,
    requests.DRAIN,
    requests.READMIT,
    requests.REHEARSE,
    requests.ROLLBACK,
    requests.STOP,
    checkpoints.COMMAND,
    doctor.COMMAND,
    bench.COMMAND,
    drill.COMMAND,
    simulate.COMMAND,
    lighthouse.COMMAND,
    policy.COMMAND,
    explain.COMMAND,
    secret.COMMAND,
    version.COMMAND,
)


def build_parser(commands: Sequence[Command] = COMMANDS) -> Parser:
    """Build the parser for all subcommands. It stores the chosen one in ``namespace.command``."""
    parser = Parser(
        prog="lmres",
        description="See and steer runs that recover from failures by themselves. To start one: "
        "torchrun --rdzv-backend=lm_resiliency.",
    )
    add_json_option(parser)
    version.add_version_option(parser)
    subparsers = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    for command in commands:
        child = subparsers.add_parser(command.name, help=command.help, description=command.help)
        add_json_option(child)
        command.configure(child)
        child.set_defaults(command=command)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    argv = sys.argv[1:] if argv is None else argv
    output = CommandOutput(json="--json" in argv)
    try:
        arguments = build_parser().parse_args(argv)
        command: Command = arguments.command
        return command.run(arguments, output)
    except version.VersionAsked:
        output.emit({"lmres": __version__}, f"lmres {__version__}")
        return 0
    except LmresError as error:
        if output.json:
            output.emit({"error": str(error), "exit_code": int(error.exit_code)}, "")
        else:
            # The message may quote data from other hosts.
            print("lmres:", "\n".join(map(clean, str(error).split("\n"))), file=sys.stderr)
        return int(error.exit_code)
    except BrokenPipeError:
        # The reader (head, less) has closed the pipe. Python would report that again when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
