"""Copy tensors between a device and the host, using little temporary device memory.

CUDA transfers only contiguous memory. For any other tensor (channels-last, transposed), torch allocates a full-size
temporary on the device. This module copies such a tensor in chunks instead, each a small fraction of the total size.

A vault's buffers are pinned in chunks, and CUDA rejects a copy that spans two of them. Every copy to the host is
therefore split at the addresses that are multiples of ``PIN_BYTES``.
"""

from collections.abc import Iterable, Iterator, Sequence

import torch

TARGET_CHUNK_COUNT = 128
MIN_CHUNK_BYTES = 4 << 10
MAX_CHUNK_BYTES = 32 << 20
PIN_BYTES = 64 << 20


def choose_chunk_bytes(tensors: Iterable[torch.Tensor]) -> int:
    """Return the size limit for device temporaries while these tensors are copied."""
    total: int = sum(tensor.nbytes for tensor in tensors if tensor.is_cuda)
    return min(max(total // TARGET_CHUNK_COUNT, MIN_CHUNK_BYTES), MAX_CHUNK_BYTES)


def copy_all(
    targets: Sequence[torch.Tensor],
    sources: Sequence[torch.Tensor],
    *,
    chunk_bytes: int = 0,
    non_blocking: bool = False,
) -> None:
    """Copy each source tensor into the corresponding target.

    Args:
        targets: The destinations, with the shapes and dtypes of their sources.
        sources: The tensors to copy.
        chunk_bytes: The size limit for device temporaries. If 0, ``choose_chunk_bytes`` picks it.
        non_blocking: Queue the copies on the current stream without waiting for them.
    """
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
    """Yield ``(targets, sources)`` batches of at most ``PIN_BYTES`` for ``copy_all``, splitting larger tensors."""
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
    """Copy device tensors into the rows of a host tensor.

    Small rows are first stacked on the device, so that their copies do not fill the launch queue.

    Args:
        target: The host tensor, with one row per source.
        rows: The source tensors, all on the same device.
        chunk_bytes: The size limit for device temporaries. If 0, ``choose_chunk_bytes`` picks it.
        non_blocking: Queue the copies on the current stream without waiting for them.
    """
    chunk_bytes = chunk_bytes or choose_chunk_bytes(rows)
    batch_size = max(1, chunk_bytes // max(1, rows[0].nbytes))
    for start in range(0, len(rows), batch_size):
        batch = list(rows[start : start + batch_size])
        if batch_size > 1:
            stacked = torch.stack(batch)
        else:
            stacked = batch[0][None]
        copy_all([target[start : start + batch_size]], [stacked], chunk_bytes=chunk_bytes, non_blocking=non_blocking)
        del stacked  # free the memory for the next batch


def to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Copy a tensor to contiguous CPU memory, and wait for the copy. A contiguous CPU tensor is returned as is."""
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
    """Split a device-to-host copy so that no target piece spans two pinned chunks."""
    bytes_to_boundary = next_pin_boundary(target.data_ptr()) - target.data_ptr()
    element_size = target.element_size()
    if target.nbytes <= bytes_to_boundary or target.is_cuda or not source.is_cuda or not target.is_contiguous():
        return [target], [source]
    split_indices = list(range(bytes_to_boundary // element_size, target.numel(), PIN_BYTES // element_size))
    return target.view(-1).tensor_split(split_indices), source.view(-1).tensor_split(split_indices)


def _split_into_chunks(
    target: torch.Tensor, source: torch.Tensor, chunk_bytes: int
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield matching views of two tensors, each of at most ``chunk_bytes``.

    The leading dimensions are split first, so the chunks of a contiguous tensor are contiguous.
    """
    if source.nbytes <= chunk_bytes:
        yield target, source
        return
    dim, size = next((dim, size) for dim, size in enumerate(source.shape) if size > 1)
    rows_per_chunk = max(1, chunk_bytes * size // source.nbytes)
    for start in range(0, size, rows_per_chunk):
        length = min(rows_per_chunk, size - start)
        yield from _split_into_chunks(target.narrow(dim, start, length), source.narrow(dim, start, length), chunk_bytes)
