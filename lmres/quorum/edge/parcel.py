"""Send any Python object from one member of a group to another.

Its tensors are not pickled. Their bytes follow one another, large ones directly from the memory that they have.
"""

from __future__ import annotations

import hmac
import io
import logging
import pickle
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch

from lmres.adapters.capture.tensors import as_bytes, bytes_of, quiet
from lmres.errors import NotTrusted
from lmres.quorum.edge.gloo import GlooGroup, GroupBroken
from lmres.secret import Secret

log = logging.getLogger("lmres")

ALIGNMENT = 64
SMALL_BYTES = 1 << 20
"""Smaller tensors are joined: each transfer costs about as much as so many bytes."""
LARGE_BYTES = 1 << 26
"""Larger tensors are sent in parts, each with its own time limit."""
PART_S = 30.0
"""How long one part may take."""

_Place: TypeAlias = tuple[int, Sequence[int], torch.dtype]
"""Where a tensor begins, its shape and its type."""


class TooSlow(GroupBroken):
    """The receiver does not get what is sent, although its process is alive. Some links lose only large packets."""


@dataclass(frozen=True, slots=True, eq=False)
class Joined:
    """Tensors whose bytes arrive as one tensor."""

    tensors: Sequence[torch.Tensor]

    @property
    def size(self) -> int:
        """In bytes."""
        return sum(tensor.nbytes for tensor in self.tensors)


class _Packer(pickle.Pickler):
    """Pickles an object without its tensors, whose bytes it collects."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.pieces: list[torch.Tensor] = []
        self.places: list[_Place] = []
        self.size = 0
        self._known: dict[int, int] = {}

    def persistent_id(self, found: object) -> int | None:
        if type(found) not in (torch.Tensor, torch.nn.Parameter, Joined):
            return None
        if isinstance(found, torch.Tensor) and found.is_sparse:  # torch pickles it as two dense tensors
            return None
        if id(found) not in self._known:
            self._known[id(found)] = len(self.places)
            self._add(found)
        return self._known[id(found)]

    def _add(self, found: Any) -> None:
        start = self.size
        for tensor in found.tensors if isinstance(found, Joined) else [found]:
            self._append(bytes_of(tensor.detach()))
        shape, dtype = ((self.size - start,), torch.uint8) if isinstance(found, Joined) else (found.shape, found.dtype)
        self.places.append((start, shape, dtype))
        self._append(torch.zeros(-self.size % ALIGNMENT, dtype=torch.uint8))

    def _append(self, piece: torch.Tensor) -> None:
        if piece.numel():
            self.pieces.append(piece)
            self.size += piece.numel()


class _Unpacker(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, tensors: list[torch.Tensor]) -> None:
        super().__init__(file)
        self._tensors = tensors

    def persistent_load(self, index: Any) -> torch.Tensor:
        return self._tensors[index]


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


def _digest(secret: Secret | None, head: bytes) -> bytes:
    return b"" if secret is None else secret.digest(b"parcel", head)


def send(group: GlooGroup, receiver: int, parcel: object, secret: Secret | None = None) -> None:
    """Send ``parcel`` to the member with index ``receiver``, and wait until it is there. ``secret``: that of the run.
    Raises GroupBroken, and TooSlow if a part takes longer than ``PART_S``. The group is cut then."""

    def wait(collective: str, tensor: torch.Tensor) -> None:
        end_s = time.monotonic() + PART_S
        try:
            group.wait([group.start(collective, [tensor], receiver, 0)], end_s)
        except GroupBroken as error:
            if time.monotonic() < end_s:
                raise
            raise TooSlow(f"a part of the state has not arrived within {PART_S:g} s") from error

    file = io.BytesIO()
    packer = _Packer(file)
    with quiet():
        packer.dump(parcel)
        blocks = list(_blocks(packer.pieces))
        sizes = [sum(piece.numel() for piece in block) for block in blocks]
        head = pickle.dumps((file.getvalue(), packer.places, sizes))
        head = _digest(secret, head) + head
        first = torch.tensor([len(head)]), torch.frombuffer(bytearray(head), dtype=torch.uint8)
        for block in (*([each] for each in first), *blocks):
            joined = block[0] if len(block) == 1 else torch.cat([piece.cpu() for piece in block])
            wait("send", joined.cpu())
        wait("recv", torch.zeros(1))  # sent data may still be on its way


def receive(group: GlooGroup, giver: int, secret: Secret | None = None, memory: torch.Tensor | None = None) -> Any:
    """Return what the member with index ``giver`` sends. Its tensors are on the CPU, in ``memory`` if they fit there.
    Raises GroupBroken, and NotTrusted if the sender does not know the secret: gloo accepts any connection, and
    unpickling runs what was sent."""

    def fill(tensor: torch.Tensor) -> torch.Tensor:
        group.wait([group.start("recv", [tensor], giver, 0)])
        return tensor

    size = fill(torch.zeros(1, dtype=torch.int64))
    head = as_bytes(fill(torch.empty(int(size), dtype=torch.uint8)))
    digest, head = head[: len(_digest(secret, b""))], head[len(_digest(secret, b"")) :]
    if not hmac.compare_digest(digest, _digest(secret, head)):
        raise NotTrusted("a state was sent by a process that does not know the secret of this run (secret_file)")
    body, places, sizes = pickle.loads(head)
    if memory is None or memory.numel() < sum(sizes):
        memory = torch.empty(sum(sizes), dtype=torch.uint8)
    began_s = time.monotonic()
    for part in memory[: sum(sizes)].split(sizes):
        fill(part)
    log.info("received %d bytes from another replica in %.2f s", sum(sizes), time.monotonic() - began_s)
    group.wait([group.start("send", [torch.zeros(1)], giver, 0)])
    return _Unpacker(io.BytesIO(body), [_tensor(memory, *place) for place in places]).load()


def _tensor(memory: torch.Tensor, start: int, shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    count = torch.Size(shape).numel()
    tensor = memory[start : start + count * dtype.itemsize].view(dtype).view(shape)
    return tensor.clone() if tensor.nbytes < SMALL_BYTES else tensor  # programs keep small ones, but not all the memory
