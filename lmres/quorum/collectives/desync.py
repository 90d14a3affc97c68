"""Detect mismatched collectives between replicas, and stop the deviating worker instead of deadlocking.

Waiting for other replicas does not trigger the agent's hang detection, so the workers must detect a mismatch
themselves. The members of a lane start the same collective units in the same order. A member may be ahead of another,
but never ahead in one process group and behind in another, and the same unit must be the same collective.

A member that has waited for a while publishes its position in the store. It exits if that position is inconsistent with
the most common one; the lowest slot breaks a tie. It reads all positions only if it disagrees with its ring successor.

If tensor sizes differ in a collective, gloo aborts the members with the smaller tensors, which may be the correct
members. A barrier is therefore inserted whenever a pair of consecutive sizes occurs for the first time. If the pair is
new to only one member, all members block instead of crashing, and their positions are compared. A loop that repeats the
same collectives needs no barriers.
"""

from __future__ import annotations

import contextlib
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import zip_longest
from weakref import WeakKeyDictionary

import msgspec
import torch

from lmres.adapters.runtime.device_waits import is_in_backward
from lmres.quorum.collectives import program_group
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore
from lmres.scout.evidence import NO_MAJORITY
from lmres.scout.hangs.wait_graph import rank_ranges

CHECK_INTERVAL_S = 3.0
"""A waiting member publishes its position after one interval, and compares positions after each further interval."""
_COLLECTIVES = ("allreduce", "allgather", "broadcast", "barrier", "monitored_barrier")
_GRADIENT_REDUCTION = "the reduction of gradients"
_UNCHECKED_UNITS = 16
"""The number of initial units of a new group that get no barrier, which would slow down the step after a failure."""
_MAX_PAIRS = 4096


@dataclass(slots=True)
class SizeHistory:
    """The pairs of consecutive unit sizes seen in one process group. They are the same on all its members."""

    _num_units: int = 0
    _last_size: int = 0
    _seen_pairs: set[tuple[int, int]] = field(default_factory=set)

    def is_unusual(self, size: int) -> bool:
        """Record the size of the next unit, and return whether the unit needs a barrier first."""
        pair = (self._last_size, size)
        self._last_size = size
        self._num_units += 1
        is_new = pair not in self._seen_pairs
        if is_new and len(self._seen_pairs) < _MAX_PAIRS:
            self._seen_pairs.add(pair)
        return is_new and self._num_units > _UNCHECKED_UNITS


class LanePosition(msgspec.Struct, frozen=True):
    """How far one member has advanced in its sequence of collectives.

    Attributes:
        begun: The number of started units, by group id.
        waits_in: A description of the unfinished collective, or empty if there is none.
    """

    begun: tuple[int, ...]
    waits_in: str

    def is_consistent_with(self, other: LanePosition) -> bool:
        """Return whether both positions can occur in the same sequence of collectives."""
        counts = list(zip_longest(self.begun, other.begun, fillvalue=0))
        is_ahead = any(count > other_count for count, other_count in counts)
        is_behind = any(count < other_count for count, other_count in counts)
        if is_ahead or is_behind:
            return not (is_ahead and is_behind)
        if self.waits_in and other.waits_in:
            return self.waits_in == other.waits_in
        return True


_DECODER = msgspec.json.Decoder(LanePosition)


def describe_mismatch(positions: Mapping[int, LanePosition], rank: int) -> str:
    """Return an error message if a rank deviates from the most common position in its lane, else an empty string.

    Args:
        positions: The position of each member of the lane, by global rank.
        rank: The global rank to check.
    """
    counts = Counter(positions[peer] for peer in sorted(positions))
    expected, num_agreeing = counts.most_common(1)[0]
    if positions[rank].is_consistent_with(expected):
        return ""

    agreeing_ranks = rank_ranges(peer for peer, position in positions.items() if position == expected)
    local_collective = "a collective within its replica"
    actual_call = positions[rank].waits_in or local_collective
    expected_call = expected.waits_in or local_collective
    message = (
        f"mismatched collectives: rank {rank} waits in {actual_call}, but rank {agreeing_ranks} in {expected_call}"
    )
    if actual_call.startswith(_GRADIENT_REDUCTION) != expected_call.startswith(_GRADIENT_REDUCTION):
        message += " (ranks with different numbers of batches need DDP's join())"

    has_majority = 2 * num_agreeing > len(positions)
    if has_majority:
        return message
    return f"{message}; {NO_MAJORITY}"


class DesyncDetector:
    """Checks during long waits that this process calls the same collectives as the rest of its lane.

    Args:
        replicas: This process's quorum session.
        store: The store that holds the per-epoch keys of the process groups. Positions are published there.
        exit_worker: Fails this worker with the given reason.
    """

    def __init__(self, replicas: QuorumSession, store: RunStore, exit_worker: Callable[[str], None]) -> None:
        self._replicas = replicas
        self._store = store
        self._exit_worker = exit_worker
        store.set_timeout(timedelta(seconds=1))
        self._last_progress: object = None
        self._due_s = 0.0
        self._is_published = False
        self._size_histories: WeakKeyDictionary[GlooGroup, SizeHistory] = WeakKeyDictionary()

    def before_unit(self, group: GlooGroup, outputs: list[torch.Tensor]) -> None:
        """Run a barrier if the next collective of the program has an unusual size. Raises GroupBroken."""
        history = self._size_histories.setdefault(group, SizeHistory())
        num_elements = sum(tensor.numel() for tensor in outputs)
        if history.is_unusual(num_elements):
            group.run("barrier")

    def poll(self) -> None:
        """Check for a mismatch if no unit has progressed for a while. Call this repeatedly while waiting for peers."""
        replicas = self._replicas
        now_s = time.monotonic()
        is_training_thread = threading.current_thread() is threading.main_thread() or is_in_backward()
        if not is_training_thread or len(replicas.slots) < 2:
            return

        progress = replicas.epoch, [(tracker.num_started, tracker.num_finished) for tracker in replicas.trackers]
        if progress != self._last_progress:
            self._last_progress = progress
            self._due_s = now_s + CHECK_INTERVAL_S
            self._is_published = False
        elif now_s >= self._due_s:
            self._due_s = now_s + CHECK_INTERVAL_S
            with contextlib.suppress(RuntimeError):  # a member has published no position, or the store is lost
                self._compare_positions()

    def _compare_positions(self) -> None:
        """Publish this member's position on the first call of a wait. On later calls, exit if it deviates."""
        replicas = self._replicas
        store = self._store
        position = self._local_position()
        if position.waits_in.startswith("monitored_barrier"):
            return  # the barrier's timeout ends the wait, and the program may rely on that

        ranks_per_replica = replicas.ranks.size
        lane_ranks = [slot * ranks_per_replica + replicas.rank for slot in replicas.slots]
        rank = replicas.slot * ranks_per_replica + replicas.rank
        keys = [f"{replicas.epoch}/position/{peer}" for peer in lane_ranks]
        index = lane_ranks.index(rank)
        if not self._is_published:
            store.set(keys[index], msgspec.json.encode(position))
            self._is_published = True
            return

        successor_key = keys[(index + 1) % len(keys)]
        successor_json = store.find(successor_key)
        if successor_json is None or position.is_consistent_with(_DECODER.decode(successor_json)):
            return

        positions = map(_DECODER.decode, store.multi_get(keys))
        position_by_rank = dict(zip(lane_ranks, positions, strict=True))
        reason = describe_mismatch(position_by_rank, rank)
        if reason:
            self._exit_worker(reason)

    def _local_position(self) -> LanePosition:
        unfinished = [tracker for tracker in self._replicas.trackers if tracker.num_finished < tracker.num_started]
        description = ""
        if unfinished:
            description = _current_collective()
            shapes = [_describe_tensor(tensor) for tracker in unfinished for tensor in tracker.outputs[:1]]
            if shapes:
                description += f" ({', '.join(shapes)})"
            if unfinished[0].group_id > 0:
                description += f" of process group {unfinished[0].group_id}"
        return LanePosition(tuple(tracker.num_started for tracker in self._replicas.trackers), description)


def _current_collective() -> str:
    """Return the name of the collective that this thread is in, judging by its call stack."""
    for frame, _ in traceback.walk_stack(None):
        code = frame.f_code
        if code.co_filename == program_group.__file__ and code.co_name in _COLLECTIVES:
            return code.co_name
    return _GRADIENT_REDUCTION


def _describe_tensor(tensor: torch.Tensor) -> str:
    """Return the dtype and shape of a tensor, such as ``float32[2, 3]``."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    return f"{dtype}{list(tensor.shape)}"
