"""``lmres secret``: generate the shared secret file that authenticates the agents of a run."""

import argparse
from pathlib import Path

from lmres.cli.output import CommandOutput
from lmres.policy.paths import local_path
from lmres.system.auth import make_secret


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", help="path of the new secret file, which must not exist")


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    path = Path(local_path(arguments.file, what="FILE")).absolute()
    make_secret(path)
    text = f"secret created; copy this file to every host, and add to --rdzv-conf: secret_file={path}"
    output.emit({"secret_file": str(path)}, text)
    return 0
