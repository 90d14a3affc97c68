"""The record of where a program writes, and of the files that its setup has written.

Other jobs and the user write to the same file systems, and the kernel does not tell who has changed a file. The record
therefore also decides which paths are the program's *own*. A folder that the program names is its own with everything
below it, unless it is a working directory or contains another named folder, as ``runs`` contains ``runs/mine``. Of such
a *shared* folder, only the files directly in it count.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import re
import stat
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

import msgspec

from lmres.system.atomic_files import write_atomically

MAX_PATHS = 128
MAX_SETUP_FILES = 256
MAX_EXAMINED_WORDS = 2048
MAX_LISTED_NAMES = 16_384
MAX_TEXT_CHARS = 1024
SEARCHED = "searched"
"""The writer's name in the ``job_file`` of the record with which the agent has finished its search for outputs."""
_WORD = re.compile(r"""[^\s'"=;:,&|<>()\0]+""")
_SYSTEM_FOLDERS = ("/proc/", "/sys/", "/dev/", "/usr/", "/etc/")


@dataclass(frozen=True)
class OutputRecord:
    """What is known about the outputs of a run. All paths are absolute and resolved.

    Attributes:
        began_s: The Unix time of the run's first start. Older files are not outputs.
        loop_began_s: The Unix time at which the first setup ended.
        launched_s: The Unix time at which an agent last started workers, or 0.
        working_dirs: The working directories of the workers.
        paths: The folders that the program names, and its files in folders that are never searched.
        excluded: The folders and files in which lmres or the process group writes.
        setup_files: The files that a setup has written, each with the modification time in nanoseconds that it left.
    """

    began_s: float
    loop_began_s: float
    launched_s: float = 0.0
    working_dirs: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    setup_files: dict[str, int] = field(default_factory=dict)

    @functools.cached_property
    def named(self) -> frozenset[str]:
        return frozenset((*self.working_dirs, *self.paths))

    @functools.cached_property
    def _shared(self) -> frozenset[str]:
        folders = filter(os.path.isdir, self.named)
        return frozenset((*self.working_dirs, *(parent for folder in folders for parent in parents_of(folder))))

    def named_folder(self, path: str) -> str:
        """Return the nearest named path at or above ``path``, or an empty string."""
        return next((each for each in (path, *parents_of(path)) if each in self.named), "")

    def is_own(self, path: str) -> bool:
        """Return whether a file is in a place that no other job is expected to use."""
        folder = self.named_folder(path)
        return folder == os.path.dirname(path) or (bool(folder) and folder not in self._shared)

    def covers(self, other: OutputRecord) -> bool:
        """Return whether a search with this record, at the same launch, finds all that one with ``other`` does."""
        is_as_early = self.began_s <= other.began_s and self.loop_began_s <= other.loop_began_s
        return self.launched_s == other.launched_s and is_as_early and other.named <= self.named

    def merge(self, other: OutputRecord) -> OutputRecord:
        """Combine the knowledge of two records. Where there is too much, that of ``other`` is preferred."""
        setup_files = dict(other.setup_files)
        for path, modified_ns in self.setup_files.items():
            setup_files[path] = max(modified_ns, setup_files.get(path, 0))
        return OutputRecord(
            began_s=min(self.began_s, other.began_s),
            loop_began_s=min(self.loop_began_s, other.loop_began_s),
            launched_s=max(self.launched_s, other.launched_s),
            working_dirs=tuple(dict.fromkeys((*other.working_dirs, *self.working_dirs)))[:MAX_PATHS],
            paths=tuple(dict.fromkeys((*other.paths, *self.paths)))[:MAX_PATHS],
            excluded=tuple(dict.fromkeys((*other.excluded, *self.excluded)))[:MAX_PATHS],
            setup_files=dict(list(setup_files.items())[:MAX_SETUP_FILES]),
        )

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> OutputRecord:
        """Parse the output of ``encode``. Raises ValueError if the text is invalid."""
        return msgspec.convert(json.loads(text), cls)


def parents_of(path: str) -> Iterator[str]:
    """Yield the folders above an absolute path, the nearest first."""
    while path not in ("/", ""):
        path = path.rpartition("/")[0] or "/"
        yield path


def merged(records: Iterable[OutputRecord | None]) -> OutputRecord | None:
    known = [record for record in records if record is not None]
    return functools.reduce(OutputRecord.merge, known) if known else None


def job_file(state_dir: str | Path, job_began_s: float, writer: str) -> Path:
    """Return the file through which a worker or the agent passes its record to the others on the node.

    With the suffix of a configuration file, it would count as an input of the setup during which it is read.
    """
    return Path(state_dir, f"outputs-{int(job_began_s)}-{writer}.record")


def read_job_files(state_dir: str | Path, job_began_s: float | None) -> OutputRecord | None:
    """Return what one job has recorded on this node, or with None, what all jobs of the run have."""
    pattern = "outputs-*.record" if job_began_s is None else job_file(state_dir, job_began_s, "*").name
    return merged(map(read_file, sorted(Path(state_dir).glob(pattern))))


def read_file(path: Path) -> OutputRecord | None:
    """Return the record in a file, or None if there is none. Snapshots carry the record too."""
    with contextlib.suppress(OSError, ValueError, msgspec.ValidationError):
        return OutputRecord.decode(path.read_text())
    return None


def write_file(path: Path, record: OutputRecord) -> None:
    """Atomically replace a private file with the record."""
    write_atomically(path, record.encode().encode())


def find_paths(texts: Iterable[str], working_dir: str, began_s: float) -> tuple[str, ...]:
    """Return the places for outputs that some texts name, for ``OutputRecord.paths``.

    Args:
        texts: Paths, beginnings of paths, options and shell commands. Most other strings name nothing on the disk.
        working_dir: The folder to which relative paths refer.
        began_s: The Unix time of the run's first start.
    """
    words: set[str] = set()
    for text in texts:
        if len(text) <= MAX_TEXT_CHARS and "\0" not in text:
            words.update((text, *_WORD.findall(text)))

    found: dict[str, None] = {}
    examined = 0
    present = {"", ".", ".."}
    with contextlib.suppress(OSError), os.scandir(working_dir) as entries:
        present.update(entry.name for entry in itertools.islice(entries, MAX_LISTED_NAMES))
    for word in sorted(filter(None, words), key=lambda word: (word.count("/"), len(word), word)):
        if examined == MAX_EXAMINED_WORDS or len(found) >= MAX_PATHS:
            break
        path = os.path.expanduser(word) if word.startswith("~/") else word
        if path.partition("/")[0] in present:
            examined += 1
            found.update(dict.fromkeys(_places(os.path.join(working_dir, path), working_dir, began_s)))
    return tuple(found)[:MAX_PATHS]


def _places(path: str, working_dir: str, began_s: float) -> list[str]:
    """Return the paths to record for one that the program names."""
    try:
        path = os.path.realpath(path)
    except (OSError, ValueError):  # the text is no valid path
        return []
    if f"{path}/".startswith(_SYSTEM_FOLDERS) and not path.startswith(("/dev/shm/", f"{working_dir}/")):
        return []
    if os.path.isdir(path):
        return [path] if is_searchable(path, working_dir) else []

    with contextlib.suppress(OSError):
        if os.stat(path).st_mtime < began_s:  # an input
            return []
    while not os.path.isdir(folder := os.path.dirname(path)):
        path = folder
    if folder in ("/", working_dir):
        return []
    # The path may become a folder, which then shows that the folder above it is shared.
    if not is_searchable(folder, working_dir):
        return [path]
    return [folder] if os.path.exists(path) else [folder, path]


def is_searchable(folder: str, working_dir: str) -> bool:
    """Return whether a folder is specific enough to be searched, unlike ``/tmp`` or a home directory."""
    if folder == os.path.realpath(os.path.expanduser("~")) or folder in parents_of(working_dir):
        return False
    with contextlib.suppress(OSError):
        return not os.stat(folder).st_mode & stat.S_ISVTX
    return False
