"""The parts that all subcommands share: the types of arguments, and the output.

A subcommand is a module with ``HELP``, ``configure`` and ``execute``; ``main`` lists them. It prints its result with
``CommandOutput.emit``: text, or with ``--json`` exactly one JSON value. It raises errors as ``LmresError``; ``main``
turns them into a message and an exit code.
"""

import argparse
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lmres.cli.text import sanitize
from lmres.errors import ConfigError
from lmres.policy.messages import format_value
from lmres.policy.paths import local_path
from lmres.policy.values import parse_int, parse_number


def positive_duration(maximum: float, unit: str) -> Callable[[str], float]:
    """Return a type of argument: so many seconds or other units of time, more than 0 and at most ``most``."""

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
    """Return a type of argument: a number in these limits. With a ``unit`` of time, also a duration such as 2m."""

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
    """A type of argument: the path of something that exists. Raises ConfigError."""
    return local_path(text, what="path", to_read=True)


def create_folder(option: str, raw_path: str) -> Path:
    """Make the folder that an option names. Raises ConfigError."""
    path = Path(local_path(raw_path, what=option)).absolute()
    try:
        path.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(
            f"{option}: cannot create {format_value(raw_path)}: {error.strerror}; choose a writable path that does not exist yet"
        ) from error
    return path


def write_file(option: str, path: str, text: str) -> None:
    """Write the file that an option names. Raises ConfigError."""
    try:
        Path(local_path(path, what=option)).write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{option} {format_value(path)}: cannot be written ({error.strerror})") from error


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandOutput:
    """Prints a command's result, as JSON or as text. ``notes``: those that are there by then are added to it."""

    json: bool
    notes: Sequence[str] | None = None

    def emit(self, value: Mapping[str, object], text: str) -> None:
        """Print the result: ``value`` as JSON, or ``text``. Call it once in a command."""
        if self.notes is not None:
            notes = list(dict.fromkeys(self.notes))
            text += "".join(f"\nnote: {sanitize(note)}" for note in notes)
            result_notes = value.get("notes")
            if isinstance(result_notes, list):
                notes = result_notes + notes
            value = {**value, "notes": notes}

        if self.json:
            text = json.dumps(value, indent=2, allow_nan=False)

        # A character that the terminal can not show must not end the command with a traceback.
        encoding = sys.stdout.encoding or "utf-8"
        printable = text.rstrip("\n").encode(encoding, "backslashreplace").decode(encoding)
        print(printable, flush=True)


def add_json_option(parser: argparse.ArgumentParser) -> None:
    """Let ``--json`` stand here. ``main`` looks for it in the whole command line."""
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of text")
