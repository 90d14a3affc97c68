"""Complete the output of a program that writes to another place after a restart.

Many programs name their folder by the time or by the next free number, and a new job may get another ``--out``. What
the loop has written before the restart is then copied to the new place.

1. The folders that the program creates are captured with the state, by the source lines and the step that create them.
   If the same lines now create another folder, it replaces the old one. It is filled at the start of fast-forward, or
   when it is created later, so that the loop finds its files.
2. At the restore, texts in the program's variables that differ give more such pairs. Each file that the loop has
   written during fast-forward gets its old content, and each log gets its earlier lines.
3. Only files that have changed since the loop first began are copied. So inputs are not.
4. A file of a lost step is left out if its name has a number. Others, such as ``best.pt``, were overwritten in that
   step, and are the only version there is.
5. The names that a loop gives depend on its position, which may have been guessed wrongly: ``step-80`` must not get the
   files of ``step-10``. So such a name replaces another one only after a restore that leaves no doubt.
"""

from __future__ import annotations

import difflib
import functools
import linecache
import os
import re
import stat
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from lmres.adapters.resume.findings import Findings
from lmres.adapters.resume.interfaces import LOOP_BEGAN, OutputEngine
from lmres.adapters.resume.patches.compilers import cache_folders, writes_cache
from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.resume.writes import copying, repeats, tensorboard
from lmres.adapters.resume.writes.drafts import Drafts, Kind
from lmres.adapters.resume.writes.files import absolute
from lmres.adapters.resume.writes.suppress import Suppressor, open_files

MAX_SITES = 64
MAX_STEPS = 4
MAX_FOLDERS = 16
"""Folders are captured for so many places in the source, their first steps, and each of these steps."""
MIN_NAME = 4
"""A shorter text that differs is not looked for inside of names."""
MADE = "folders that the program has created"
_NOT_OUTPUT = ("tempfile", "wandb", "mlflow")
"""Modules that need each of their folders as they have made it."""


class Outputs:
    """Create it after the state was read, and after ``suppressor``."""

    def __init__(self, engine: OutputEngine, suppressor: Suppressor, findings: Findings) -> None:
        self._engine, self._files, self._say = engine, suppressor.files, suppressor.say
        self._findings = findings
        self._home = Path.cwd()
        self._since_s: float = engine.learned.get(LOOP_BEGAN, 0.0)
        self._then: dict[str, dict[str, list[str]]] = engine.learned.pop(MADE, {})
        self._now: dict[str, dict[str, list[str]]] = engine.learned.setdefault(MADE, {})
        self._made: set[str] = set()
        self._older: dict[str, str] = {}
        """For each new folder, the one that it replaces."""
        self._guessed: dict[str, str] = {}
        """The same, with the pairs that ``_may_replace`` refuses."""
        self._set_up: set[Path] = set()
        """The folders that the set-up has created, and their parents."""
        self._has_failed = self._is_restored = self._has_loaded = False
        self._copied = 0
        for owner, name in ((os, "mkdir"), (os, "makedirs"), (Path, "mkdir")):
            setattr(owner, name, self._making(getattr(owner, name)))
        self._files.on_made = self._note
        engine.hooks.began.append(self._begin)
        engine.hooks.restored.append(self._complete)

    def _begin(self) -> None:
        self._has_loaded = self._engine.has_loaded
        self._fill(self._older)

    # -- which folder replaces which -----------------------------------------------------------------------------------

    def _making(self, original: Any) -> Any:
        def make(*args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            if kwargs.get("dir_fd") is None:
                self._note(args[0] if args else kwargs.get("path", kwargs.get("name")), sys._getframe(1))

        self._make_code = make.__code__
        return functools.wraps(original)(make)

    def _note(self, made: Any, frame: Any = None) -> None:
        path, engine = absolute(made), self._engine
        if path in self._made or engine.inside or not (site := self._site(frame or sys._getframe(1))):
            return
        self._made.add(path)
        if writes_cache() or any(map(Path(path).is_relative_to, cache_folders())):
            return
        if engine.phase == "setup":
            self._set_up.update((Path(path), *Path(path).parents))
        step = str(engine.steps)
        self._keep(site, step, path)
        olds = [str(self._home / name) for name in self._then.get(site, {}).get(step, ())]
        free = [old for old in olds if old not in self._made and old not in self._guessed.values()]
        if engine.phase != "live" and free and path not in olds:
            self._guessed[path] = max(free, key=lambda old: difflib.SequenceMatcher(None, old, path).ratio())
            if self._may_replace(path, self._guessed[path]):
                self._older[path] = self._guessed[path]
                self._fill([path] if engine.is_returning else [])

    def _may_replace(self, new_path: str, old_path: str) -> bool:
        """Return whether ``new_path`` may get the content of ``old_path``. The last names that differ decide."""
        new, old = Path(new_path), Path(old_path)
        while new.name == old.name and new.name:
            new, old = new.parent, old.parent
        if new == old or new in self._set_up:
            return True
        is_of_loop = str(new) in self._files.drafts
        for steps in self._then.values():
            made = [(step, self._home / name) for step, names in steps.items() for name in names]
            is_of_loop = is_of_loop or any(path == old and step != "0" for step, path in made)
            beside = {each for _, path in made for each in (path, *path.parents) if each.parent == old.parent}
            if old in beside and len(beside) > 1 and len(steps) > 1:  # one of a series
                return False
        # A program that has loaded something may be further than its parameters have shown.
        return not is_of_loop or (self._is_restored and not self._findings.differences and not self._has_loaded)

    def _site(self, frame: Any) -> str:
        """Return a name for the program's lines that create a folder. It is empty for the parents of the folder that
        they name, and for folders that are no output."""
        lines: list[str] = []
        while frame is not None:
            code, package = frame.f_code, str(frame.f_globals.get("__name__")).partition(".")[0]
            if code is self._make_code or (not lines and package in _NOT_OUTPUT):
                return ""
            if is_program(code.co_filename):
                lines.append(linecache.getline(code.co_filename, frame.f_lineno).strip())
            frame = frame.f_back
        return f"{zlib.crc32(ascii(lines).encode()):08x}" if lines else ""

    def _keep(self, site: str, step: str, path: str) -> None:
        """Capture a folder with the state, relative to the first working directory if it is below that."""
        name = str(Path(path).relative_to(self._home)) if Path(path).is_relative_to(self._home) else path
        steps = self._now.setdefault(site, {}) if site in self._now or len(self._now) < MAX_SITES else {}
        names = steps.setdefault(step, []) if step in steps or len(steps) < MAX_STEPS else []
        if name not in names and len(names) < MAX_FOLDERS:
            names.append(name)

    def _places(self) -> dict[str, str]:
        """Return the old path for each new one that is known, also for the parents of the folders in ``_older``."""
        places = {absolute(new): absolute(old) for old, new in self._findings.other_names.items() if old and new}
        for pair in self._older.items():
            new, old = map(Path, pair)
            places[str(new)] = str(old)
            while new.name == old.name and new.name:
                new, old = new.parent, old.parent
                places[str(new)] = str(old)
        return {new: old for new, old in places.items() if self._may_replace(new, old)}

    def _find(self, path: str, places: Mapping[str, str]) -> str | None:
        """Return the path that this one replaces. A path that this process uses too is not replaced."""
        folder, rest = _split(path, places)
        renamed = rest
        for old, new in sorted(self._findings.other_names.items(), key=lambda pair: -len(pair[1])):
            renamed = renamed.replace(new, old) if len(new) >= MIN_NAME else renamed
        for old in dict.fromkeys((folder + rest, folder + renamed)):
            is_used = old == path or old in self._files.drafts or old in self._made
            if not is_used and os.path.lexists(old) and self._may_replace(path, old):
                return old
        return None

    # -- copying -------------------------------------------------------------------------------------------------------

    def _complete(self) -> None:
        self._is_restored = True
        self._older.update(pair for pair in self._guessed.items() if self._may_replace(*pair))
        places, drafts = self._places(), self._files.drafts
        self._pair_the_rest(places)
        self._fill(self._older)
        logs = set(open_files(os.O_APPEND).values()) if places else set()
        kinds: dict[str, Kind] = {path: draft.kind for path, draft in drafts if draft.kind != "made"}
        kinds.update((path, "appended") for path in logs)
        for path, kind in kinds.items() if places else ():
            copying.mark_progress()
            if old := self._find(path, places):
                self._copy(Path(old), Path(path), kind)
        tensorboard.follow(self._engine, lambda old: "".join(_split(old, {o: n for n, o in places.items()})))
        if self._copied:
            where = "".join(f", from {old} to {new}" for new, old in sorted(self._older.items())[:1])
            self._say(f"lmres: the program writes to a new place: {self._copied} earlier files were copied{where}")
        repeats.allow(self._engine, {path for path, _ in drafts})
        self._files.drafts = Drafts()

    def _pair_the_rest(self, places: Mapping[str, str]) -> None:
        """Pair the folders that only one of the two processes has created, and keep them for the next restart."""
        for path in sorted(self._made - self._older.keys()) if places else ():
            if not _split(path, self._older)[0] and (old := self._find(path, places)) and Path(old).is_dir():
                self._older[path] = old
        newer = {old: new for new, old in places.items()}
        then = [
            (site, step, str(self._home / name))
            for site, steps in self._then.items()
            for step, names in steps.items()
            for name in names
        ]
        taken = {old for _, _, old in then}
        for site, step, old in then:
            new = "".join(_split(old, newer))
            if old in self._made or new in taken:
                new = old
            elif old not in self._older.values():
                self._older.setdefault(new, old)
            self._keep(site, step, new)

    def _fill(self, folders: Iterable[str]) -> None:
        with self._files.unprotected(), self._engine.ours:
            for new in sorted(folders):
                self._copy(Path(self._older[new]), Path(new), "made")

    def _copy(self, old: Path, new: Path, kind: Kind) -> None:
        """Copy what is missing, unless another rank does. ``kind``: what the program has done to ``new``."""
        try:
            if not any(self._missing(old, new, kind)):
                return
            folder, old_folder = (new, old) if old.is_dir() else (new.parent, old.parent)
            with copying.turn(old, folder) as is_mine:
                work = list(self._missing(old, new, kind)) if is_mine else []
                for copy, source, target in work:
                    copy(source, target)
                    self._copied += copy is not copying.copy_folder
            if is_mine:
                copying.copy_folder(old_folder, folder)
        except OSError as error:
            if not self._has_failed:
                self._say(f"lmres: cannot copy the earlier output from {old} to {new}: {error}. Training continues")
            self._has_failed = True

    def _missing(self, old: Path, new: Path, kind: Kind) -> Iterator[tuple[Callable[[Path, Path], None], Path, Path]]:
        """Yield what must be done, each with its source and its target."""
        for source in self._walk(old, new):
            name, then = source.relative_to(old), source.lstat()
            target = new / name
            is_numbered = re.search(r"\d", str(name)) and "tfevents" not in source.name
            if then.st_mtime < self._since_s or (kind == "made" and is_numbered and self._engine.is_lost(str(source))):
                continue
            self._files.scaffolds.keep(target)
            if not os.path.lexists(target):
                yield copying.copy_folder if stat.S_ISDIR(then.st_mode) else copying.copy_file, source, target
            elif stat.S_ISREG(then.st_mode) and stat.S_ISREG((now := target.lstat()).st_mode):
                if kind == "written" and now.st_mtime < then.st_mtime:  # left there by another job
                    yield copying.copy_file, source, target
                elif self._lacks_lines(source, target, kind):
                    yield copying.put_before, source, target

    def _lacks_lines(self, old: Path, new: Path, kind: Kind) -> bool:
        """Return whether ``new`` is a log without its earlier lines. A loop that jumps does not show which files it
        appends to. Then a log is a closed file that holds the beginning of the old one, such as a header."""
        size, old_size = new.stat().st_size, old.stat().st_size
        if kind == "appended":
            return copying.shared_bytes(old, new) < old_size
        is_begun = self._is_restored and 0 < size < old_size and copying.shared_bytes(old, new) == size
        return is_begun and str(new) not in open_files(os.O_WRONLY | os.O_RDWR).values()

    def _walk(self, old: Path, new: Path) -> Iterator[Path]:
        """Yield the files, and each folder after its files. Folders that have their own pair are left out."""
        copying.mark_progress()
        is_folder = old.is_dir() and (not old.is_symlink() or str(old) in self._older.values())
        for each in sorted(old.iterdir()) if is_folder else ():
            if each != new and not each.name.startswith(copying.PREFIX) and str(each) not in self._older.values():
                yield from self._walk(each, new)
        if is_folder or old.is_file() or old.is_symlink():
            yield old


def _split(path: str, places: Mapping[str, str]) -> tuple[str, str]:
    """Return what replaces the longest beginning of the path that is in ``places``, and the rest of the path."""
    for folder in map(str, (Path(path), *Path(path).parents)):
        if folder in places:
            return places[folder], path.removeprefix(folder)
    return "", path
