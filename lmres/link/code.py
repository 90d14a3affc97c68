"""The private directory in which a node keeps one version of the program's files.

Workers add each file when they first use it (``adapters.code``). The agent adds the files of an update and those that
other nodes have used (``rendezvous.agent.code``). A copy is named after its digest. An append-only *journal* maps paths
to copies, so the processes of a node need no lock: the first ``add`` of a path wins, and only ``set`` overrides it.
"""

from __future__ import annotations

import os
import stat
from _blake2 import blake2b  # importing hashlib would load OpenSSL before the program can configure it
from io import FileIO
from os import replace as _replace  # bound at import time, because workers patch these functions
from os import scandir as _scandir
from os import stat as _stat

CODE_DIR = "code-cache"
"""The directory of all versions, relative to the agent's state directory."""
CONFIG_SUFFIXES = (".yaml", ".yml", ".toml", ".json", ".jsonnet", ".gin", ".ini", ".cfg", ".conf")
MAX_FILE_BYTES = 1 << 20

SOURCE = "source"
CONFIG = "config"
LIVE = "live"
"""The kind of a file that is always read from the disk, because the job writes, polls or reloads it."""
MAX_FILES = {SOURCE: 4096, CONFIG: 256, LIVE: 1024}
MAX_BYTES = {SOURCE: 32 << 20, CONFIG: 8 << 20}
MAX_UNPINNED = 100
ALL_FILES = "/"
"""Stands in ``KeptVersion.unpinned`` for all files, after a worker has failed to use the copies."""
LINK_SUFFIX = "/"
"""Appended to the path of a script that is behind a symbolic link. The content of that entry is the resolved path."""


class LimitExceeded(ValueError):
    """A file does not fit into a version."""


class Entry:
    """A file of a version.

    Args:
        kind: ``SOURCE``, ``CONFIG`` or ``LIVE``.
        digest: The digest of the content. Empty for a live file.
        size: The size of the content in bytes.
        is_recent: Whether the file was modified after the workers started, so that the job may have generated it.
    """

    __slots__ = ("digest", "is_recent", "kind", "size")

    def __init__(self, kind: str, digest: str = "", size: int = 0, is_recent: bool = False) -> None:
        self.kind = kind
        self.digest = digest
        self.size = size
        self.is_recent = is_recent


class KeptVersion:
    """One process's view of a version's directory. Methods raise OSError if the directory is unusable.

    Attributes:
        entries: The files by absolute path, as of the last ``refresh``.
        revision: Increases whenever ``refresh`` finds a change.
        has_completed_setup: Whether a worker has reached the training loop with this version.
        unpinned: The first files of the program that could not be kept, and that a recovery reads from the disk.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.entries: dict[str, Entry] = {}
        self.revision = 0
        self.has_completed_setup = False
        self.unpinned: set[str] = set()
        self._source_folders: tuple[int, set[str]] = (-1, set())
        self._folders: dict[str, set[str]] = {}
        self._journal = f"{directory}/journal"

    def create(self) -> None:
        os.mkdir(self.directory, 0o700)
        write_private(self._journal, b"")

    def refresh(self) -> None:
        """Read the lines that any process has appended to the journal."""
        offset = self.revision
        with FileIO(self._journal) as journal:
            journal.seek(offset)
            lines, newline, _ = journal.readall().rpartition(b"\n")

        for line in lines.decode().splitlines():
            if line == "setup":
                self.has_completed_setup = True
                continue
            verb, *fields, hex_path = line.split(" ")
            path = os.fsdecode(bytes.fromhex(hex_path))
            if verb == "unpinned":
                self.unpinned.add(path)
            elif verb == "folder":
                folder, *names = path.split("\0")
                self._folders.setdefault(folder, set(names))
            elif verb == "set" or path not in self.entries:
                kind, digest, size, is_recent = fields
                self.entries[path] = Entry(kind, digest, int(size), is_recent == "1")
        self.revision = offset + len(lines) + len(newline)

    def kept(self) -> dict[str, Entry]:
        """Return the entries that have a copy."""
        return {path: entry for path, entry in self.entries.copy().items() if entry.kind != LIVE}

    def copy_of(self, path: str) -> str | None:
        """Return the location of a file's copy, or None if the file is not kept."""
        entry = self.entries.get(path)
        if entry is None or entry.kind == LIVE:
            return None
        return f"{self.directory}/{entry.digest}"

    def read(self, path: str) -> bytes | None:
        """Return the content of a file's copy, or None if the file is not kept."""
        copy = self.copy_of(path)
        if copy is None:
            return None
        with FileIO(copy) as file:
            return file.readall()

    def add(self, path: str, kind: str, content: bytes, *, is_recent: bool = False, override: bool = False) -> None:
        """Keep a file.

        Args:
            path: The file's absolute path.
            kind: ``SOURCE`` or ``CONFIG``.
            content: The bytes to keep.
            is_recent: See ``Entry``.
            override: Whether to replace an existing entry.

        Raises:
            LimitExceeded: If the file does not fit.
        """
        if len(content) > MAX_FILE_BYTES:
            raise LimitExceeded(f"a file may have at most {MAX_FILE_BYTES >> 20} MiB")
        if path not in self.entries and not self.has_room(kind):
            raise LimitExceeded(f"a job keeps at most {MAX_FILES[kind]} {kind} files")
        others = (entry for other, entry in self.kept().items() if entry.kind == kind and other != path)
        if sum(entry.size for entry in others) + len(content) > MAX_BYTES[kind]:
            raise LimitExceeded(f"a job keeps at most {MAX_BYTES[kind] >> 20} MiB of {kind} files")

        entry = Entry(kind, digest_of(content), len(content), is_recent)
        write_private(f"{self.directory}/{entry.digest}", content)
        self._append_entry("set" if override else "add", path, entry)

    def has_room(self, kind: str) -> bool:
        return [entry.kind for entry in list(self.entries.values())].count(kind) < MAX_FILES[kind]

    def is_live(self, path: str) -> bool:
        return path in self.entries and self.entries[path].kind == LIVE

    def mark_live(self, path: str) -> None:
        if not self.is_live(path):
            self._append_entry("set", path, Entry(LIVE))

    def mark_unpinned(self, path: str) -> None:
        if path not in self.unpinned and (len(self.unpinned) < MAX_UNPINNED or path == ALL_FILES):
            self._append(f"unpinned {os.fsencode(path).hex()}")

    def source_folders(self) -> set[str]:
        if self._source_folders[0] != self.revision:
            folders = {os.path.dirname(path) for path in self.kept() if path.endswith(".py")}
            self._source_folders = self.revision, folders
        return self._source_folders[1]

    def record_folders(self, began_s: float) -> None:
        """Record the modules that the source folders have had since the Unix time ``began_s``, unless that is known."""
        for folder in self.source_folders() - self._folders.keys():
            try:
                with _scandir(folder) as entries:
                    names = [entry.name for entry in entries if entry.name.removesuffix(".py").isidentifier()]
            except OSError:  # the folder was deleted
                continue
            names = [name for name in names if 0 < changed_at(_module_file(f"{folder}/{name}")) <= began_s]
            self._append(f"folder {os.fsencode(chr(0).join([folder, *names])).hex()}")

    def had_module(self, path: str) -> bool:
        """Return whether ``record_folders`` has seen the module or package with this file."""
        folder, name = os.path.split(path.removesuffix("/__init__.py"))
        return name in self._folders.get(folder, ())

    def mark_setup_completed(self) -> None:
        if not self.has_completed_setup:
            self._append("setup")

    def digest(self) -> str:
        """Return a digest of the kept files' names and contents, which does not depend on their directories."""
        names = sorted(f"{os.path.basename(path)} {entry.digest}" for path, entry in self.kept().items())
        return digest_of(os.fsencode("\0".join(names)))

    def _append_entry(self, verb: str, path: str, entry: Entry) -> None:
        self._append(f"{verb} {entry.kind} {entry.digest} {entry.size} {entry.is_recent:d} {os.fsencode(path).hex()}")

    def _append(self, line: str) -> None:
        _write(os.open(self._journal, os.O_WRONLY | os.O_APPEND), f"{line}\n".encode())
        self.refresh()


class CodeSettings:
    """What a worker must know about its code version. The times are Unix seconds, for comparison with file times.

    Args:
        directory: The version's directory.
        previous: In the trial of an update, the name of the previous version's directory. Otherwise empty.
        job_began_s: When the job's first version began.
        began_s: When this version began.
        launched_s: When the agent launched this generation of workers.
        is_restart: Whether an earlier generation has completed the setup with this version.
        has_copies: Whether the version had any copies when the agent launched the workers.
    """

    def __init__(
        self,
        directory: str,
        *,
        previous: str,
        job_began_s: float,
        began_s: float,
        launched_s: float,
        is_restart: bool,
        has_copies: bool,
    ) -> None:
        self.directory = directory
        self.previous = previous
        self.job_began_s = job_began_s
        self.began_s = began_s
        self.launched_s = launched_s
        self.is_restart = is_restart
        self.has_copies = has_copies

    def encode(self) -> str:
        times = f"{self.job_began_s},{self.began_s},{self.launched_s}"
        return f"{times},{self.is_restart:d},{self.has_copies:d},{self.previous},{self.directory}"

    @classmethod
    def decode(cls, text: str) -> CodeSettings:
        job_began_s, began_s, launched_s, is_restart, has_copies, previous, directory = text.split(",", 6)
        return cls(
            directory,
            previous=previous,
            job_began_s=float(job_began_s),
            began_s=float(began_s),
            launched_s=float(launched_s),
            is_restart=is_restart == "1",
            has_copies=has_copies == "1",
        )


def digest_of(content: bytes) -> str:
    return blake2b(content, digest_size=16, usedforsecurity=False).hexdigest()


def absolute(path: str) -> str:
    """Return the path under which a file is kept. Symbolic links stay, because an edit may point them elsewhere."""
    head, parent, tail = path.rpartition("/../")
    if parent:  # the parent of a link is not the directory that contains the link
        path = f"{os.path.realpath(head + parent).rstrip('/')}/{tail}"
    return os.path.abspath(path)


def is_named_by(path: str, command: list[str]) -> bool:
    """Return whether a word of a command line, or the value of an ``--option=value``, names this file."""
    return f"/{path}".endswith(named_endings(command))


def named_endings(command: list[str]) -> tuple[str, ...]:
    """Return how the paths of the files that a command line names must end."""
    return tuple("/" + word.rpartition("=")[2].removeprefix("./") for word in command)


def is_in_config_folder(path: str) -> bool:
    """Return whether the name of one of a file's nearest directories says that it holds configuration."""
    folders = path.lower().split("/")[-4:-1]
    return any(folder.startswith("conf") or folder.endswith("configs") for folder in folders)


def is_named_config(path: str) -> bool:
    """Return whether the name of a file or of one of its nearest directories says that it is a configuration."""
    return "conf" in os.path.basename(path).lower() or is_in_config_folder(path)


def changed_at(path: str) -> float:
    """Return when a file on the disk was last written or renamed, or 0 if it does not exist."""
    try:
        return _stat(path).st_ctime
    except OSError:
        return 0.0


def _module_file(path: str) -> str:
    return path if path.endswith(".py") else f"{path}/__init__.py"


def read_disk(path: str) -> bytes | None:
    """Return a file's content up to one byte beyond ``MAX_FILE_BYTES``, or None if it is no readable regular file."""
    if path.endswith(LINK_SUFFIX):
        return os.fsencode(os.path.realpath(path))
    try:
        if not stat.S_ISREG(_stat(path).st_mode):
            return None
        with FileIO(path) as file:
            content = b""
            while chunk := file.read(MAX_FILE_BYTES + 1 - len(content)):
                content += chunk
            return content
    except OSError:
        return None


def write_private(path: str, content: bytes) -> None:
    """Atomically write a file that only this user can read."""
    temporary = f"{path}.{os.urandom(6).hex()}"
    _write(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), content)
    _replace(temporary, path)


def _write(descriptor: int, content: bytes) -> None:
    with FileIO(descriptor, "w") as file:
        while content:
            content = content[file.write(content) :]
