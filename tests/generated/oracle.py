"""Compare what a run has printed and written with a run without lmres and without the fault.

The comparison is that of ``lmres rehearse``. Repeated steps may print their lines, and append their lines or rows, more
than once. Everything else must be equal.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from lmres.export.directory import CheckpointDirectory
from lmres.export.steps import verify_step
from lmres.rehearsal.contents import Content, read_content
from lmres.rehearsal.files import compare_named
from tests.generated.choices import STEPS

SET_ASIDE = "lmres-set-aside"
_DOCUMENTED = (SET_ASIDE, "lmres-torn")
"""The folders that lmres may leave among the program's files."""
_APPENDED = (".log", ".jsonl", ".csv", ".gz", ".db", "output of rank 0", "output of rank 1")
_FIGURE = re.compile(r"^\[(\d+)\] .*$", re.MULTILINE)
_SQLITE_FILES = ("-wal", "-shm")

Contents = dict[str, Content]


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
            contents[_comparable_name(str(name))] = read_content(path)
    return contents


def _comparable_name(name: str) -> str:
    return re.sub(r"^runs/[^/]+", "runs/NEWEST", name)


def _figures(log: str) -> dict[str, Content]:
    """Return the lines that each rank has printed, as if they were files."""
    by_rank: dict[str, list[str]] = {}
    for line in _FIGURE.finditer(log):
        by_rank.setdefault(f"output of rank {line[1]}", []).append(line[0])
    return dict(by_rank)


def differences(clean: Observed, run: Observed) -> list[str]:
    """Return how a finished run differs from the clean one. Unlike a rehearsal, this accepts no new file or line."""
    expected, found = (_figures(each.log) | each.files for each in (clean, run))
    findings = [each for each in compare_named(expected, found) if each.kind != "opaque"]
    return [str(each) for each in findings if each.kind != "repeated_lines" or not each.name.endswith(_APPENDED)]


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
