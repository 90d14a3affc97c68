"""Entry point of the ``lmres`` command: dispatch to a subcommand and convert errors to exit codes.

The exit code is 0 on success, 64 for a usage or configuration error, and 69 if the run is not found. Subcommands
document any further codes in their help.
"""

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import NamedTuple, NoReturn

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
    run,
    secret,
    simulate,
    status,
    top,
    update,
    version,
)
from lmres.cli.command import CommandOutput, add_json_option
from lmres.cli.doctor import command as doctor
from lmres.cli.run_selection import add_run_options
from lmres.cli.text import sanitize
from lmres.errors import ConfigError, LmresError


class Command(NamedTuple):
    """A subcommand. ``lmres.cli.command`` describes what ``configure`` and ``execute`` must do."""

    name: str
    help: str
    configure: Callable[[argparse.ArgumentParser], None]
    execute: Callable[[argparse.Namespace, CommandOutput], int]


COMMANDS = (
    Command("run", run.HELP, run.configure, run.execute),
    Command("status", status.HELP, add_run_options, status.execute),
    Command("top", top.HELP, add_run_options, top.execute),
    Command("dashboard", dashboard.HELP, dashboard.configure, dashboard.execute),
    Command("incidents", incidents.HELP, incidents.configure, incidents.execute),
    *(Command(name, text, partial(requests.configure, name), requests.execute) for name, text in requests.HELP.items()),
    Command("update", update.HELP, update.configure, update.execute),
    Command("checkpoints", checkpoints.HELP, checkpoints.configure, checkpoints.execute),
    Command("doctor", doctor.HELP, doctor.configure, doctor.execute),
    Command("bench", bench.HELP, bench.configure, bench.execute),
    Command("drill", drill.HELP, drill.configure, drill.execute),
    Command("simulate", simulate.HELP, simulate.configure, simulate.execute),
    Command("lighthouse", lighthouse.HELP, lighthouse.configure, lighthouse.execute),
    Command("policy", policy.HELP, policy.configure, policy.execute),
    Command("explain", explain.HELP, explain.configure, explain.execute),
    Command("secret", secret.HELP, secret.configure, secret.execute),
    Command("version", version.HELP, lambda parser: None, version.execute),
)


class Parser(argparse.ArgumentParser):
    """An argument parser that raises ConfigError instead of exiting with 2, and allows no abbreviated options."""

    def __init__(self, prog: str, description: str | None = None, **_: object) -> None:
        super().__init__(prog, description=description, allow_abbrev=False)

    def error(self, message: str) -> NoReturn:
        raise ConfigError(f"{message}\n{self.format_usage().rstrip()}")


class _VersionRequested(Exception):
    """Raised by ``--version`` to stop argument parsing early, as ``--help`` does."""


class _VersionAction(argparse.Action):
    def __call__(self, *_: object, **__: object) -> None:
        raise _VersionRequested


def build_parser() -> Parser:
    """Build the parser for all subcommands. Parsing stores the selected ``Command`` in ``namespace.command``."""
    parser = Parser("lmres", "Launch, monitor and control fault-tolerant training runs.")
    add_json_option(parser)
    parser.add_argument("-V", "--version", action=_VersionAction, nargs=0, help="print the version of lmres")

    subparsers = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    for command in COMMANDS:
        subparser = subparsers.add_parser(command.name, help=command.help, description=command.help)
        add_json_option(subparser)
        command.configure(subparser)
        subparser.set_defaults(command=command)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    if argv is None:
        argv = sys.argv[1:]

    # Everything after -- belongs to the training program.
    output = CommandOutput(json="--json" in takewhile(lambda argument: argument != "--", argv))
    try:
        arguments = build_parser().parse_args(argv)
        command: Command = arguments.command
        if command.name == "run":  # A --json inside the wrapped command belongs to that command.
            lmres_argv = argv[: len(argv) - len(arguments.wrapped_command)]
            output = CommandOutput(json="--json" in lmres_argv)
        return command.execute(arguments, output)
    except _VersionRequested:
        output.emit({"lmres": __version__}, f"lmres {__version__}")
        return 0
    except LmresError as error:
        if output.json:
            output.emit({"error": str(error), "exit_code": int(error.exit_code)}, "")
        else:
            # The message may quote data from other hosts.
            message = "\n".join(sanitize(line) for line in str(error).split("\n"))
            print("lmres:", message, file=sys.stderr)
        return int(error.exit_code)
    except BrokenPipeError:
        # The reader (head, less) has closed the pipe. Python would report that again when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
