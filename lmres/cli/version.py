"""``lmres version``: print the versions that a problem report needs."""

from __future__ import annotations

import argparse
import platform
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as installed_version

from lmres import __version__
from lmres.cli.command import Command, CommandOutput
from lmres.policy.schema import SCHEMA_VERSION


def _version(package: str) -> str | None:
    try:
        return installed_version(package)
    except PackageNotFoundError:
        return None


def add_version_option(parser: argparse.ArgumentParser) -> None:
    """Add ``--version``. Like ``--help``, it ends the reading of the arguments, with ``VersionAsked``."""
    parser.add_argument("-V", "--version", action=_Ask, nargs=0, help="print the version of lmres")


class VersionAsked(Exception):
    """The arguments have ``--version``."""


class _Ask(argparse.Action):
    def __call__(self, *_: object, **__: object) -> None:
        raise VersionAsked


def _configure(parser: argparse.ArgumentParser) -> None:
    """Add no options."""


def _run(arguments: argparse.Namespace, output: CommandOutput) -> int:
    versions = {
        "lmres": __version__,
        "torch": _version("torch"),
        "python": platform.python_version(),
        "policy_schema_version": SCHEMA_VERSION,
    }
    shown = "\n".join(f"{name} {value or 'not installed'}" for name, value in versions.items())
    output.emit(versions, shown)
    return 0


COMMAND = Command(name="version", help="print versions", configure=_configure, run=_run)
