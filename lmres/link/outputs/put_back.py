"""Put back the stashed outputs that a repeated setup has deleted, replaced or truncated.

A change may also come from the user, from another job, or from a replica that is still training. These rules leave
such changes alone:

1. A *missing* path comes back if it is the program's own (see ``record``), or if its folder was cleared.
2. A *changed* file comes back only if an earlier setup has written it too. A text file that only the setup writes, such
   as a lock or a dump of the configuration, keeps its new contents.
3. A file to which something was only appended has not changed, and neither has a database that has lost no rows.
4. One of the program's own folders that was *moved* aside counts as deleted, and its files leave the new place.

A file that the new process has open gets its earlier contents in place. If its writer cannot continue after them, they
are kept beside it as ``NAME.before-restart-N``. For a log of another process, see ``split_logs``.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import stat
import uuid
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from lmres.link.outputs import open_files, search, split_logs
from lmres.link.outputs.record import OutputRecord, parents_of
from lmres.link.outputs.stash import DATABASE_LOGS, MAX_COPY_BYTES, Entry, Stash, has_database_signature
from lmres.system.atomic_files import OWN_PREFIX

MAX_FLAG_BYTES = 64
RESCUE_DIR = "lmres-outputs"
"""The folder beside the stash that gets the files which could not be put back."""
_CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, kw_only=True)
class Rules:
    """What is known about the restart.

    Attributes:
        has_live_writers: Whether other replicas have kept training, so that no path counts as the program's own.
        deleted: The paths that the setup is known to have deleted.
        is_new_job: Whether a small file that alone is missing may be a flag of the earlier job, and stays deleted.
        snapshot_s: The Unix time of the snapshot. A file that the loop has trained beside is no such flag.
        is_same_setup: Whether the setup is meant to compute what the earlier one did.
        has_stopped_itself: Whether an empty file may have made the earlier job leave its loop, and stays deleted.
        starts_anew: Returns whether the writer that has opened a path cannot continue after the contents of the second
            path. By default, that applies to a binary file with a new size.
    """

    has_live_writers: bool = False
    deleted: Collection[str] = ()
    is_new_job: bool = False
    snapshot_s: float = 0.0
    is_same_setup: bool = False
    has_stopped_itself: bool = False
    starts_anew: Callable[[str, str], bool] = lambda path, old: (
        not open_files.is_text(old) and os.path.getsize(old) != os.path.getsize(path)
    )


@dataclass(slots=True)
class Outcome:
    """What was done.

    Attributes:
        restored: The files and links that were put back.
        kept_beside: For each file that begins anew, the path of its earlier contents.
        problems: A sentence for each file that could not be put back.
    """

    restored: list[str] = field(default_factory=list)
    kept_beside: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def describe(self) -> Iterator[str]:
        """Yield the lines for the log."""
        if self.restored:
            yield (
                f"put back the earlier outputs that were deleted or overwritten during the restart"
                f" ({len(self.restored)}), such as {self.restored[0]}"
            )
        for path, beside in self.kept_beside.items():
            yield f"the program has begun {path} anew after the restart; the earlier contents are in {beside}"
        yield from self.problems[:8]
        if len(self.problems) > 8:
            yield f"{len(self.problems) - 8} more outputs could not be put back"


class Restorer:
    """Puts back the files of one stash. Hold the stash's lock while it changes anything.

    Args:
        stash: Has the earlier files.
        record: Says which paths are the program's own, and which files its setup writes.
        rules: What is known about the restart.
        outcome: Collects what was done.
        on_progress: Called regularly.
    """

    def __init__(
        self,
        stash: Stash,
        record: OutputRecord,
        rules: Rules,
        outcome: Outcome,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self.stash = stash
        self._record = record
        self._rules = rules
        self._outcome = outcome
        self._on_progress = on_progress

    def has_missing_files(self) -> bool:
        return not all(map(os.path.lexists, self.stash.entries))

    def restore_open_files(self, attempt: str) -> None:
        """Restore the files that this process has open. Only it can move its descriptors."""
        entries = self.stash.entries
        for path, descriptors in open_files.open_for_writing("self").items():
            entry = entries.get(path)
            if entry is None or not stat.S_ISREG(entry.mode):
                continue
            with self._reporting(entry):
                if self.stash.is_marked(f"{attempt}-{entry.number}"):  # another rank has restored it
                    if not entry.is_database and open_files.is_text(path):
                        with open_files.at_end_after(descriptors):
                            pass
                elif not entry.is_from_setup(self._record) and self._was_overwritten(entry, os.lstat(path)):
                    self.stash.mark(f"{attempt}-{entry.number}")
                    self._restore_open_file(entry, descriptors)

    def restore_all(self, attempt: str) -> None:
        """Restore all paths except those that ``restore_open_files`` has handled in this attempt."""
        entries = self.stash.entries
        missing, changed = self._compare(entries)
        if not missing and not changed:
            return
        if not self._rules.has_live_writers and self._empty_moved_folders(entries):
            missing, changed = self._compare(entries)
        is_cleared = self._cleared_test(entries, missing, changed)
        rules = self._rules

        def is_ours(entry: Entry) -> bool:
            folder = entry.path if stat.S_ISDIR(entry.mode) else entry.path.rpartition("/")[0]
            # The agent of a standby has made its entries without knowing which folders the program names.
            is_own = entry.is_own or entry.path in self._record.setup_files or self._record.is_own(entry.path)
            return (is_own and not rules.has_live_writers) or entry.path in rules.deleted or is_cleared(folder)

        replaced_in = {entry.path.rpartition("/")[0] for entry, _ in changed}
        wanted = self._without_flags(list(filter(is_ours, missing)), set(filter(is_cleared, replaced_in)))
        for index, entry in enumerate(wanted):
            try:
                self._recreate(entry)
            except OSError as error:
                self._report(entry, error)
            if index % 256 == 0:
                self._on_progress()

        others = functools.cache(open_files.open_for_writing)
        for entry, status in changed:
            is_from_setup = entry.path in self._record.setup_files or entry.path in rules.deleted
            if not (is_from_setup and is_ours(entry)) or self.stash.is_marked(f"{attempt}-{entry.number}"):
                continue
            with self._reporting(entry):
                if entry.is_from_setup(self._record) and (not self._is_result(entry) or entry.path in others()):
                    continue
                if self._was_overwritten(entry, status):
                    self._replace(entry, is_open=entry.path in others())

        for entry in wanted:  # programs sort checkpoints by these times
            if stat.S_ISDIR(entry.mode):
                with contextlib.suppress(OSError):  # its failure has been reported
                    _set_attributes(entry, entry.path)

    # -- what has happened ---------------------------------------------------------------------------------------------

    def _compare(self, entries: dict[str, Entry]) -> tuple[list[Entry], list[tuple[Entry, os.stat_result]]]:
        """Return the entries that are missing, and the files and links that may have changed."""
        missing = []
        changed = []
        for entry in entries.values():
            try:
                status = os.lstat(entry.path)
            except (FileNotFoundError, NotADirectoryError):
                missing.append(entry)
                continue
            if entry.is_database or not (stat.S_ISDIR(entry.mode) or _is_untouched(entry, status)):
                changed.append((entry, status))
            if entry.number % 256 == 0:
                self._on_progress()
        return missing, changed

    def _cleared_test(
        self, entries: dict[str, Entry], missing: list[Entry], changed: list[tuple[Entry, os.stat_result]]
    ) -> Callable[[str], bool]:
        """Return a test for whether a folder lies in a tree that has lost all its files, which no rotation does.

        That tree is a named folder, or begins directly in one.
        """
        gone = {entry.path for entry in missing}
        replaced = {entry.path for entry, status in changed if status.st_ino != entry.inode or stat.S_ISLNK(entry.mode)}
        files = (path for path, entry in entries.items() if not stat.S_ISDIR(entry.mode))
        surviving = {path.rpartition("/")[0] for path in files if path not in gone and path not in replaced}
        surviving.update(parent for folder in list(surviving) for parent in parents_of(folder))
        emptied = {path.rpartition("/")[0] for path in gone}
        emptied.update(parent for folder in list(emptied) for parent in parents_of(folder))
        emptied = (emptied | gone) - surviving

        @functools.cache
        def is_cleared(folder: str) -> bool:
            named = self._record.named_folder(folder)
            first_level, _, _ = folder[len(named) + 1 :].partition("/")
            tree = f"{named}/{first_level}"
            is_rotated = self._rules.has_live_writers and tree in gone  # a setup would have created it again
            return named in emptied or (tree in emptied and not is_rotated)

        return is_cleared

    def _without_flags(self, missing: list[Entry], refilled: Collection[str]) -> list[Entry]:
        """Leave out the files that only signal something, if the setup is right to delete them.

        Args:
            missing: The program's own paths that are gone.
            refilled: The folders that the setup has cleared and filled again. It has singled out no file there.
        """
        rules = self._rules

        def is_flag(entry: Entry) -> bool:
            if not stat.S_ISREG(entry.mode):
                return False
            folder, _, _ = entry.path.rpartition("/")
            is_singled_out = len(missing) == 1 and not (entry.size and folder in refilled)
            if rules.is_new_job and is_singled_out and entry.size < MAX_FLAG_BYTES:
                return rules.has_stopped_itself or entry.modified_ns > rules.snapshot_s * 1e9
            is_in_missing_folder = folder in folders
            is_outdated = rules.has_stopped_itself or entry.is_from_setup(self._record)
            return not entry.size and not is_in_missing_folder and is_outdated

        folders = {entry.path for entry in missing if stat.S_ISDIR(entry.mode)}
        return [entry for entry in missing if not is_flag(entry)]

    def _is_result(self, entry: Entry) -> bool:
        """Return whether a file that only the setup writes must stay the first one, like the initial weights."""
        is_kept = entry.is_copied or (entry.is_linked and _is_untouched(entry, os.lstat(self.stash.link_of(entry))))
        return self._rules.is_same_setup and is_kept and not open_files.is_text(self.stash.contents_of(entry))

    def _was_overwritten(self, entry: Entry, status: os.stat_result) -> bool:
        """Return whether earlier contents are gone from a path that exists."""
        if not entry.size:
            return False
        if stat.S_ISLNK(entry.mode):
            return not stat.S_ISLNK(status.st_mode) or os.readlink(entry.path) != entry.target
        if not (entry.is_linked or entry.is_copied):
            return status.st_size < entry.size
        if status.st_ino != entry.inode and entry.is_linked:
            return True
        if not entry.is_copied:
            return status.st_size < entry.size
        if entry.is_database:
            from lmres.link.outputs import databases

            return databases.has_lost_rows(self.stash.contents_of(entry), entry.path)
        return not _is_untouched(entry, status) and not _begins_with(entry.path, self.stash.contents_of(entry))

    # -- putting back --------------------------------------------------------------------------------------------------

    def _empty_moved_folders(self, entries: dict[str, Entry]) -> bool:
        """Remove the stashed files from where the setup has moved their folders. Return whether it has moved any."""
        folders = [entry for entry in entries.values() if stat.S_ISDIR(entry.mode)]
        named = self._record.named
        ours = (entry for entry in folders if entry.is_own or os.path.dirname(entry.path) in self._record.working_dirs)
        displaced = [entry for entry in ours if not _has_same_inode(entry, entry.path)]
        if not displaced:
            return False
        near = {os.path.dirname(entry.path) for entry in displaced} | named
        near.update(entry.path for entry in folders if entry.modified_ns < self._record.began_s * 1e9)  # a backup
        new_paths = search.find_moved(near, {(entry.inode, entry.modified_ns) for entry in displaced})
        moves = {entry.path: new_paths[entry.inode] for entry in displaced if entry.inode in new_paths}

        for entry in sorted(entries.values(), key=lambda entry: entry.path, reverse=True) if moves else ():
            folder = next((each for each in (entry.path, *parents_of(entry.path)) if each in moves), None)
            if folder is None or not _has_same_inode(entry, path := moves[folder] + entry.path[len(folder) :]):
                continue
            with contextlib.suppress(OSError):  # the folder also has files that the stash lacks, and they stay in it
                if stat.S_ISDIR(entry.mode):
                    os.rmdir(path)
                elif entry.is_linked or entry.is_copied or stat.S_ISLNK(entry.mode):
                    os.unlink(path)
                    for suffix in search.DATABASE_SIDECARS if entry.is_database else ():
                        Path(path + suffix).unlink(missing_ok=True)
        for parent in filter(None, (entries.get(os.path.dirname(path)) for path in moves.values())):
            with contextlib.suppress(OSError):  # it belongs to another user
                _set_attributes(parent, parent.path)  # its time shows the next restart that it is a backup
        return bool(moves)

    def _earlier(self, entry: Entry) -> str:
        """Return the file in the stash that has the earlier contents. Raises OSError if there is none."""
        link = self.stash.link_of(entry)
        if entry.is_linked and not (entry.is_database and entry.is_copied):
            status = os.lstat(link)
            has_grown = status.st_size >= entry.size and (not entry.is_copied or self._rules.has_live_writers)
            if has_grown or _is_untouched(entry, status):
                return link
        if entry.is_copied:
            return self.stash.contents_of(entry)
        if entry.is_linked:
            raise OSError(
                f"it was truncated in place, and only files of up to {MAX_COPY_BYTES >> 20} MiB that the first setup"
                " wrote are copied"
            )
        raise OSError("its file system has no hard links, and it was too large to be copied")

    def _recreate(self, entry: Entry) -> None:
        if stat.S_ISDIR(entry.mode):
            os.makedirs(entry.path, exist_ok=True)
            return
        try:
            self._create_at(entry, entry.path)
        except FileNotFoundError:  # its folder is older than the run
            os.makedirs(os.path.dirname(entry.path), exist_ok=True)
            self._create_at(entry, entry.path)
        except FileExistsError:  # another stash has it too
            return
        self._outcome.restored.append(entry.path)

    def _create_at(self, entry: Entry, path: str) -> None:
        """Create the earlier file or link at a path that is free."""
        if stat.S_ISLNK(entry.mode):
            os.symlink(entry.target, path)
            _set_attributes(entry, path)
            return

        source = self._earlier(entry)
        if entry.is_database:
            for suffix in search.DATABASE_SIDECARS:
                Path(path + suffix).unlink(missing_ok=True)
            for suffix in DATABASE_LOGS:
                if os.path.exists(source + suffix):
                    shutil.copyfile(source + suffix, path + suffix)
        if source == self.stash.link_of(entry):
            os.link(source, path)
        else:  # the copy must stay as it is for a further attempt
            with open(source, "rb") as old, open(path, "xb") as new:
                shutil.copyfileobj(old, new, _CHUNK_BYTES)
            _set_attributes(entry, path)

    def _replace(self, entry: Entry, *, is_open: bool) -> None:
        """Restore a path that exists, and that this process does not have open."""
        if entry.is_database and (is_open or entry.is_copied):
            _overwrite_database(self._earlier(entry), entry.path)
        elif is_open and open_files.is_text(self._earlier(entry)):
            self._outcome.kept_beside[entry.path] = split_logs.keep_lines(self._earlier(entry), entry.path)
            return
        elif is_open:
            self._keep_beside(entry)
            return
        else:
            draft = os.path.join(os.path.dirname(entry.path), OWN_PREFIX + uuid.uuid4().hex)
            try:
                self._create_at(entry, draft)
                for suffix in search.DATABASE_SIDECARS if entry.is_database else ():
                    Path(entry.path + suffix).unlink(missing_ok=True)
                    with contextlib.suppress(FileNotFoundError):
                        os.rename(draft + suffix, entry.path + suffix)
                os.replace(draft, entry.path)
            finally:
                Path(draft).unlink(missing_ok=True)
        self._outcome.restored.append(entry.path)

    def _restore_open_file(self, entry: Entry, descriptors: list[int]) -> None:
        source = self._earlier(entry)
        if entry.is_database or has_database_signature(source):
            _overwrite_database(source, entry.path)
        elif self._rules.starts_anew(entry.path, source):
            self._keep_beside(entry)
            return
        else:
            is_console = not {1, 2}.isdisjoint(descriptors)
            with open_files.at_end_after(descriptors):
                open_files.overwrite(source, entry.path, keeps_contents=is_console)
            _set_attributes(entry, entry.path)
        self._outcome.restored.append(entry.path)

    def _keep_beside(self, entry: Entry) -> None:
        for beside in backup_names(entry.path):
            if not os.path.lexists(beside):
                self._create_at(entry, beside)
                self._outcome.kept_beside[entry.path] = beside
                return
            if os.lstat(beside).st_ino == entry.inode:  # the worker has moved it there
                return

    @contextlib.contextmanager
    def _reporting(self, entry: Entry) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._report(entry, error)

    def _report(self, entry: Entry, error: OSError) -> None:
        """Turn a failure into a line for the log, and move the earlier file to where it outlasts the stash."""
        problem = f"cannot put back the earlier {entry.path}: {error}"
        rescued = self.stash.folder.parent / RESCUE_DIR / entry.path.lstrip("/")
        with contextlib.suppress(OSError):  # the line then names no place
            if stat.S_ISREG(entry.mode) and self._earlier(entry):
                rescued.parent.mkdir(parents=True, exist_ok=True)
                self._create_at(entry, str(rescued))
                problem += f". It is now {rescued}"
        self._outcome.problems.append(problem)


def backup_names(path: str) -> Iterator[str]:
    """Yield the names under which earlier versions of a file are kept beside it."""
    return (f"{path}.before-restart-{number}" for number in itertools.count(1))


def _overwrite_database(source: str, path: str) -> None:
    from lmres.link.outputs import databases

    databases.overwrite(source, path)


def _is_untouched(entry: Entry, status: os.stat_result) -> bool:
    return (status.st_ino, status.st_size, status.st_mtime_ns) == (entry.inode, entry.size, entry.modified_ns)


def _has_same_inode(entry: Entry, path: str) -> bool:
    with contextlib.suppress(OSError):
        return os.lstat(path).st_ino == entry.inode
    return False


def _set_attributes(entry: Entry, path: str) -> None:
    if not stat.S_ISLNK(entry.mode):
        os.chmod(path, stat.S_IMODE(entry.mode))
    os.utime(path, ns=(entry.modified_ns, entry.modified_ns), follow_symlinks=False)


def _begins_with(path: str, prefix_path: str) -> bool:
    with open(path, "rb") as file, open(prefix_path, "rb") as prefix:
        while chunk := prefix.read(_CHUNK_BYTES):
            if file.read(len(chunk)) != chunk:
                return False
    return True
