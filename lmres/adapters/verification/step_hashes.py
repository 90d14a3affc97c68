"""Record hashes of the steps after each snapshot, so that a resumed process can verify the steps that it repeats.

For ``HASHED_STEPS`` steps after a snapshot, the worker hashes the arguments of the step's first forward pass, and a
sample of the parameters and buffers after the step. On a GPU it also records the loss, and which tensors changed among
the parameters, the buffers and the variables that the loop updates in place. A step never waits for the device: samples
are hashed once they have reached the host.

The hashes and the ``RetryHints`` of a failed attempt are stored in memory of the rank's vault, which outlives the
worker. They never leave the host. Only the hash of the first batch is also stored in the snapshot (``held_seal``).
"""

import os
import struct
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import torch
import xxhash

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.fingerprint import AsyncFingerprint, signature_elements
from lmres.adapters.capture.nested import nested_items
from lmres.adapters.capture.tensors import as_bytes, plain_tensor_ops, raw_real_view
from lmres.adapters.verification.batch_sketch import make_sketch, sketches_match
from lmres.adapters.verification.retry_hints import RetryHints
from lmres.errors import CaptureError

HASHED_STEPS = 4
MAX_TENSORS = 8
HashKind = Literal["batches", "weights", "losses", "moved", "saved"]
"""The kinds of recorded values.

The kind ``moved`` is a result of ``changed_tensor_mask``, and ``saved`` is the hash of the parameters at the time of a
user checkpoint.
"""
STEP_HASH_KINDS: tuple[HashKind, ...] = ("batches", "weights", "losses", "moved")
"""The kinds that are recorded for a training step."""
_ALL_HASH_KINDS: tuple[HashKind, ...] = (*STEP_HASH_KINDS, "saved")
_ENTRY = struct.Struct("<QQQ")
_ENTRIES_PER_KIND = 1024
_ANY_PROCESS = 1
_SEED_TAG_BITS = 16
MAX_COPIED_ELEMENTS = 1 << 22
RETRY_HINTS_BYTES = 1024


@dataclass(frozen=True, slots=True)
class PendingHash:
    """A hash of samples that may still be in transfer from a device.

    Attributes:
        samples: The asynchronous reads on which the hash depends.
        number: Waits for the samples and returns the hash.
    """

    samples: Sequence[AsyncRead | AsyncFingerprint]
    wait: Callable[[], int]

    @property
    def is_ready(self) -> bool:
        return all(sample.is_ready for sample in self.samples)


@dataclass(frozen=True, slots=True)
class InexactBatchHash(PendingHash):
    """The pending hash of a batch that has floating-point tensors on a GPU.

    Attributes:
        sketch: Waits for the samples and returns a summary that tolerates rounding errors (see ``batch_sketch``).
    """

    sketch: Callable[[], int]


HashValue = int | AsyncFingerprint | PendingHash


def encode_loss_sum(losses: Sequence[AsyncRead]) -> int:
    """Encode the sum of the losses as a nonzero integer for ``decode_loss``. Return 0 if there are no losses."""
    if not losses:
        return 0
    return encode_loss(sum(float(loss.wait()) for loss in losses))


def encode_loss(loss: float) -> int:
    """Encode a loss as a nonzero integer for ``decode_loss``."""
    bits = int.from_bytes(struct.pack("<d", loss), "little")
    return bits | 1  # distinguishes a loss of 0.0 from a missing loss


def decode_loss(bits: int) -> float:
    return float(struct.unpack("<d", bits.to_bytes(8, "little"))[0])


def changed_tensor_mask(before: AsyncFingerprint, after: AsyncFingerprint, ignored_ulps: int) -> int:
    """Return a bit mask of the tensors that changed in place between two fingerprints.

    The low ``_SEED_TAG_BITS`` bits identify which tensors were sampled, and each higher bit stands for one tensor. A
    change of at most ``ignored_ulps`` units in the last place does not count. The result is 0 if the fingerprints are
    not comparable.
    """
    old_pieces = before.elements_by_tensor()
    bits = 0
    for key, new_values in after.elements_by_tensor().items():
        old_values = old_pieces.get(key, new_values)
        if any(abs(old - new) > ignored_ulps for old, new in zip(old_values, new_values, strict=False)):
            tensor_index, _ = key
            bits |= 1 << (_SEED_TAG_BITS + tensor_index)

    if before.seed != after.seed:  # the fingerprints sampled different tensors
        return 0
    seed_tag = after.seed % (1 << _SEED_TAG_BITS)
    return bits | seed_tag | 1


def stalled_tensor_mask(expected: int, actual: int) -> int:
    """Return the bits of the tensors that changed in ``expected`` but not in ``actual``.

    Both arguments come from ``changed_tensor_mask``. The result is 0 if they sampled different tensors.
    """
    has_same_seed_tag = (expected ^ actual) % (1 << _SEED_TAG_BITS) == 0
    if has_same_seed_tag:
        return expected & ~actual
    return 0


def resolve_hash(value: HashValue) -> int:
    """Return a hash as an integer, waiting for the device if necessary."""
    if isinstance(value, int):
        return value
    return value.wait()


def hash_batch(arguments: tuple[Sequence[object], Mapping[str, object]]) -> HashValue:
    """Hash the shapes and some elements of the tensors in ``(args, kwargs)``. Return 0 if none can be sampled."""
    args, kwargs = arguments
    tensors = [leaf for leaf in nested_items((*args, *kwargs.values()), 3) if isinstance(leaf, torch.Tensor)]
    try:
        samples = [signature_elements(_in_row_order(tensor)) for tensor in tensors[:MAX_TENSORS]]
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


def _in_row_order(tensor: torch.Tensor) -> torch.Tensor:
    """Make a slice such as ``tokens[:, :-1]`` contiguous, as it is after a restore, so that its sample is the same."""
    if type(tensor) is not torch.Tensor or tensor.layout is not torch.strided or tensor.is_nested:
        return tensor
    with plain_tensor_ops():
        is_slice = not tensor.is_contiguous() and 0 not in tensor.stride() and tensor.numel() <= MAX_COPIED_ELEMENTS
        return tensor.contiguous() if is_slice else tensor


def _is_inexact(tensor: torch.Tensor) -> bool:
    return bool(tensor.is_floating_point() or tensor.is_complex())


def sketch_of(batch_hash: HashValue) -> int:
    """Return the sketch of a batch, or 0 if its hash must match exactly. It may wait for the device."""
    if isinstance(batch_hash, InexactBatchHash):
        return batch_hash.sketch()
    return 0


def is_hash_ready(value: HashValue) -> bool:
    """Return whether a hash can be resolved without waiting for a device."""
    return isinstance(value, int) or value.is_ready


def stored_form(value: HashValue) -> int:
    """Return the number to store for a hash, which ``is_same_batch`` accepts. It may wait for the device."""
    return sketch_of(value) or resolve_hash(value)


def has_activations(arguments: tuple[Sequence[object], Mapping[str, object]]) -> bool:
    """Return whether the inputs of a forward pass depend on the weights, as on the later stages of a pipeline."""
    args, kwargs = arguments
    leaves = nested_items((*args, *kwargs.values()), 3)
    return any(isinstance(leaf, torch.Tensor) and leaf.requires_grad for leaf in leaves)


def is_same_batch(batch_hash: HashValue, expected: int) -> bool:
    """Return whether a batch matches the hash or sketch that ``StepHashes`` recorded for an earlier batch."""
    return resolve_hash(batch_hash) == expected or sketches_match(sketch_of(batch_hash), expected)


def _new_process_id() -> int:
    return int.from_bytes(os.urandom(6), "little") + 2


class StepHashes:
    """One rank's table of step hashes, with a ring buffer for each kind of hash.

    Args:
        memory: The vault's memory for the table and the retry hints (``WorkerVault.step_hashes``).
    """

    def __init__(self, memory: memoryview) -> None:
        self.process_id = _new_process_id()
        """A random id that distinguishes this process's entries from those of earlier processes."""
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
        """Request hashes for the ``HASHED_STEPS`` steps that follow a captured or restored step."""
        self.hash_until_step = step + HASHED_STEPS

    def continue_as(self, process: int) -> None:
        """Adopt the id of an earlier process, so that its entries remain valid for the next attempt."""
        self.process_id = process

    def reset(self) -> None:
        """Switch to a new process id, which disowns the step hashes recorded so far, and clear the retry hints."""
        self.process_id = _new_process_id()
        self.retry_hints.clear()

    def add(self, kind: HashKind, step: int, value: HashValue) -> None:
        """Queue a hash, to be written to the table once its samples have reached the host."""
        self._pending.append((value, kind, step))
        self.poll()

    def poll(self, *, wait: bool = False) -> None:
        """Write the queued hashes that are ready, in order. With ``wait``, block until all are written."""
        while self._pending:
            value, _, _ = self._pending[0]
            if not (wait or is_hash_ready(value)):
                return

            value, kind, step = self._pending.popleft()
            process = _ANY_PROCESS if kind == "saved" else self.process_id
            entry = _ALL_HASH_KINDS.index(kind) * _ENTRIES_PER_KIND + step % _ENTRIES_PER_KIND
            _ENTRY.pack_into(self._memory, entry * _ENTRY.size, process, step, stored_form(value))

    def read(self, process: int, kind: HashKind) -> dict[int, int]:
        """Return the hashes of one kind that the given process recorded, by step."""
        size = _ENTRIES_PER_KIND * _ENTRY.size
        start = _ALL_HASH_KINDS.index(kind) * size
        entries = _ENTRY.iter_unpack(self._memory[start : start + size])
        return {step: value for owner, step, value in entries if owner == process and value}

    def last_saved_step(self) -> int:
        """Return the last step at which the program saved a user checkpoint on this host, or 0."""
        return max(self.read(_ANY_PROCESS, "saved"), default=0)

    def step_saved_with(self, fingerprint: int) -> int | None:
        """Return the last step at which the program saved parameters with this fingerprint, or None."""
        saves = self.read(_ANY_PROCESS, "saved")
        return max((step for step, weights in saves.items() if weights == fingerprint), default=None)
