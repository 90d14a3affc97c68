"""Compute the *box* of a DTensor shard: the rectangular region of the global tensor that the shard covers.

The input is the ``ShardSpec`` that ``tensors.shard_spec_of`` records. DTensor splits a dimension like ``torch.chunk``:
the chunk size is rounded up, so the last chunks may be short or empty. Mesh axes are applied in order. The exception is
a strided shard (FSDP2 over tensor parallelism), which splits the chunks of later axes. Its split factor is the number
of these chunks.
"""

import functools
import itertools
import math
import re
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from lmres.adapters.schema.header import ShardSpec
from lmres.errors import CaptureError

Box: TypeAlias = tuple[range, ...]
"""A rectangular region of a global tensor, as one index range per dimension."""
_SHARD_PATTERN = re.compile(r"S\((?P<dim>\d+)\)|_S\((?P<strided_dim>\d+), (?P<split_factor>\d+)\)")


def full_box(shape: Sequence[int]) -> Box:
    return tuple(map(range, shape))


def shape_of(box: Box) -> tuple[int, ...]:
    return tuple(map(len, box))


def overlap(box: Box, other: Box) -> Box:
    """Return the intersection of two boxes, which may be empty."""
    return tuple(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(box, other, strict=True))


def relative_index(box: Box, outer: Box) -> tuple[slice, ...]:
    """Return the slices that select ``box`` from a tensor that holds the region ``outer``."""
    return tuple(slice(a.start - b.start, a.stop - b.start) for a, b in zip(box, outer, strict=True))


def local_box(shape: Sequence[int], spec: ShardSpec | None) -> Box | None:
    """Return ``box_of(spec)`` for a shard, or the full box of ``shape`` for a plain tensor, which has no spec."""
    if spec is None:
        return full_box(shape)
    return box_of(spec)


def box_of(spec: ShardSpec) -> Box | None:
    """Return the region of the global tensor that a shard covers, or None on a rank outside the mesh.

    Raises:
        CaptureError: The placements do not describe a box, as with ``Partial``.
    """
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
    """The distribution of a tensor's shards over the ranks.

    Attributes:
        shape: The global shape of the tensor.
        placements: The placement on each mesh axis.
        mesh: The size of each mesh axis.
        strides: The rank difference between neighbors on each mesh axis. An axis with stride 0 is ignored.
    """

    shape: tuple[int, ...]
    placements: tuple[str, ...]
    mesh: tuple[int, ...]
    strides: tuple[int, ...]


@functools.lru_cache(1024)  # a model has many tensors, but few shapes
def overlapping_ranks(grid: ShardGrid, box: Box) -> tuple[int, ...]:
    """Return the ranks whose shards overlap the box. Raises CaptureError for unsupported placements."""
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
