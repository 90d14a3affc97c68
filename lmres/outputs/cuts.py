"""Take ranges out of a file, and put back those of steps that are not repeated after all."""

import contextlib
import json
import os
import shutil
import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import IO, NamedTuple

from lmres.outputs.journal import is_within
from lmres.system.atomic_files import write_atomically
from lmres.system.log_output import write_log_line


class _Cut(NamedTuple):
    """What the steps after a snapshot had appended at ``position``: the last ``length`` bytes of ``kept_path``."""

    snapshot: int
    position: int
    length: int
    kept_path: str


class Cuts:
    """The cuts of this rank.

    Args:
        note: The file on this host through which they reach the next process. The ranges are kept beside it.
    """

    def __init__(self, note: Path | None) -> None:
        self._note = note
        self._cuts: dict[str, _Cut] = {}

    def restore(self, snapshot: int) -> None:
        """Find the cuts that earlier attempts to resume from this snapshot have made."""
        if self._note is not None and self._note.exists():
            cuts = {path: _Cut(*fields) for path, fields in json.loads(self._note.read_bytes()).items()}
            self._cuts = {path: cut for path, cut in cuts.items() if cut.snapshot == snapshot}

    def cut(self, path: str, ranges: list[list[int]], snapshot: int | None) -> bool:
        """Move ranges of a file to the state directory. Return False if there is none, or the file is too short.

        ``snapshot`` is given if the last range is from the steps after the restored snapshot, and is its number.
        """
        if self._note is None:
            return False
        self._note.parent.mkdir(mode=0o700, exist_ok=True)
        with open(path, "r+b") as output, tempfile.TemporaryFile(dir=self._note.parent) as rest:
            if ranges[-1][1] > os.fstat(output.fileno()).st_size:
                return False
            descriptor, kept_path = tempfile.mkstemp(prefix=f"cut-{Path(path).name}-", dir=self._note.parent)
            with open(descriptor, "wb") as kept:
                position = output.seek(ranges[0][0])
                for start, end in ranges:
                    rest.write(output.read(start - position))
                    kept.write(output.read(end - start))
                    position = end
            length = end - start
            earlier = self._cuts.get(path)  # a repetition of the steps may have got less far
            if snapshot is not None and (earlier is None or earlier.length <= length):
                self._cuts[path] = _Cut(snapshot, ranges[0][0] + rest.tell(), length, kept_path)
                write_atomically(self._note, json.dumps(self._cuts).encode())
            _rewrite_from(output, ranges[0][0], rest)
        write_log_line(f"lmres: the program reads {path}, so what lost steps have appended was moved to {kept_path}")
        return True

    def undo(self) -> list[str]:
        """Put back what the steps after the restored snapshot had appended, and return these files."""
        paths = list(filter(os.path.isfile, self._cuts))
        for index, path in enumerate(paths):
            if any(map(Path(path).samefile, paths[:index])):  # a copy can be a link
                continue
            cut = self._cuts[path]
            with (
                open(path, "r+b") as output,
                open(cut.kept_path, "rb") as kept,
                tempfile.TemporaryFile(dir=Path(cut.kept_path).parent) as rest,
            ):
                kept.seek(-cut.length, os.SEEK_END)
                shutil.copyfileobj(kept, rest)
                _rewrite_from(output, output.seek(min(cut.position, output.seek(0, os.SEEK_END))), rest)
            write_log_line(f"lmres: no step is repeated, so {path} has its last lines again")
        self.forget(self._cuts)
        return paths

    def copy(self, old: str, new: str) -> None:
        """Note that the files below ``old`` have copies below ``new``."""
        self._cuts |= {new + path[len(old) :]: cut for path, cut in self._cuts.items() if is_within(path, old)}

    def forget(self, paths: Collection[str]) -> None:
        if self._note is not None and self._cuts.keys() & paths:
            self._cuts = {path: cut for path, cut in self._cuts.items() if path not in paths}
            self._note.unlink(missing_ok=True)  # an outdated note would put old lines into a new file
            with contextlib.suppress(OSError):  # the state directory is full or gone, and nothing will be put back
                write_atomically(self._note, json.dumps(self._cuts).encode())


def _rewrite_from(output: IO[bytes], position: int, head: IO[bytes]) -> None:
    """Let a file continue at ``position`` with ``head``, and then with the part that has not been read."""
    shutil.copyfileobj(output, head)
    head.seek(0)
    output.seek(position)
    shutil.copyfileobj(head, output)
    output.truncate()
