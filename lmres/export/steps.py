"""Select and verify the saved steps of a checkpoint directory or of a running job."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import xxhash

from lmres.errors import ConfigError, TransferError, VaultError
from lmres.gemini.files.bucket.failures import is_outage
from lmres.gemini.files.damage import Damage
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StatePart, newest_first
from lmres.gemini.reading import StepSource
from lmres.link.version_history import VersionSpan
from lmres.system.formatting import join_truncated

_REPLICA_RUN_PATTERN = re.compile(r"(.*)\.\d+")
"""Matches the run id ``RUN.GROUP`` under which each replica group writes in quorum mode."""
_MAX_SHOWN = 8
_READ_BYTES = 16 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedStep:
    """The snapshots of one key, in a checkpoint or in the memory of a running job.

    Attributes:
        copies: The descriptions of the ranks' snapshots.
        damaged: The damage that the listing found without reading the snapshots' data.
        folder: The checkpoint's folder, or an empty string for a step in memory.
        has_ended_later: Whether the training has reached its end at a later step, which was not saved.
    """

    run_id: str
    key: SnapshotKey
    copies: tuple[SnapshotInfo, ...]
    damaged: tuple[Damage, ...] = ()
    folder: str = ""
    has_ended_later: bool = False

    @property
    def world_size(self) -> int:
        """The number of ranks that saved the step, or 0 if it is unknown."""
        return self.copies[0].world_size if self.copies else 0

    @property
    def missing_ranks(self) -> list[int]:
        """The ranks for which at least one part is not stored anywhere."""
        stored_parts = {part for copy in self.copies for part in copy.stored_parts()}
        complete_ranks = set()
        for copy in self.copies:
            if all(part in stored_parts or not part.length for _, part in copy.parts()):
                complete_ranks.add(copy.rank)
        return [rank for rank in range(self.world_size) if rank not in complete_ranks]

    @property
    def is_complete(self) -> bool:
        return self.world_size > 0 and not self.missing_ranks

    @property
    def is_finite(self) -> bool:
        return all(copy.finite for copy in self.copies)

    @property
    def incomplete_reason(self) -> str:
        """Why the step is incomplete, or an empty string if it is complete."""
        if self.is_complete:
            return ""
        if self.damaged:
            return str(self.damaged[0])
        if self.world_size:
            reason = f"the state of rank {join_truncated(self.missing_ranks)} is missing"
        else:
            reason = "no rank has written it"
        return f"{reason} in {self.folder}" if self.folder else reason


class StepCatalog(Protocol):
    """Lists and opens the saved steps of a directory or a running job, which ``where`` describes for messages."""

    @property
    def where(self) -> str: ...

    def contains(self, path: Path) -> bool:
        """Return whether a path lies in a folder where only a run may write."""

    def steps(self) -> list[SavedStep]:
        """Return the steps of all runs. Raise ``LmresError`` if the list could be incomplete."""

    def source(self, step: SavedStep) -> AbstractContextManager[StepSource]:
        """Open the snapshots of a step for reading."""

    def code_history(self, step: SavedStep) -> list[VersionSpan]:
        """Return the code versions that led to a complete step, or raise ``LmresError``. Thread-safe."""

    def describe_part(self, step: SavedStep, copy: SnapshotInfo, part: str) -> str:
        """Describe for messages where a part is stored, in a file or in memory."""


def in_restore_order(steps: Iterable[SavedStep]) -> list[SavedStep]:
    """Sort steps by run id, and within each run in the order in which a new job would try them."""
    runs: dict[str, dict[SnapshotKey, SavedStep]] = {}
    for step in steps:
        runs.setdefault(step.run_id, {})[step.key] = step

    ordered = []
    for _, by_key in sorted(runs.items()):
        keys = newest_first(copy for step in by_key.values() for copy in step.copies)
        for key in sorted(by_key.keys() - set(keys)):  # a step without a valid snapshot has no known lineage
            position = next((index for index, other in enumerate(keys) if other < key), len(keys))
            keys.insert(position, key)
        ordered += [by_key[key] for key in keys]
    return ordered


def select_steps(steps: Sequence[SavedStep], *, where: str, run_id: str | None, number: int | None) -> list[SavedStep]:
    """Filter steps by run and step number, and return them in restore order.

    Args:
        steps: All steps of a catalog.
        where: Describes the catalog in error messages.
        run_id: The run to select, or None for all runs. The id of a job in quorum mode selects all its replica groups.
        number: The step number to select, or None for all steps.

    Raises:
        ConfigError: If the requested run or step does not exist.
    """
    selected = in_restore_order(steps)
    if run_id is not None:
        runs = sorted({step.run_id for step in selected})
        if run_id in runs:
            selected_runs = [run_id]
        else:
            selected_runs = [run for run in runs if job_id(run) == run_id]
        if not selected_runs:
            raise ConfigError(f"{where} has no run {run_id!r}; its runs: {join_truncated(map(repr, runs))}")
        selected = [step for step in selected if step.run_id in selected_runs]

    if number is not None:
        numbers = sorted({step.key.step for step in selected}, reverse=True)
        if number not in numbers:
            raise ConfigError(f"{where} has no step {number}; its steps: {join_truncated(numbers)}")
        selected = [step for step in selected if step.key.step == number]
    return selected


def default_steps(steps: Sequence[SavedStep]) -> list[SavedStep]:
    """Return for each run the step from which a new job would resume. ``steps`` must be in restore order."""
    step_by_run: dict[str, SavedStep] = {}
    for step in steps:
        if step.is_complete and step.is_finite:
            step_by_run.setdefault(step.run_id, step)
    return list(step_by_run.values())


def choose_export_step(steps: Sequence[SavedStep], *, where: str, has_run_id: bool) -> tuple[SavedStep, list[str]]:
    """Pick the step to export, which is normally the newest complete step with finite values.

    Args:
        steps: The result of ``select_steps``.
        where: Describes the catalog in error messages.
        has_run_id: Whether the user selected these runs by one id, which confirms that they belong to the same job.

    Returns:
        The step, and notes for the user about the choice.

    Raises:
        ConfigError: If the run is ambiguous, or no step is usable.
    """
    runs = sorted({step.run_id for step in steps})
    ambiguity = f"{where} has several runs: {join_truncated(map(repr, runs))}; choose one with --rdzv-id"
    if len(set(map(job_id, runs))) > 1:
        raise ConfigError(ambiguity)

    usable = default_steps(steps)
    # A single selected step is exported even if it is not finite, because the user may be debugging a NaN.
    if not usable and len({step.key.step for step in steps}) == 1:
        usable = [step for step in steps if step.is_complete][:1]
    if not usable:
        detail = f" (step {steps[0].key.step}: {_unusable_reason(steps[0])})" if steps else ""
        if steps and steps[0].folder and steps[0].missing_ranks and not steps[0].damaged:
            detail += ". If each host has its own checkpoint directory, copy their contents into one directory"
        raise ConfigError(f"{where} has no complete step to export{detail}")

    chosen = max(usable, key=lambda step: step.key.step)
    if len(runs) > 1 and not has_run_id and not _are_replicas(steps, chosen.run_id):
        quoted_id = shlex.quote(job_id(runs[0]))
        raise ConfigError(f"{ambiguity}, or pass --rdzv-id {quoted_id} if they are replicas of one job")

    skipped = [step for step in steps[: steps.index(chosen)] if step.run_id == chosen.run_id]
    notes = []
    for step in skipped[:_MAX_SHOWN]:
        note = f"step {step.key.step} is skipped: {_unusable_reason(step)}"
        if step.damaged:
            note += f". {step.damaged[0].remedy}"
        notes.append(note)
    if not chosen.is_finite:
        notes.append(f"step {chosen.key.step} has values that are not finite")
    if len(runs) > 1:
        notes.append(
            f"treating the runs {join_truncated(runs)} as replicas of one job; use --rdzv-id to export a specific one"
        )
    return chosen, notes


def _are_replicas(steps: Sequence[SavedStep], run_id: str) -> bool:
    """Return whether the given run has every other run's newest step too, with identical shared parts.

    Run ids are not sufficient, because ``lr0.1`` and ``lr0.3`` look like replica groups. Neither is agreement at an
    older step, because independent runs may start identically.
    """

    def content(step: SavedStep) -> tuple[int, frozenset[tuple[int, StatePart]]]:
        return step.key.step, frozenset((copy.rank, copy.shared) for copy in step.copies if copy.shared.length)

    run_contents = {content(step) for step in steps if step.run_id == run_id}
    newest = [content(step) for step in default_steps(steps)]
    all_usable = len(newest) == len({step.run_id for step in steps})
    return all_usable and all(parts and (number, parts) in run_contents for number, parts in newest)


def _unusable_reason(step: SavedStep) -> str:
    return step.incomplete_reason or "it has values that are not finite"


def job_id(run_id: str) -> str:
    """Strip the replica group's suffix from a run id."""
    match = _REPLICA_RUN_PATTERN.fullmatch(run_id)
    return match[1] if match else run_id


def verify_step(checkpoints: StepCatalog, step: SavedStep) -> list[Damage]:
    """Read all stored parts of a step, even of an incomplete step, and check them against their digests.

    Returns:
        One entry for each damaged file.

    Raises:
        VaultError: If a bucket or a vault fails, which does not count as damage.
    """
    damage_by_file = {damage.file: damage for damage in step.damaged}
    with checkpoints.source(step) as source:
        for copy in step.copies:
            for part in copy.has:
                name = checkpoints.describe_part(step, copy, part)
                if name in damage_by_file:
                    continue
                if damage := _verify_part(source, copy, part, name):
                    damage_by_file[name] = damage
    return sorted(damage_by_file.values(), key=lambda damage: damage.file)


def _verify_part(source: StepSource, copy: SnapshotInfo, part: str, name: str) -> Damage | None:
    """Read one part and check its digest. Return the damage, or None if the part is intact.

    Args:
        source: The snapshots of the step.
        copy: The snapshot that contains the part.
        part: The name of the part, ``shared`` or ``own``.
        name: The location to report in ``Damage.file``.
    """
    expected = copy.part(part)
    hasher = xxhash.xxh3_128()
    buffer = memoryview(bytearray(min(expected.length, _READ_BYTES)))
    try:
        for offset in range(0, expected.length, _READ_BYTES):
            chunk = buffer[: expected.length - offset]
            source.read(copy.rank, part, offset, chunk)
            hasher.update(chunk)
    except VaultError as error:
        if is_outage(error) or isinstance(error, TransferError):
            raise
        return Damage.from_error(name, error.__cause__ or error, copy.step)

    digest = hasher.hexdigest()
    if digest != expected.digest:
        problem = (
            f"has changed since it was written: its {part} part has the digest {digest}, expected {expected.digest}"
        )
        return Damage(file=name, problem=problem, step=copy.step)
    return None
