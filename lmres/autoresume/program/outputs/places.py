"""Copy a program's earlier output to its new output path, if that path changes after a restart.

Many programs name their output directory after the time or the next free number, and a new job may get a different
``--out``. New paths are found by comparing the old and the new setup: their strings, open files and working
directories, and the environment variables that the program references. Before training continues, the loop's earlier
output is brought to the new path. It replaces what the new setup has written there, as it would under the old path,
except that earlier lines are prepended to open logs.

1. Only files written during training are copied. Nothing is copied into a directory that had files before the run, such
   as a different dataset.
2. A file from a lost step is skipped if its name contains a number. Other files, such as ``best.pt``, were overwritten
   in that step, so no other version exists.
3. A path that the training loop has written is never a target: ``step-80`` must not receive the files of ``step-10``.
4. A numbered binary file, such as a checkpoint, becomes a hard link, unless the user has chosen the new path. Any other
   file is copied, because the program may overwrite it. See also ``linked_files``.
"""

import contextlib
import difflib
import fcntl
import functools
import glob
import itertools
import linecache
import math
import os
import re
import shutil
import stat
import sys
import threading
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from lmres.adapters.runtime import agent_link
from lmres.adapters.runtime.call_stack import is_user_file, program_stack
from lmres.adapters.schema.notes import Notes, RunStart
from lmres.adapters.snapshots.outputs import command_digest
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program import process
from lmres.autoresume.program.outputs import linked_files, tensorboard
from lmres.autoresume.variables.nodes import Graph
from lmres.outputs import open_files
from lmres.outputs.journal import DATABASE_SIDECARS, database_of
from lmres.outputs.open_files import is_database, is_text
from lmres.system.atomic_files import OWN_PREFIX, replacing
from lmres.system.linux import mtime_barrier
from lmres.system.log_output import write_log_line

_LOG_SUFFIXES = (".log", ".txt", ".csv", ".jsonl")
MAX_SETUP_INTERVALS = 16
MAX_FILES = 32
MAX_LOST_STEP_FACTOR = 16
"""A run has not reached this multiple of its newest snapshot's step, because the interval grows gradually."""
MAX_LISTED_NAMES = 4096
_NUMBER = re.compile(r"[0-9a-f]*[0-9][0-9a-f]*")
MIN_NAME_LENGTH = 4
"""The minimum length for a changed string to be treated as a path or as part of a file name."""
CHUNK_BYTES = 1 << 24
POLL_S = 0.05
START_MARGIN_S = 600
"""Another rank may have started, and created the output folder, this much earlier."""
_Copy = Callable[[Path, Path], None]


def record_loop_start(engine: Memory) -> None:
    """Record the time, the working directories and the paths in the environment when training starts or resumes."""
    now_s = mtime_barrier()
    notes = engine.notes
    if notes.loop_start_s is None:
        notes.loop_start_s = now_s
    began_s = notes.run_start.began_s if notes.run_start else now_s - process.age_s() - START_MARGIN_S
    notes.run_start = RunStart(command_digest(), began_s)

    # Only variables that the running source files mention can be output paths. Other values may be secrets.
    files = {frame.f_code.co_filename for frame in program_stack(sys._getframe())}
    source = "".join(line for file in filter(is_user_file, files) for line in linecache.getlines(file))
    quoted_names = set(re.findall(r"""["'](?!LMRES_|LM_RESILIENCY_|TORCHELASTIC_)(\w+)["']""", source))
    notes.environment_paths = {
        name: value for name, value in os.environ.items() if name in quoted_names and _looks_like_path(value)
    }
    notes.working_dirs = _working_folders()

    if engine.lost_times:
        _, restart_s = engine.lost_times[-1]
        notes.setup_intervals = [*notes.setup_intervals, (restart_s, now_s)][-MAX_SETUP_INTERVALS:]


def is_same_command(notes: Notes) -> bool:
    """Return whether this process has the command line of the process that took the snapshot."""
    return notes.run_start is not None and notes.run_start.command_digest == command_digest()


def _looks_like_path(value: str) -> bool:
    parent = os.path.dirname(value.rstrip("/")).rstrip("/")  # noqa: PTH120
    return os.path.lexists(parent or value)


def _working_folders() -> tuple[str, str]:
    """Return the worker's initial and current working directories."""
    cwd = os.path.realpath("/proc/self/cwd")
    return getattr(agent_link.current(), "start_folder", cwd), cwd


def find_pending_dirs(graph: Graph) -> list[str]:
    """Return the directories that the setup has named but not created. A logger may create its directory lazily."""
    paths = set()
    for node in graph:
        for name, value in zip(node.names, node.values, strict=True):
            if type(value) is str and "/" in value and name.endswith(("dir", "folder")):
                paths.add(value)
    return [path for path in sorted(paths)[:MAX_FILES] if not os.path.lexists(path)]


def record_created_dirs(engine: Memory, pending: list[str]) -> None:
    """Move the directories that now exist from ``pending`` to the engine's list of created directories."""
    created = [path for path in pending if os.path.isdir(path)]  # noqa: PTH112
    for path in created:
        pending.remove(path)
        engine.notes.created_dirs = sorted({*engine.notes.created_dirs, path})


def is_loop_output(engine: Memory, path: str | Path) -> bool:
    """Return whether a file was last modified while a previous process was training."""
    try:
        modified_s = os.lstat(path).st_mtime
    except (OSError, ValueError):
        return False
    if engine.notes.loop_start_s is None or modified_s < engine.notes.loop_start_s:
        return False

    setup_intervals = list(engine.notes.setup_intervals)
    if engine.lost_times:
        _, restart_s = engine.lost_times[-1]
        setup_intervals.append((restart_s, math.inf))
    return not any(start_s <= modified_s < end_s for start_s, end_s in setup_intervals)


def is_unfinished_save(engine: Memory, step: int, path: Path) -> bool:
    """Return whether a directory was written entirely after the snapshot of ``step``, and is named after a lost step.

    The time alone is not enough, because a new job or a new host may have copied its data since then.
    """
    number = re.search(r"\d+$", path.name)
    if number is None or not step <= int(number[0]) <= MAX_LOST_STEP_FACTOR * step or not path.is_dir():
        return False
    return all(engine.is_lost(str(each)) for each in (path, *path.rglob("*")))


def written_files() -> list[str]:
    """Return the files that this process has open for writing, except stdout, stderr and the files of lmres."""
    paths = []
    state_dir = os.environ.get("LMRES_STATE_DIR")
    stdio_paths = {os.path.realpath(f"/proc/self/fd/{fd}") for fd in (1, 2)}  # libraries duplicate these descriptors
    for fd in sorted(map(int, os.listdir("/proc/self/fd"))):  # noqa: PTH208
        with contextlib.suppress(OSError):
            status = os.fstat(fd)
            path = os.readlink(f"/proc/self/fd/{fd}")  # noqa: PTH115
            if path in stdio_paths or (state_dir and path.startswith(state_dir)):
                continue
            is_writable = fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)
            if is_writable and stat.S_ISREG(status.st_mode) and status.st_nlink:
                if Path(path).is_relative_to(Path.cwd()):
                    path = os.path.relpath(path)
                paths.append(path)
    return paths[:MAX_FILES]


def similar_names(texts: Iterable[str], old_paths: Iterable[str], setup_strings: Iterable[str]) -> Iterator[str]:
    """Yield the paths and parts of file names on the disk that differ from one of ``texts`` only in their numbers.

    A snapshot withholds a name such as a timestamp if nothing on the disk had that name at the end of the setup. These
    are the candidates for it.

    Args:
        texts: The new values of the withheld strings.
        old_paths: Changed strings of the old setup, which may be paths.
        setup_strings: The strings of the new setup. Those that name directories are searched too.
    """
    numbered = [text for text in texts if _NUMBER.search(text) and "\0" not in text]
    if not numbered:
        return
    old_paths = list(old_paths)
    top_level = {"", ".", "..", *_list_folder(".")}
    folders = {".", *old_paths, *(os.path.dirname(path) for path in old_paths)}  # noqa: PTH120
    folders.update(text for text in setup_strings if text.partition("/")[0] in top_level)
    names = "\n".join([*old_paths, *(name for folder in folders for name in _list_folder(folder))])
    for text in numbered:
        pieces = _NUMBER.split(text)
        yield from re.findall("[0-9a-f]+".join(map(re.escape, pieces)), names)
        if "/" in text:
            yield from itertools.islice(glob.iglob("*".join(map(glob.escape, pieces))), MAX_LISTED_NAMES)  # noqa: PTH207


def _list_folder(folder: str) -> list[str]:
    with contextlib.suppress(OSError, ValueError), os.scandir(folder) as entries:
        return [entry.name for entry in itertools.islice(entries, MAX_LISTED_NAMES)]
    return []


def find_moved_paths(
    engine: Memory, changed_strings: Mapping[str, str], known_targets: Collection[str] = ()
) -> dict[str, str]:
    """Find the output paths, or parts of paths, that have changed since the snapshot.

    Args:
        engine: Provides the paths and times that the previous process recorded.
        changed_strings: Maps strings from the old setup to their values in the new setup.
        known_targets: New paths to accept even if they contain output, because another rank may be filling them.

    Returns:
        A mapping from old to new strings, with the longest old string first.
    """
    paths = {old: os.environ.get(name, old) for name, old in engine.notes.environment_paths.items()}
    start_dir, cwd = _working_folders()
    old_start_dir, old_cwd = engine.notes.working_dirs or (start_dir, cwd)
    if start_dir == old_start_dir:  # any difference then comes from a ``chdir`` by the program, as with Hydra
        paths[old_cwd] = cwd

    candidates = {old: new for old, new in paths.items() if old != new}
    candidates.update(changed_strings)
    moves = {}
    for old in sorted(candidates, key=len, reverse=True):
        new = candidates[old]
        if len(old) < MIN_NAME_LENGTH or not new:
            continue
        if new in known_targets or not _has_loop_output(engine, new):
            moves[old] = new
    return moves


def _has_loop_output(engine: Memory, path: str) -> bool:
    entries = Path(path).iterdir() if os.path.isdir(path) else ()  # noqa: PTH112
    return is_loop_output(engine, path) or any(is_loop_output(engine, entry) for entry in entries)


def copy_previous_outputs(
    engine: Memory,
    moves: Mapping[str, str],
    old_open_files: Sequence[str],
    new_open_files: Sequence[str],
    *,
    may_link: bool = False,
) -> None:
    """Copy earlier training output to the new paths, and recreate the directories that the loop had created.

    Args:
        engine: Provides the times of earlier training and of lost steps.
        moves: The result of ``find_moved_paths``.
        old_open_files: The result of ``written_files`` after the old setup.
        new_open_files: The result of ``written_files`` after the new setup.
        may_link: Whether the new paths continue the same output, as opposed to one that the user has branched off.
    """
    pairs = {}
    if engine.lost_times:  # these times are needed to select the files
        pairs = dict(_path_pairs(moves, old_open_files, new_open_files))

    num_copied = 0
    for old, new in sorted(pairs.items()):
        try:
            num_copied += _copy_missing(engine, old, new, may_link=may_link)
            if may_link and old.is_dir():
                linked_files.record_folders(engine, old, new)
        except OSError as error:
            write_log_line(f"lmres: cannot copy the earlier output from {old} to {new}: {error}. Training continues")
            break

    engine.notes.created_dirs = [moves.get(folder, folder) for folder in engine.notes.created_dirs]
    # The restored program assumes that these directories exist, but this host may lack them.
    for folder in engine.notes.created_dirs:
        with contextlib.suppress(OSError):  # the program will get the error when it uses the directory
            Path(folder).mkdir(parents=True, exist_ok=True)

    tensorboard.update_log_dirs(engine, pairs)
    if num_copied:
        old, new = min(pairs.items())
        write_log_line(
            f"lmres: the program's output path changed: earlier files were copied ({num_copied}), from {old} to {new}"
        )


def _path_pairs(
    moved_paths: Mapping[str, str], old_open_files: Sequence[str], new_open_files: Sequence[str]
) -> Iterator[tuple[Path, Path]]:
    """Yield the absolute (old, new) paths to copy between, based on changed strings and similarly named open files."""
    unmatched = [path for path in old_open_files if path not in new_open_files]
    moves = list(moved_paths.items())
    for new in new_open_files:
        if new in old_open_files:
            continue
        for old in difflib.get_close_matches(new, unmatched, n=1, cutoff=0.5):
            unmatched.remove(old)
            if "tfevents" in new:
                moves.append((str(Path(old).parent), str(Path(new).parent)))
            else:
                moves.append((old, new))

    folders = {Path(), *(Path(old).parent for old, _ in moves)}
    for old, new in list(moves):  # a timestamp or a number may be a substring of several file names
        if "/" not in old and "/" not in new:
            moves += _substitute_in_names(folders, old, new)

    for old, new in moves:
        old_path = Path(os.path.abspath(old))  # noqa: PTH100
        new_path = Path(os.path.abspath(new))  # noqa: PTH100
        while old_path.name == new_path.name and old_path.name:
            old_path = old_path.parent
            new_path = new_path.parent
        if old_path != new_path and os.path.lexists(old_path) and old_path not in new_path.parents:
            yield old_path, new_path


def _substitute_in_names(folders: Collection[Path], old: str, new: str) -> Iterator[tuple[str, str]]:
    for folder in folders:
        if not folder.is_dir():
            continue
        for entry in folder.iterdir():
            if old in entry.name:
                renamed = entry.with_name(entry.name.replace(old, new))
                yield str(entry), str(renamed)


def _copy_missing(engine: Memory, old: Path, new: Path, *, may_link: bool) -> int:
    """Copy the output that ``new`` lacks, unless another rank does so. Return the number of files copied."""
    plan = functools.partial(_plan_copies, engine, old, new, is_same_output=may_link)
    operations = list(plan())
    held = [operation for operation in operations if operation[0] is _fill_held_file]
    for copy, source, target in held:
        copy(source, target)
    if len(held) == len(operations):
        return len(held)

    target_dir = new if old.is_dir() else new.parent
    with _copy_lock(old, target_dir) as should_copy:
        if not should_copy:
            return len(held)
        operations = [operation for operation in plan() if operation[0] is not _fill_held_file]
        for copy, source, target in operations:
            is_checkpoint = copy is copy_file and old.is_dir() and _is_numbered_binary(source, old)
            if not (may_link and is_checkpoint and linked_files.try_link(source, target)):
                copy(source, target)

    if old.is_dir():
        _copy_folder(old, new)
    return len(held) + sum(1 for copy, _, _ in operations if copy is not _copy_folder)


def _plan_copies(engine: Memory, old: Path, new: Path, *, is_same_output: bool) -> Iterator[tuple[_Copy, Path, Path]]:
    """Yield the operations that bring the output in ``old`` to ``new``, as (function, source, target)."""
    loop_start_s = engine.notes.loop_start_s or 0
    is_input = new.is_dir() and any(
        entry.is_file() and entry.lstat().st_ctime < loop_start_s for entry in new.iterdir()
    )
    is_fresh = not is_input and (is_same_output or old.is_dir())
    writers = functools.cache(open_files.open_for_writing)
    for source in _walk(old):
        if source.name.endswith(DATABASE_SIDECARS) and Path(database_of(str(source))).is_file():  # copied with it
            continue
        relative_path = source.relative_to(old)
        source_stat = source.lstat()
        target = new / relative_path
        is_folder = stat.S_ISDIR(source_stat.st_mode)
        is_numbered = re.search(r"\d", str(relative_path)) and "tfevents" not in source.name
        if not os.path.lexists(target):
            is_lost = is_numbered and engine.is_lost(str(source)) and source.suffix not in _LOG_SUFFIXES
            parts = _with_logs(source)
            is_older = all(part.lstat().st_mtime < loop_start_s for part in parts)
            if is_older or is_lost or is_input or source.name.endswith("lock"):
                continue
            if is_folder:
                yield _copy_folder, source, target
            elif len(parts) > 1:
                yield _copy_database, source, target
            else:
                yield copy_file, source, target
        elif not is_folder:
            _, restart_s = engine.lost_times[-1]
            if target.lstat().st_mtime < restart_s:  # the new setup has not written it
                continue
            copy = _choose_replacement(engine, source, target, writers, is_fresh=is_fresh, is_same=is_same_output)
            if copy is not None:
                yield copy, source, target


def _choose_replacement(
    engine: Memory,
    source: Path,
    target: Path,
    writers: Callable[[str], Collection[str]],
    *,
    is_fresh: bool,
    is_same: bool,
) -> _Copy | None:
    """Return how a file that the new setup has written gets the loop's contents, or None if it stays as it is.

    Args:
        engine: Provides the times of earlier training.
        source: The file under the old path.
        target: The file under the new path.
        writers: Returns the files that are open for writing in the processes that match a pattern.
        is_fresh: Whether the new path has nothing from before the setup, which would be lost.
        is_same: Whether the new path continues the same output.
    """
    is_from_loop = any(is_loop_output(engine, part) for part in _with_logs(source))
    if source.is_symlink() or target.is_symlink():
        return copy_file if is_fresh and is_from_loop else None
    if not target.is_file():
        return None

    resolved = str(target.resolve())
    is_open = resolved in writers("[0-9]*")
    if is_text(source):
        if not is_from_loop:
            return None
        if is_fresh and not is_open:
            return _overwrite
        return _prepend_lines if _common_prefix_bytes(source, target) < source.stat().st_size else None

    if not is_fresh:
        return None
    # The times of databases and of mapped files do not show every write.
    if is_database(str(source)) and (is_from_loop or is_same):
        if resolved in writers("self"):
            return _fill_held_file
        return None if is_open else _copy_database
    if is_open:
        is_mapped = f" {resolved}\n" in Path("/proc/self/maps").read_text(errors="replace")
        fits = is_mapped and source.stat().st_size == target.stat().st_size
        return _fill_held_file if fits and (is_from_loop or is_same) else None
    sees_all_writers = os.environ.get("LOCAL_WORLD_SIZE") == os.environ.get("WORLD_SIZE")
    return copy_file if is_from_loop and (sees_all_writers or zipfile.is_zipfile(target)) else None


def _with_logs(path: Path) -> list[Path]:
    """Return a path, and the files that hold part of its contents if it is a database."""
    return [path, *(log for suffix in DATABASE_SIDECARS[:2] if (log := Path(f"{path}{suffix}")).exists())]


def _fill_held_file(old: Path, new: Path) -> None:
    """Give its contents to a database or a mapped file that this rank has open. No other rank can do that."""
    if is_database(str(old)):
        _copy_database(old, new)
    else:
        _overwrite(old, new)


def _copy_database(old: Path, new: Path) -> None:
    from lmres.outputs import databases

    modified_ns = max(part.stat().st_mtime_ns for part in _with_logs(old))
    if not new.exists():
        new.parent.mkdir(parents=True, exist_ok=True)
        new.touch()
    databases.overwrite(str(old), str(new))
    for path in (old, new):  # reading the old one may have merged its log into it
        os.utime(path, ns=(modified_ns, modified_ns))


def _overwrite(old: Path, new: Path) -> None:
    """Replace a file's contents in place, because a rank on another host may have it open."""
    open_files.overwrite(str(old), str(new), keeps_contents=False)
    shutil.copystat(old, new)


def _is_numbered_binary(path: Path, folder: Path) -> bool:
    is_numbered = re.search(r"\d", str(path.relative_to(folder))) and "tfevents" not in path.name
    return bool(is_numbered) and path.is_file() and not path.is_symlink() and not is_text(path)


def _walk(old: Path) -> Iterator[Path]:
    """Yield all paths in a directory tree, with each directory after its contents."""
    mark_progress()
    is_folder = old.is_dir() and not old.is_symlink()
    if is_folder:
        for entry in sorted(old.iterdir()):
            if not entry.name.startswith(OWN_PREFIX):
                yield from _walk(entry)
    if is_folder or old.is_file() or old.is_symlink():
        yield old


@contextlib.contextmanager
def _copy_lock(old: Path, folder: Path) -> Iterator[bool]:
    """Elect one rank to copy ``old`` into ``folder``, using a file lock.

    Yields True on the elected rank, and False on the other ranks once the lock is released. The wait also ends if the
    elected rank dies. If that rank hangs, it stops reporting progress and its agent kills it.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{OWN_PREFIX}{zlib.crc32(bytes(old)):08x}"
    with path.open("a+b") as lock:
        is_first = True
        while True:
            lock_mode = fcntl.LOCK_EX if is_first else fcntl.LOCK_SH
            try:
                fcntl.flock(lock, lock_mode | fcntl.LOCK_NB)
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
    """Create ``new`` if needed, and give it the modification time of ``old``, by which programs sort checkpoints."""
    new.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(PermissionError):  # the directory belongs to another user
        modified_s = old.stat().st_mtime
        os.utime(new, (modified_s, modified_s))


def copy_file(old: Path, new: Path) -> None:
    """Atomically copy a file or a symbolic link, preserving its timestamps."""
    new.parent.mkdir(parents=True, exist_ok=True)
    with replacing(new) as temporary_path:
        if old.is_symlink():
            temporary_path.symlink_to(old.readlink())
            status = old.lstat()
            os.utime(temporary_path, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
        else:
            with temporary_path.open("wb") as target:
                target.writelines(_read_chunks(old))
            shutil.copystat(old, temporary_path)


def _common_prefix_bytes(old: Path, new: Path) -> int:
    """Return the size in bytes of the leading lines that both files share."""
    prefix_bytes = 0
    with old.open("rb") as old_file, new.open("rb") as new_file:
        while line := old_file.readline(CHUNK_BYTES):
            if new_file.read(len(line)) != line:
                break
            prefix_bytes += len(line)
    mark_progress()
    return prefix_bytes


def _prepend_lines(old: Path, new: Path) -> None:
    """Prepend the lines of ``old`` to ``new``, without duplicating shared leading lines such as a header.

    The file is modified in place, because the program may have it open.
    """
    with new.open("r+b") as new_file:
        new_file.seek(_common_prefix_bytes(old, new))
        new_lines = new_file.read()
        # Grow the file first, so that a full disk destroys nothing and other ranks append after the moved lines.
        new_file.seek(old.stat().st_size)
        os.posix_fallocate(new_file.fileno(), 0, new_file.tell() + len(new_lines))
        new_file.write(new_lines)
        new_file.seek(0)
        new_file.writelines(_read_chunks(old))
    status = old.stat()
    os.utime(new, ns=(status.st_atime_ns, status.st_mtime_ns))  # it still counts as the loop's after a further restart


def _read_chunks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk
            mark_progress()


def mark_progress() -> None:
    """Report progress to the agent, so that a long copy is not mistaken for a hang."""
    worker = agent_link.current()
    if worker is not None:
        worker.mark_progress()
