"""Keep hashes of the steps after each snapshot, so that the process that repeats them can show that it is exact.

For ``STEPS`` steps after a snapshot, the arguments of the step's first forward are hashed, and a sample of the
parameters and buffers after it. On a device the loss is kept too, and which of these tensors have changed, and which
of the variables that the loop updates in place. All that lies in memory of the rank's vault, which outlives
the worker. It is no part of a snapshot, and does not leave the host. No step waits for a device: its samples are hashed
when they have arrived. The ``Lessons`` of a failed attempt lie in the same memory.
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

from lmres.adapters.capture.arriving import Arriving
from lmres.adapters.capture.fingerprint import Late, sampled
from lmres.adapters.capture.tensors import as_bytes, stored
from lmres.adapters.proof.batch_sketch import make_sketch, sketches_match
from lmres.adapters.variables.baseline import leaves
from lmres.errors import CaptureError

STEPS = 4
MAX_TENSORS = 8
Subject = Literal["batches", "weights", "losses", "moved", "saved"]
"""``saved``: the parameters at the moment of a checkpoint of the program."""
SUBJECTS: tuple[Subject, ...] = ("batches", "weights", "losses", "moved")
"""Those of a step."""
_SUBJECTS: tuple[Subject, ...] = (*SUBJECTS, "saved")
_ENTRY = struct.Struct("<QQQ")
_ENTRIES = 1024
_ANY_PROCESS = 1
_MARK_BITS = 16
LESSONS_BYTES = 1024
READS_AGAIN = "a resume reads the data again"
SKIPS_ROUNDS = "a resume runs no round"
"""Keys of ``learned``: the lessons that a resume has taken. They are stored with the snapshot."""


@dataclass(frozen=True, slots=True)
class LateHash:
    """A hash of samples that may not have arrived from a device yet. ``number`` waits for them."""

    samples: Sequence[Arriving | Late]
    number: Callable[[], int]

    @property
    def is_there(self) -> bool:
        return all(sample.is_there for sample in self.samples)


@dataclass(frozen=True, slots=True)
class NoisyBatch(LateHash):
    """The hash of a batch with floats on a GPU. ``sketch`` waits for a number that tolerates rounding errors."""

    sketch: Callable[[], int]


Number = int | Late | LateHash


def sum_of_losses(losses: Sequence[Arriving]) -> int:
    """Return the bits of the sum, which ``as_loss`` reads. 0 if there is none."""
    if not losses:
        return 0
    total = sum(float(loss.wait()) for loss in losses)
    bits = int.from_bytes(struct.pack("<d", total), "little")
    return bits | 1  # so a loss of 0.0 is not taken for none


def as_loss(number: int) -> float:
    return float(struct.unpack("<d", number.to_bytes(8, "little"))[0])


def moved(before: Late, after: Late, ignored_ulps: int) -> int:
    """Return a bit for each tensor that has changed in place between two samples, above a mark of the chosen ones.

    A change of at most ``ignored_ulps`` units in the last place does not count.
    """
    old_pieces = before.pieces()
    bits = 0
    for key, new_values in after.pieces().items():
        old_values = old_pieces.get(key, new_values)
        if any(abs(old - new) > ignored_ulps for old, new in zip(old_values, new_values, strict=False)):
            tensor_index, _ = key
            bits |= 1 << (_MARK_BITS + tensor_index)

    if before.seed != after.seed:  # the samples are of other tensors
        return 0
    seed_tag = after.seed % (1 << _MARK_BITS)
    return bits | seed_tag | 1


def standing(then: int, now: int) -> int:
    """Return the bits of the tensors that have changed in one result of ``moved`` and not in the other."""
    has_same_seed_tag = (then ^ now) % (1 << _MARK_BITS) == 0
    if has_same_seed_tag:
        return then & ~now
    return 0


def awaited(number: Number) -> int:
    """Return a hash, and wait for the device if it must."""
    if isinstance(number, int):
        return number
    return number.number()


def hash_of_batch(arguments: tuple[Sequence[object], Mapping[str, object]]) -> Number:
    """Return a hash of the shapes and of some elements of the tensors, 0 if there are none."""
    args, kwargs = arguments
    tensors = [leaf for leaf in leaves((*args, *kwargs.values()), 3) if isinstance(leaf, torch.Tensor)]
    try:
        samples = [sampled(tensor) for tensor in tensors[:MAX_TENSORS]]
    except CaptureError:
        return 0
    if not samples:
        return 0

    shapes = [list(tensor.shape) for tensor in tensors]
    seed = xxhash.xxh3_64_intdigest(repr(shapes).encode())
    parts = [Arriving(sample) if sample.is_cuda else sample.clone() for sample in samples]

    def digest() -> int:
        arrived = (part.wait() if isinstance(part, Arriving) else part for part in parts)
        return xxhash.xxh3_64_intdigest(b"".join(map(as_bytes, arrived)), seed=seed)

    def sketch() -> int:
        exact = xxhash.xxh3_64(seed=seed)
        floats = []
        for part in parts:
            if not isinstance(part, Arriving):
                exact.update(as_bytes(part))
            elif _is_inexact(values := part.wait()):
                floats.append(stored(values).flatten().tolist())
            else:
                exact.update(as_bytes(values))
        return make_sketch(exact.intdigest(), floats)

    pending = [part for part in parts if isinstance(part, Arriving)]
    if any(sample.is_cuda and _is_inexact(sample) for sample in samples):
        return NoisyBatch(pending, digest, sketch)
    if pending:
        return LateHash(pending, digest)
    return digest()


def _is_inexact(tensor: torch.Tensor) -> bool:
    return bool(tensor.is_floating_point() or tensor.is_complex())


def sketch_of(number: Number) -> int:
    """Return the sketch of a batch, or 0 if its hash must match exactly. It may wait for the device."""
    if isinstance(number, NoisyBatch):
        return number.sketch()
    return 0


def is_same_batch(number: Number, kept: int) -> bool:
    """Return whether a batch matches what ``StepHashes`` has kept of an earlier one."""
    return awaited(number) == kept or sketches_match(sketch_of(number), kept)


def _new_process() -> int:
    return int.from_bytes(os.urandom(6), "little") + 2


class Lessons:
    """What an attempt to resume leaves for the next one on its host. ``before`` has those of the earlier processes:

    - ``in_round``: it has ended in a round that it ran for the resume.
    - ``hides``: its set-up has not seen the program's checkpoints. False: it has failed all the same.
    - ``other_structure``: its rounds have given another structure.
    - ``other_data``: a data loader that it had set to its place has failed, or has given another batch.
    - ``result``: the step that it could not repeat, and what it has computed there.
    """

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory
        self.before: dict[str, Any] = json.loads(bytes(memory).rstrip(b"\0") or b"{}")
        self._now = dict(self.before)

    def keep(self, **lessons: object) -> None:
        self._now |= lessons
        self._memory[:] = json.dumps(self._now).encode().ljust(len(self._memory), b"\0")

    def forget(self) -> None:
        self._now = {}
        self.keep()


class StepHashes:
    """The table of the hashes of one rank. ``memory``: ``WorkerVault.step_hashes``. ``process`` tells this process's
    entries from those of earlier ones."""

    def __init__(self, memory: memoryview) -> None:
        self.process = _new_process()
        self.until = -1
        """The last step that is hashed."""
        table_bytes = len(_SUBJECTS) * _ENTRIES * _ENTRY.size
        self._memory = memory[len(memory) - table_bytes :]
        before_table = memory[: len(memory) - len(self._memory)]
        self.lessons = Lessons(before_table[-LESSONS_BYTES:])
        self._late: deque[tuple[Number, Subject, int]] = deque()

    @property
    def has_pending(self) -> bool:
        """Whether samples are still on their way from a device."""
        return bool(self._late)

    def follow(self, step: int) -> None:
        """Hash the steps after this one, which was captured or restored."""
        self.until = step + STEPS

    def continue_as(self, process: int) -> None:
        """Keep the entries of this earlier process as our own, so that they serve the next attempt too."""
        self.process = process

    def begin_anew(self) -> None:
        """Let nothing count that was kept until now, or that earlier attempts have left."""
        self.process = _new_process()
        self.lessons.forget()

    def add(self, subject: Subject, step: int, number: Number) -> None:
        """Keep a hash, once it is there."""
        self._late.append((number, subject, step))
        self.poll()

    def poll(self, *, waits: bool = False) -> None:
        while self._late:
            value, _, _ = self._late[0]
            if not (isinstance(value, int) or waits or value.is_there):
                return

            value, kind, step = self._late.popleft()
            process = _ANY_PROCESS if kind == "saved" else self.process
            entry = _SUBJECTS.index(kind) * _ENTRIES + step % _ENTRIES
            _ENTRY.pack_into(self._memory, entry * _ENTRY.size, process, step, sketch_of(value) or awaited(value))

    def of(self, process: int, subject: Subject) -> dict[int, int]:
        """Return the hashes that this process has left, by step."""
        size = _ENTRIES * _ENTRY.size
        start = _SUBJECTS.index(subject) * size
        entries = _ENTRY.iter_unpack(self._memory[start : start + size])
        return {step: value for owner, step, value in entries if owner == process and value}

    def last_saved_step(self) -> int:
        """Return the last step at which the program has saved on this host, or 0."""
        return max(self.of(_ANY_PROCESS, "saved"), default=0)

    def step_saved_with(self, fingerprint: int) -> int | None:
        """Return the last step at which the program has saved these parameters."""
        saves = self.of(_ANY_PROCESS, "saved")
        return max((step for step, weights in saves.items() if weights == fingerprint), default=None)
