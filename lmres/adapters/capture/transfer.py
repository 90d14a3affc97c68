"""Copy tensors between a device and the host, with little memory on the device.

CUDA copies only contiguous memory to and from the host. For any other tensor (channels last, transposed) torch makes a
temporary of the full size on the device. So such a tensor is copied in pieces, each a small share of the total.

A vault's memory is pinned in pieces, and CUDA refuses a copy that crosses the border of two. So every copy to the host
is divided at the addresses that are multiples of ``PIN_BYTES``.
"""

from collections.abc import Iterable, Iterator, Sequence

import torch

PIECES = 128
LEAST_PIECE_BYTES = 4 << 10
MOST_PIECE_BYTES = 32 << 20
PIN_BYTES = 64 << 20


def piece_bytes(tensors: Iterable[torch.Tensor]) -> int:
    """Return how large a temporary may be while these tensors are copied."""
    total: int = sum(tensor.nbytes for tensor in tensors if tensor.is_cuda)
    return min(max(total // PIECES, LEAST_PIECE_BYTES), MOST_PIECE_BYTES)


def copy_all(
    into: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], *, most_bytes: int = 0, non_blocking: bool = False
) -> None:
    """Copy each source into a tensor of its shape and type. ``most_bytes``: of a temporary, by default
    ``piece_bytes``. ``non_blocking``: only queue the copies on the current stream."""
    by_direction: dict[tuple[bool, bool], tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
    for target, source in zip(into, sources, strict=True):
        to_cuda = target.is_cuda
        from_cuda = source.is_cuda
        if to_cuda == from_cuda or _is_direct(source if from_cuda else target):
            batch_targets, batch_sources = by_direction.setdefault((to_cuda, from_cuda), ([], []))
            target_chunks, source_chunks = _within_borders(target, source)
            batch_targets += target_chunks
            batch_sources += source_chunks
            continue

        most_bytes = most_bytes or piece_bytes([*into, *sources])
        for target_chunk, source_chunk in _pieces(target, source, most_bytes):
            # A variable for the contiguous temporary would keep it alive while the next one is allocated.
            torch._foreach_copy_(
                *_within_borders(target_chunk, source_chunk.resolve_conj().resolve_neg().contiguous()), non_blocking
            )

    for batch_targets, batch_sources in by_direction.values():
        torch._foreach_copy_(batch_targets, batch_sources, non_blocking=non_blocking)


def in_rounds(
    into: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]
) -> Iterator[tuple[list[torch.Tensor], list[torch.Tensor]]]:
    """Divide the arguments of ``copy_all`` into rounds of at most ``PIN_BYTES``."""
    batch_targets: list[torch.Tensor] = []
    batch_sources: list[torch.Tensor] = []
    batch_bytes = 0
    for target, source in zip(into, sources, strict=True):
        for target_chunk, source_chunk in _pieces(target, source, PIN_BYTES):
            batch_bytes += target_chunk.nbytes
            if batch_bytes > PIN_BYTES:
                yield batch_targets, batch_sources
                batch_targets = []
                batch_sources = []
                batch_bytes = target_chunk.nbytes
            batch_targets.append(target_chunk)
            batch_sources.append(source_chunk)
    yield batch_targets, batch_sources


def border_after(address: int) -> int:
    return address - address % PIN_BYTES + PIN_BYTES


def stack_into(
    into: torch.Tensor, parts: Sequence[torch.Tensor], *, most_bytes: int = 0, non_blocking: bool = False
) -> None:
    """Copy tensors of one device into the rows of a tensor on the host. Small ones are joined first, so that the copies
    do not fill the launch queue. The other arguments are those of ``copy_all``."""
    most_bytes = most_bytes or piece_bytes(parts)
    batch_size = max(1, most_bytes // max(1, parts[0].nbytes))
    for start in range(0, len(parts), batch_size):
        batch = list(parts[start : start + batch_size])
        if batch_size > 1:
            stacked = torch.stack(batch)
        else:
            stacked = batch[0][None]
        copy_all([into[start : start + batch_size]], [stacked], most_bytes=most_bytes, non_blocking=non_blocking)
        del stacked  # the next one may need its memory


def to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a contiguous tensor on the host with the same values; the tensor itself if it is one. Waits for them."""
    if not tensor.is_cuda or _is_direct(tensor):
        return tensor.resolve_conj().resolve_neg().contiguous().cpu()
    host_tensor = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    copy_all([host_tensor], [tensor])
    return host_tensor


def _is_direct(tensor: torch.Tensor) -> bool:
    return tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


def _within_borders(into: torch.Tensor, source: torch.Tensor) -> tuple[Sequence[torch.Tensor], Sequence[torch.Tensor]]:
    bytes_to_boundary = border_after(into.data_ptr()) - into.data_ptr()
    element_size = into.element_size()
    if into.nbytes <= bytes_to_boundary or into.is_cuda or not source.is_cuda or not into.is_contiguous():
        return [into], [source]
    split_indices = list(range(bytes_to_boundary // element_size, into.numel(), PIN_BYTES // element_size))
    return into.view(-1).tensor_split(split_indices), source.view(-1).tensor_split(split_indices)


def _pieces(into: torch.Tensor, source: torch.Tensor, most_bytes: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Divide two tensors alike, along their first dimensions: the pieces of a contiguous one are contiguous."""
    if source.nbytes <= most_bytes:
        yield into, source
        return
    dim, size = next((dim, size) for dim, size in enumerate(source.shape) if size > 1)
    rows_per_chunk = max(1, most_bytes * size // source.nbytes)
    for start in range(0, size, rows_per_chunk):
        length = min(rows_per_chunk, size - start)
        yield from _pieces(into.narrow(dim, start, length), source.narrow(dim, start, length), most_bytes)
