"""Divide the bytes of a transfer into chunks, and provide each chunk in host memory while the previous one is sent.

A large CPU tensor is sent from its own memory. GPU tensors and small tensors are copied into two staging buffers, which
take turns. A transfer of any size thus allocates two chunks at most, and a GPU copies at the same time as the network
sends.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeAlias

import torch

SMALL_TENSOR_BYTES = 1 << 20
"""Smaller tensors are coalesced, because the overhead of one send costs about as much as this many bytes."""
MAX_CHUNK_BYTES = 1 << 25

Chunk: TypeAlias = Sequence[torch.Tensor]
"""Byte tensors, on any devices, that are sent as one message."""


class _HostChunk(NamedTuple):
    """A chunk's memory on the host, and the events of the copies that still write to it."""

    data: torch.Tensor
    copies: Sequence[torch.cuda.Event]


def chunk_bytes(chunk: Chunk) -> int:
    return sum(piece.numel() for piece in chunk)


def group_into_chunks(pieces: Sequence[torch.Tensor]) -> list[Chunk]:
    """Coalesce consecutive small byte tensors, and split large ones."""
    chunks: list[Chunk] = []
    small_pieces: list[torch.Tensor] = []
    small_bytes = 0
    for piece in pieces:
        is_small = piece.numel() < SMALL_TENSOR_BYTES
        if small_pieces and (not is_small or small_bytes + piece.numel() > MAX_CHUNK_BYTES):
            chunks.append(small_pieces)
            small_pieces = []
            small_bytes = 0
        if is_small:
            small_pieces.append(piece)
            small_bytes += piece.numel()
        else:
            chunks.extend([part] for part in piece.split(MAX_CHUNK_BYTES))
    if small_pieces:
        chunks.append(small_pieces)
    return chunks


def on_host(chunks: Sequence[Chunk]) -> Iterator[torch.Tensor]:
    """Yield each chunk as one CPU tensor, which is valid until the next one is requested."""
    staged = [chunk for chunk in chunks if _needs_staging(chunk)]
    size = max(map(chunk_bytes, staged), default=0)
    is_pinned = any(piece.is_cuda for chunk in staged for piece in chunk)
    buffers = [torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=is_pinned) for _ in staged[:2]]

    def start_copy(chunk: Chunk) -> _HostChunk:
        if not _needs_staging(chunk):
            return _HostChunk(chunk[0], ())
        buffers.reverse()
        data = buffers[0][: chunk_bytes(chunk)]
        for part, piece in zip(data.split([piece.numel() for piece in chunk]), chunk, strict=True):
            part.copy_(piece, non_blocking=piece.is_cuda)
        gpus = {piece.device for piece in chunk if piece.is_cuda}
        return _HostChunk(data, [torch.cuda.current_stream(gpu).record_event() for gpu in gpus])

    started = map(start_copy, chunks)
    upcoming = next(started, None)
    while upcoming is not None:
        current = upcoming
        upcoming = next(started, None)
        for copy in current.copies:
            copy.synchronize()
        yield current.data


def _needs_staging(chunk: Chunk) -> bool:
    return len(chunk) > 1 or not chunk[0].is_cpu
