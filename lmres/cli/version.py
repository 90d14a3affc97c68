"""``lmres version``: print the versions to include in a bug report."""

import argparse
import platform
from importlib import metadata

from lmres import __version__
from lmres.cli.output import CommandOutput
from lmres.policy.schema_version import SCHEMA_VERSION


def configure(parser: argparse.ArgumentParser) -> None:
    """The command has no arguments."""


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
