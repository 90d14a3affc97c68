"""Send a Python object from one member of a group to another.

Its tensors are not pickled. Their bytes follow one another, large ones directly from the memory that they have.
The rest is loaded by ``unpickling``, which runs no code from it.
"""

from __future__ import annotations

import contextlib
import ctypes
import hmac
import io
import logging
import math
import mmap
import pickle
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

import torch
import torch.distributed as dist

from lmres.adapters.capture.tensors import as_bytes, bytes_of, quiet
from lmres.errors import NotTrusted
from lmres.quorum.collectives import unpickling
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.system.auth import Secret
from lmres.system.time_limit import TimeLimit

log = logging.getLogger("lmres")

ALIGNMENT = 64
SMALL_BYTES = 1 << 20
"""Smaller tensors are joined: each transfer costs about as much as so many bytes."""
LARGE_BYTES = 1 << 26
"""Larger tensors are sent in parts, each with its own time limit."""
PART_S = 30.0
"""How long one part may take."""
FIRST_S = 1800.0
"""How long the sender may take to begin. It may serve others before."""
_PLAIN = (torch.Tensor, torch.nn.Parameter)

_Place: TypeAlias = tuple[int, Sequence[int], torch.dtype]
"""Where a tensor begins, its shape and its type."""


class ByteLink(Protocol):
    """What carries the bytes: a ``GlooGroup``, or anything else with its ``send`` and ``recv``."""

    def start(self, collective: str, *args: Any) -> dist.Work: ...
    def wait(self, works: Sequence[dist.Work], limit: TimeLimit) -> None: ...


class TooSlow(GroupBroken):
    """The receiver does not get what is sent, although its process is alive. Some links lose only large packets."""


@dataclass(frozen=True, slots=True, eq=False)
class JoinedTensors:
    """Tensors whose bytes arrive as one tensor."""

    tensors: Sequence[torch.Tensor]


@dataclass(frozen=True, slots=True, eq=False)
class PackedObject:
    """An object that is ready to be sent. ``pieces``: the bytes of its tensors, in the memory that they have."""

    body: bytes
    places: Sequence[_Place]
    pieces: Sequence[torch.Tensor]


class _Packer(pickle.Pickler):
    """Pickles an object without its tensors, whose bytes it collects."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.pieces: list[torch.Tensor] = []
        self.places: list[_Place] = []
        self.size = 0
        self._known: dict[int, int] = {}

    def persistent_id(self, obj: object) -> int | None:
        if isinstance(obj, JoinedTensors):
            tensors = obj.tensors
            shape = (sum(tensor.nbytes for tensor in tensors),)
            dtype = torch.uint8
        elif isinstance(obj, torch.Tensor) and type(obj) in _PLAIN and not obj.is_sparse:
            tensors = [obj]
            shape = tuple(obj.shape)
            dtype = obj.dtype
        else:  # torch pickles a sparse tensor as two dense ones
            return None

        if id(obj) not in self._known:
            self._known[id(obj)] = len(self.places)
            self.places.append((self.size, shape, dtype))
            for tensor in tensors:
                data = tensor.detach()
                if tensor.is_cuda and not tensor.is_contiguous():  # a GPU may have no room for copies of those
                    data = data.cpu()
                self._append(bytes_of(data))
            padding = -self.size % ALIGNMENT
            self._append(torch.zeros(padding, dtype=torch.uint8, device="cpu"))
        return self._known[id(obj)]

    def reducer_override(self, obj: object) -> Any:
        """Rebuild a wrapper such as a DTensor on the CPU, where its inner tensors arrive.

        If the wrapper still named a GPU, ``Tensor.to`` and so ``Optimizer.load_state_dict`` would not move its data.
        """
        if not isinstance(obj, torch.Tensor) or not obj.is_cuda:
            return NotImplemented
        match obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL):
            case rebuild, (torch._utils._rebuild_wrapper_subclass as rebuild_wrapper, subclass, args, state):
                cpu_args = tuple(torch.device("cpu") if isinstance(arg, torch.device) else arg for arg in args)
                return rebuild, (rebuild_wrapper, subclass, cpu_args, state)
        return NotImplemented

    def _append(self, piece: torch.Tensor) -> None:
        if piece.numel():
            self.pieces.append(piece)
            self.size += piece.numel()


def _blocks(pieces: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Group small pieces that follow one another, and divide large ones."""
    small_pieces: list[torch.Tensor] = []
    for piece in pieces:
        if piece.numel() < SMALL_BYTES:
            small_pieces.append(piece)
            continue
        if small_pieces:
            yield small_pieces
        small_pieces = []
        for chunk in piece.split(LARGE_BYTES):
            yield [chunk]
    if small_pieces:
        yield small_pieces


def _digest(secret: Secret | None, header: bytes) -> bytes:
    if secret is None:
        return b""
    return secret.digest(b"parcel", header)


def allocate(size: int) -> torch.Tensor:
    """Return so many bytes. Their pages exist already, because to create them takes longer than to fill them."""
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # not every kernel has them
        memory.madvise(mmap.MADV_HUGEPAGE)  # faster to fill and to free
    tensor = torch.frombuffer(memory, dtype=torch.uint8)
    ctypes.memset(tensor.data_ptr(), 0, size)  # ``populate`` would make other threads wait when they allocate memory
    return tensor


def _wait(group: ByteLink, work: dist.Work, limit_s: float) -> None:
    limit = TimeLimit(limit_s)
    try:
        group.wait([work], limit)
    except GroupBroken as error:
        if not limit.is_over():
            raise
        raise TooSlow(f"state transfer stalled: a chunk did not arrive within {limit_s:g} s") from error


def pack(payload: object) -> PackedObject:
    file = io.BytesIO()
    packer = _Packer(file)
    with quiet():
        packer.dump(payload)
    return PackedObject(file.getvalue(), packer.places, packer.pieces)


def send(group: ByteLink, receiver: int, payload: object, secret: Secret | None = None) -> None:
    """Send ``payload`` to the member with index ``receiver``, and wait until it is there. ``secret``: that of the run.
    Raises GroupBroken, and TooSlow if a part takes longer than ``PART_S``. The group is cut then."""
    packed = payload if isinstance(payload, PackedObject) else pack(payload)
    with quiet():
        blocks = list(_blocks(packed.pieces))
        sizes = [sum(piece.numel() for piece in block) for block in blocks]
        header = pickle.dumps((packed.body, packed.places, sizes))
        header = _digest(secret, header) + header
        length_tensor = torch.tensor([len(header)], device="cpu")
        header_tensor = torch.frombuffer(bytearray(header), dtype=torch.uint8)

        for block in ([length_tensor], [header_tensor], *blocks):
            if len(block) == 1:
                chunk = block[0]
            else:
                chunk = torch.cat([piece.cpu() for piece in block])
            _wait(group, group.start("send", [chunk.cpu()], receiver, 0), PART_S)

        ack = torch.zeros(1, device="cpu")  # sent data may still be on its way
        _wait(group, group.start("recv", [ack], receiver, 0), PART_S)


def receive(
    group: ByteLink,
    sender: int,
    secret: Secret | None = None,
    memory: torch.Tensor | None = None,
    *,
    within_s: float = FIRST_S,
    what: str = "",
    on_begin: Callable[[], None] = lambda: None,
) -> Any:
    """Return what the member with index ``sender`` sends. Its tensors are on the CPU, in ``memory`` if they fit there.
    ``within_s``: the limit for each part, also the first. ``what`` names it in the log.

    Raises GroupBroken, TooSlow if a part does not come, and NotLoadable. Raises NotTrusted if the sender does not know
    the secret: gloo accepts any connection."""
    chunk_timeout_s = min(within_s, 2 * PART_S)  # longer than the sender, so that it finds out whom it can not reach

    def transfer(direction: str, tensor: torch.Tensor, limit_s: float = chunk_timeout_s) -> torch.Tensor:
        _wait(group, group.start(direction, [tensor], sender, 0), limit_s)
        return tensor

    header_length = int(transfer("recv", torch.zeros(1, dtype=torch.int64, device="cpu"), within_s))
    header = as_bytes(transfer("recv", torch.empty(header_length, dtype=torch.uint8, device="cpu")))
    digest_length = len(_digest(secret, b""))
    digest = header[:digest_length]
    header = header[digest_length:]
    if not hmac.compare_digest(digest, _digest(secret, header)):
        raise NotTrusted(
            "rejected a state from a process that does not know the secret of this run; check that all replicas use"
            " the same secret_file"
        )
    body, layouts, chunk_sizes = unpickling.loads(header)

    size = sum(chunk_sizes)
    if memory is None or memory.numel() < size:
        memory = torch.empty(size, dtype=torch.uint8, device="cpu")
    on_begin()
    start_s = time.monotonic()
    for chunk in memory[:size].split(chunk_sizes):
        transfer("recv", chunk)
    transfer("send", torch.zeros(1, device="cpu"))  # the acknowledgement
    if what:
        log.debug("received %d bytes from another replica in %.2f s: %s", size, time.monotonic() - start_s, what)

    tensors = []
    for offset, shape, dtype in layouts:
        nbytes = math.prod(shape) * dtype.itemsize
        tensor = memory[offset : offset + nbytes].view(dtype).view(shape)
        if tensor.nbytes < SMALL_BYTES:  # programs keep small tensors, but not all the memory
            tensor = tensor.clone()
        tensors.append(tensor)
    return unpickling.loads(body, tensors)
