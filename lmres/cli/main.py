"""Entry point of the ``lmres`` command: dispatch to a subcommand and convert errors to exit codes.

The exit code is 0 on success, 64 for a usage or configuration error, and 69 if the run is not found. Subcommands
document any further codes in their help.

Only the module of the selected subcommand is imported, because importing all of them takes most of a second.
"""

import argparse
import gc
import os
import sys
from collections.abc import Collection, Sequence
from importlib import import_module
from itertools import takewhile
from types import ModuleType
from typing import NamedTuple, NoReturn

from lmres import __version__
from lmres.cli.output import CommandOutput, add_json_option
from lmres.cli.text import sanitize
from lmres.errors import ConfigError, LmresError
from lmres.system.collector import gc_paused


class Command(NamedTuple):
    """A subcommand.

    Attributes:
        name: The word that selects the subcommand.
        module: The module below ``lmres.cli`` that implements it, as ``lmres.cli.command`` describes.
        help: A one-line description.
    """

    name: str
    module: str
    help: str

    def load(self) -> ModuleType:
        return import_module(f"lmres.cli.{self.module}")


COMMANDS = (
    Command("run", "run", "run a training command with fault tolerance"),
    Command("status", "status", "show the state of a run and of each node"),
    Command("top", "top", "show a live view of a run in the terminal; press q to quit"),
    Command("dashboard", "dashboard", "show a live view of a run as a web page on this host"),
    Command("incidents", "incidents", "list the incidents of a run, and show the evidence, decision and timing of one"),
    Command("drain", "requests", "take a node out of service until it is readmitted"),
    Command("readmit", "requests", "allow a drained or quarantined node to be used again"),
    Command(
        "rehearse",
        "rehearse",
        "run a command without faults and with them, and exit 1 if the results differ; without a command, restart the"
        " workers of a running job, and exit 1 unless the resume is exact",
    ),
    Command("save", "requests", "write a checkpoint now, while training continues; exit 1 unless it is complete"),
    Command(
        "rollback",
        "requests",
        "roll a run or its next job back to a saved step, and set the newest state aside;"
        " exit 1 if that fails in a running job",
    ),
    Command(
        "stop",
        "requests",
        "stop a run and all its agents; its state is saved to its checkpoint directory, or set aside in files",
    ),
    Command(
        "update",
        "update",
        "switch a run to the edited files on disk; exit 1 if that is refused, fails or does not end in time",
    ),
    Command("checkpoints", "checkpoints", "list or verify the saved steps, or export one for plain PyTorch"),
    Command("doctor", "doctor.command", "check this host and the installed plugin; exit 1 if a check fails"),
    Command("report", "report.command", "write one archive about a live or an ended run, for a bug report"),
    Command(
        "bench", "bench", "kill a worker and a node of a temporary run, and time the recoveries; exit 1 if one fails"
    ),
    Command(
        "drill",
        "drill",
        "inject faults into a temporary run on this host, and check that it recovers; exit 1 if a check fails",
    ),
    Command(
        "simulate",
        "simulate",
        "simulate a planned run to estimate its goodput, and recommend standbys and checkpoint intervals",
    ),
    Command(
        "lighthouse",
        "lighthouse",
        "start a lighthouse server, which coordinates lmres.quorum replicas that are launched with plain torchrun",
    ),
    Command("policy", "policy", "show the effective policy, validate a policy file, or print the policy schema"),
    Command(
        "explain",
        "explain",
        "describe a policy field, a key of --rdzv-conf, an environment variable, an event, a metric "
        "or an agent's exit code",
    ),
    Command("secret", "secret", "generate a shared secret that authenticates the agents of a run"),
    Command("version", "version", "print the versions of lmres, torch, Python and the policy schema"),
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


def build_parser(names: Collection[str] | None = None) -> Parser:
    """Build the parser. Parsing stores the selected ``Command`` in ``namespace.command``.

    Args:
        names: The subcommands whose arguments are needed, or None for all. The others are only listed.
    """
    parser = Parser("lmres", "Launch, monitor and control fault-tolerant training runs.")
    add_json_option(parser)
    parser.add_argument("-V", "--version", action=_VersionAction, nargs=0, help="print the version of lmres")

    subparsers = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    for command in COMMANDS:
        subparser = subparsers.add_parser(command.name, help=command.help, description=command.help)
        add_json_option(subparser)
        subparser.set_defaults(command=command)
        if names is None or command.name in names:
            command.load().configure(subparser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    is_own_process = argv is None
    if argv is None:
        argv = sys.argv[1:]

    # Everything after -- belongs to the training program.
    output = CommandOutput(json="--json" in takewhile(lambda argument: argument != "--", argv))
    try:
        # No option before the subcommand takes a value, so the first other word is the subcommand.
        words = [argument for argument in argv if not argument.startswith("-")]
        with gc_paused():
            parser = build_parser(words[:1])
            if is_own_process:
                gc.freeze()  # No collection, not even the one at exit, has to scan the imported modules.
        arguments = parser.parse_args(argv)
        command: Command = arguments.command
        if command.name in ("run", "rehearse"):  # A --json inside the wrapped command belongs to that command.
            lmres_argv = argv[: len(argv) - len(arguments.wrapped_command)]
            output = CommandOutput(json="--json" in lmres_argv)
        exit_code: int = command.load().execute(arguments, output)
        return exit_code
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
