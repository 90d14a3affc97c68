"""``lmres run``: protect the training that a command starts (``lmres.prefix``)."""

import argparse
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from lmres.cli.command import CommandOutput, between
from lmres.errors import ConfigError
from lmres.link.environment import ALONE_VARIABLE, RUN_VARIABLE, launcher_in
from lmres.policy.load import load_policy
from lmres.policy.messages import shown
from lmres.policy.paths import directory, escaped, local_path
from lmres.prefix.hook import torchrun_for
from lmres.prefix.reports import Request
from lmres.prefix.scheduler import MAX_HOSTS, check_one_task
from lmres.prefix.supervisor import Supervisor
from lmres.rendezvous.options import encode_run_id

HELP = "start a command, and protect the training that it launches; ends with the command's exit code"


def configure(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--policy", metavar="FILE", help="default: all defaults")
    text = "the run's name; a job with the same name continues (default: of the command, or of the scheduler's job)"
    add("--id", metavar="NAME", help=text)
    add("--standbys", metavar="N", type=between(int, 0, MAX_HOSTS), default=0, help="hold back N of the job's hosts")
    add("--checkpoints", metavar="DIR", help="keep the state in this folder or bucket, which all hosts share")
    text = "COMMAND is the worker: start it P times on each host. P may also be gpu, cpu or auto"
    either = parser.add_mutually_exclusive_group().add_argument
    either("--nproc-per-node", "--nproc_per_node", metavar="P", type=_workers, help=text)
    either("--alone", action="store_true", help="COMMAND is the only worker, and finds no RANK in its environment")
    add("--dry-run", action="store_true", help="start nothing, and print the torchrun command")
    add("words", metavar="-- COMMAND", nargs=argparse.REMAINDER, help="as you would start it without lmres")


def _workers(text: str) -> str:
    if text in ("gpu", "xpu", "cpu", "auto"):
        return text
    return str(between(int, 1, 4096)(text))


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    words: list[str] = arguments.words[arguments.words[:1] == ["--"] :]
    if not words or words[0].startswith("-"):
        raise ConfigError("no command after --; the order is: lmres run --id NAME -- torchrun --standalone train.py")
    if RUN_VARIABLE in os.environ or "LMRES_GENERATION" in os.environ:
        raise ConfigError("this command runs below lmres already, so remove the second 'lmres run'")
    request = _request(arguments)
    is_plain_python = Path(words[0]).name.startswith("python") and not launcher_in(words)[0]
    if request.is_worker or (is_plain_python and not arguments.alone):  # several torchruns may share a host
        check_one_task(os.environ)
    if request.is_worker:
        words = _as_worker(words, f"--nproc-per-node={arguments.nproc_per_node}")
    elif arguments.alone:
        words = _as_worker(words, "--standalone")
        os.environ[ALONE_VARIABLE] = "1"
    if not arguments.dry_run:
        return Supervisor(request).run(words)
    from lmres.prefix.rewrite import dry_run

    name, rest = launcher_in(words)
    is_known = name in ("torchrun", "torch.distributed.run")
    chosen, command = dry_run(request, rest if is_known else ["PROGRAM"])
    if not is_known:
        chosen += f". This is an example: PROGRAM, hosts and workers are known only when {shown(words[0])} launches"
    command = f"{ALONE_VARIABLE}=1 " * arguments.alone + command
    if not output.json:
        print(f"lmres run: {chosen}", file=sys.stderr)
    output.emit({"chosen": chosen, "command": command}, command)
    return 0


def _request(arguments: argparse.Namespace) -> Request:
    """Check the options before anything starts. Paths become absolute, because a script may change its folder."""
    policy = arguments.policy
    checkpoints = arguments.checkpoints
    for option, value in (("--policy", policy), ("--checkpoints", checkpoints), ("--id", arguments.id)):
        if value is not None and not value.strip():
            raise ConfigError(f"{option}: found nothing; is a variable of your script not set?")
    if policy is not None:
        load_policy(policy)
    if arguments.id is not None:
        encode_run_id(arguments.id)
    return Request(
        policy=policy and str(Path(local_path(policy, what="--policy", to_read=True)).absolute()),
        run_id=arguments.id,
        standbys=arguments.standbys,
        checkpoints=checkpoints and escaped(directory(checkpoints, what="--checkpoints")),
        is_worker=arguments.nproc_per_node is not None,
    )


def _as_worker(words: Sequence[str], option: str) -> list[str]:
    """Return the torchrun command that starts this worker. Workers start warm if it names their Python itself."""
    if name := launcher_in(words)[0]:
        if name.startswith(("torch", "accelerate")):
            needless = "--nproc-per-node or --alone"
        else:
            needless = name
        raise ConfigError(f"the command is to be the worker, but {name} is a launcher; leave out {needless}")
    found = shutil.which(words[0])
    if found is None and words[0].endswith(".py") and Path(words[0]).is_file():
        return torchrun_for(words, option)
    if found is None:
        raise ConfigError(f"the command {shown(words[0])} was not found; give a program, such as: python train.py")
    program = list(words[2 if words[1:2] == ["-u"] else 1 :])
    if re.fullmatch(r"python[0-9.]*", Path(found).name) and program and not re.match("-(?!m$)", program[0]):
        os.environ["PYTHON_EXEC"] = str(Path(found).absolute())
        return torchrun_for(program, option)
    return torchrun_for(words, option, "--no-python")
