"""Decide for each of a process's file accesses whether it gets the job's copy or the disk.

1. A source file is kept when it is first loaded. Every later process gets the copy.
2. The configuration files that the first setup reads are kept when that setup ends; see ``selection``.
3. A later setup gets the copies when it opens, examines or lists files. After the setup, only imports get them.
4. A file that the program writes, polls or reloads becomes *live*: it is read from the disk from then on.
5. A file that changed after the version began may be the job's output. It is kept only if it lies among the program's
   other files, and JSON only if it is named as configuration. It becomes live if it changes again under a starting
   worker.

After an error, the process warns and reads the disk.
"""

from __future__ import annotations

import os
import sys

from lmres.adapters.code.selection import ProgramPaths, is_data, is_state_or_credential, may_have_settings
from lmres.link import code
from lmres.link.code import CONFIG, LIVE, SOURCE, CodeSettings, KeptVersion, absolute, changed_at, read_disk
from lmres.system.log_output import write_log_line

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TypeVar

    T = TypeVar("T")

MAX_OTHER_INPUTS = 16
MAX_READ_SOURCES = 64
"""A setup that opens more Python files than this without importing them is scanning a package, and keeps none."""


class _SetupRead:
    """A configuration file that this process's setup has read."""

    def __init__(self, path: str) -> None:
        self.content = read_disk(path)
        self.changed_s = changed_at(path)
        self.call_sites: set[int] = set()


class CodeSession:
    """This process's use of a code version. Paths are absolute. The patches call the methods through ``attempt``.

    Attributes:
        is_active: False after an error.
        late_imports: The edited files that were imported from their copies after the setup.
        config_paths: The files in a configuration format that the setup has read, also some that are not kept.
        must_watch_writes: Whether the process uses a kept file that its training loop might rewrite.
    """

    def __init__(self, settings: CodeSettings, *, is_child: bool) -> None:
        self.settings = settings
        self.version = KeptVersion(settings.directory)
        self.version.refresh()
        self.paths = ProgramPaths()
        self.is_active = True
        self.must_watch_writes = False
        self.late_imports: set[str] = set()
        self.config_paths: set[str] = set()
        self._other_inputs = 0
        self._data_folders: set[str] = set()  # those whose JSON files are no configuration, judging by their location
        self._is_child = is_child
        self._has_ended_setup = False
        self._inherited = set(self.version.entries)
        self._reads: dict[str, _SetupRead] = {}
        self._read_counts = {SOURCE: 0, CONFIG: 0}
        self._aliases: dict[str, str] = {}  # the paths in ``_reads``, by their resolved paths
        self._loaded: set[tuple[str, str]] = set()
        self._warnings: set[str] = set()
        self._digest = (-1, "")

    def attempt(self, action: Callable[..., T], *args: object) -> T | None:
        """Call a function that uses the copies. Return None if they are unusable."""
        if not self.is_active:
            return None
        try:
            return action(*args)
        except (OSError, ValueError) as error:
            self.is_active = False
            warn_of_failure(error)
        try:
            self.version.mark_unpinned(code.ALL_FILES)
        except (OSError, ValueError):  # the agent finds the damaged directory itself
            return None
        return None

    def program_path(self, file: str) -> str | None:
        """Return a file's absolute path, or None if the file cannot belong to the program."""
        try:
            path = absolute(file)
        except (OSError, ValueError):  # the working directory was deleted, or the path is invalid
            return None
        if path in self.version.entries or ("\0" not in path and self.paths.contains(path)):
            return path
        return None

    @property
    def is_in_setup(self) -> bool:
        """Whether the setup is running. For a child of ``multiprocessing``, that is the import of the main module."""
        if not self._is_child:
            return not self._has_ended_setup
        process = sys.modules.get("multiprocessing.process")
        return process is not None and hasattr(process.current_process(), "_inheriting")

    def on_fork(self) -> None:
        self._is_child = True

    def digest(self) -> str:
        revision, digest = self._digest
        if revision != self.version.revision:
            digest = self.version.digest()
            self._digest = (self.version.revision, digest)
        return digest

    # -- source files --------------------------------------------------------------------------------------------------

    def load_source(self, name: str, path: str) -> bytes | None:
        """Return the source to execute as the module ``name``, or None to leave the file to the interpreter."""
        self.version.refresh()
        if (name, path) in self._loaded and not self.is_in_setup:
            self.follow_disk(path)
        self._loaded.add((name, path))
        self._data_folders.clear()  # a new source folder may make some of them a part of the program
        self._follow_if_regenerated(path)

        if path not in self.version.entries:
            content = read_disk(path)
            if content is not None:
                self._keep(path, SOURCE, content, changed_at(path))

        source = self.version.read(path)
        if source:
            is_plain_data = b"=" in source and not any(word in source for word in (b"def ", b"class ", b"import "))
            self.must_watch_writes |= (is_plain_data and self.is_in_setup) or self.version.entries[path].is_recent
            if not self.is_in_setup and source != read_disk(path):
                self.late_imports.add(path)
        return source

    def follow_disk(self, path: str) -> None:
        """Make a kept file live if it differs on the disk."""
        content = self.version.read(path)
        if content is not None and content != read_disk(path):
            self._mark_live(path)

    def is_new(self, path: str) -> bool:
        """Return whether a module that the version lacks appeared under an earlier generation of workers."""
        if path in self.version.entries or self.version.had_module(path):
            return False
        return self.settings.began_s < changed_at(path) < self.settings.launched_s

    def differing_copy(self, path: str) -> str | None:
        """Return the copy that stands in for a file now, unless the disk has the same content."""
        if not self._is_served(path) or not (self.is_in_setup or path in self.late_imports):
            return None
        self._follow_if_regenerated(path)
        if self.version.read(path) in (None, read_disk(path)):
            return None
        return self.version.copy_of(path)

    def _is_served(self, path: str) -> bool:
        entry = self.version.entries.get(path)
        return entry is not None and (entry.kind == SOURCE or path in self._inherited)

    # -- configuration files -------------------------------------------------------------------------------------------

    def on_read(self, path: str) -> str | None:
        """Record that the program opens a file for reading. Return the copy to open instead, if any."""
        read = self._reads.get(path)
        if self.version.is_live(path):
            return None
        if not self.is_in_setup:
            if read is not None and _call_site() in read.call_sites:  # the first iteration was taken for setup
                self._mark_live(path)
            return None

        entry = self.version.entries.get(path)
        is_state = is_state_or_credential(path)
        if not is_state and (entry is None or entry.kind != SOURCE):
            self._record_read(path)
        self._record_input(path, is_state=is_state)
        if is_state:
            return None
        if not self._is_served(path):
            return None

        self.version.refresh()
        self._follow_if_regenerated(path)
        return self._existing_copy(path)

    def is_bulk_data(self, file: str) -> bool:
        """Return quickly whether a file is one of many samples in JSON, for which ``on_read`` would do nothing."""
        if self._other_inputs < MAX_OTHER_INPUTS or not file.endswith(".json"):
            return False
        try:
            path = file if file[0] == "/" else f"{os.getcwd()}/{file.removeprefix('./')}"
        except OSError:  # the working directory was deleted
            return False
        if path.rpartition("/")[0] not in self._data_folders:
            return False
        return not (path in self._reads or path in self.version.entries or self.paths.is_argument(path))

    def _record_input(self, path: str, *, is_state: bool) -> None:
        """Add a file to ``config_paths``. A file that is not kept may be one of very many, so few of those count."""
        if path in self.config_paths:
            return
        if path in self._reads or path in self.version.entries:
            self.config_paths.add(path)
        elif self.paths.is_argument(path):
            self.config_paths.add(path)
            if is_state or may_have_settings(path):
                self.version.mark_unpinned(path)
        elif not is_state and self._other_inputs < MAX_OTHER_INPUTS:
            self._other_inputs += 1
            self.config_paths.add(path)

    def _existing_copy(self, path: str) -> str | None:
        copy = self.version.copy_of(path)
        if copy is not None:
            os.stat(copy)  # a lost copy must not raise in the program
        return copy

    def _record_read(self, path: str) -> None:
        read = self._reads.get(path)
        if read is None:
            is_kept = path in self.version.entries
            kind = _kind_of(path)
            if not is_kept and not self._may_keep(path, kind):
                return
            read = _SetupRead(path)
            if not is_kept and (read.content is None or is_data(path, read.content)):
                return
            self._reads[path] = read
            self._read_counts[kind] += 1
            self.must_watch_writes |= kind == SOURCE
            self._aliases[os.path.realpath(path)] = path

        call_site = _call_site()
        if call_site in read.call_sites and read.content != read_disk(path):  # the setup has waited for this change
            self._mark_live(path)
        read.call_sites.add(call_site)

    def _may_keep(self, path: str, kind: str) -> bool:
        """Return whether a file that the setup opens is worth recording."""
        if self.paths.is_argument(path):
            return True
        if kind == SOURCE:
            return self._read_counts[SOURCE] <= MAX_READ_SOURCES and not _is_copying_tree()
        if _is_copying_tree():
            return False
        if not self.paths.is_configuration(path, self.version.source_folders()):
            if path.endswith(".json"):
                self._data_folders.add(path.rpartition("/")[0])
            elif os.path.exists(path):
                self.version.mark_unpinned(path)
            return False
        if self._read_counts[CONFIG] >= code.MAX_FILES[CONFIG]:
            self._warn_of_limit(path, f"a job keeps at most {code.MAX_FILES[CONFIG]} {CONFIG} files")
            return False
        return True

    def on_write(self, path: str) -> None:
        """Record that the program is about to write, replace or remove a file."""
        if self.version.is_live(path) or is_state_or_credential(path):
            return
        path = self._aliases.get(os.path.realpath(path), path)
        is_known = path in self._reads or path in self.version.entries
        # Another rank may read the file. A new file of the loop needs no entry, because its time gives it away.
        may_be_kept = self.is_in_setup or path.endswith(".py") or os.path.exists(path)
        if is_known or (may_be_kept and self.version.has_room(LIVE)):
            self._mark_live(path)

    def end_setup(self) -> None:
        """Keep the configuration files that the setup has read."""
        if self._has_ended_setup or self._is_child:
            return
        self.version.refresh()
        is_scan = self._read_counts[SOURCE] > MAX_READ_SOURCES
        for path in sorted(self._reads, key=self.paths.is_argument, reverse=True):
            read = self._reads[path]
            is_wanted = not (is_scan and _kind_of(path) == SOURCE) or self.paths.is_argument(path)
            is_first = path not in self.version.entries and not self.settings.is_restart
            if read.content is not None and is_wanted and is_first:
                self._keep(path, _kind_of(path), read.content, read.changed_s)
            read.content = None
        self.version.record_folders(self.settings.began_s)
        self._has_ended_setup = True
        self.must_watch_writes |= any(entry.kind == CONFIG for entry in self.version.kept().values())
        self.version.mark_setup_completed()

    # -- both ----------------------------------------------------------------------------------------------------------

    def _keep(self, path: str, kind: str, content: bytes, changed_s: float) -> None:
        """Add a file to the version, unless the job may have written it.

        Args:
            path: The file's path.
            kind: ``SOURCE`` or ``CONFIG``.
            content: The bytes that this process uses.
            changed_s: When the file last changed before it was read.
        """
        is_recent = changed_s > self.settings.began_s
        is_named = code.is_named_config(path) or self.paths.is_argument(path)
        if path.endswith(".json") and changed_s > self.settings.job_began_s and not is_named:
            return
        if is_recent and not self._may_be_edit(path, kind, content):
            self.version.mark_unpinned(path)
            return
        try:
            self.version.add(path, kind, content, is_recent=is_recent)
        except code.LimitExceeded as error:
            self._warn_of_limit(path, str(error))

    def _may_be_edit(self, path: str, kind: str, content: bytes) -> bool:
        """Return whether a file that changed after the version began is more likely a finished edit than an output."""
        if self.settings.is_restart and self.is_in_setup:
            return False
        if kind == CONFIG:
            return True
        folders = tuple(f"{folder}/" for folder in self.version.source_folders())
        if folders and not path.startswith(folders):
            return False
        try:
            compile(content, path, "exec", dont_inherit=True)
        except (SyntaxError, ValueError):  # keeping a half-written file would make every restart fail
            return False
        return True

    def _follow_if_regenerated(self, path: str) -> None:
        entry = self.version.entries.get(path)
        if entry is not None and entry.is_recent and changed_at(path) > self.settings.launched_s:
            self.follow_disk(path)

    def _mark_live(self, path: str) -> None:
        self.version.mark_live(path)
        getattr(sys.modules.get("linecache"), "cache", {}).pop(path, None)

    def _warn_of_limit(self, path: str, limit: str) -> None:
        self.version.mark_unpinned(path)
        if limit not in self._warnings and not self._is_child:
            self._warnings.add(limit)
            write_log_line(
                f"lmres: no copy of {path!r} is kept, because {limit}. A recovery reads the files beyond this limit "
                "from the disk, so do not edit them while the job runs"
            )


def _kind_of(path: str) -> str:
    return SOURCE if path.endswith(".py") else CONFIG


def _is_copying_tree() -> bool:
    """Return whether ``shutil.copytree`` is running. A backup of the project does not use the files that it reads."""
    frame = sys._getframe().f_back
    while frame is not None and frame.f_code.co_name != "copytree":
        frame = frame.f_back
    return frame is not None


def _call_site() -> int:
    """Return a hash of the current stack. Only a loop reaches the same stack twice."""
    lines = []
    frame = sys._getframe().f_back
    while frame is not None:
        if not str(frame.f_globals.get("__name__")).startswith("lmres."):
            lines.append((frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    return hash(tuple(lines))


def warn_of_failure(error: Exception) -> None:
    write_log_line(
        f"lmres: failed to use the job's copies of the program's files: {error}. This process reads the disk, so "
        "edits there can take effect"
    )


_session: CodeSession | None = None


def start(settings: CodeSettings, *, is_child: bool) -> CodeSession:
    global _session
    _session = CodeSession(settings, is_child=is_child)
    os.register_at_fork(after_in_child=_session.on_fork)
    return _session


def current() -> CodeSession | None:
    """Return this process's session, or None if the process reads the disk."""
    if _session is not None and _session.is_active:
        return _session
    return None


def end_setup() -> None:
    """Report that the training loop begins. Later calls do nothing."""
    if _session is not None:
        _session.attempt(_session.end_setup)


def pinned_path(file: str) -> str:
    """Return where the running version of a file can be read: the location of its copy, or else ``file`` itself."""
    session = current()
    if session is None:
        return file
    copy = session.version.copy_of(session.program_path(file) or "")
    if copy is None or not os.path.exists(copy):
        return file
    return copy


def version_digest() -> str:
    """Return a digest of the files that this node has kept so far, or "" if the process reads the disk."""
    session = current()
    if session is None:
        return ""
    return session.digest()


def edited_files() -> list[tuple[str, bytes, bytes]]:
    """In the trial of an update, return each changed file's path, old content and new content (empty if absent)."""
    session = current()
    if session is None or not session.settings.previous:
        return []
    previous = KeptVersion(f"{os.path.dirname(session.settings.directory)}/{session.settings.previous}")
    return session.attempt(_compare, previous, session.version) or []


def _compare(old: KeptVersion, new: KeptVersion) -> list[tuple[str, bytes, bytes]]:
    old.refresh()
    edits = []
    for path in sorted(old.kept().keys() | new.kept().keys()):
        before = old.read(path) or b""
        after = new.read(path) or b""
        if before != after and not new.is_live(path):
            edits.append((path, before, after))
    return edits
