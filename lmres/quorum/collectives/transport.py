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

    def persistent_id(self, found: object) -> int | None:
        if isinstance(found, JoinedTensors):
            tensors = found.tensors
            shape = (sum(each.nbytes for each in found.tensors),)
            dtype = torch.uint8
        elif isinstance(found, torch.Tensor) and type(found) in _PLAIN and not found.is_sparse:
            tensors = [found]
            shape = tuple(found.shape)
            dtype = found.dtype
        else:  # torch pickles a sparse tensor as two dense ones
            return None
        if id(found) not in self._known:
            self._known[id(found)] = len(self.places)
            self.places.append((self.size, shape, dtype))
            for tensor in tensors:
                is_strided = tensor.is_cuda and not tensor.is_contiguous()  # a GPU may have no room for copies of those
                self._append(bytes_of(tensor.detach().cpu() if is_strided else tensor.detach()))
            self._append(torch.zeros(-self.size % ALIGNMENT, dtype=torch.uint8, device="cpu"))
        return self._known[id(found)]

    def reducer_override(self, found: object) -> Any:
        """Rebuild a wrapper such as a DTensor on the CPU, where its inner tensors arrive.

        If the wrapper still named a GPU, ``Tensor.to`` and so ``Optimizer.load_state_dict`` would not move its data.
        """
        if not isinstance(found, torch.Tensor) or not found.is_cuda:
            return NotImplemented
        match found.__reduce_ex__(pickle.HIGHEST_PROTOCOL):
            case rebuild, (torch._utils._rebuild_wrapper_subclass as create, kind, arguments, state):
                on_cpu = tuple(torch.device("cpu") if isinstance(each, torch.device) else each for each in arguments)
                return rebuild, (create, kind, on_cpu, state)
        return NotImplemented

    def _append(self, piece: torch.Tensor) -> None:
        if piece.numel():
            self.pieces.append(piece)
            self.size += piece.numel()


def _blocks(pieces: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Group small pieces that follow one another, and divide large ones."""
    small: list[torch.Tensor] = []
    for piece in pieces:
        if piece.numel() < SMALL_BYTES:
            small.append(piece)
            continue
        if small:
            yield small
        small = []
        yield from ([part] for part in piece.split(LARGE_BYTES))
    if small:
        yield small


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
        raise TooSlow(f"a part of the state has not arrived within {limit_s:g} s") from error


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
        first = torch.tensor([len(header)], device="cpu"), torch.frombuffer(bytearray(header), dtype=torch.uint8)
        for block in (*([each] for each in first), *blocks):
            if len(block) == 1:
                joined = block[0]
            else:
                joined = torch.cat([piece.cpu() for piece in block])
            _wait(group, group.start("send", [joined.cpu()], receiver, 0), PART_S)
        receipt = torch.zeros(1, device="cpu")  # sent data may still be on its way
        _wait(group, group.start("recv", [receipt], receiver, 0), PART_S)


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
    part_s = min(within_s, 2 * PART_S)  # longer than the sender, so that it finds out whom it can not reach

    def transfer(direction: str, tensor: torch.Tensor, limit_s: float = part_s) -> torch.Tensor:
        _wait(group, group.start(direction, [tensor], sender, 0), limit_s)
        return tensor

    length = int(transfer("recv", torch.zeros(1, dtype=torch.int64, device="cpu"), within_s))
    header = as_bytes(transfer("recv", torch.empty(length, dtype=torch.uint8, device="cpu")))
    digest = header[: len(_digest(secret, b""))]
    header = header[len(_digest(secret, b"")) :]
    if not hmac.compare_digest(digest, _digest(secret, header)):
        raise NotTrusted("a state was sent by a process that does not know the secret of this run (secret_file)")
    body, places, sizes = unpickling.loads(header)
    size = sum(sizes)
    if memory is None or memory.numel() < size:
        memory = torch.empty(size, dtype=torch.uint8, device="cpu")
    on_begin()
    began_s = time.monotonic()
    for part in memory[:size].split(sizes):
        transfer("recv", part)
    transfer("send", torch.zeros(1, device="cpu"))
    if what:
        log.debug("received %d bytes from another replica in %.2f s: %s", size, time.monotonic() - began_s, what)
    tensors = (memory[at : at + math.prod(shape) * kind.itemsize].view(kind).view(shape) for at, shape, kind in places)
    # Programs keep small tensors, but not all the memory.
    return unpickling.loads(body, [each.clone() if each.nbytes < SMALL_BYTES else each for each in tensors])
