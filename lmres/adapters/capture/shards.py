"""Compute which box of the whole tensor a shard is, from what ``tensors.spec_of`` has noted.

DTensor splits a dimension as ``torch.chunk`` does: into pieces of the size rounded up, so the last ones may be short or
empty. Dimensions of the mesh split in their order. A strided shard (FSDP2 over tensor parallelism) is the exception: it
splits what later dimensions have left, and its factor is the number of their pieces.
"""

import functools
import itertools
import math
import re
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from lmres.adapters.capture.state import ShardSpec
from lmres.errors import CaptureError

Box: TypeAlias = tuple[range, ...]
"""The indices in each dimension of the whole tensor."""
_SHARD = re.compile(r"S\((\d+)\)|_S\((\d+), (\d+)\)")


def whole_box(shape: Sequence[int]) -> Box:
    return tuple(map(range, shape))


def shape_of(box: Box) -> tuple[int, ...]:
    return tuple(map(len, box))


def overlap(one: Box, other: Box) -> Box:
    """Return the common part, which may have no element."""
    return tuple(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(one, other, strict=True))


def within(box: Box, outer: Box) -> tuple[slice, ...]:
    """Return the index of ``box`` in a tensor that holds ``outer``."""
    return tuple(slice(a.start - b.start, a.stop - b.start) for a, b in zip(box, outer, strict=True))


def held_box(shape: Sequence[int], spec: ShardSpec | None) -> Box | None:
    """Return the box of a shard, or all of a plain tensor of this shape."""
    return whole_box(shape) if spec is None else box_of(spec)


def box_of(spec: ShardSpec) -> Box | None:
    """Return the box of a shard; None on a rank outside its mesh. Raises CaptureError if the shard is no box of the
    tensor, as with ``Partial``."""
    mesh = spec["mesh"]
    coordinate = spec["coordinate"]
    if len(coordinate) != len(mesh):
        return None
    orders: dict[int, list[int]] = {}
    for axis, text in reversed(list(enumerate(spec["placements"]))):
        if text == "R":
            continue
        found = _SHARD.fullmatch(text)
        order = orders.setdefault(int(found[1] or found[2]), []) if found else []
        pieces = [math.prod(mesh[later] for later in order[:count]) for count in range(len(order) + 1)]
        if found is None or int(found[3] or 1) not in pieces:
            raise CaptureError(f"shards with the placements ({', '.join(spec['placements'])}) cannot be joined")
        order.insert(pieces.index(int(found[3] or 1)), axis)
    box = list(whole_box(spec["shape"]))
    for dim, order in orders.items():
        for axis in order:
            size = -(-len(box[dim]) // mesh[axis])
            box[dim] = box[dim][size * coordinate[axis] : size * (coordinate[axis] + 1)]
    return tuple(box)


class Grid(NamedTuple):
    """A sharded tensor. ``strides``: by how much the rank grows along each axis of the mesh; 0 leaves an axis out."""

    shape: tuple[int, ...]
    placements: tuple[str, ...]
    mesh: tuple[int, ...]
    strides: tuple[int, ...]


@functools.lru_cache(1024)  # a model has many tensors, but few shapes
def ranks_with(grid: Grid, box: Box) -> tuple[int, ...]:
    """Return the ranks whose shards overlap the box. Raises what ``box_of`` does."""
    return tuple(rank for rank, held in _boxes(grid) if all(overlap(held, box)))


@functools.lru_cache(64)
def _boxes(grid: Grid) -> list[tuple[int, Box]]:
    found = []
    axes = (range(size if step else 1) for size, step in zip(grid.mesh, grid.strides, strict=True))
    for at in itertools.product(*axes):
        box = box_of(ShardSpec(shape=grid.shape, placements=grid.placements, mesh=grid.mesh, coordinate=at))
        assert box is not None
        found.append((sum(index * step for index, step in zip(at, grid.strides, strict=True)), box))
    return found
