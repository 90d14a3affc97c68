"""``lmres version``: print the versions to include in a bug report."""

import argparse
import platform
from importlib import metadata

from lmres import __version__
from lmres.cli.command import CommandOutput
from lmres.policy.schema import SCHEMA_VERSION

HELP = "print the versions of lmres, torch, Python and the policy schema"


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    torch_version = next((distribution.version for distribution in metadata.distributions(name="torch")), None)
    versions = {
        "lmres": __version__,
        "torch": torch_version,
        "python": platform.python_version(),
        "policy_schema_version": SCHEMA_VERSION,
    }
    lines = [f"{name} {version or 'not installed'}" for name, version in versions.items()]
    output.emit(versions, "\n".join(lines))
    return 0
