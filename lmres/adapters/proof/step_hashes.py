"""Keep hashes of the steps after each snapshot, so that the process that repeats them can show that it is exact.

For ``STEPS`` steps after a snapshot, the arguments of the step's first forward are hashed, and a sample of the
parameters and buffers after it. On a device the loss is kept too, and which of these tensors have changed, and which
of the variables that the loop updates in place. All that lies in memory of the rank's vault, which outlives
the worker. It is no part of a snapshot, and does not leave the host. No step waits for a device: its samples are hashed
when they have arrived.
"""

from __future__ import annotations

import os
import struct
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import torch
import xxhash

from lmres.adapters.capture.arriving import Arriving
from lmres.adapters.capture.fingerprint import Late, sampled
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.proof.lessons import LESSONS_BYTES, Lessons
from lmres.adapters.variables.baseline import leaves
from lmres.errors import CaptureError

STEPS = 4
MAX_TENSORS = 8
MAX_LOSSES = 8
Subject = Literal["batches", "weights", "losses", "moved", "saved"]
"""``saved``: the parameters at the moment of a checkpoint of the program."""
SUBJECTS: tuple[Subject, ...] = ("batches", "weights", "losses", "moved")
"""Those of a step."""
_SUBJECTS: tuple[Subject, ...] = (*SUBJECTS, "saved")
_ENTRY = struct.Struct("<QQQ")
_ENTRIES = 1024
_ANY_PROCESS = 1
_MARK_BITS = 16


class LateBatch:
    """The hash of a batch whose sample has not arrived from a device yet."""

    def __init__(self, samples: list[torch.Tensor], seed: int) -> None:
        self._parts = [Arriving(each) if each.is_cuda else each.clone() for each in samples]
        self._seed = seed

    @property
    def is_there(self) -> bool:
        return all(each.is_there for each in self._parts if isinstance(each, Arriving))

    def number(self) -> int:
        parts = (each.wait() if isinstance(each, Arriving) else each for each in self._parts)
        return xxhash.xxh3_64_intdigest(b"".join(map(as_bytes, parts)), seed=self._seed)


class Losses:
    """The sum of the first numbers on a device from which a step has begun a backward."""

    def __init__(self) -> None:
        self._parts: list[Arriving] = []

    def add(self, tensors: Sequence[torch.Tensor]) -> None:
        for each in tensors[: MAX_LOSSES - len(self._parts)]:
            if isinstance(each, torch.Tensor) and each.is_cuda and each.numel() == 1 and each.is_floating_point():
                self._parts.append(Arriving(sampled(each)))

    @property
    def is_there(self) -> bool:
        return all(each.is_there for each in self._parts)

    def number(self) -> int:
        """Return the bits of the sum, which ``as_loss`` reads. 0 if there is none."""
        total = sum(float(each.wait()) for each in self._parts)
        bits = int.from_bytes(struct.pack("<d", total), "little")
        return bits | 1 if self._parts else 0  # so a loss of 0.0 is not taken for none


def as_loss(number: int) -> float:
    return float(struct.unpack("<d", number.to_bytes(8, "little"))[0])


class Moved:
    """Has a bit for each tensor that has changed in place between two samples, above a mark of the chosen ones."""

    def __init__(self, before: Late, after: Late) -> None:
        self._before, self._after = before, after

    @property
    def is_there(self) -> bool:
        return self._before.is_there and self._after.is_there

    def number(self) -> int:
        before, after = self._before.pieces(), self._after.pieces()
        bits = sum((before.get(key, now) != now) << (_MARK_BITS + key[0]) for key, now in after.items())
        if self._before.seed != self._after.seed:  # the samples are of other tensors
            return 0
        return bits | self._after.seed % (1 << _MARK_BITS) | 1


def standing(then: int, now: int) -> int:
    """Return the bits of the tensors that have changed in one ``Moved`` and not in the other."""
    return then & ~now if (then ^ now) % (1 << _MARK_BITS) == 0 else 0


Number = int | Late | LateBatch | Losses | Moved


def awaited(number: Number) -> int:
    """Return a hash, and wait for the device if it must."""
    return number if isinstance(number, int) else number.number()


def hash_of_batch(arguments: tuple[Sequence[object], Mapping[str, object]]) -> Number:
    """Return a hash of the shapes and of some elements of the tensors, 0 if there are none."""
    tensors = [each for each in leaves((*arguments[0], *arguments[1].values()), 3) if isinstance(each, torch.Tensor)]
    try:
        samples = [sampled(each) for each in tensors[:MAX_TENSORS]]
    except CaptureError:
        return 0
    if not samples:
        return 0
    late = LateBatch(samples, xxhash.xxh3_64_intdigest(repr([list(each.shape) for each in tensors]).encode()))
    return late if any(each.is_cuda for each in samples) else late.number()


def _new_process() -> int:
    return int.from_bytes(os.urandom(6), "little") + 2


class StepHashes:
    """The table of the hashes of one rank. ``memory``: ``WorkerVault.step_hashes``. ``process`` tells this process's
    entries from those of earlier ones."""

    def __init__(self, memory: memoryview) -> None:
        self.process = _new_process()
        self.until = -1
        """The last step that is hashed."""
        self._memory = memory[len(memory) - len(_SUBJECTS) * _ENTRIES * _ENTRY.size :]
        self.lessons = Lessons(memory[: len(memory) - len(self._memory)][-LESSONS_BYTES:])
        self._late: deque[tuple[Any, Subject, int]] = deque()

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
        while self._late and (isinstance(self._late[0][0], int) or waits or self._late[0][0].is_there):
            number, subject, step = self._late.popleft()
            self._write(subject, step, awaited(number))

    def _write(self, subject: Subject, step: int, number: int) -> None:
        process = _ANY_PROCESS if subject == "saved" else self.process
        entry = _SUBJECTS.index(subject) * _ENTRIES + step % _ENTRIES
        _ENTRY.pack_into(self._memory, entry * _ENTRY.size, process, step, number)

    def of(self, process: int, subject: Subject) -> dict[int, int]:
        """Return the hashes that this process has left, by step."""
        size = _ENTRIES * _ENTRY.size
        entries = _ENTRY.iter_unpack(self._memory[_SUBJECTS.index(subject) * size :][:size])
        return {step: number for owner, step, number in entries if owner == process and number}

    def last_saved_step(self) -> int:
        """Return the last step at which the program has saved on this host, or 0."""
        return max(self.of(_ANY_PROCESS, "saved"), default=0)

    def step_saved_with(self, fingerprint: int) -> int | None:
        """Return the last step at which the program has saved these parameters."""
        return max((step for step, each in self.of(_ANY_PROCESS, "saved").items() if each == fingerprint), default=None)
