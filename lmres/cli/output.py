"""Print the result of a subcommand. Every invocation of ``lmres`` imports this module, so it imports little."""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lmres.cli.text import sanitize


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandOutput:
    """Prints the result of a command as text or JSON.

    Attributes:
        json: Whether to print JSON.
        notes: Remarks to append to the result. The sequence may keep growing until ``emit`` is called.
    """

    json: bool
    notes: Sequence[str] | None = None

    def emit(self, value: Mapping[str, object], text: str) -> None:
        """Print ``value`` in JSON mode, and ``text`` otherwise. A command must call this only once."""
        if self.notes is not None:
            notes = list(dict.fromkeys(self.notes))
            text += "".join(f"\nnote: {sanitize(note)}" for note in notes)
            result_notes = value.get("notes")
            if isinstance(result_notes, list):
                notes = result_notes + notes
            value = {**value, "notes": notes}

        if self.json:
            text = json.dumps(value, indent=2, allow_nan=False)

        # Escape characters that stdout cannot encode, instead of failing with a traceback.
        encoding = sys.stdout.encoding or "utf-8"
        printable = text.rstrip("\n").encode(encoding, "backslashreplace").decode(encoding)
        print(printable, flush=True)


def add_json_option(parser: argparse.ArgumentParser) -> None:
    """Make the parser accept ``--json``. ``main`` detects the flag by scanning the command line."""
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of text")
