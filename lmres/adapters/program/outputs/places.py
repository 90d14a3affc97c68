"""Complete the output of a program that writes to another place after a restart.

Many programs name their folder by the time or by the next free number, and a new job may get another ``--out``. The new
places show in the texts that the two set-ups have made, in the files that they have left open, in their working
directories, and in the environment variables that the program names. What the loop has written to the old place is
copied to the new one before the loop goes on, and logs get their earlier lines.
The old files are only read.

1. Only what was written while a loop ran is copied, and not into a folder that had files before the run, such as
   other data.
2. A file of a lost step is left out if its name has a number. Others, such as ``best.pt``, were overwritten in that
   step, and are the only version there is.
3. A place that a loop has written is no new one: ``step-80`` must not get the files of ``step-10``.
"""

import contextlib
import difflib
import fcntl
import linecache
import math
import os
import re
import shutil
import stat
import sys
import threading
import uuid
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

from lmres.adapters.program.outputs import tensorboard
from lmres.adapters.runtime import agent_link
from lmres.adapters.spi.engine import Memory
from lmres.adapters.variables.nodes import Graph
from lmres.adapters.variables.scopes import is_program, stack
from lmres.system.linux import dividing_time
from lmres.system.log_output import say

LOOP_BEGAN = "time at which the loop first began"
SET_UPS = "times of the later set-ups"
ENVIRONMENT = "paths in the environment"
WORKING_FOLDERS = "working directories at the start and in the loop"
FOLDERS = "folders that the loop has made"
"""Keys of ``learned``."""
_LOGS = (".log", ".txt", ".csv", ".jsonl")
MAX_SET_UPS = 16
MAX_FILES = 32
MIN_NAME = 4
"""A shorter text that differs is not looked for inside of names."""
PIECE_BYTES = 1 << 24
POLL_S = 0.05
PREFIX = ".lmres-"
"""Begins the names of locks, and of copies that are not complete yet."""


def note_loop(engine: Memory) -> None:
    """Note that the program's loop begins, or goes on."""
    now = dividing_time()
    engine.learned.setdefault(LOOP_BEGAN, now)
    # Variables that the running files of the program do not name are none of its outputs. Other values may be secrets.
    files = {each.f_code.co_filename for each in stack(sys._getframe())}
    source = "".join(line for file in filter(is_program, files) for line in linecache.getlines(file))
    named = set(re.findall(r"""["'](?!LMRES_|LM_RESILIENCY_|TORCHELASTIC_)(\w+)["']""", source))
    engine.learned[ENVIRONMENT] = {
        name: value
        for name, value in os.environ.items()
        if name in named and os.path.lexists(os.path.dirname(value.rstrip("/")).rstrip("/") or value)  # noqa: PTH120
    }
    engine.learned[WORKING_FOLDERS] = _working_folders()
    if engine.lost_times:
        engine.learned[SET_UPS] = [*engine.learned.get(SET_UPS, ()), (engine.lost_times[-1][1], now)][-MAX_SET_UPS:]


def _working_folders() -> list[str]:
    present = os.path.realpath("/proc/self/cwd")
    return [getattr(agent_link.current(), "start_folder", present), present]


def coming_folders(graph: Graph) -> list[str]:
    """Return the folders that the set-up has named and not made. A logger may make its own at its first use."""
    named = (pair for node in graph for pair in zip(node.names, node.values, strict=True))
    found = {value for name, value in named if type(value) is str and "/" in value and name.endswith(("dir", "folder"))}
    return [each for each in sorted(found)[:MAX_FILES] if not os.path.lexists(each)]


def note_folders(engine: Memory, coming: list[str]) -> None:
    """Note those that exist by now, and take them off the list."""
    for each in [each for each in coming if os.path.isdir(each)]:  # noqa: PTH112
        coming.remove(each)
        engine.learned[FOLDERS] = sorted({*engine.learned.get(FOLDERS, ()), each})


def is_of_loop(engine: Memory, path: str | Path) -> bool:
    """Return whether a file was last written while the loop of an earlier process ran."""
    try:
        written = os.lstat(path).st_mtime
    except (OSError, ValueError):
        return False
    set_ups = [*engine.learned.get(SET_UPS, ()), *((began, math.inf) for _, began in engine.lost_times[-1:])]
    return engine.learned.get(LOOP_BEGAN, math.inf) <= written and not any(a <= written < b for a, b in set_ups)


def written_files() -> list[str]:
    """Return the files that this process has open for writing, beside its standard output and those of lmres."""
    found = []
    ours = os.environ.get("LMRES_STATE_DIR") or "\0"
    standard = {os.path.realpath(f"/proc/self/fd/{number}") for number in (1, 2)}  # libraries duplicate them
    for number in sorted(map(int, os.listdir("/proc/self/fd"))):  # noqa: PTH208
        with contextlib.suppress(OSError):
            status, path = os.fstat(number), os.readlink(f"/proc/self/fd/{number}")  # noqa: PTH115
            is_written = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)
            is_programs = path not in standard and not path.startswith(ours)
            if is_written and is_programs and stat.S_ISREG(status.st_mode) and status.st_nlink:
                found.append(os.path.relpath(path) if Path(path).is_relative_to(Path.cwd()) else path)
    return found[:MAX_FILES]


def renames(engine: Memory, names: Mapping[str, str], known: Collection[str] = ()) -> dict[str, str]:
    """Return those pairs of an old and a new text that name a new place, the longest first. ``known``: new places that
    another rank may be filling already."""
    paths = {old: os.environ.get(name, old) for name, old in engine.learned.get(ENVIRONMENT, {}).items()}
    start, present = _working_folders()
    earlier_start, earlier = engine.learned.get(WORKING_FOLDERS, (start, present))
    if start == earlier_start:  # the program itself has changed into another folder, as Hydra does
        paths[earlier] = present
    names = {**{old: new for old, new in paths.items() if old != new}, **names}
    found = [(old, new) for old, new in names.items() if len(old) >= MIN_NAME and new]
    found = [(old, new) for old, new in found if new in known or not _was_used(engine, new)]
    return dict(sorted(found, key=lambda pair: -len(pair[0])))


def _was_used(engine: Memory, path: str) -> bool:
    inside = Path(path).iterdir() if os.path.isdir(path) else ()  # noqa: PTH112
    return is_of_loop(engine, path) or any(is_of_loop(engine, each) for each in inside)


def complete(engine: Memory, names: Mapping[str, str], then: Sequence[str], now: Sequence[str]) -> None:
    """Copy the earlier outputs. ``names``: from ``renames``. ``then``, ``now``: ``written_files`` of both set-ups."""
    pairs, copied = dict(_pairs(names, then, now)) if engine.lost_times else {}, 0  # the times tell what to copy
    for old, new in sorted(pairs.items()):
        try:
            copied += _copy(engine, old, new)
        except OSError as error:
            say(f"lmres: cannot copy the earlier output from {old} to {new}: {error}. Training continues")
            break
    engine.learned[FOLDERS] = [names.get(each, each) for each in engine.learned.get(FOLDERS, ())]
    for each in engine.learned[
        FOLDERS
    ]:  # this disk may lack them, and the restored program knows that it has made them
        with contextlib.suppress(OSError):  # the program meets that error itself
            Path(each).mkdir(parents=True, exist_ok=True)
    tensorboard.follow(engine, pairs)
    if copied:
        old, new = min(pairs.items())
        say(f"lmres: the program writes to a new place: earlier files were copied ({copied}), from {old} to {new}")


def _pairs(names: Mapping[str, str], then: Sequence[str], now: Sequence[str]) -> Iterator[tuple[Path, Path]]:
    gone = [each for each in then if each not in now]
    found = list(names.items())
    for new in (each for each in now if each not in then):
        for old in difflib.get_close_matches(new, gone, 1, 0.5):
            gone.remove(old)
            found.append((old, new) if "tfevents" not in new else (str(Path(old).parent), str(Path(new).parent)))
    folders = {Path(), *(Path(old).parent for old, _ in found)}
    for old, new in list(found):  # a time or a number may be only a part of several names
        entries = (each for folder in folders if folder.is_dir() for each in folder.iterdir() if "/" not in old)
        found += [
            (str(each), str(each.with_name(each.name.replace(old, new))))
            for each in entries
            if old in each.name and "/" not in new
        ]
    for pair in found:
        old_path, new_path = (Path(os.path.abspath(each)) for each in pair)  # noqa: PTH100
        while old_path.name == new_path.name and old_path.name:
            old_path = old_path.parent
            new_path = new_path.parent
        if old_path != new_path and os.path.lexists(old_path) and old_path not in new_path.parents:
            yield old_path, new_path


def _copy(engine: Memory, old: Path, new: Path) -> int:
    """Copy what is missing, unless another rank does. Return the number of files."""
    if not any(_missing(engine, old, new)):
        return 0
    with _turn(old, new if old.is_dir() else new.parent) as is_mine:
        work = list(_missing(engine, old, new)) if is_mine else []
        for copy, source, target in work:
            copy(source, target)
    if is_mine and old.is_dir():
        _copy_folder(old, new)
    return sum(copy is not _copy_folder for copy, _, _ in work)


def _missing(engine: Memory, old: Path, new: Path) -> Iterator[tuple[Callable[[Path, Path], None], Path, Path]]:
    """Yield what must be done, each with its source and its target."""
    began = engine.learned.get(LOOP_BEGAN, 0)
    is_input = new.is_dir() and any(each.is_file() and each.lstat().st_ctime < began for each in new.iterdir())
    for source in _walk(old):
        name = source.relative_to(old)
        then = source.lstat()
        target = new / name
        is_folder = stat.S_ISDIR(then.st_mode)
        is_numbered = re.search(r"\d", str(name)) and "tfevents" not in source.name
        if not os.path.lexists(target):
            is_lost = is_numbered and engine.is_lost(str(source)) and source.suffix not in _LOGS
            if then.st_mtime >= began and not (is_lost or is_input or source.name.endswith("lock")):
                yield _copy_folder if is_folder else copy_file, source, target
        elif stat.S_ISREG(then.st_mode) and target.is_file() and is_of_loop(engine, source):
            is_of_set_up = target.stat().st_mtime >= engine.lost_times[-1][1]
            if is_of_set_up and _shared_bytes(source, target) < then.st_size and is_text(source):
                yield _put_before, source, target


def is_text(path: Path) -> bool:
    with path.open("rb") as file:
        return b"\0" not in file.read(1024)


def _walk(old: Path) -> Iterator[Path]:
    """Yield the files, and each folder after its files."""
    mark_progress()
    is_folder = old.is_dir() and not old.is_symlink()
    for each in sorted(old.iterdir()) if is_folder else ():
        if not each.name.startswith(PREFIX):
            yield from _walk(each)
    if is_folder or old.is_file() or old.is_symlink():
        yield old


@contextlib.contextmanager
def _turn(old: Path, folder: Path) -> Iterator[bool]:
    """Yield True if this process must copy ``old`` into ``folder``, False once another rank has done so.

    The wait ends when that rank ends. If it hangs, it shows no progress, and its agent ends it."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{PREFIX}{zlib.crc32(bytes(old)):08x}"
    with path.open("a+b") as lock:
        is_first = True
        while True:
            try:
                fcntl.flock(lock, (fcntl.LOCK_EX if is_first else fcntl.LOCK_SH) | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                is_first = False
            except OSError:  # on a file system without locks, several ranks may make the same copy
                break
            threading.Event().wait(POLL_S)
            mark_progress()
        try:
            yield is_first
        finally:
            path.unlink(missing_ok=True)


def _copy_folder(old: Path, new: Path) -> None:
    """Create a folder, or finish it. It gets the time of the old one, because programs sort checkpoints by it."""
    new.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(PermissionError):  # it belongs to another user
        os.utime(new, (old.stat().st_mtime,) * 2)


def copy_file(old: Path, new: Path) -> None:
    """Copy a file or a link with its times. It appears under its name when it is complete."""
    new.parent.mkdir(parents=True, exist_ok=True)
    part = new.with_name(PREFIX + uuid.uuid4().hex)
    try:
        if old.is_symlink():
            part.symlink_to(old.readlink())
            status = old.lstat()
            os.utime(part, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
        else:
            with part.open("wb") as target:
                target.writelines(_pieces(old))
            shutil.copystat(old, part)
        part.replace(new)
    finally:
        part.unlink(missing_ok=True)


def _shared_bytes(old: Path, new: Path) -> int:
    """Return the length of the lines with which both files begin."""
    shared = 0
    with old.open("rb") as earlier, new.open("rb") as later:
        while (line := earlier.readline(PIECE_BYTES)) and later.read(len(line)) == line:
            shared += len(line)
    mark_progress()
    return shared


def _put_before(old: Path, new: Path) -> None:
    """Put the lines of ``old`` before those of ``new``. Lines with which both begin, such as a header, stay once.

    The file is changed in place, because the program may have it open."""
    with new.open("r+b") as later:
        later.seek(_shared_bytes(old, new))
        own = later.read()
        # The file grows first: a full disk then destroys nothing, and other ranks append behind the moved lines.
        later.seek(old.stat().st_size)
        os.posix_fallocate(later.fileno(), 0, later.tell() + len(own))
        later.write(own)
        later.seek(0)
        later.writelines(_pieces(old))


def _pieces(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while piece := file.read(PIECE_BYTES):
            yield piece
            mark_progress()


def mark_progress() -> None:
    if (worker := agent_link.current()) is not None:
        worker.mark_progress()
