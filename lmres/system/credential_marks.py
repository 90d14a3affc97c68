"""Let a later command recognize a job's credentials in the job's output, without storing the credentials.

A program may print a token from its environment. The shell that runs ``lmres report`` does not have that variable, so
``credentials.redact`` would not know the value. Each process therefore leaves a *mark* of each credential in the
private state directory: its first two characters, its length and its CRC-32. An agent does so when it starts, and a
worker after its first step and when it crashes. Marks never leave the host. A crashing worker imports this module, so
it needs only the standard library.
"""

import json
import os
import zlib
from collections.abc import Iterable
from pathlib import Path

from lmres.system.credentials import known_credentials

_FILE_PREFIX = "credential-marks-"
_START_CHARS = 2


def write_marks(state_dir: str | Path) -> None:
    """Mark the credentials that this process knows. Raises ``OSError`` if the file cannot be written."""
    marks = sorted((value[:_START_CHARS], len(value), _checksum(value)) for value in known_credentials())
    if not marks:
        return
    text = json.dumps(marks)
    # Processes with the same credentials write the same bytes to the same file, so it is never truncated.
    descriptor = os.open(f"{state_dir}/{_FILE_PREFIX}{_checksum(text):08x}", os.O_WRONLY | os.O_CREAT, 0o600)
    with open(descriptor, "w") as file:
        file.write(text)


class CredentialMarks:
    """The marks in some state directories.

    Attributes:
        is_complete: False if a file with marks could not be read, as after a full disk.
    """

    def __init__(self, state_dirs: Iterable[Path]) -> None:
        self.is_complete = True
        self._checksums: dict[tuple[str, int], set[int]] = {}
        for path in (path for folder in state_dirs for path in folder.glob(f"{_FILE_PREFIX}*")):
            try:
                for start, length, checksum in json.loads(path.read_bytes()):
                    self._checksums.setdefault((start, length), set()).add(checksum)
            except (OSError, ValueError, TypeError, RecursionError):
                self.is_complete = False

    def find(self, text: str) -> set[str]:
        """Return the marked credentials that occur in a text."""
        found = set()
        for (start, length), checksums in self._checksums.items():
            position = text.find(start)
            while position >= 0:
                candidate = text[position : position + length]
                if _checksum(candidate) in checksums:
                    found.add(candidate)
                position = text.find(start, position + 1)
        return found


def _checksum(text: str) -> int:
    return zlib.crc32(text.encode(errors="surrogatepass"))
