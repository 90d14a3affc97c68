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
    whole: dict[tuple[bool, bool], tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
    for place, source in zip(into, sources, strict=True):
        way = place.is_cuda, source.is_cuda
        if way[0] == way[1] or _is_direct(source if source.is_cuda else place):
            places, values = whole.setdefault(way, ([], []))
            parts, pieces = _within_borders(place, source)
            places += parts
            values += pieces
            continue
        most_bytes = most_bytes or piece_bytes([*into, *sources])
        for part, piece in _pieces(place, source, most_bytes):
            torch._foreach_copy_(*_within_borders(part, piece.resolve_conj().resolve_neg().contiguous()), non_blocking)
    for places, values in whole.values():
        torch._foreach_copy_(places, values, non_blocking=non_blocking)


def in_rounds(
    into: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]
) -> Iterator[tuple[list[torch.Tensor], list[torch.Tensor]]]:
    """Divide the arguments of ``copy_all`` into rounds of at most ``PIN_BYTES``."""
    places: list[torch.Tensor] = []
    values = places.copy()
    size = 0
    for place, source in zip(into, sources, strict=True):
        for part, piece in _pieces(place, source, PIN_BYTES):
            if (size := size + part.nbytes) > PIN_BYTES:
                yield places, values
                places = []
                values = []
                size = part.nbytes
            places.append(part)
            values.append(piece)
    yield places, values


def border_after(address: int) -> int:
    return address - address % PIN_BYTES + PIN_BYTES


def stack_into(
    into: torch.Tensor, parts: Sequence[torch.Tensor], *, most_bytes: int = 0, non_blocking: bool = False
) -> None:
    """Copy tensors of one device into the rows of a tensor on the host. Small ones are joined first, so that the copies
    do not fill the launch queue. The other arguments are those of ``copy_all``."""
    most_bytes = most_bytes or piece_bytes(parts)
    rows = max(1, most_bytes // max(1, parts[0].nbytes))
    for at in range(0, len(parts), rows):
        some = list(parts[at : at + rows])
        joined = torch.stack(some) if rows > 1 else some[0][None]
        copy_all([into[at : at + rows]], [joined], most_bytes=most_bytes, non_blocking=non_blocking)
        del joined  # the next one may need its memory


def to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a contiguous tensor on the host with the same values; the tensor itself if it is one. Waits for them."""
    if not tensor.is_cuda or _is_direct(tensor):
        return tensor.resolve_conj().resolve_neg().contiguous().cpu()
    made = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    copy_all([made], [tensor])
    return made


def _is_direct(tensor: torch.Tensor) -> bool:
    return tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


def _within_borders(into: torch.Tensor, source: torch.Tensor) -> tuple[Sequence[torch.Tensor], Sequence[torch.Tensor]]:
    room = border_after(into.data_ptr()) - into.data_ptr()
    size = into.element_size()
    if into.nbytes <= room or into.is_cuda or not source.is_cuda or not into.is_contiguous():
        return [into], [source]
    cuts = list(range(room // size, into.numel(), PIN_BYTES // size))
    return into.view(-1).tensor_split(cuts), source.view(-1).tensor_split(cuts)


def _pieces(into: torch.Tensor, source: torch.Tensor, most_bytes: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Divide two tensors alike, along their first dimensions: the pieces of a contiguous one are contiguous."""
    if source.nbytes <= most_bytes:
        yield into, source
        return
    dim, size = next((dim, size) for dim, size in enumerate(source.shape) if size > 1)
    rows = max(1, most_bytes * size // source.nbytes)
    for at in range(0, size, rows):
        length = min(rows, size - at)
        yield from _pieces(into.narrow(dim, at, length), source.narrow(dim, at, length), most_bytes)
