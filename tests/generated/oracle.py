"""Compare what a run has printed and written with a run without lmres and without the fault.

Repeated steps may print their lines, and append their lines or rows, more than once. Everything else must be equal.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import pickle
import re
import sqlite3
import sys
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from lmres.export.directory import CheckpointDirectory
from lmres.export.steps import verify_step
from tests.generated.choices import STEPS

SET_ASIDE = "lmres-set-aside"
_DOCUMENTED = (SET_ASIDE, "lmres-torn")
"""The folders that lmres may leave among the program's files."""
_APPENDED = (".log", ".jsonl", ".csv")
_FIGURE = re.compile(r"^\[(\d+)\] .*$", re.MULTILINE)
_SQLITE_FILES = ("-wal", "-shm")

Contents = dict[str, str | list[str]]
"""A description of each file, link and folder, or its lines if the program appends to it."""


@dataclass(frozen=True)
class Observed:
    """What the jobs of a run have printed, and the contents of their working directory."""

    log: str
    files: Contents


def read_folder(folder: Path) -> Contents:
    """Describe a working directory. Where each start makes a new folder in ``runs``, only the newest counts."""
    outdated = sorted(folder.glob("runs/*"))[:-1]
    contents: Contents = {}
    for path in sorted(folder.rglob("*")):
        name = path.relative_to(folder)
        is_ignored = set(name.parts) & set(_DOCUMENTED) or any(path.is_relative_to(run) for run in outdated)
        if not is_ignored and not path.name.endswith(_SQLITE_FILES):
            contents[_comparable_name(str(name))] = _read(path)
    return contents


def _comparable_name(name: str) -> str:
    return re.sub(r"^runs/[^/]+", "runs/NEWEST", name)


def _read(path: Path) -> str | list[str]:
    if path.is_symlink():
        return f"a link to {path.readlink()}"
    if path.is_dir():
        return "a folder"
    try:
        if path.suffix in _APPENDED:
            return path.read_text().splitlines(keepends=True)
        if path.suffix == ".gz":
            return gzip.decompress(path.read_bytes()).decode().splitlines(keepends=True)
        if path.suffix == ".db":
            with contextlib.closing(sqlite3.connect(path)) as database:
                return [line for line in database.iterdump() if line != "COMMIT;"]
        if (pickled := _unpickle(path)) is not None:  # equal objects can have different pickles
            return f"an object with the digest {_digest(repr(_plain(pickled)).encode())}"
    except Exception as error:  # each format has its own errors; the description differs from any readable file's
        return f"unreadable: {error!r}"
    data = path.read_bytes()
    return repr(data) if len(data) < 100 else f"{len(data)} bytes with the digest {_digest(data)}"


def _unpickle(path: Path) -> object:
    """Return the object that a program has pickled into this file, or None for another kind of file."""
    if path.suffix == ".pt":
        return torch.load(path, weights_only=False)
    if path.suffix == ".pkl":
        return pickle.loads(path.read_bytes())
    if path.suffix == ".npy" and (array := np.load(path, allow_pickle=True)).dtype == object:
        return array.item()
    return None


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]


def _plain(value: object) -> object:
    if isinstance(value, int | float | str):
        return value
    if isinstance(value, bytes):  # a library's object, which needs its layer; the checkpoint has its value too
        return "a pickle"
    if isinstance(value, torch.Tensor):
        return ("tensor", _plain(value.detach().numpy()))
    if isinstance(value, np.ndarray):
        return (str(value.dtype), value.shape, _digest(value.tobytes()))
    if isinstance(value, Mapping):
        return {key: _plain(value[key]) for key in sorted(value, key=str)}
    if isinstance(value, list | tuple | deque):
        return (type(value).__name__, [_plain(item) for item in value])
    return value


def _figures(log: str) -> dict[str, list[str]]:
    """Return the lines that each rank has printed."""
    by_rank: dict[str, list[str]] = {}
    for line in _FIGURE.finditer(log):
        by_rank.setdefault(line[1], []).append(line[0])
    return by_rank


def _compare_lines(expected: Sequence[str], found: Sequence[str]) -> str:
    """Describe how two sequences of lines differ apart from repetitions, or return an empty string."""
    wanted = dict.fromkeys(expected)
    distinct = dict.fromkeys(found)
    missing = [line for line in wanted if line not in distinct]
    other = [line for line in distinct if line not in wanted]
    problems = []
    if missing:
        problems.append(f"{len(missing)} of {len(wanted)} lines are missing, first {missing[0]!r}")
    if other:
        problems.append(f"{len(other)} lines are not in the clean run, first {other[0]!r}")
    if not problems and list(distinct) != list(wanted):
        problems.append("the lines are in another order")
    return "; ".join(problems)


def differences(clean: Observed, run: Observed) -> list[str]:
    """Return how a finished run differs from the clean one."""
    found = []
    expected = _figures(clean.log)
    printed = _figures(run.log)
    for rank in sorted(expected.keys() | printed.keys()):
        if problem := _compare_lines(expected.get(rank, []), printed.get(rank, [])):
            found.append(f"output of rank {rank}: {problem}")
    for name in sorted(clean.files.keys() | run.files.keys()):
        wanted = clean.files.get(name)
        present = run.files.get(name)
        if present is None:
            found.append(f"{name}: missing")
        elif wanted is None:
            found.append(f"{name}: not in the clean run")
        elif isinstance(wanted, list) and isinstance(present, list):
            if problem := _compare_lines(wanted, present):
                found.append(f"{name}: {problem}")
        elif wanted != present:
            found.append(f"{name}: {present} instead of {wanted}")
    return found


def saved_step(directories: Iterable[Path]) -> tuple[int, Path] | None:
    """Return the newest step that is complete and undamaged in the files of lmres, and its directory."""
    usable = []
    for directory in filter(Path.is_dir, directories):
        checkpoints = CheckpointDirectory(str(directory))
        steps = [step for step in checkpoints.steps() if step.is_complete and not verify_step(checkpoints, step)]
        usable += [(step.key.step, directory) for step in steps]
    return max(usable, default=None)


def _first_step(name: str) -> int:
    """Return the earliest step at which the loop writes this file. One that a lost step has begun is written again."""
    if name.endswith("final.pt"):  # it follows the last snapshot
        return sys.maxsize
    epoch = re.search(r"-(\d)\b", name)
    return STEPS * (int(epoch[1]) + 1 if epoch else 1)


def problems_of_stop(
    clean: Observed, log: str, *, saved: tuple[int, Path] | None, reason: str, lost_files: Iterable[str]
) -> list[str]:
    """Return why a run that has ended early does not count as stopped with its state saved.

    Args:
        clean: The clean run.
        log: What the run has printed.
        saved: The result of ``saved_step``.
        reason: Why the run has ended, in its own words.
        lost_files: The files that existed at a fault, and are gone.
    """
    outputs = (name for name in lost_files if _comparable_name(name) in clean.files)
    found = [f"{name}: missing after the stop" for name in outputs if not saved or _first_step(name) <= saved[0]]
    if not reason:
        found.append("ended early, and did not say why")
    if saved is None:
        return [*found, f"ended early without a complete state in files: {reason}"]
    step, directory = saved
    if directory.name not in log:
        found.append(f"ended early, and did not say that its state is in {directory.name}")
    expected = set(clean.log.splitlines())
    for line in re.finditer(r"^\[\d+\] step (\d+) .*$", log, re.MULTILINE):
        if int(line[1]) <= step and line[0] not in expected:
            return [*found, f"the saved step {step} follows a step that is not in the clean run: {line[0]!r}"]
    return found
