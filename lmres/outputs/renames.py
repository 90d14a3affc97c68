"""Undo the renames of lost steps just before the loop repeats them, as in a rotation from ``last`` to ``previous``.

The second time, a rename would otherwise move the file that the lost step has written in place of the earlier one.
"""

import contextlib
import json
import os
from pathlib import Path
from typing import NamedTuple

from lmres.outputs.appends import stamp_of
from lmres.system.atomic_files import write_atomically

MAX_RENAMES = 16


class _Rename(NamedTuple):
    """The rename of a file that a snapshot had seen, with the file's stamp."""

    snapshot: int
    source: str
    target: str
    size: int
    modified_ns: int


class Renames:
    """The newest renames of this rank.

    Args:
        note: The file on this host through which they reach the next process.
    """

    def __init__(self, note: Path | None) -> None:
        self._note = note
        self._renames: list[_Rename] = []
        self._lost: list[_Rename] = []

    def restore(self, snapshot: int) -> None:
        """Find the renames that have followed the restored snapshot."""
        if self._note is not None and self._note.exists():
            renames = map(_Rename._make, json.loads(self._note.read_bytes()))
            self._lost = [each for each in renames if each.snapshot >= snapshot]

    def keep_lost_steps(self) -> None:
        self._lost = []

    def on_rename(self, source: str, target: str, snapshot: int) -> None:
        """Handle the rename of an output that has not been written since the snapshot with this number."""
        if self._lost and (self._lost[0].source, self._lost[0].target) == (source, target):
            lost, self._lost = self._lost, []
            for each in reversed(lost):
                if stamp_of(each.target) == (each.size, each.modified_ns):
                    os.replace(each.target, each.source)
        if self._note is not None and (stamp := stamp_of(source)) is not None:
            self._renames = [*self._renames, _Rename(snapshot, source, target, *stamp)][-MAX_RENAMES:]
            with contextlib.suppress(OSError):  # the state directory is full or gone, and nothing will be undone
                write_atomically(self._note, json.dumps(self._renames).encode())
