"""The archive of a report. All text enters it through ``Archive``, which applies the filter for credentials."""

import functools
import io
import json
import os
import tarfile
import time
from collections import Counter, deque
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from lmres.system import credentials
from lmres.system.credential_marks import CredentialMarks

LOG_START_BYTES = 32 << 10
LOG_END_BYTES = 224 << 10
FIRST_EVENTS = 100
LAST_EVENTS = 2000
"""So many events of each kind are kept, so that frequent kinds do not displace rare ones."""


class Archive:
    """A compressed tar file with one folder of text files.

    Args:
        file: Receives the archive.
        folder: The name of the folder.
        marks: Identifies the job's credentials, which this process does not have.

    Attributes:
        contents: A description of each file so far, by its name.
    """

    def __init__(self, file: BinaryIO, folder: str, marks: CredentialMarks) -> None:
        self.contents: dict[str, str] = {}
        self._tar = tarfile.open(fileobj=file, mode="w:gz", compresslevel=6)  # noqa: SIM115
        self._folder = folder
        self._marks = marks
        self._redact_cached = functools.lru_cache(maxsize=1 << 16)(self.redact)

    def close(self) -> None:
        self._tar.close()

    def redact(self, text: str) -> str:
        credentials.remember(self._marks.find(text))
        return credentials.redact(text)

    def add_text(self, name: str, description: str, text: str) -> None:
        self._add(name, description, self.redact(text))

    def add_json(self, name: str, description: str, value: object) -> None:
        self._add(name, description, json.dumps(self.redact_value(value), indent=1))

    def add_log(self, name: str, description: str, path: Path) -> None:
        """Add the start and the end of a file. Raises ``OSError`` if it cannot be read."""
        with path.open("rb") as file:
            omitted = os.fstat(file.fileno()).st_size - LOG_START_BYTES - LOG_END_BYTES
            if omitted <= 0:
                self.add_text(name, description, _decode(file.read(LOG_START_BYTES + LOG_END_BYTES)))
                return
            start = _decode(file.read(LOG_START_BYTES))
            file.seek(omitted, os.SEEK_CUR)
            end = _decode(file.read(LOG_END_BYTES))
        note = f"\n[the middle of {omitted + LOG_START_BYTES + LOG_END_BYTES} bytes is omitted]\n"
        self._add(name, description, credentials.join_ends(self.redact(start), note, self.redact(end)))

    def add_events(self, name: str, description: str, lines: Iterable[bytes]) -> None:
        """Add the first and the last events of each kind, in their original order."""
        counts = Counter[str]()
        kept: list[tuple[int, bytes]] = []
        newest: dict[str, deque[tuple[int, bytes]]] = {}
        for number, line in enumerate(lines):
            try:
                kind = str(json.loads(line)["event"])
            except (ValueError, LookupError, TypeError, RecursionError):  # an agent was killed while it wrote
                counts["incomplete"] += 1
                continue
            counts[kind] += 1
            if counts[kind] <= FIRST_EVENTS:
                kept.append((number, line))
            else:
                newest.setdefault(kind, deque(maxlen=LAST_EVENTS)).append((number, line))

        kept += (event for events in newest.values() for event in events)
        if len(kept) < counts.total():
            description += f" ({len(kept)} of {counts.total()} lines)"
        text = "".join(f"{json.dumps(self.redact_value(json.loads(line)))}\n" for _, line in sorted(kept))
        self._add(name, description, text)

    def redact_value(self, value: object) -> object:
        return credentials.redact_json(value, self._redact_cached, with_keys=True)

    def _add(self, name: str, description: str, redacted_text: str) -> None:
        name = self.redact(name)
        data = redacted_text.encode(errors="backslashreplace")
        entry = tarfile.TarInfo(f"{self._folder}/{name}")
        entry.size = len(data)
        entry.mtime = int(time.time())
        entry.mode = 0o600
        self._tar.addfile(entry, io.BytesIO(data))
        self.contents[name] = description


def _decode(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
