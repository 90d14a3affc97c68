"""Make the next job of a run start from an older checkpoint, by marking the newer ones in the directory.

This happens once, between two jobs. An option of the launch command would instead roll back every requeued job again.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from lmres.errors import ConfigError, DurableError
from lmres.export.directory import CheckpointDirectory
from lmres.export.steps import SavedStep, in_restore_order, job_id, select_steps
from lmres.gemini.files import layout
from lmres.gemini.files.job_lock import JobWatch
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.storage_path import StoragePath, to_storage_path
from lmres.system.file_locks import try_lock
from lmres.system.file_pulse import has_pulse
from lmres.system.formatting import join_truncated


@dataclass(frozen=True, slots=True, kw_only=True)
class FilesRolledBack:
    """The result of ``roll_back_files``.

    Attributes:
        abandoned: The newer steps, which no job restores while another step is left.
        set_aside_step: The newest complete one of them, whose files are never deleted.
    """

    run_id: str
    step: int
    abandoned: tuple[int, ...]
    set_aside_step: int | None
    message: str


def roll_back_files(directory: str, run_id: str | None, step: int, skip: int = 0) -> FilesRolledBack:
    """Ban the checkpoints that a new job would prefer to that of ``step``, and lift a ban on that one.

    Args:
        directory: The checkpoint directory, or the folder of a run in it.
        run_id: The run, or None if the directory has only one.
        step: The step from which the next job continues.
        skip: The number of optimizer updates to skip after ``step``.

    Raises:
        ConfigError: If the run is ambiguous or has a running job, or if the step cannot be restored.
        DurableError: If the directory cannot be read or written.
    """
    catalog = CheckpointDirectory(directory)
    steps = select_steps(catalog.steps(), where=catalog.where, run_id=run_id, number=None)
    runs = {name: list(group) for name, group in groupby(steps, key=lambda saved: saved.run_id)}
    if run_id is None and len(runs) > 1:
        names = join_truncated(map(repr, sorted({*runs, *map(job_id, runs)})))
        raise ConfigError(f"{catalog.where} has several runs or replicas; choose one of {names} with --rdzv-id")
    select_steps(steps, where=catalog.where, run_id=None, number=step)  # raises ConfigError if there is no such step
    run_id = run_id or steps[0].run_id
    targets = {name: _target(saved, step, is_replica=len(runs) > 1) for name, saved in runs.items()}
    if not any(target.key.step == step for target in targets.values()):
        raise ConfigError(f"step {step} cannot be restored, because no replica has all of its files")
    if skip and len(runs) > 1:
        raise ConfigError("--skip: quorum mode cannot skip updates")

    abandoned: list[SavedStep] = []
    set_aside: list[SavedStep] = []
    try:
        with _without_job(_folder(steps[0]).parent.parent, {run_id, job_id(run_id)}):
            for name, target in targets.items():
                newer = _preferred_to(target, runs[name])
                newest = [saved for saved in newer if saved.is_complete][:1]
                _mark(target, newer, newest, skip)
                abandoned += newer
                set_aside += newest
    except OSError as error:
        raise DurableError(f"failed to mark the checkpoints in {catalog.where}: {error}; repeat the command") from error

    numbers = sorted({saved.key.step for saved in abandoned}, reverse=True)
    set_aside_step = max((saved.key.step for saved in set_aside), default=None)
    message = f"the next job of the run {run_id} continues from step {step}"
    if skip:
        message += f", and skips the updates of the steps {step + 1} to {step + skip}"
    if numbers:
        message += f"; abandoned steps: {join_truncated(numbers)}"
    if set_aside_step is not None:
        message += f". Step {set_aside_step} is set aside, so that this command can return to it"
    return FilesRolledBack(
        run_id=run_id, step=step, abandoned=tuple(numbers), set_aside_step=set_aside_step, message=message
    )


def _folder(step: SavedStep) -> StoragePath:
    return to_storage_path(step.folder)


def _target(steps: Sequence[SavedStep], number: int, *, is_replica: bool) -> SavedStep:
    """Return the checkpoint from which one run continues. A replica that has missed the step takes an older one."""
    usable = [saved for saved in steps if saved.is_complete and saved.is_finite and not saved.damaged]
    exact = [saved for saved in usable if saved.key.step == number]
    unusable = [saved for saved in steps if saved.key.step == number]
    older = [saved for saved in usable if saved.key.step < number]
    if exact or (older and is_replica):
        return (exact or older)[0]
    if not unusable:
        raise ConfigError(f"{steps[0].run_id} has no checkpoint of step {number} or an older one")
    problem = unusable[0].incomplete_reason or next(map(str, unusable[0].damaged), "it has values that are not finite")
    if unusable[0].missing_ranks and not unusable[0].damaged:
        problem += ". If each host has its own checkpoint directory, copy their contents into one directory"
    raise ConfigError(f"step {number} cannot be restored: {problem}")


def _preferred_to(target: SavedStep, steps: Sequence[SavedStep]) -> list[SavedStep]:
    """Return the steps that a new job would try before ``target``, and the later ones, in the order of its attempts."""
    allowed = replace(target, copies=tuple(replace(copy, is_banned=False) for copy in target.copies))
    ordered = in_restore_order(allowed if saved is target else saved for saved in steps)
    position = ordered.index(allowed)
    return [saved for index, saved in enumerate(ordered) if index < position or saved.key.step > target.key.step]


def _mark(target: SavedStep, newer: Sequence[SavedStep], set_aside: Sequence[SavedStep], skip: int) -> None:
    """Write the markers. The newest step is banned last, so an interruption changes no job's first choice."""
    storage = open_storage(_folder(target))
    for saved in set_aside:
        storage.put(_folder(saved) / layout.SET_ASIDE)
    if skip:
        storage.put(_folder(target).parent / layout.skipped_name(target.key.step + 1, target.key.step + skip))
    storage.remove(_folder(target) / layout.BANNED)
    for saved in reversed(newer):
        storage.put(_folder(saved) / layout.BANNED)


@contextlib.contextmanager
def _without_job(directory: StoragePath, run_ids: set[str]) -> Iterator[None]:
    """Hold the runs' job locks (see ``lmres.rendezvous.agent.run_lock``). Those in a bucket are only checked."""
    with contextlib.ExitStack() as stack:
        for run_id in sorted(run_ids):
            if isinstance(directory, Path):
                is_free = _try_job_lock(layout.run_folder(directory, run_id) / layout.JOB_LOCK_NAME, stack)
            else:
                is_free = not JobWatch(layout.run_folder(directory, run_id)).find_live_job()
            if not is_free:
                raise ConfigError(
                    f"a job is training the run {run_id!r}; stop it first, or roll it back without --checkpoints"
                )
        yield


def _try_job_lock(path: Path, stack: contextlib.ExitStack) -> bool:
    """Lock a run until ``stack`` closes. Return False if a job is training it."""
    try:
        is_free = try_lock(stack.enter_context(path.open("r+b")))
    except OSError:  # no job has left the file, or the file system has no locks
        is_free = True
    return is_free and not has_pulse(path)
