"""Bring the files of a journal to the paths that a repeated setup has chosen, such as a folder named after the time.

They arrive as if the setup had cleared that place (``put_back``). A file that the new path had before stays as it is. A
numbered binary file, such as a checkpoint, may become a hard link. Any other is copied, because the program may
overwrite it.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

from lmres.outputs import open_files
from lmres.outputs.journal import Entry, is_within
from lmres.outputs.put_back import Outcome, Restorer, Rules
from lmres.outputs.stash import walk
from lmres.system.atomic_files import OWN_PREFIX

CHUNK_BYTES = 1 << 24
_LOCK_NAME = re.compile(r"[/._-]lock$")


def pair_folders(earlier: Iterable[str], created: Iterable[str], used: Iterable[str]) -> dict[str, str]:
    """Return the folders that a repeated setup has created in place of those of the earlier one, by the earlier path.

    Args:
        earlier: The folders that the earlier setup has created, in that order.
        created: Those that this setup has created.
        used: Those that this setup has created, or would have if they had been missing.
    """
    earlier = list(earlier)
    unused = [folder for folder in earlier if not any(is_within(each, folder) for each in used)]
    pairs = {}
    for new in (folder for folder in created if folder not in earlier):
        old = next((folder for folder in unused if os.path.dirname(folder) == os.path.dirname(new)), None)
        if old is not None:
            unused.remove(old)
            pairs[old] = new
    return pairs


def fill(
    files: Mapping[str, Entry], old: str, new: str, rules: Rules, on_progress: Callable[[], None], *, may_link: bool
) -> Outcome:
    """Copy those of the files that lie at or below ``old`` to the same place below ``new``.

    Args:
        files: The entries of the journal, by path.
        old: The earlier file or folder.
        new: What takes its place.
        rules: What is known about the restart.
        on_progress: Called regularly.
        may_link: Whether a checkpoint may become a hard link.
    """
    restorer = Restorer(replace(rules, is_newer_elsewhere=lambda path: False))
    held = open_files.open_for_writing("self")
    for source, entry in _sources(files, old, rules):
        target = new + source[len(old) :]
        is_taken = os.path.lexists(target) and not (target in rules.written or target in held)
        if is_taken or _LOCK_NAME.search(target):
            continue
        draft = os.path.join(os.path.dirname(target), OWN_PREFIX + os.urandom(8).hex())
        try:
            os.makedirs(os.path.dirname(target), exist_ok=True)
            is_numbered = re.search(r"\d", source[len(old) :]) is not None and "tfevents" not in source
            _copy(source, draft, on_progress, may_link=may_link and is_numbered and not os.path.lexists(target))
            restorer.restore(draft, target, entry)
        except OSError as error:
            restorer.outcome.problems.append(f"cannot copy the earlier {source} to {target}: {error}")
        finally:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                os.rmdir(draft) if os.path.isdir(draft) and not os.path.islink(draft) else os.unlink(draft)
    for folder in {
        os.path.dirname(path) for path in restorer.outcome.restored if is_within(os.path.dirname(path), new)
    }:
        with contextlib.suppress(OSError):  # programs sort checkpoints by these times
            shutil.copystat(old + folder[len(new) :], folder)
    return restorer.outcome


def _sources(files: Mapping[str, Entry], old: str, rules: Rules) -> Iterator[tuple[str, Entry]]:
    for top, entry in files.items():
        is_cache = rules.has_new_settings and entry.is_read
        if is_within(top, old) and entry.origin != "setup" and not is_cache:
            yield from ((path, entry) for path in walk(top))


def _copy(source: str, target: str, on_progress: Callable[[], None], *, may_link: bool) -> None:
    on_progress()
    if os.path.islink(source):
        open_files.copy(source, target)
    elif os.path.isdir(source):
        os.mkdir(target)
    elif open_files.is_database(source):
        from lmres.outputs import databases

        os.close(os.open(target, os.O_CREAT, 0o666))
        databases.overwrite(source, target)
    elif os.path.isfile(source) and not (may_link and not open_files.is_text(source) and _try_link(source, target)):
        with open(source, "rb") as old, open(target, "wb") as new:
            while chunk := old.read(CHUNK_BYTES):
                new.write(chunk)
                on_progress()
        with contextlib.suppress(PermissionError):  # the file system has given the file another owner
            shutil.copystat(source, target)


def _try_link(source: str, target: str) -> bool:
    try:
        os.link(source, target)
    except OSError:
        return False
    return True
