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

from lmres.cli.text import clean
from lmres.errors import ConfigError
from lmres.policy.messages import shown
from lmres.policy.paths import local_path
from lmres.policy.values import number, whole_number


def up_to(most: float, unit: str) -> Callable[[str], float]:
    """Return a type of argument: so many seconds or other units of time, more than 0 and at most ``most``."""

    def parse(text: str) -> float:
        value = number(text, unit)
        if value is not None and 0 < value <= most:
            return value
        allowed = f"a number of {unit} above 0 and at most {most:.0f}, or a duration such as 90s or 2m"
        raise argparse.ArgumentTypeError(f"found {shown(text)}; allowed: {allowed}")

    return parse


def between(kind: type[float], least: float, most: float, unit: str | None = None) -> Callable[[str], float]:
    """Return a type of argument: a number in these limits. With a ``unit`` of time, also a duration such as 2m."""

    def parse(text: str) -> float:
        value = whole_number(text, unit) if kind is int else number(text, unit)
        if value is not None and least <= value <= most:
            return value

        noun = "an integer" if kind is int else "a number"
        allowed = f"{noun} from {least:g} to {most:g}"
        if unit:
            allowed += f" ({unit}), or a duration such as 90s or 2h"
        raise argparse.ArgumentTypeError(f"found {shown(text)}; allowed: {allowed}")

    return parse


def file_to_read(text: str) -> str:
    """A type of argument: the path of something that exists. Raises ConfigError."""
    return local_path(text, what="path", to_read=True)


def new_folder(option: str, given: str) -> Path:
    """Make the folder that an option names. Raises ConfigError."""
    path = Path(local_path(given, what=option)).absolute()
    try:
        path.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(
            f"{option}: cannot create {shown(given)}: {error.strerror}; choose a writable path that does not exist yet"
        ) from error
    return path


def write_file(option: str, path: str, text: str) -> None:
    """Write the file that an option names. Raises ConfigError."""
    try:
        Path(local_path(path, what=option)).write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{option} {shown(path)}: cannot be written ({error.strerror})") from error


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandOutput:
    """Prints a command's result, as JSON or as text. ``notes``: those that are there by then are added to it."""

    json: bool
    notes: Sequence[str] | None = None

    def emit(self, value: Mapping[str, object], text: str) -> None:
        """Print the result: ``value`` as JSON, or ``text``. Call it once in a command."""
        if self.notes is not None:
            notes = list(dict.fromkeys(self.notes))
            text += "".join(f"\nnote: {clean(note)}" for note in notes)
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
