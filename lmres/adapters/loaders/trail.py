"""Record what a resume needs to test the saved state of an iterable dataset.

A ``state_dict`` may omit data that the dataset has read but not yielded yet. That shows only in the batches after the
state, which do not exist yet when a snapshot is taken. A snapshot therefore also holds a *trail*: an earlier state, and
the hashes of all batches since then. ``state_check`` replays it.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import xxhash

from lmres.adapters.capture.tensors import plain_tensor_ops, readonly_view
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX

BATCHES_PER_WORKER = 16
"""The minimum length of a trail. Omitted data must have been due within that many batches of its worker."""
TIME_BUDGET = 0.002
"""The fraction of the time between snapshots that may be spent on beginning further trails."""
STATE_ROOT = f"{SYNTHETIC_PREFIX}state"
"""The name of the state among the objects in ``Trail.state``."""
_MAX_ELEMENTS = 1 << 14
_MAX_LEAVES = 16
_MAX_DEPTH = 4


class Trail(NamedTuple):
    """An earlier position of a loader pass, and the batches that followed it.

    Attributes:
        start: The number of batches that were delivered before the trail. 0 stands for the start of the pass.
        notes: ``LoaderPosition.notes`` at that time.
        state: The serialized state of the loader or the dataset at that time.
        dataset: Without workers, the serialized dataset at that time.
        rng: Without workers, the packed global RNG states at that time.
        hashes: The hash of each batch since then.
    """

    start: int
    notes: dict[int, Any]
    state: bytes
    dataset: bytes
    rng: bytes
    hashes: list[int]


class TrailRecorder:
    """Keeps the newest trail of one pass that is long enough, and the trail that will replace it.

    Args:
        num_workers: The number of the loader's workers.
        trail: The trail that leads to the current position, or None if there is none yet.
    """

    def __init__(self, num_workers: int, trail: Trail | None) -> None:
        self._length = BATCHES_PER_WORKER * max(1, num_workers)
        self._trails: deque[Trail] = deque(filter(None, [trail]), maxlen=2)
        self._next_start_s = 0.0

    def on_batch(self, batch: object, begin: Callable[[], Trail | None]) -> None:
        """Add a delivered batch to the trails, and call ``begin`` if a new trail is due."""
        batch_hash = hash_data(batch)
        trails = self._trails
        for trail in trails:
            trail.hashes.append(batch_hash)
        if trails and len(trails[-1].hashes) < self._length:
            return
        if len(trails) > 1:
            trails.popleft()
        if time.monotonic() >= self._next_start_s:
            start_s = time.thread_time()
            trails.extend(filter(None, [begin()]))
            self._next_start_s = time.monotonic() + (time.thread_time() - start_s) / TIME_BUDGET

    def ending_at(self, delivered: int) -> Trail | None:
        """Return a copy of a trail that ends after ``delivered`` batches. A failed fetch leaves a gap in a trail.

        A snapshot calls this. It also makes a new trail due, so that the next snapshot's is short.
        """
        self._next_start_s = 0.0
        for trail in self._trails:
            if trail.start + len(trail.hashes) == delivered:
                return trail._replace(hashes=list(trail.hashes))
        return None


def hash_data(batch: object) -> int:
    """Hash a batch's arrays on the host or, if it has none, its texts and integers. The result is never 0.

    Beside arrays, such values may be paths or process ids, which differ after a restart.
    """
    arrays = xxhash.xxh3_64()
    others = []
    has_arrays = False
    with plain_tensor_ops():
        for leaf in _leaves(batch, _MAX_DEPTH):
            if type(leaf) is torch.Tensor:
                if leaf.is_cpu and leaf.layout is torch.strided and not leaf.is_nested:
                    has_arrays = True
                    sample = leaf
                    if leaf.numel() > _MAX_ELEMENTS:
                        sample = leaf.detach().reshape(-1)[:: leaf.numel() // _MAX_ELEMENTS | 1]
                    sample = sample.contiguous()
                    arrays.update(readonly_view(sample))
            elif isinstance(leaf, (str, bytes, int)):
                others.append(leaf)
            elif type(leaf).__module__ == "numpy" and hasattr(leaf, "tobytes") and not leaf.dtype.hasobject:
                has_arrays = True
                arrays.update(leaf.reshape(-1)[:: leaf.size // _MAX_ELEMENTS | 1].tobytes())
    if not has_arrays:
        arrays.update(repr(others).encode())
    return arrays.intdigest() >> 1 | 1


def _leaves(value: Any, depth: int) -> Iterator[Any]:
    if isinstance(value, Mapping):
        children = list(value.values())
    elif isinstance(value, (list, tuple)):
        children = list(value)
    elif hasattr(value, "__dict__") and not isinstance(value, torch.Tensor):
        children = list(vars(value).values())
    else:
        yield value
        return
    if depth:
        for child in children[:: len(children) // _MAX_LEAVES + 1]:
            yield from _leaves(child, depth - 1)
