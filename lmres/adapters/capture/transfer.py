"""Copy tensors between a device and the host, with little memory on the device.

CUDA copies only contiguous memory to and from the host. For any other tensor (channels last, transposed) torch makes a
temporary of the full size on the device. So such a tensor is copied in pieces, each a small share of the total.

A vault's memory is pinned in pieces, and CUDA refuses a copy that crosses the border of two. So every copy to the host
is divided at the addresses that are multiples of ``PIN_BYTES``.
"""

from collections.abc import Iterable, Iterator, Sequence

import torch

TARGET_CHUNK_COUNT = 128
MIN_CHUNK_BYTES = 4 << 10
MAX_CHUNK_BYTES = 32 << 20
PIN_BYTES = 64 << 20


def choose_chunk_bytes(tensors: Iterable[torch.Tensor]) -> int:
    """Return how large a temporary may be while these tensors are copied."""
    total: int = sum(tensor.nbytes for tensor in tensors if tensor.is_cuda)
    return min(max(total // TARGET_CHUNK_COUNT, MIN_CHUNK_BYTES), MAX_CHUNK_BYTES)


def copy_all(
    targets: Sequence[torch.Tensor],
    sources: Sequence[torch.Tensor],
    *,
    chunk_bytes: int = 0,
    non_blocking: bool = False,
) -> None:
    """Copy each source into a tensor of its shape and type. ``most_bytes``: of a temporary, by default
    ``choose_chunk_bytes``. ``non_blocking``: only queue the copies on the current stream."""
    by_direction: dict[tuple[bool, bool], tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        to_cuda = target.is_cuda
        from_cuda = source.is_cuda
        if to_cuda == from_cuda or _can_copy_directly(source if from_cuda else target):
            batch_targets, batch_sources = by_direction.setdefault((to_cuda, from_cuda), ([], []))
            target_chunks, source_chunks = _split_at_pin_boundaries(target, source)
            batch_targets += target_chunks
            batch_sources += source_chunks
            continue

        chunk_bytes = chunk_bytes or choose_chunk_bytes([*targets, *sources])
        for target_chunk, source_chunk in _split_into_chunks(target, source, chunk_bytes):
            # A variable for the contiguous temporary would keep it alive while the next one is allocated.
            torch._foreach_copy_(
                *_split_at_pin_boundaries(target_chunk, source_chunk.resolve_conj().resolve_neg().contiguous()),
                non_blocking,
            )

    for batch_targets, batch_sources in by_direction.values():
        torch._foreach_copy_(batch_targets, batch_sources, non_blocking=non_blocking)


def split_into_batches(
    targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]
) -> Iterator[tuple[list[torch.Tensor], list[torch.Tensor]]]:
    """Divide the arguments of ``copy_all`` into rounds of at most ``PIN_BYTES``."""
    batch_targets: list[torch.Tensor] = []
    batch_sources: list[torch.Tensor] = []
    batch_bytes = 0
    for target, source in zip(targets, sources, strict=True):
        for target_chunk, source_chunk in _split_into_chunks(target, source, PIN_BYTES):
            batch_bytes += target_chunk.nbytes
            if batch_bytes > PIN_BYTES:
                yield batch_targets, batch_sources
                batch_targets = []
                batch_sources = []
                batch_bytes = target_chunk.nbytes
            batch_targets.append(target_chunk)
            batch_sources.append(source_chunk)
    yield batch_targets, batch_sources


def next_pin_boundary(address: int) -> int:
    return address - address % PIN_BYTES + PIN_BYTES


def stack_into(
    target: torch.Tensor, rows: Sequence[torch.Tensor], *, chunk_bytes: int = 0, non_blocking: bool = False
) -> None:
    """Copy tensors of one device into the rows of a tensor on the host. Small ones are joined first, so that the copies
    do not fill the launch queue. The other arguments are those of ``copy_all``."""
    chunk_bytes = chunk_bytes or choose_chunk_bytes(rows)
    batch_size = max(1, chunk_bytes // max(1, rows[0].nbytes))
    for start in range(0, len(rows), batch_size):
        batch = list(rows[start : start + batch_size])
        if batch_size > 1:
            stacked = torch.stack(batch)
        else:
            stacked = batch[0][None]
        copy_all([target[start : start + batch_size]], [stacked], chunk_bytes=chunk_bytes, non_blocking=non_blocking)
        del stacked  # the next one may need its memory


def to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a contiguous tensor on the host with the same values; the tensor itself if it is one. Waits for them."""
    if not tensor.is_cuda or _can_copy_directly(tensor):
        return tensor.resolve_conj().resolve_neg().contiguous().cpu()
    host_tensor = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    copy_all([host_tensor], [tensor])
    return host_tensor


def _can_copy_directly(tensor: torch.Tensor) -> bool:
    return tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


def _split_at_pin_boundaries(
    target: torch.Tensor, source: torch.Tensor
) -> tuple[Sequence[torch.Tensor], Sequence[torch.Tensor]]:
    bytes_to_boundary = next_pin_boundary(target.data_ptr()) - target.data_ptr()
    element_size = target.element_size()
    if target.nbytes <= bytes_to_boundary or target.is_cuda or not source.is_cuda or not target.is_contiguous():
        return [target], [source]
    split_indices = list(range(bytes_to_boundary // element_size, target.numel(), PIN_BYTES // element_size))
    return target.view(-1).tensor_split(split_indices), source.view(-1).tensor_split(split_indices)


def _split_into_chunks(
    target: torch.Tensor, source: torch.Tensor, chunk_bytes: int
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Divide two tensors alike, along their first dimensions: the pieces of a contiguous one are contiguous."""
    if source.nbytes <= chunk_bytes:
        yield target, source
        return
    dim, size = next((dim, size) for dim, size in enumerate(source.shape) if size > 1)
    rows_per_chunk = max(1, chunk_bytes * size // source.nbytes)
    for start in range(0, size, rows_per_chunk):
        length = min(rows_per_chunk, size - start)
        yield from _split_into_chunks(target.narrow(dim, start, length), source.narrow(dim, start, length), chunk_bytes)
