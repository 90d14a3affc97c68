"""``lmres run``: run a training command with fault tolerance. ``lmres.prefix`` implements the launch."""

import argparse
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from lmres.cli.command import number_in_range
from lmres.cli.output import CommandOutput
from lmres.errors import ConfigError
from lmres.link.environment import ALONE_VARIABLE, RUN_VARIABLE, find_launcher
from lmres.policy.messages import format_value
from lmres.policy.paths import escape_dollars, local_path, resolve_directory
from lmres.prefix.hook import torchrun_argv
from lmres.prefix.reports import RunRequest
from lmres.prefix.scheduler import MAX_HOSTS, check_one_task_per_host
from lmres.prefix.supervisor import Supervisor


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--policy", metavar="FILE", help="policy file (default: policy in --rdzv-conf, or the default policy)"
    )
    parser.add_argument(
        "--id",
        metavar="NAME",
        help="run id, by which a later job finds the saved state (default: from the command or the scheduler's job)",
    )
    parser.add_argument(
        "--standbys",
        metavar="N",
        type=number_in_range(int, 0, MAX_HOSTS),
        default=0,
        help="reserve N of the job's hosts as standbys that replace failed nodes",
    )
    parser.add_argument(
        "--checkpoints", metavar="DIR", help="write checkpoints to this directory or bucket, best shared by all hosts"
    )
    parser.add_argument(
        "--report-only",
        action="store_true",
        help="only report hangs, stragglers, corruption, health, NaN and spikes; still recover crashes and lost hosts",
    )

    add_worker_options(parser)
    parser.add_argument("--dry-run", action="store_true", help="print the torchrun command without running it")
    add_command_argument(parser)


def add_command_argument(parser: argparse.ArgumentParser) -> None:
    """Add the training command, which takes all remaining words."""
    parser.add_argument(
        "wrapped_command",
        metavar="-- COMMAND",
        nargs=argparse.REMAINDER,
        help="the training command, as you would run it without lmres",
    )


def add_worker_options(parser: argparse.ArgumentParser) -> None:
    """Add the options for a command that is a worker instead of a launcher."""
    worker_options = parser.add_mutually_exclusive_group()
    worker_options.add_argument(
        "--nproc-per-node",
        "--nproc_per_node",
        metavar="P",
        type=_parse_nproc_per_node,
        help="run COMMAND as a worker, P times on each host; P is a number, gpu, cpu or auto",
    )
    worker_options.add_argument(
        "--alone", action="store_true", help="run COMMAND as the only worker, without RANK in its environment"
    )


def _parse_nproc_per_node(text: str) -> str:
    if text in ("gpu", "xpu", "cpu", "auto"):
        return text
    return str(number_in_range(int, 1, 4096)(text))


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    command: list[str] = arguments.wrapped_command
    if command[:1] == ["--"]:
        command = command[1:]
    if not command or command[0].startswith("-"):
        raise ConfigError("no command after --; example: lmres run --id NAME -- torchrun --standalone train.py")
    if RUN_VARIABLE in os.environ or "LMRES_GENERATION" in os.environ:
        raise ConfigError("this command is already running under lmres; remove the nested 'lmres run'")

    request = _build_request(arguments)
    launcher, _ = find_launcher(command)
    is_plain_python = Path(command[0]).name.startswith("python") and not launcher
    # Launchers are exempt from this check, because several torchrun processes may share a host.
    if request.is_worker or (is_plain_python and not arguments.alone):
        check_one_task_per_host(os.environ)

    if request.is_worker:
        command = _wrap_in_torchrun(command, f"--nproc-per-node={arguments.nproc_per_node}")
    elif arguments.alone:
        command = _wrap_in_torchrun(command, "--standalone")
        os.environ[ALONE_VARIABLE] = "1"

    if arguments.dry_run:
        _print_dry_run(request, command, output, is_alone=arguments.alone)
        return 0
    return Supervisor(request).run(command)


def _print_dry_run(request: RunRequest, command: Sequence[str], output: CommandOutput, *, is_alone: bool) -> None:
    """Print the torchrun command line that would be run.

    Args:
        request: The options of ``lmres run``.
        command: The command to launch. Unless it calls torchrun directly, only an example can be printed.
        output: Prints the result.
        is_alone: Whether ``--alone`` was given.
    """
    from lmres.prefix.rewrite import dry_run

    launcher, launcher_args = find_launcher(command)
    if launcher in ("torchrun", "torch.distributed.run"):
        summary, command_line = dry_run(request, launcher_args)
    else:
        summary, command_line = dry_run(request, ["PROGRAM"])
        summary += f". This is an example: PROGRAM, hosts and workers are unknown until {format_value(command[0])} runs"
    if is_alone:
        command_line = f"{ALONE_VARIABLE}=1 {command_line}"

    if not output.json:
        print(f"lmres run: {summary}", file=sys.stderr)
    output.emit({"chosen": summary, "command": command_line}, command_line)


def _build_request(arguments: argparse.Namespace) -> RunRequest:
    """Validate the options before anything is launched, and collect them in a ``RunRequest``.

    Paths are made absolute, because the wrapped command may change its working directory.
    """
    policy = arguments.policy
    checkpoints = arguments.checkpoints
    for option, value in (("--policy", policy), ("--checkpoints", checkpoints), ("--id", arguments.id)):
        if value is not None and not value.strip():
            raise ConfigError(f"{option}: the value is empty; check for an unset variable in your script")
    # The imports are deferred, because the job does not start before they have ended.
    if policy is not None:
        from lmres.policy.load import load_policy

        load_policy(policy)
    if arguments.id is not None:
        from lmres.rendezvous.options import encode_run_id

        encode_run_id(arguments.id, "--id")

    if policy is not None:
        policy = str(Path(local_path(policy, what="--policy", to_read=True)).absolute())
    if checkpoints is not None:
        checkpoints = escape_dollars(resolve_directory(checkpoints, what="--checkpoints"))
    return RunRequest(
        policy=policy,
        run_id=arguments.id,
        standbys=arguments.standbys,
        checkpoints=checkpoints,
        report_only=arguments.report_only,
        is_worker=arguments.nproc_per_node is not None,
    )


def _wrap_in_torchrun(command: Sequence[str], option: str) -> list[str]:
    """Build a torchrun command line that launches ``command`` as a worker, with the additional torchrun ``option``.

    For a plain Python invocation, this sets ``PYTHON_EXEC`` and lets torchrun start the interpreter, which enables warm
    starts. Other executables run with ``--no-python``.

    Raises:
        ConfigError: If the command is itself a launcher, or cannot be found.
    """
    launcher, _ = find_launcher(command)
    if launcher:
        if launcher.startswith(("torch", "accelerate")):
            remedy = "remove --nproc-per-node or --alone from the options of lmres run"
        else:
            remedy = f"remove {launcher} from the command"
        raise ConfigError(f"expected a worker command, but {launcher} is a launcher; {remedy}")

    program, *program_args = command
    executable = shutil.which(program)
    if executable is None:
        if program.endswith(".py") and Path(program).is_file():
            return torchrun_argv(command, option)
        raise ConfigError(
            f"the command {format_value(program)} was not found; expected a command such as: python train.py"
        )

    if program_args[:1] == ["-u"]:
        program_args = program_args[1:]
    is_python = re.fullmatch(r"python[0-9.]*", Path(executable).name) is not None
    if is_python and program_args:
        has_interpreter_option = re.match("-(?!m$)", program_args[0]) is not None
        if not has_interpreter_option:
            os.environ["PYTHON_EXEC"] = str(Path(executable).absolute())
            return torchrun_argv(program_args, option)
    return torchrun_argv(command, option, "--no-python")
