"""``lmres version``: print the versions that a problem report needs."""

import argparse
import platform
from importlib import metadata

from lmres import __version__
from lmres.cli.command import CommandOutput
from lmres.policy.schema import SCHEMA_VERSION

HELP = "print versions"


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    torch = next((found.version for found in metadata.distributions(name="torch")), None)
    python = platform.python_version()
    versions = {"lmres": __version__, "torch": torch, "python": python, "policy_schema_version": SCHEMA_VERSION}
    output.emit(versions, "\n".join(f"{name} {value or 'not installed'}" for name, value in versions.items()))
    return 0
