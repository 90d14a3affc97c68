"""Exchange small values between ranks through the default process group's store, without collectives.

The ranks use these functions to vote during a resume, to announce events, and to agree on the start step. Rank 0
decides that step: all ranks must count from the same step, and often only rank 0 loads the user checkpoint and sends
the parameters to the other ranks. A rank 0 that does not train leaves the decision to the first rank that does.
"""

import contextlib
import json
import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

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
PROPOSED_START_KEY = "lmres/first trainer begins"
CUTS_KEY = "lmres/cuts"
PASSIVE_RANK_KEY = "lmres/passive rank"
UNDECIDED = -1
"""The start step that rank 0 publishes to leave the decision to another rank."""
MAX_REPORTED_RANKS = 16
SLOW_STEP_FACTOR = 1.1
_FETCHED_TOPIC = "fetched"
_POLL_SHARE = 0.02
"""The pause between two polls of the store, as a share of the time waited so far."""
_bad_losses: list[int] = []
"""A step followed by the ranks whose loss was not finite in it, as this process last saw them in the store."""


def is_primary() -> bool:
    """Return whether this process decides for itself: it is rank 0, or has not joined a process group."""
    return _rank() in (0, None)


def has_peers() -> bool:
    return _rank() is not None and torch.distributed.get_world_size() > 1


class SaveAnnouncer:
    """Tells all ranks to take a snapshot after rank 0 has saved a user checkpoint.

    The other ranks cannot finish their next step without rank 0, so the announcement is in the store before that step
    ends. A rank queries the store only after an unusually slow step, such as one that waited for a save.

    This is a shortcut for steps that are faster than a request through the vaults. It works only on the CPU: with a
    GPU, the hosts of the other ranks finish their step without waiting.

    Attributes:
        step: The most recently announced step, or -1.
    """

    def __init__(self) -> None:
        self.step = -1
        self._last_step_end_s = 0.0
        self._typical_step_s = 0.0

    def announce(self, step: int) -> None:
        """Publish the step of a save. Has no effect on ranks other than 0."""
        if _rank() == 0 and has_peers() and step != self.step:
            self.step = step
            with contextlib.suppress(RuntimeError):  # without the store, the next regular snapshot follows the save
                _store().set(SAVED_STEP_KEY, str(step))

    def on_step(self) -> None:
        """Time the step that just ended, and check for an announcement if it was slow."""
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
    """Publish the program's start step and new output names, without waiting. Has an effect only on rank 0."""
    if _rank() == 0:
        _store().set(OUTPUT_NAMES_KEY, json.dumps(list(output_names)))
        _store().set(START_STEP_KEY, str(step))


def wait_for_start_step() -> int:
    """Return the start step that rank 0 publishes.

    The timeout is that of a collective, because rank 0's first batch may take minutes. It is extended while any rank is
    still fetching its snapshot.

    Raises:
        ResumeError: If the wait times out or the store fails.
    """
    try:
        return int(_wait_for_key(START_STEP_KEY))
    except RuntimeError as error:
        raise ResumeError(f"failed to get the program's starting step from rank 0: {error!r}") from error


def propose_start_step(step: int) -> int:
    """Return the start step that the first rank has proposed. Call this if rank 0 has published ``UNDECIDED``."""
    return int(_store().compare_set(PROPOSED_START_KEY, "", str(step)))


def rank0_output_names() -> list[str]:
    """Return the new output names that rank 0 has published. Call this after ``wait_for_start_step``."""
    return list(json.loads(_store().get(OUTPUT_NAMES_KEY)))


def first_nonempty(texts: Sequence[str], topic: str) -> list[str]:
    """Reduce a list of strings across all ranks, taking the first non-empty string submitted for each index.

    Args:
        texts: This rank's strings. All ranks must pass the same number.
        topic: A unique name for this exchange. Every rank must call this function once per topic.

    Returns:
        The same list on all ranks. An entry is empty if it was empty on every rank.

    Raises:
        RuntimeError: If a rank does not take part within the timeout of ``wait_for_start_step``.
    """
    if not has_peers():
        return list(texts)

    submit(texts, topic)
    return _wait_for_key(f"lmres/{topic}").decode().split("\0", len(texts) - 1)


def submit(texts: Sequence[str], topic: str) -> None:
    """Take part in ``first_nonempty`` without waiting for its result."""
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


def exchange(data: bytes, peers: Sequence[int], topic: str) -> list[bytes]:
    """Publish this rank's data, and return that of the given ranks. Every rank must call this once per topic."""
    _store().set(f"lmres/{topic}/{_rank()}", data)
    return [_wait_for_key(f"lmres/{topic}/{peer}") for peer in peers]


def poll(topic: str, count: int) -> list[str] | None:
    """Return the ``count`` results of ``first_nonempty``, or None if a rank has yet to take part."""
    if not _store().check([f"lmres/{topic}"]):
        return None
    return bytes(_store().get(f"lmres/{topic}")).decode().split("\0", count - 1)


def reduce_any(flags: Sequence[bool], topic: str) -> list[bool]:
    """Return for each flag whether any rank has set it. See ``first_nonempty``."""
    texts = first_nonempty([encode_flag(flag) for flag in flags], topic)
    return [bool(text) for text in texts]


def count(topic: str, amount: int = 1) -> int:
    """Add to a counter of all ranks, and return its value."""
    return int(_store().add(f"lmres/count/{topic}", amount))


def await_count(topic: str, expected: int, timeout_s: float, mark_progress: Callable[[], None]) -> None:
    """Wait until a counter has reached a value, or the timeout has passed.

    Args:
        topic: Names the counter.
        expected: The value.
        timeout_s: The longest wait.
        mark_progress: Keeps the wait from being taken for a hang.
    """
    start_s = time.monotonic()
    while count(topic, 0) < expected and (waited_s := time.monotonic() - start_s) < timeout_s:
        mark_progress()
        time.sleep(0.002 + waited_s * _POLL_SHARE)


def encode_flag(flag: bool) -> str:
    """Encode a boolean as a string for ``first_nonempty``."""
    return "yes" if flag else ""


def announce_fetching() -> None:
    """Extend the other ranks' waits while this rank is fetching its snapshot. The fetch has its own timeout."""
    if has_peers():
        with contextlib.suppress(RuntimeError):  # if the store is gone, no rank is waiting on it
            _store().add(FETCHING_KEY, 1)


def wait_for_fetches(mark_progress: Callable[[], None]) -> None:
    """Wait until every rank has called this function, which each does once its snapshot has arrived.

    While any rank calls ``announce_fetching``, the wait counts as progress and its timeout is extended.

    Raises:
        ResumeError: If no rank has announced anything for the timeout of a collective.
    """
    if not has_peers():
        return

    submit([""], _FETCHED_TOPIC)
    timeout_s = _store().timeout.total_seconds()
    start_s = time.monotonic()
    announced_s = start_s
    fetch_count = 0
    while poll(_FETCHED_TOPIC, 1) is None:
        now_s = time.monotonic()
        if (latest_count := _store().add(FETCHING_KEY, 0)) != fetch_count:
            fetch_count = latest_count
            announced_s = now_s
            mark_progress()
        if now_s - announced_s > timeout_s:
            raise ResumeError(f"another rank has neither fetched its snapshot nor made progress for {timeout_s:g} s")
        time.sleep(min(1.0, 0.005 + _POLL_SHARE * (now_s - start_s)))


def announce_sweep() -> None:
    """Announce that this rank runs the loop of a sweep. The other ranks can see that after their next step."""
    with contextlib.suppress(RuntimeError):  # a rank has died, which the agents handle
        if has_peers():
            _store().set(SWEEP_KEY, "yes")


def has_sweep() -> bool:
    """Return whether any rank has called ``announce_sweep``. Always false for a single rank."""
    with contextlib.suppress(RuntimeError):
        if has_peers():
            device_waits.wait_for_device()
            return bool(_store().check([SWEEP_KEY]))
    return False


def publish_cuts(cuts: Sequence[object]) -> None:
    """Replace the cuts of this rank that passive ranks can read (see ``snapshots.passive_ranks``)."""
    with contextlib.suppress(RuntimeError):  # a rank has died, which the agents handle
        _store().set(f"{CUTS_KEY}/{_rank()}", json.dumps(cuts))


def read_cuts(rank: int) -> list[Any]:
    """Return the cuts that a rank has published, oldest first, without waiting."""
    with contextlib.suppress(RuntimeError):
        if has_peers() and _store().check([f"{CUTS_KEY}/{rank}"]):
            return list(json.loads(_store().get(f"{CUTS_KEY}/{rank}")))
    return []


def announce_passive_rank() -> None:
    with contextlib.suppress(RuntimeError):
        _store().set(PASSIVE_RANK_KEY, "yes")


def has_passive_rank() -> bool:
    with contextlib.suppress(RuntimeError):
        return has_peers() and bool(_store().check([PASSIVE_RANK_KEY]))
    return False


def env_rank() -> int:
    return int(os.environ.get("RANK", "0"))


def announce_loss() -> None:
    """Announce that rank 0 computes a loss. Each rank calls this before its first backward pass from a loss."""
    with contextlib.suppress(RuntimeError):  # a rank has died, which the agents handle
        if env_rank() == 0 and has_peers():
            _store().set(HAS_LOSS_KEY, "yes")


def is_loss_rank() -> bool:
    """Return whether this rank's loss represents the run. Valid once the rank has completed its first step.

    That rank is rank 0 if it computes a loss, and otherwise the last rank, which is the final stage of a pipeline.
    """
    with contextlib.suppress(RuntimeError):
        if has_peers() and _rank() == torch.distributed.get_world_size() - 1:
            return not _store().check([HAS_LOSS_KEY])
    return env_rank() == 0


def announce_bad_loss(steps: int) -> None:
    """Announce that this rank's loss was not finite after ``steps`` steps. Only the latest such step is stored."""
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
    """Return up to ``MAX_REPORTED_RANKS`` ranks that have announced a non-finite loss after ``steps`` steps."""
    step_and_ranks = _bad_losses
    with contextlib.suppress(RuntimeError):
        if has_peers() and _store().check([BAD_LOSS_KEY]):
            step_and_ranks = json.loads(_store().get(BAD_LOSS_KEY))
    if step_and_ranks[:1] == [steps]:
        return tuple(sorted(step_and_ranks[1:]))
    return ()


def _wait_for_key(key: str, fetch_count: int = 0) -> bytes:
    """Return a key's value from the store. Retry after a timeout if ``announce_fetching`` was called meanwhile."""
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
