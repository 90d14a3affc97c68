"""Argument types and output helpers that all subcommands share.

A subcommand is a module that is registered in ``main`` and defines:

- ``configure(parser)``, which adds the subcommand's arguments;
- ``execute(arguments, output)``, which runs the subcommand and returns its exit code.

``execute`` prints its result through ``CommandOutput.emit``, either as text or, with ``--json``, as exactly one JSON
value. It reports errors by raising ``LmresError``, which ``main`` converts to a message and an exit code.
"""

import argparse
from collections.abc import Callable
from pathlib import Path

from lmres.errors import ConfigError
from lmres.policy.messages import format_value
from lmres.policy.paths import local_path
from lmres.policy.values import parse_int, parse_number


def positive_duration(maximum: float, unit: str) -> Callable[[str], float]:
    """Return an argparse type that parses a duration in ``unit``, greater than 0 and at most ``maximum``."""

    def parse(text: str) -> float:
        value = parse_number(text, unit)
        if value is not None and 0 < value <= maximum:
            return value
        allowed = f"a number of {unit} above 0 and at most {maximum:.0f}, or a duration such as 90s or 2m"
        raise argparse.ArgumentTypeError(f"found {format_value(text)}; allowed: {allowed}")

    return parse


def number_in_range(
    number_type: type[float], minimum: float, maximum: float, unit: str | None = None
) -> Callable[[str], float]:
    """Return an argparse type that parses a number within inclusive bounds.

    Args:
        number_type: ``int`` or ``float``.
        minimum: The smallest allowed value.
        maximum: The largest allowed value.
        unit: A time unit. If given, durations such as ``2m`` are also accepted and converted to this unit.
    """

    def parse(text: str) -> float:
        value = parse_int(text, unit) if number_type is int else parse_number(text, unit)
        if value is not None and minimum <= value <= maximum:
            return value

        noun = "an integer" if number_type is int else "a number"
        allowed = f"{noun} from {minimum:g} to {maximum:g}"
        if unit:
            allowed += f" ({unit}), or a duration such as 90s or 2h"
        raise argparse.ArgumentTypeError(f"found {format_value(text)}; allowed: {allowed}")

    return parse


def input_path(text: str) -> str:
    """Parse an argument that names a local file or directory to read. Raises ``ConfigError`` if it is invalid."""
    return local_path(text, what="path", to_read=True)


def create_folder(option: str, raw_path: str) -> Path:
    """Create a new directory and return its absolute path. Raises a ``ConfigError`` naming ``option`` on failure."""
    path = Path(local_path(raw_path, what=option)).absolute()
    try:
        path.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(
            f"{option}: cannot create {format_value(raw_path)}: {error.strerror}; "
            "choose a writable path that does not exist yet"
        ) from error
    return path


def write_file(option: str, path: str, text: str) -> None:
    """Write text to a file. Raises a ``ConfigError`` naming the command-line ``option`` on failure."""
    try:
        Path(local_path(path, what=option)).write_text(text, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        raise ConfigError(f"{option} {format_value(path)}: cannot be written ({error.strerror})") from error
