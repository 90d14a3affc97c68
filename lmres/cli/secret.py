"""``lmres secret``: make the file that lets only the agents of a run take part in it."""

import argparse
from pathlib import Path

from lmres.cli.command import CommandOutput
from lmres.policy.paths import local_path
from lmres.system.auth import make_secret

HELP = "make a secret that all agents of a run share"


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", help="where to write it; the file must not exist")


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    path = Path(local_path(arguments.file, what="FILE")).absolute()
    make_secret(path)
    output.emit({"secret_file": str(path)}, f"copy this file to every host, and add to --rdzv-conf: secret_file={path}")
    return 0
