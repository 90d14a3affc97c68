"""Compute which box of the whole tensor a shard is, from what ``tensors.shard_spec_of`` has noted.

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
_SHARD_PATTERN = re.compile(r"S\((?P<dim>\d+)\)|_S\((?P<strided_dim>\d+), (?P<split_factor>\d+)\)")


def full_box(shape: Sequence[int]) -> Box:
    return tuple(map(range, shape))


def shape_of(box: Box) -> tuple[int, ...]:
    return tuple(map(len, box))


def overlap(box: Box, other: Box) -> Box:
    """Return the common part, which may have no element."""
    return tuple(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(box, other, strict=True))


def relative_index(box: Box, outer: Box) -> tuple[slice, ...]:
    """Return the index of ``box`` in a tensor that holds ``outer``."""
    return tuple(slice(a.start - b.start, a.stop - b.start) for a, b in zip(box, outer, strict=True))


def local_box(shape: Sequence[int], spec: ShardSpec | None) -> Box | None:
    """Return the box of a shard, or all of a plain tensor of this shape."""
    if spec is None:
        return full_box(shape)
    return box_of(spec)


def box_of(spec: ShardSpec) -> Box | None:
    """Return the box of a shard; None on a rank outside its mesh. Raises CaptureError if the shard is no box of the
    tensor, as with ``Partial``."""
    mesh = spec["mesh"]
    coordinate = spec["coordinate"]
    if len(coordinate) != len(mesh):
        return None

    axes_by_dim: dict[int, list[int]] = {}
    for axis, placement in reversed(list(enumerate(spec["placements"]))):
        if placement == "R":
            continue
        match = _SHARD_PATTERN.fullmatch(placement)
        if match is None:
            raise _unsupported_placements(spec)

        axes = axes_by_dim.setdefault(int(match["dim"] or match["strided_dim"]), [])
        split_factor = int(match["split_factor"] or 1)
        chunk_counts = [math.prod(mesh[later] for later in axes[:count]) for count in range(len(axes) + 1)]
        if split_factor not in chunk_counts:
            raise _unsupported_placements(spec)
        axes.insert(chunk_counts.index(split_factor), axis)

    box = list(full_box(spec["shape"]))
    for dim, axes in axes_by_dim.items():
        for axis in axes:
            chunk_size = -(-len(box[dim]) // mesh[axis])
            start = chunk_size * coordinate[axis]
            box[dim] = box[dim][start : start + chunk_size]
    return tuple(box)


def _unsupported_placements(spec: ShardSpec) -> CaptureError:
    return CaptureError(f"shards with the placements ({', '.join(spec['placements'])}) cannot be joined")


class ShardGrid(NamedTuple):
    """A sharded tensor. ``strides``: by how much the rank grows along each axis of the mesh; 0 leaves an axis out."""

    shape: tuple[int, ...]
    placements: tuple[str, ...]
    mesh: tuple[int, ...]
    strides: tuple[int, ...]


@functools.lru_cache(1024)  # a model has many tensors, but few shapes
def overlapping_ranks(grid: ShardGrid, box: Box) -> tuple[int, ...]:
    """Return the ranks whose shards overlap the box. Raises what ``box_of`` does."""
    return tuple(rank for rank, shard_box in _boxes_by_rank(grid) if all(overlap(shard_box, box)))


@functools.lru_cache(64)
def _boxes_by_rank(grid: ShardGrid) -> list[tuple[int, Box]]:
    rank_boxes = []
    axes = (range(size if stride else 1) for size, stride in zip(grid.mesh, grid.strides, strict=True))
    for coordinate in itertools.product(*axes):
        box = box_of(ShardSpec(shape=grid.shape, placements=grid.placements, mesh=grid.mesh, coordinate=coordinate))
        assert box is not None
        rank = sum(index * stride for index, stride in zip(coordinate, grid.strides, strict=True))
        rank_boxes.append((rank, box))
    return rank_boxes
