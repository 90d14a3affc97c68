"""Keep hashes of the steps after each snapshot, so that the process that repeats them can show that it is exact.

For ``HASHED_STEPS`` steps after a snapshot, the arguments of the step's first forward are hashed, and a sample of the
parameters and buffers after it. On a device the loss is kept too, and which of these tensors have changed, and which
of the variables that the loop updates in place. All that lies in memory of the rank's vault, which outlives
the worker. It is no part of a snapshot, and does not leave the host. No step waits for a device: its samples are hashed
when they have arrived. The ``RetryHints`` of a failed attempt lie in the same memory.
"""

import json
import os
import struct
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
import xxhash

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.fingerprint import AsyncFingerprint, signature_elements
from lmres.adapters.capture.tensors import as_bytes, raw_real_view
from lmres.adapters.variables.baseline import nested_items
from lmres.adapters.verification.batch_sketch import make_sketch, sketches_match
from lmres.errors import CaptureError

HASHED_STEPS = 4
MAX_TENSORS = 8
HashKind = Literal["batches", "weights", "losses", "moved", "saved"]
"""``saved``: the parameters at the moment of a checkpoint of the program."""
STEP_HASH_KINDS: tuple[HashKind, ...] = ("batches", "weights", "losses", "moved")
"""Those of a step."""
_ALL_HASH_KINDS: tuple[HashKind, ...] = (*STEP_HASH_KINDS, "saved")
_ENTRY = struct.Struct("<QQQ")
_ENTRIES_PER_KIND = 1024
_ANY_PROCESS = 1
_SEED_TAG_BITS = 16
RETRY_HINTS_BYTES = 1024
REREAD_DATA = "a resume reads the data again"
SKIP_WARMUP = "a resume runs no round"
"""Keys of ``learned``: the lessons that a resume has taken. They are stored with the snapshot."""


@dataclass(frozen=True, slots=True)
class PendingHash:
    """A hash of samples that may not have arrived from a device yet. ``number`` waits for them."""

    samples: Sequence[AsyncRead | AsyncFingerprint]
    number: Callable[[], int]

    @property
    def is_ready(self) -> bool:
        return all(sample.is_ready for sample in self.samples)


@dataclass(frozen=True, slots=True)
class InexactBatchHash(PendingHash):
    """The hash of a batch with floats on a GPU. ``sketch`` waits for a number that tolerates rounding errors."""

    sketch: Callable[[], int]


HashValue = int | AsyncFingerprint | PendingHash


def encode_loss_sum(losses: Sequence[AsyncRead]) -> int:
    """Return the bits of the sum, which ``decode_loss`` reads. 0 if there is none."""
    if not losses:
        return 0
    total = sum(float(loss.wait()) for loss in losses)
    bits = int.from_bytes(struct.pack("<d", total), "little")
    return bits | 1  # so a loss of 0.0 is not taken for none


def decode_loss(bits: int) -> float:
    return float(struct.unpack("<d", bits.to_bytes(8, "little"))[0])


def changed_tensor_mask(before: AsyncFingerprint, after: AsyncFingerprint, ignored_ulps: int) -> int:
    """Return a bit for each tensor that has changed in place between two samples, above a mark of the chosen ones.

    A change of at most ``ignored_ulps`` units in the last place does not count.
    """
    old_pieces = before.elements_by_tensor()
    bits = 0
    for key, new_values in after.elements_by_tensor().items():
        old_values = old_pieces.get(key, new_values)
        if any(abs(old - new) > ignored_ulps for old, new in zip(old_values, new_values, strict=False)):
            tensor_index, _ = key
            bits |= 1 << (_SEED_TAG_BITS + tensor_index)

    if before.seed != after.seed:  # the samples are of other tensors
        return 0
    seed_tag = after.seed % (1 << _SEED_TAG_BITS)
    return bits | seed_tag | 1


def stalled_tensor_mask(expected: int, actual: int) -> int:
    """Return the bits of the tensors that have changed in one result of ``moved`` and not in the other."""
    has_same_seed_tag = (expected ^ actual) % (1 << _SEED_TAG_BITS) == 0
    if has_same_seed_tag:
        return expected & ~actual
    return 0


def resolve_hash(value: HashValue) -> int:
    """Return a hash, and wait for the device if it must."""
    if isinstance(value, int):
        return value
    return value.number()


def hash_batch(arguments: tuple[Sequence[object], Mapping[str, object]]) -> HashValue:
    """Return a hash of the shapes and of some elements of the tensors, 0 if there are none."""
    args, kwargs = arguments
    tensors = [leaf for leaf in nested_items((*args, *kwargs.values()), 3) if isinstance(leaf, torch.Tensor)]
    try:
        samples = [signature_elements(tensor) for tensor in tensors[:MAX_TENSORS]]
    except CaptureError:
        return 0
    if not samples:
        return 0

    shapes = [list(tensor.shape) for tensor in tensors]
    seed = xxhash.xxh3_64_intdigest(repr(shapes).encode())
    parts = [AsyncRead(sample) if sample.is_cuda else sample.clone() for sample in samples]

    def digest() -> int:
        arrived = (part.wait() if isinstance(part, AsyncRead) else part for part in parts)
        return xxhash.xxh3_64_intdigest(b"".join(map(as_bytes, arrived)), seed=seed)

    def sketch() -> int:
        exact = xxhash.xxh3_64(seed=seed)
        floats = []
        for part in parts:
            if not isinstance(part, AsyncRead):
                exact.update(as_bytes(part))
            elif _is_inexact(values := part.wait()):
                floats.append(raw_real_view(values).flatten().tolist())
            else:
                exact.update(as_bytes(values))
        return make_sketch(exact.intdigest(), floats)

    pending = [part for part in parts if isinstance(part, AsyncRead)]
    if any(sample.is_cuda and _is_inexact(sample) for sample in samples):
        return InexactBatchHash(pending, digest, sketch)
    if pending:
        return PendingHash(pending, digest)
    return digest()


def _is_inexact(tensor: torch.Tensor) -> bool:
    return bool(tensor.is_floating_point() or tensor.is_complex())


def sketch_of(batch_hash: HashValue) -> int:
    """Return the sketch of a batch, or 0 if its hash must match exactly. It may wait for the device."""
    if isinstance(batch_hash, InexactBatchHash):
        return batch_hash.sketch()
    return 0


def is_same_batch(batch_hash: HashValue, expected: int) -> bool:
    """Return whether a batch matches what ``StepHashes`` has kept of an earlier one."""
    return resolve_hash(batch_hash) == expected or sketches_match(sketch_of(batch_hash), expected)


def _new_process_id() -> int:
    return int.from_bytes(os.urandom(6), "little") + 2


class RetryHints:
    """What an attempt to resume leaves for the next one on its host. ``before`` has those of the earlier processes:

    - ``in_round``: it has ended in a round that it ran for the resume.
    - ``hides``: its set-up has not seen the program's checkpoints. False: it has failed all the same.
    - ``other_structure``: its rounds have given another structure.
    - ``other_data``: a data loader that it had set to its place has failed, or has given another batch.
    - ``result``: the step that it could not repeat, and what it has computed there.
    """

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory
        self.previous: dict[str, Any] = json.loads(bytes(memory).rstrip(b"\0") or b"{}")
        self._current = dict(self.previous)

    def record(self, **hints: object) -> None:
        self._current |= hints
        self._memory[:] = json.dumps(self._current).encode().ljust(len(self._memory), b"\0")

    def clear(self) -> None:
        self._current = {}
        self.record()


class StepHashes:
    """The table of the hashes of one rank. ``memory``: ``WorkerVault.step_hashes``. ``process`` tells this process's
    entries from those of earlier ones."""

    def __init__(self, memory: memoryview) -> None:
        self.process_id = _new_process_id()
        self.hash_until_step = -1
        """The last step that is hashed."""
        table_bytes = len(_ALL_HASH_KINDS) * _ENTRIES_PER_KIND * _ENTRY.size
        self._memory = memory[len(memory) - table_bytes :]
        before_table = memory[: len(memory) - len(self._memory)]
        self.retry_hints = RetryHints(before_table[-RETRY_HINTS_BYTES:])
        self._pending: deque[tuple[HashValue, HashKind, int]] = deque()

    @property
    def has_pending(self) -> bool:
        """Whether samples are still on their way from a device."""
        return bool(self._pending)

    def hash_steps_after(self, step: int) -> None:
        """Hash the steps after this one, which was captured or restored."""
        self.hash_until_step = step + HASHED_STEPS

    def continue_as(self, process: int) -> None:
        """Keep the entries of this earlier process as our own, so that they serve the next attempt too."""
        self.process_id = process

    def reset(self) -> None:
        """Let nothing count that was kept until now, or that earlier attempts have left."""
        self.process_id = _new_process_id()
        self.retry_hints.clear()

    def add(self, kind: HashKind, step: int, value: HashValue) -> None:
        """Keep a hash, once it is there."""
        self._pending.append((value, kind, step))
        self.poll()

    def poll(self, *, wait: bool = False) -> None:
        while self._pending:
            value, _, _ = self._pending[0]
            if not (isinstance(value, int) or wait or value.is_ready):
                return

            value, kind, step = self._pending.popleft()
            process = _ANY_PROCESS if kind == "saved" else self.process_id
            entry = _ALL_HASH_KINDS.index(kind) * _ENTRIES_PER_KIND + step % _ENTRIES_PER_KIND
            _ENTRY.pack_into(self._memory, entry * _ENTRY.size, process, step, sketch_of(value) or resolve_hash(value))

    def read(self, process: int, kind: HashKind) -> dict[int, int]:
        """Return the hashes that this process has left, by step."""
        size = _ENTRIES_PER_KIND * _ENTRY.size
        start = _ALL_HASH_KINDS.index(kind) * size
        entries = _ENTRY.iter_unpack(self._memory[start : start + size])
        return {step: value for owner, step, value in entries if owner == process and value}

    def last_saved_step(self) -> int:
        """Return the last step at which the program has saved on this host, or 0."""
        return max(self.read(_ANY_PROCESS, "saved"), default=0)

    def step_saved_with(self, fingerprint: int) -> int | None:
        """Return the last step at which the program has saved these parameters."""
        saves = self.read(_ANY_PROCESS, "saved")
        return max((step for step, weights in saves.items() if weights == fingerprint), default=None)
