"""Reshard a training state that was captured with a different world size.

Each new rank starts from the snapshot of one old rank, its *donor*, and reads missing shards from other old ranks. A
*box* is a rectangular region of a global tensor (see ``shards``).

1. A plain tensor is treated as unsharded, and is taken from the donor. If it is a parameter or optimizer state, all old
   ranks must have had the same bytes. Otherwise it was a shard of unknown position, and resharding is refused.
2. A DTensor's new shard is assembled from the old shards that overlap its box. The host therefore needs memory only for
   this rank's shards.
3. Old ranks whose shared parts have the same digest were replicas, and need no comparison.
4. The new ranks divide the validation of the old ranks among themselves, so a single rank may refuse a layout. Each
   rank reads the headers of the old ranks that it validates or needs shards from, and a few more to infer the mesh.
5. No shard is used before ``Resharding.finish`` has verified the digest of its part.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

import torch

from lmres.adapters.capture.layout import LoadedSnapshot
from lmres.adapters.capture.shards import (
    Box,
    ShardGrid,
    local_box,
    overlap,
    overlapping_ranks,
    relative_index,
    shape_of,
)
from lmres.adapters.capture.stored import StoredItem, StoredStep
from lmres.adapters.capture.subclasses import primary_tensor
from lmres.adapters.capture.tensors import REPLICATE, shard_spec_of
from lmres.adapters.capture.values import decode
from lmres.adapters.schema.header import ItemMetadata, ShardSpec
from lmres.adapters.spi.registry import sharded_by
from lmres.errors import CaptureError, ReshardRefused
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, donor_rank
from lmres.gemini.reading import StepSource
from lmres.system.formatting import pluralize

_GRADIENT_PREFIX = "grad."
_MODEL_AND_OPTIMIZER_PREFIXES = ("r", "o")


class Resharding:
    """Validates the old ranks' layout, and reads this rank's shards from their snapshots.

    Pass the instance and its ``loaded`` snapshot to ``restore.apply``. Errors of ``source`` propagate to the caller.

    Args:
        source: Reads the snapshots of all old ranks.
        donor: The snapshot of the old rank that this rank starts from.
        rank: This rank in the new worker group.
        world_size: The size of the new worker group.
        on_progress: Called after each read from ``source``.

    Raises:
        ReshardRefused: The old layout cannot be resharded.
    """

    def __init__(
        self,
        source: StepSource,
        donor: LoadedSnapshot,
        rank: int,
        world_size: int,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self.old_world_size = source.snapshot_info(0).world_size
        self.world_size = world_size
        self.shares_donor = donor_rank(rank, self.old_world_size) != rank
        """Whether the donor's RNG states and data belong to another new rank."""
        self._source = _ProgressReportingSource(source, on_progress)
        # Verifying a digest reads a whole part. Separate readers limit that to the parts whose tensors are used.
        self._layout_reader = StoredStep(self._source)
        self._shard_reader = StoredStep(self._source)
        self._assigned_ranks = range(rank, self.old_world_size, world_size)
        self._missing_in_donor: set[str] = set()
        self._item_metadata: dict[str, ItemMetadata] = donor.meta["items"] | donor.meta["changing_items"]

        classes = (entry["class"] for entry in (*donor.meta["roots"], *donor.meta["optimizers"]))
        for name in (*classes, *dict(donor.meta["states"])):
            if label := sharded_by(name):
                raise self.refusal(f"{label} keeps shards that are not DTensors")

        self._divisors = [divisor for divisor in range(1, self.old_world_size) if self.old_world_size % divisor == 0]
        self.loaded = donor
        with self._refuse_on_error():
            self._check_layout()
            self.loaded = self._add_missing_items(donor)

    # -- messages

    @property
    def change_text(self) -> str:
        return f"the number of ranks changed from {self.old_world_size} to {self.world_size}"

    def summary(self, batch_sizes: tuple[int, int] | None = None) -> str:
        """Return a message that tells the user how the new world size affects training.

        Args:
            batch_sizes: The old and the new batch size, summed over all ranks, if the ranks partition a common sample
                order. Gradient accumulation is not included, because it is not known here.
        """
        if batch_sizes is None:
            effect_on_data = (
                "The global batch changes with the number of ranks, unless the program adapts its batch size or its"
                " gradient accumulation. Samples of this epoch may be repeated or left out"
            )
        else:
            old_samples, new_samples = batch_sizes
            effect_on_data = (
                f"The data loaders' batch size, summed over all ranks, was {old_samples} samples and is now"
                f" {new_samples}; the global batch is that times the number of gradient accumulation steps. The epoch"
                " continues with its unused samples, to within one batch"
            )
        step = self._source.key.step
        return f"{self.change_text} after step {step}. Model and optimizer state are preserved. {effect_on_data}"

    def refusal(self, reason: str) -> ReshardRefused:
        """Build the error that tells the user why the state cannot be resharded, and what to do."""
        return ReshardRefused(
            f"{self.change_text}, and the state of step {self._source.key.step} cannot be resharded: {reason}."
            f" Start the job with {pluralize(self.old_world_size, 'rank')}, or use another checkpoint directory to"
            " start over"
        )

    @contextlib.contextmanager
    def _refuse_on_error(self) -> Iterator[None]:
        """Convert a CaptureError into ReshardRefused, or into StateError if the bytes that were read are damaged."""
        try:
            with self._layout_reader.verify_on_error():
                yield
        except CaptureError as error:
            raise self.refusal(str(error)) from error

    # -- the old layout

    def _check_layout(self) -> None:
        """Validate the old ranks that are assigned to this rank.

        Every new rank also checks the last old rank, which reveals most unsupported layouts.

        Raises:
            CaptureError: An old rank had different tensors than rank 0, or two ranks had different bytes for one box.
        """
        assigned_ranks = self._assigned_ranks
        ranks_to_check = dict.fromkeys((self.old_world_size - 1, *assigned_ranks))
        differing_ranks = [old_rank for old_rank in ranks_to_check if not self._are_replicas(0, old_rank)]
        if not differing_ranks and not any("shard" in metadata for metadata in self._item_metadata.values()):
            return
        if differing_ranks and not any(entry.spec for entry in self._shared_entries(0).values()):
            raise CaptureError(
                f"ranks 0 and {differing_ranks[0]} had different parameters or optimizer state, and none is a DTensor"
            )

        entries = functools.cache(self._validated_entries)
        for old_rank in (0, *differing_ranks):
            for item, entry in entries(old_rank).items():
                box = entry.box  # raises if the shard is not a box, as with ``Partial``
                if old_rank == 0 or old_rank not in assigned_ranks or box is None or not entry.nbytes:
                    continue
                candidates: Iterable[int]
                if entry.spec is None:
                    candidates = [old_rank - 1]
                else:
                    candidates = self._candidate_ranks(item, entry.spec, box)
                replica_rank = next(candidate for candidate in candidates if entries(candidate)[item].box == box)
                self._check_equal(item, replica_rank, old_rank)

    def _check_equal(self, item: str, rank: int, other_rank: int) -> None:
        """Raise CaptureError if two old ranks stored different bytes for an item."""
        digest = functools.partial(self._layout_reader.digest, item=item, is_checked=False)
        if self._are_replicas(rank, other_rank) or digest(rank) == digest(other_rank):
            return
        for old_rank in (rank, other_rank):  # rule out damaged bytes before refusing
            digest(old_rank, is_checked=True)
        raise CaptureError(
            f"ranks {rank} and {other_rank} had different values in '{item}', which is not sharded between them"
        )

    def _are_replicas(self, rank: int, other_rank: int) -> bool:
        return self._source.snapshot_info(rank).shared == self._source.snapshot_info(other_rank).shared

    def _validated_entries(self, old_rank: int) -> dict[str, StoredItem]:
        """Return an old rank's shared entries, parameters first. Raises CaptureError unless they match rank 0's."""
        expected = self._shared_entries(0)
        entries = self._shared_entries(old_rank)
        items = sorted(expected.keys() | entries.keys(), reverse=True)
        for item in items:
            if item not in expected or item not in entries or expected[item].layout != entries[item].layout:
                raise CaptureError(
                    f"ranks 0 and {old_rank} had different tensors, as with pipeline parallelism ('{item}')"
                )
        return {item: entries[item] for item in items}

    def _candidate_ranks(self, item: str, spec: ShardSpec | None, box: Box) -> Iterator[int]:
        """Yield the old ranks that overlap ``box`` in a conventionally numbered mesh, followed by all old ranks.

        The numbering has to be inferred, because a header records only its rank's mesh coordinate. In a conventional
        mesh, the rank stride of each axis divides the world size.
        """
        if spec is not None:
            strides = self._infer_rank_strides(item, spec)
            grid = ShardGrid(tuple(spec["shape"]), tuple(spec["placements"]), tuple(spec["mesh"]), strides)
            yield from (old_rank for old_rank in overlapping_ranks(grid, box) if old_rank < self.old_world_size)
        yield from range(self.old_world_size)

    def _infer_rank_strides(self, item: str, spec: ShardSpec) -> tuple[int, ...]:
        """Return the rank stride of each axis of the old mesh, or 0 if the axis is not sharded or was not found."""
        axes = zip(spec["placements"], spec["mesh"], strict=True)
        sizes = [1 if placement == REPLICATE else size for placement, size in axes]
        strides = {axis: 0 for axis, size in enumerate(sizes) if size == 1}
        for old_rank in self._divisors:
            if len(strides) == len(sizes):
                break
            entry = self._layout_reader.header(old_rank).entries.get(item)
            if entry is None or entry.spec is None:
                continue
            coordinate = entry.spec["coordinate"]
            if len(coordinate) == len(sizes) and sum(coordinate) == 1:
                strides.setdefault(coordinate.index(1), old_rank)
        return tuple(strides.get(axis, 0) for axis in range(len(sizes)))

    def _shared_entries(self, old_rank: int) -> dict[str, StoredItem]:
        entries = self._layout_reader.header(old_rank).entries
        # Filter by name too: an empty item at the end of the rank-local part looks like a shared item.
        return {
            item: entry
            for item, entry in entries.items()
            if entry.part == "shared" and item.startswith(_MODEL_AND_OPTIMIZER_PREFIXES)
        }

    def _add_missing_items(self, donor: LoadedSnapshot) -> LoadedSnapshot:
        """Return the donor's snapshot with placeholders for the sharded items that only other ranks may have stored.

        A rank omits gradients that are zero. With ``omits_constant_tensors``, it also omits variables that never
        changed, such as empty shards.
        """
        meta = dict(donor.meta)
        tensors = dict(donor.tensors)
        extra = dict(meta["extra_tensors"])
        added_metadata = {}
        for name, item in meta["grads"].items():
            if item is None and self._spec(name) is not None:
                tensors[_GRADIENT_PREFIX + name] = torch.empty(0, dtype=tensors[name].dtype)
                added_metadata[_GRADIENT_PREFIX + name] = self._item_metadata[name]

        is_sharded = any("shard" in metadata for metadata in self._item_metadata.values())
        if is_sharded and self._layout_reader.header(0).meta["omits_constant_tensors"]:
            for header in map(self._layout_reader.header, range(self.old_world_size)):
                for name, item in header.meta["extra_tensors"]:
                    entry = header.entries[item]
                    if entry.spec is not None and name not in extra and item not in tensors:
                        extra[name] = item
                        tensors[item] = torch.empty(0, dtype=entry.dtype)
                        added_metadata[item] = {"shard": entry.spec}

        self._missing_in_donor = set(added_metadata)
        self._item_metadata = self._item_metadata | added_metadata
        meta |= {"extra_tensors": list(extra.items()), "changing_items": meta["changing_items"] | added_metadata}
        return replace(donor, meta=meta, tensors=tensors)

    def differs_between_ranks(self, name: str) -> bool:
        """Return whether an added state, apart from its shards, differs on the old ranks that this rank validates."""
        reader = self._layout_reader

        def describe(old_rank: int) -> object:
            header = reader.header(old_rank)
            items: list[str] = []
            encoded = dict(header.meta["states"]).get(name)
            decode(encoded, lambda item, _: items.append(item) or torch.empty(0), unpacks=False)  # type: ignore[func-returns-value]
            whole = (item for item in items if header.entries[item].spec is None)
            return encoded, [reader.digest(old_rank, item, is_checked=False) for item in whole]

        with self._refuse_on_error():
            assigned_ranks = [old_rank for old_rank in self._assigned_ranks if old_rank]
            expected = describe(0) if assigned_ranks else None
            return any(describe(old_rank) != expected for old_rank in assigned_ranks)

    # -- the new layout

    def can_fill(self, item: str, target: torch.Tensor) -> bool:
        """Return whether the item matches ``target`` in dtype and global shape, and the old shards cover its box."""
        if self.loaded.tensors[item].dtype != target.dtype or self._global_shape(item) != tuple(target.shape):
            return False
        try:
            box = local_box(target.shape, shard_spec_of(target))
            if box is None:
                return False
            return self._donor_contains(item, box) or self._find_holders(item, box) is not None
        except CaptureError:  # a ``Partial`` placement has no box
            return False

    def has_shard_shape(self, item: str) -> bool:
        """Return whether the item is a plain tensor with the same shape as one of the donor's parameter shards."""
        shapes = (self.loaded.tensors[name].shape for name in self._parameter_items() if self._spec(name) is not None)
        return self._spec(item) is None and self.loaded.tensors[item].shape in shapes

    def has_same_shards_as_donor(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Return whether the parameters cover the same boxes as the donor's, as when HSDP changes its replica count."""
        with contextlib.suppress(CaptureError):
            donor_boxes = {local_box(self._global_shape(item), self._spec(item)) for item in self._parameter_items()}
            return donor_boxes == {local_box(parameter.shape, shard_spec_of(parameter)) for parameter in parameters}
        return False

    def find_gradient_item(self, item: str, parameter: torch.Tensor) -> str | None:
        """Look on the other old ranks for a gradient that was zero on the donor.

        Args:
            item: The item name of the parameter.
            parameter: The live parameter, which determines this rank's box.

        Returns:
            The item name of the gradient, or None if the gradient was zero in this rank's box too.
        """
        name = _GRADIENT_PREFIX + item
        if name not in self._missing_in_donor or self._global_shape(item) != tuple(parameter.shape):
            return None

        with self._refuse_on_error():
            box = local_box(parameter.shape, shard_spec_of(parameter))
            if box is None:
                return None
            holders = self._find_holders(item, box) or {}
            if any(name in self._layout_reader.header(old_rank).entries for old_rank in holders):
                return name
            return None

    def read_shard(
        self, item: str, template: torch.Tensor, *, is_reference: bool
    ) -> tuple[torch.Tensor, ShardSpec | None] | None:
        """Read this rank's new shard of an item.

        Args:
            item: The item name.
            template: A live tensor whose sharding determines the box to read.
            is_reference: True if ``template`` is not the destination but the parameter that the item belongs to. Its
                shape may then differ from the item's.

        Returns:
            The shard on the CPU with its shard spec, or None if the donor's item should be kept.
        """
        saved_spec = self._spec(item)
        spec = shard_spec_of(template)
        shape = self._global_shape(item)
        if saved_spec is None and spec is None:
            return None

        has_same_shape = shape == tuple(template.shape)
        if not has_same_shape:
            if not is_reference or saved_spec is None:
                return None
            if spec is not None:
                if len(spec["mesh"]) != len(saved_spec["mesh"]):
                    return None
                spec = {**spec, "shape": list(shape), "placements": saved_spec["placements"]}

        with self._refuse_on_error():
            box = local_box(shape, spec)
            if box is None:
                return None
            if not all(box):
                empty_shape = primary_tensor(template, item).shape if has_same_shape else shape_of(box)
                return torch.empty(empty_shape, dtype=self.loaded.tensors[item].dtype, device="cpu"), spec
            return self._read(item, box), spec

    def finish(self) -> None:
        """Verify the digests of all parts from which shards were read. Raises StateError on a mismatch."""
        self._shard_reader.finish()

    def _read(self, item: str, box: Box) -> torch.Tensor:
        """Read a box of an item from the donor if possible, and otherwise assemble it from the old ranks' shards."""
        if self._donor_contains(item, box):
            donor_box = local_box(self._global_shape(item), self._spec(item))
            assert donor_box is not None
            return self.loaded.tensors[item][(*relative_index(box, donor_box), ...)].contiguous()

        is_gradient = item.startswith(_GRADIENT_PREFIX)
        holders = self._find_holders(item.removeprefix(_GRADIENT_PREFIX), box)
        if holders is None:
            raise CaptureError(f"some shards of '{item}' were not captured")
        stored_boxes = {
            old_rank: sub_box
            for old_rank, sub_box in holders.items()
            if item in self._layout_reader.header(old_rank).entries
        }
        if not is_gradient or len(stored_boxes) == len(holders):
            return self._shard_reader.read(item, box, holders)

        stored_dtypes = (self._layout_reader.header(old_rank).entries[item].dtype for old_rank in stored_boxes)
        dtype = next(stored_dtypes, self.loaded.tensors[item].dtype)
        joined = torch.zeros(shape_of(box), dtype=dtype, device="cpu")
        for old_rank, sub_box in stored_boxes.items():  # the gradient was zero on the other ranks
            joined[relative_index(sub_box, box)] = self._shard_reader.read(item, sub_box, [old_rank])
        return joined

    def _find_holders(self, item: str, box: Box) -> dict[int, Box] | None:
        """Map old ranks to the regions of ``box`` that they supply. Return None if their shards do not cover it."""
        rank_by_box: dict[Box, int] = {}
        missing_elements = math.prod(shape_of(box))
        for old_rank in self._candidate_ranks(item, self._spec(item), box):
            if not missing_elements:
                break
            entry = self._layout_reader.header(old_rank).entries.get(item)
            if entry is None or entry.global_shape != self._global_shape(item):
                continue
            shard_box = entry.box
            if shard_box is None:
                continue
            sub_box = overlap(shard_box, box)
            if all(sub_box) and sub_box not in rank_by_box:
                rank_by_box[sub_box] = old_rank
                missing_elements -= math.prod(shape_of(sub_box))

        if missing_elements:
            return None
        return {old_rank: sub_box for sub_box, old_rank in rank_by_box.items()}

    def _donor_contains(self, item: str, box: Box) -> bool:
        if item in self._missing_in_donor:
            return False
        donor_box = local_box(self._global_shape(item), self._spec(item))
        return donor_box is not None and overlap(donor_box, box) == box

    def _parameter_items(self) -> list[str]:
        return [item for root in self.loaded.meta["roots"] for _, item in root["parameters"]]

    def _spec(self, item: str) -> ShardSpec | None:
        return self._item_metadata.get(item, {}).get("shard")

    def _global_shape(self, item: str) -> tuple[int, ...]:
        spec = self._spec(item)
        if spec is None:
            return tuple(self.loaded.tensors[item].shape)
        return tuple(spec["shape"])


@dataclass(frozen=True, slots=True)
class _ProgressReportingSource:
    """A ``StepSource`` that reports progress on each read, so that a long restore is not mistaken for a hang."""

    source: StepSource
    on_progress: Callable[[], None]

    @property
    def key(self) -> SnapshotKey:
        return self.source.key

    def snapshot_info(self, rank: int) -> SnapshotInfo:
        self.on_progress()
        return self.source.snapshot_info(rank)

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Read a byte range of a snapshot, and report progress.

        Args:
            rank: The old rank whose snapshot is read.
            part: ``"own"`` or ``"shared"``.
            offset: The byte offset within the part.
            into: The buffer to fill.
        """
        self.source.read(rank, part, offset, into)
        self.on_progress()

    def file_path(self, rank: int, part: str) -> str:
        return self.source.file_path(rank, part)
