"""Empty a stash at the end of a repeated setup.

A file returns to a name that is free. If the setup has written that name again, the loop's version replaces the
setup's, in place if the new file is open. A writer that cannot continue after the earlier contents keeps its new file,
and they are kept beside it as ``NAME.before-restart-N``. For a log of another process, see ``split_logs``.

These stay deleted:

- under other settings, what the loop has read back, which is a cache, and what it is not known to have written;
- after a job that has stopped itself, a flag: a tiny file that is all that the setup has deleted.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field

from lmres.outputs import open_files, split_logs
from lmres.outputs.guard import FindEntry
from lmres.outputs.journal import DATABASE_SIDECARS, Entry, database_of, is_within
from lmres.outputs.stash import Stash

MAX_FLAG_BYTES = 64
MAX_SHOWN_PROBLEMS = 8


@dataclass(frozen=True, kw_only=True)
class Rules:
    """What is known about the restart.

    Attributes:
        is_undecided: Whether only the next setup can tell if the settings are new. A cache then stays in the stash.
        has_stopped_itself: Whether a file may have made the earlier job leave its loop.
        written: The paths that this process's setup has written.
        renamed_folders: Where it has moved folders. What would stay deleted from one goes there instead.
        is_newer_elsewhere: Returns whether another rank may have put an older version of a path back already.
        has_remote_writers: Whether a rank on another host may have one of the new files open.
        starts_anew: Returns whether the writer that has opened a path cannot continue after the contents of the second
            path. By default, that applies to a binary file with a new size.
    """

    has_new_settings: bool = False
    is_undecided: bool = False
    has_stopped_itself: bool = False
    written: Collection[str] = ()
    renamed_folders: Mapping[str, str] = field(default_factory=dict)
    is_newer_elsewhere: Callable[[str], bool] = lambda path: False
    has_remote_writers: bool = False
    starts_anew: Callable[[str, str], bool] = lambda path, old: (
        not open_files.is_text(old) and os.path.getsize(old) != os.path.getsize(path)
    )


@dataclass(slots=True)
class Outcome:
    """What was done.

    Attributes:
        restored: The files and links that were put back.
        kept_beside: For each file that begins anew, the path of its earlier contents.
        problems: A sentence for each file that could not be put back. The stash then stays.
        has_dropped_cache: Whether what may be a cache stays deleted.
    """

    restored: list[str] = field(default_factory=list)
    kept_beside: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    has_dropped_cache: bool = False

    def describe(self) -> Iterator[str]:
        """Yield the lines for the log."""
        if self.restored:
            yield (
                f"put back the earlier outputs that the repeated setup has deleted or overwritten"
                f" ({len(self.restored)}), such as {self.restored[0]}"
            )
        for path, beside in self.kept_beside.items():
            yield f"the program has begun {path} anew after the restart; the earlier contents are in {beside}"
        yield from self.problems[:MAX_SHOWN_PROBLEMS]
        if len(self.problems) > MAX_SHOWN_PROBLEMS:
            yield f"{len(self.problems) - MAX_SHOWN_PROBLEMS} more outputs could not be put back"


def put_back(stash: Stash, find_entry: FindEntry, rules: Rules, on_progress: Callable[[], None]) -> Outcome:
    """Put the moved files back, and remove the stash unless one of them has to stay in it.

    Args:
        stash: Has the files.
        find_entry: Returns the entry of a path in the journal of any rank.
        rules: What is known about the restart.
        on_progress: Called for each file.
    """
    restorer = Restorer(rules)
    contents = list(stash.contents("moved"))
    is_flag = rules.has_stopped_itself and len(contents) == 1 and _is_flag(*contents[0])
    for kept, path in () if is_flag else contents:
        on_progress()
        entry = find_entry(path) or Entry("setup")
        is_sidecar = database_of(kept) != kept and (database_of(kept), database_of(path)) in contents
        target = path
        may_be_cache = entry.is_read or (entry.origin != "setup" and not entry.is_observed)
        if rules.is_undecided and may_be_cache:
            restorer.outcome.problems.append(f"{path} may be a stale cache, and stays in {kept} until the next start")
            continue
        if rules.has_new_settings and (may_be_cache or not entry.is_observed):
            restorer.outcome.has_dropped_cache |= may_be_cache
            moves = rules.renamed_folders.items()
            target = next((new + path[len(old) :] for old, new in moves if is_within(path, old)), "")
        try:
            if target and not is_sidecar:
                restorer.restore(kept, target, entry)
        except OSError as error:
            restorer.outcome.problems.append(f"cannot put back the earlier {path}: {error}. It is now {kept}")
    if not restorer.outcome.problems:
        stash.clear()
    return restorer.outcome


def _is_flag(kept: str, path: str) -> bool:
    return os.path.isfile(kept) and os.path.getsize(kept) < MAX_FLAG_BYTES and not os.path.lexists(path)


class Restorer:
    """Gives paths the contents of kept files, which it may consume."""

    def __init__(self, rules: Rules) -> None:
        self.outcome = Outcome()
        self._rules = rules
        self._open_in = functools.cache(open_files.open_for_writing)

    def restore(self, kept: str, path: str, entry: Entry) -> None:
        if os.path.isdir(kept) and not os.path.islink(kept):
            os.makedirs(path, exist_ok=True)
            return
        if not os.path.lexists(path):
            os.makedirs(os.path.dirname(path), exist_ok=True)
            _move(kept, path)
        elif entry.origin == "setup" or self._is_restored(kept, path):
            return
        elif os.path.islink(kept) or os.path.islink(path):
            os.replace(kept, path)
        elif open_files.is_database(kept):
            from lmres.outputs import databases

            databases.overwrite(kept, path)
        elif not self._replace_file(kept, path, entry):
            return
        self.outcome.restored.append(path)

    def _is_restored(self, kept: str, path: str) -> bool:
        """Return whether another rank has put the loop's file back. The kept one is a link to it, or from a setup."""
        present = os.lstat(path)
        own = os.lstat(kept)
        is_older = self._rules.is_newer_elsewhere(path) and present.st_mtime_ns < own.st_mtime_ns
        return is_older or os.path.samestat(present, own)

    def _replace_file(self, kept: str, path: str, entry: Entry) -> bool:
        """Give a path that exists its earlier contents, and return False if they are kept beside it instead."""
        rules = self._rules
        descriptors = self._open_in("self").get(path, [])
        is_open_nearby = not descriptors and path in self._open_in("[0-9]*")
        may_be_open = is_open_nearby or (rules.has_remote_writers and path not in rules.written)
        if is_open_nearby and entry.origin == "console":
            self.outcome.kept_beside[path] = split_logs.keep_lines(kept, path)
        elif not (descriptors or may_be_open):
            os.replace(kept, path)
        elif rules.starts_anew(path, kept):
            beside = next(name for name in backup_names(path) if not os.path.lexists(name))
            os.rename(kept, beside)
            self.outcome.kept_beside[path] = beside
        else:
            status = os.stat(kept)
            with open_files.at_end_after(descriptors):
                open_files.overwrite(kept, path, keeps_contents=not {1, 2}.isdisjoint(descriptors))
            with contextlib.suppress(PermissionError):  # the file system has given the file another owner
                os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
        return path not in self.outcome.kept_beside


def _move(kept: str, path: str) -> None:
    """Move a file, and the logs that belong to it if it is a database."""
    for suffix in DATABASE_SIDECARS:
        if os.path.lexists(kept + suffix):
            os.replace(kept + suffix, path + suffix)
    os.rename(kept, path)


def backup_names(path: str) -> Iterator[str]:
    """Yield the names under which earlier versions of a file are kept beside it."""
    return (f"{path}.before-restart-{number}" for number in itertools.count(1))
