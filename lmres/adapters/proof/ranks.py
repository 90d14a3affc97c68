"""Agree with the other ranks through torch's store, without a collective.

Often only rank 0 loads the program's checkpoint, and the other ranks get the parameters from rank 0. All ranks must
count their steps from the same one, so rank 0 decides.
"""

import contextlib
import json
import os
import time
from collections.abc import Iterable, Sequence
from datetime import timedelta

import torch

from lmres.adapters.runtime import device_waits
from lmres.errors import ResumeError

BEGINS = "lmres/begins"
NAMES = "lmres/names"
SAVED = "lmres/saved"
FETCHING = "lmres/fetching"
BAD_LOSS = "lmres/bad loss"
HAS_LOSS = "lmres/has loss"
SWEEP = "lmres/sweep"
MAX_NAMED = 16
LATE_BY = 1.1
WAIT = timedelta(seconds=20)
_bad_losses: list[int] = []
"""A step and its ranks, as this process has last seen them in the store."""


def decides() -> bool:
    """Return whether this process decides for itself: it is rank 0, or has not joined a process group."""
    return _rank() in (0, None)


def has_others() -> bool:
    return _rank() is not None and torch.distributed.get_world_size() > 1


class Saves:
    """Tells all ranks to capture after rank 0 has saved. They cannot finish their next step without rank 0, so the
    announcement is there before that one ends. A rank asks only after a step that has taken unusually long, as one does
    that waits for a save. ``step``: the last that was announced.

    This is a shortcut for steps that are faster than a request through the vaults. It works only on the CPU: with a
    GPU, the hosts of the other ranks finish their step without waiting."""

    def __init__(self) -> None:
        self.step = -1
        self._last_s = 0.0
        self._usual_s = 0.0

    def announce(self, step: int) -> None:
        if _rank() == 0 and has_others() and step != self.step:
            self.step = step
            with contextlib.suppress(RuntimeError):  # without the store, the next regular snapshot follows the save
                _store().set(SAVED, str(step))

    def stepped(self) -> None:
        now_s = time.monotonic()
        duration_s = now_s - (self._last_s or now_s)
        self._last_s = now_s
        is_slow = duration_s > self._usual_s * LATE_BY
        if self._usual_s:
            self._usual_s = min(duration_s, self._usual_s * 1.05)
        else:
            self._usual_s = duration_s

        with contextlib.suppress(RuntimeError):  # the store has died with rank 0, which the agents handle
            if is_slow and _rank() and _store().check([SAVED]):
                self.step = int(_store().get(SAVED))


def tell(step: int, names: Iterable[str] = ()) -> None:
    """Tell the other ranks where the program begins, and the new places of its outputs. Only rank 0 does so, and it
    does not wait."""
    if _rank() == 0:
        _store().set(NAMES, json.dumps(list(names)))
        _store().set(BEGINS, str(step))


def ask() -> int:
    """Return what rank 0 has told. It waits as long as a collective would, since the first batch of rank 0 may take
    minutes, and longer while a rank waits for its state. Raises ResumeError."""
    try:
        return int(_awaited(BEGINS))
    except RuntimeError as error:
        raise ResumeError(f"failed to get the program's starting step from rank 0: {error!r}") from error


def told_names() -> list[str]:
    """Return the new places of rank 0. Call it after ``ask``."""
    return list(json.loads(_store().get(NAMES)))


def first_texts(texts: Sequence[str], subject: str, *, is_patient: bool = False) -> list[str]:
    """Return for each place the first text that any rank gives there, or an empty one. All ranks call this, once for
    each subject. Raises RuntimeError if a rank does not do so in time. ``is_patient``: see ``ask``."""
    if not has_others():
        return list(texts)

    store = _store()
    result_key = f"lmres/{subject}"
    keys = [f"{result_key}/{index}" for index in range(len(texts))]
    for key, text in zip(keys, texts, strict=True):
        if text:
            store.compare_set(key, "", text)

    arrived_ranks = store.add(f"{result_key}/ranks", 1)
    if arrived_ranks == torch.distributed.get_world_size():
        results = [store.get(key).decode() if store.check([key]) else "" for key in keys]
        store.set(result_key, "\0".join(results))

    if not is_patient:
        device_waits.wait_for_device()
        store.wait([result_key], WAIT)
    return list(_awaited(result_key).decode().split("\0", len(texts) - 1))


def of_any_rank(flags: Sequence[bool], subject: str) -> list[bool]:
    """Return for each flag whether any rank has set it. All ranks call this, and wait as in ``ask``."""
    texts = first_texts([as_text(flag) for flag in flags], subject, is_patient=True)
    return [bool(text) for text in texts]


def as_text(flag: bool) -> str:
    """Return a flag as ``first_texts`` takes it."""
    return "yes" if flag else ""


def note_fetching() -> None:
    """Tell the other ranks that this one still waits for its state. That wait has a limit of its own."""
    if has_others():
        with contextlib.suppress(RuntimeError):  # without the store they do not wait either
            _store().add(FETCHING, 1)


def announce_sweep() -> None:
    """Tell the other ranks that this one runs the loop of a sweep. They can know it after their next step."""
    with contextlib.suppress(RuntimeError):  # a rank has died, which the agents handle
        if has_others():
            _store().set(SWEEP, "yes")


def has_sweep() -> bool:
    with contextlib.suppress(RuntimeError):
        if has_others():
            device_waits.wait_for_device()
            return bool(_store().check([SWEEP]))
    return False


def own() -> int:
    return int(os.environ.get("RANK", "0"))


def note_loss() -> None:
    """Call it before this rank's first backward from a loss."""
    with contextlib.suppress(RuntimeError):  # a rank has died, which the agents handle
        if own() == 0 and has_others():
            _store().set(HAS_LOSS, "yes")


def judges_loss() -> bool:
    """Return whether this rank's loss stands for the run, once its first step is complete. That is rank 0's, or else
    that of the last rank, which ends a pipeline."""
    with contextlib.suppress(RuntimeError):
        if has_others() and _rank() == torch.distributed.get_world_size() - 1:
            return not _store().check([HAS_LOSS])
    return own() == 0


def note_bad_loss(steps: int) -> None:
    """Tell the other ranks that the loss here was not finite after so many steps. Only the last such step is kept."""
    known_ranks: list[int] = []
    _bad_losses[:] = [steps]
    with contextlib.suppress(RuntimeError):
        stored = ""
        while own() not in known_ranks and len(known_ranks) < MAX_NAMED:
            desired = json.dumps([steps, *known_ranks, own()])
            if has_others():
                stored = _store().compare_set(BAD_LOSS, stored, desired).decode()
            else:
                stored = desired

            stored_step, *stored_ranks = json.loads(stored)
            known_ranks = stored_ranks if stored_step == steps else []
            _bad_losses[:] = [steps, *known_ranks]


def with_bad_loss(steps: int) -> tuple[int, ...]:
    """Return the ranks that have told that for this step, ``MAX_NAMED`` at most."""
    step_and_ranks = _bad_losses
    with contextlib.suppress(RuntimeError):
        if has_others() and _store().check([BAD_LOSS]):
            step_and_ranks = json.loads(_store().get(BAD_LOSS))
    if step_and_ranks[:1] == [steps]:
        return tuple(sorted(step_and_ranks[1:]))
    return ()


def _awaited(key: str, fetching: int = 0) -> bytes:
    try:
        return bytes(_store().get(key))
    except RuntimeError:
        latest_count = _store().add(FETCHING, 0)
        if latest_count == fetching:
            raise
    return _awaited(key, latest_count)


def _rank() -> int | None:
    distributed = torch.distributed
    if distributed.is_available() and distributed.is_initialized():
        rank: int = distributed.get_rank()
        return rank
    return None


def _store() -> torch.distributed.Store:
    return torch.distributed.distributed_c10d._get_default_store()
