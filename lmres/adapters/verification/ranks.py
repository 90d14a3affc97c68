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

START_STEP_KEY = "lmres/begins"
OUTPUT_NAMES_KEY = "lmres/names"
SAVED_STEP_KEY = "lmres/saved"
FETCHING_KEY = "lmres/fetching"
BAD_LOSS_KEY = "lmres/bad loss"
HAS_LOSS_KEY = "lmres/has loss"
SWEEP_KEY = "lmres/sweep"
MAX_REPORTED_RANKS = 16
SLOW_STEP_FACTOR = 1.1
VOTE_TIMEOUT = timedelta(seconds=20)
_bad_losses: list[int] = []
"""A step and its ranks, as this process has last seen them in the store."""


def is_primary() -> bool:
    """Return whether this process decides for itself: it is rank 0, or has not joined a process group."""
    return _rank() in (0, None)


def has_peers() -> bool:
    return _rank() is not None and torch.distributed.get_world_size() > 1


class SaveAnnouncer:
    """Tells all ranks to capture after rank 0 has saved. They cannot finish their next step without rank 0, so the
    announcement is there before that one ends. A rank asks only after a step that has taken unusually long, as one does
    that waits for a save. ``step``: the last that was announced.

    This is a shortcut for steps that are faster than a request through the vaults. It works only on the CPU: with a
    GPU, the hosts of the other ranks finish their step without waiting."""

    def __init__(self) -> None:
        self.step = -1
        self._last_step_end_s = 0.0
        self._typical_step_s = 0.0

    def announce(self, step: int) -> None:
        if _rank() == 0 and has_peers() and step != self.step:
            self.step = step
            with contextlib.suppress(RuntimeError):  # without the store, the next regular snapshot follows the save
                _store().set(SAVED_STEP_KEY, str(step))

    def on_step(self) -> None:
        now_s = time.monotonic()
        duration_s = now_s - (self._last_step_end_s or now_s)
        self._last_step_end_s = now_s
        is_slow = duration_s > self._typical_step_s * SLOW_STEP_FACTOR
        if self._typical_step_s:
            self._typical_step_s = min(duration_s, self._typical_step_s * 1.05)
        else:
            self._typical_step_s = duration_s

        with contextlib.suppress(RuntimeError):  # the store has died with rank 0, which the agents handle
            if is_slow and _rank() and _store().check([SAVED_STEP_KEY]):
                self.step = int(_store().get(SAVED_STEP_KEY))


def publish_start_step(step: int, output_names: Iterable[str] = ()) -> None:
    """Tell the other ranks where the program begins, and the new places of its outputs. Only rank 0 does so, and it
    does not wait."""
    if _rank() == 0:
        _store().set(OUTPUT_NAMES_KEY, json.dumps(list(output_names)))
        _store().set(START_STEP_KEY, str(step))


def wait_for_start_step() -> int:
    """Return what rank 0 has told. It waits as long as a collective would, since the first batch of rank 0 may take
    minutes, and longer while a rank waits for its state. Raises ResumeError."""
    try:
        return int(_wait_for_key(START_STEP_KEY))
    except RuntimeError as error:
        raise ResumeError(f"failed to get the program's starting step from rank 0: {error!r}") from error


def rank0_output_names() -> list[str]:
    """Return the new places of rank 0. Call it after ``ask``."""
    return list(json.loads(_store().get(OUTPUT_NAMES_KEY)))


def first_nonempty(texts: Sequence[str], topic: str, *, long_timeout: bool = False) -> list[str]:
    """Return for each place the first text that any rank gives there, or an empty one. All ranks call this, once for
    each subject. Raises RuntimeError if a rank does not do so in time. ``is_patient``: see ``ask``."""
    if not has_peers():
        return list(texts)

    store = _store()
    result_key = f"lmres/{topic}"
    keys = [f"{result_key}/{index}" for index in range(len(texts))]
    for key, text in zip(keys, texts, strict=True):
        if text:
            store.compare_set(key, "", text)

    arrived_ranks = store.add(f"{result_key}/ranks", 1)
    if arrived_ranks == torch.distributed.get_world_size():
        results = [store.get(key).decode() if store.check([key]) else "" for key in keys]
        store.set(result_key, "\0".join(results))

    if not long_timeout:
        device_waits.wait_for_device()
        store.wait([result_key], VOTE_TIMEOUT)
    return list(_wait_for_key(result_key).decode().split("\0", len(texts) - 1))


def reduce_any(flags: Sequence[bool], topic: str) -> list[bool]:
    """Return for each flag whether any rank has set it. All ranks call this, and wait as in ``ask``."""
    texts = first_nonempty([encode_flag(flag) for flag in flags], topic, long_timeout=True)
    return [bool(text) for text in texts]


def encode_flag(flag: bool) -> str:
    """Return a flag as ``first_nonempty`` takes it."""
    return "yes" if flag else ""


def announce_fetching() -> None:
    """Tell the other ranks that this one still waits for its state. That wait has a limit of its own."""
    if has_peers():
        with contextlib.suppress(RuntimeError):  # without the store they do not wait either
            _store().add(FETCHING_KEY, 1)


def announce_sweep() -> None:
    """Tell the other ranks that this one runs the loop of a sweep. They can know it after their next step."""
    with contextlib.suppress(RuntimeError):  # a rank has died, which the agents handle
        if has_peers():
            _store().set(SWEEP_KEY, "yes")


def has_sweep() -> bool:
    with contextlib.suppress(RuntimeError):
        if has_peers():
            device_waits.wait_for_device()
            return bool(_store().check([SWEEP_KEY]))
    return False


def env_rank() -> int:
    return int(os.environ.get("RANK", "0"))


def announce_loss() -> None:
    """Call it before this rank's first backward from a loss."""
    with contextlib.suppress(RuntimeError):  # a rank has died, which the agents handle
        if env_rank() == 0 and has_peers():
            _store().set(HAS_LOSS_KEY, "yes")


def is_loss_rank() -> bool:
    """Return whether this rank's loss stands for the run, once its first step is complete. That is rank 0's, or else
    that of the last rank, which ends a pipeline."""
    with contextlib.suppress(RuntimeError):
        if has_peers() and _rank() == torch.distributed.get_world_size() - 1:
            return not _store().check([HAS_LOSS_KEY])
    return env_rank() == 0


def announce_bad_loss(steps: int) -> None:
    """Tell the other ranks that the loss here was not finite after so many steps. Only the last such step is kept."""
    known_ranks: list[int] = []
    _bad_losses[:] = [steps]
    with contextlib.suppress(RuntimeError):
        stored = ""
        while env_rank() not in known_ranks and len(known_ranks) < MAX_REPORTED_RANKS:
            desired = json.dumps([steps, *known_ranks, env_rank()])
            if has_peers():
                stored = _store().compare_set(BAD_LOSS_KEY, stored, desired).decode()
            else:
                stored = desired

            stored_step, *stored_ranks = json.loads(stored)
            known_ranks = stored_ranks if stored_step == steps else []
            _bad_losses[:] = [steps, *known_ranks]


def with_bad_loss(steps: int) -> tuple[int, ...]:
    """Return the ranks that have told that for this step, ``MAX_REPORTED_RANKS`` at most."""
    step_and_ranks = _bad_losses
    with contextlib.suppress(RuntimeError):
        if has_peers() and _store().check([BAD_LOSS_KEY]):
            step_and_ranks = json.loads(_store().get(BAD_LOSS_KEY))
    if step_and_ranks[:1] == [steps]:
        return tuple(sorted(step_and_ranks[1:]))
    return ()


def _wait_for_key(key: str, fetch_count: int = 0) -> bytes:
    try:
        return bytes(_store().get(key))
    except RuntimeError:
        latest_count = _store().add(FETCHING_KEY, 0)
        if latest_count == fetch_count:
            raise
    return _wait_for_key(key, latest_count)


def _rank() -> int | None:
    distributed = torch.distributed
    if distributed.is_available() and distributed.is_initialized():
        rank: int = distributed.get_rank()
        return rank
    return None


def _store() -> torch.distributed.Store:
    return torch.distributed.distributed_c10d._get_default_store()
