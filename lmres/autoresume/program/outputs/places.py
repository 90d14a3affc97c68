"""Copy a program's earlier output to its new output path, if that path changes after a restart.

Many programs name their output directory after the time or the next free number, and a new job may get a different
``--out``. New paths are found by comparing the old and the new setup: their strings, open files and working
directories, the environment variables that the program references, and the folders that they create. Before training
continues, the files of the journal are brought there (``lmres.outputs.new_paths``). A path that the training loop has
written is never a target: ``step-80`` must not receive the files of ``step-10``.
"""

import contextlib
import difflib
import fcntl
import glob
import itertools
import linecache
import math
import os
import re
import stat
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from lmres.adapters.runtime import agent_link
from lmres.adapters.runtime.call_stack import is_user_file, program_stack
from lmres.adapters.schema.notes import Notes, RunStart
from lmres.adapters.snapshots.outputs import OutputKeeper, command_digest
from lmres.adapters.spi.engine import Memory
from lmres.adapters.variables.nodes import Graph
from lmres.autoresume.program import process
from lmres.autoresume.program.outputs import linked_files, tensorboard
from lmres.system.file_clock import times_of
from lmres.system.linux import mtime_barrier
from lmres.system.log_output import write_log_line

MAX_SETUP_INTERVALS = 16
MAX_FILES = 32
MAX_LOST_STEP_FACTOR = 16
"""A run has not reached this multiple of its newest snapshot's step, because the interval grows gradually."""
MAX_LISTED_NAMES = 4096
_NUMBER = re.compile(r"[0-9a-f]*[0-9][0-9a-f]*")
MIN_NAME_LENGTH = 4
"""The minimum length for a changed string to be treated as a path or as part of a file name."""
START_MARGIN_S = 600
"""Another rank may have started, and created the output folder, this much earlier."""


def record_run_start(notes: Notes) -> None:
    """Record this process's command, and when the run has begun."""
    began_s = notes.run_start.began_s if notes.run_start else mtime_barrier() - process.age_s() - START_MARGIN_S
    notes.run_start = RunStart(command_digest(), began_s)


def record_loop_start(engine: Memory) -> None:
    """Record the time, the working directories and the paths in the environment when training starts or resumes."""
    now_s = mtime_barrier()
    notes = engine.notes
    if notes.loop_start_s is None:
        notes.loop_start_s = now_s
    record_run_start(notes)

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
        modified_s = times_of(path).modified_s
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
    outputs: OutputKeeper,
    moves: Mapping[str, str],
    old_open_files: Sequence[str],
    new_open_files: Sequence[str],
    *,
    may_link: bool = False,
) -> None:
    """Copy earlier training output to the new paths, and recreate the directories that the loop had created.

    Args:
        engine: Has the notes about the folders.
        outputs: Has the journal.
        moves: The result of ``find_moved_paths``.
        old_open_files: The result of ``written_files`` after the old setup.
        new_open_files: The result of ``written_files`` after the new setup.
        may_link: Whether the new paths continue the same output, as opposed to one that the user has branched off.
    """
    named = dict(_path_pairs(moves, old_open_files, new_open_files))
    pairs = {Path(old): Path(new) for old, new in outputs.replaced_folders.items()} | named

    num_copied = 0
    for old, new in sorted(pairs.items()):
        num_copied += outputs.move_outputs(str(old), str(new), may_link=may_link, is_named=old in named)
        if may_link and old.is_dir():
            linked_files.record_folders(engine, old, new)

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


def mark_progress() -> None:
    """Report progress to the agent, so that a long copy is not mistaken for a hang."""
    worker = agent_link.current()
    if worker is not None:
        worker.mark_progress()
