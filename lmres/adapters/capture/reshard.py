"""Give a rank its part of a state that another number of ranks has captured.

The rank has the snapshot of one old rank, its *donor*. The rules:

1. A plain tensor is whole. The donor's one is used, if all old ranks that had it as a parameter or in an optimizer had
   the same bytes. Otherwise it was a shard that does not tell its place, and the state is refused.
2. A DTensor is joined from the boxes of the old ranks that overlap the box which this rank holds now. So the host needs
   memory for this rank's share only.
3. Old ranks with the same digest of the shared part were replicas, and need no comparison.
4. The ranks share the check of the old ones, so a single rank may refuse a layout. Each reads the headers of its share,
   of the ranks whose shards it needs, and a few more that show the mesh.
5. No shard is used before the digest of its part is checked (``finish``).
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

import torch

from lmres.adapters.capture.layout import LoadedSnapshot
from lmres.adapters.capture.shards import Box, Grid, held_box, overlap, ranks_with, shape_of, within
from lmres.adapters.capture.state import ItemNote, ShardSpec
from lmres.adapters.capture.stored import StoredItem, StoredStep
from lmres.adapters.capture.subclasses import first_part
from lmres.adapters.capture.tensors import REPLICATE, spec_of
from lmres.errors import CaptureError, ReshardRefused
from lmres.gemini.protocol.inventory import Copy, Key, donor_of
from lmres.gemini.reading import StepSource
from lmres.system.words import counted

_OWN_SHARDS = {
    "ZeroRedundancyOptimizer": "ZeroRedundancyOptimizer",
    "FullyShardedDataParallel": "FSDP1",
    "DeepSpeedEngine": "DeepSpeed",
    "PipelineEngine": "DeepSpeed",
    "Megatron's random generators": "Megatron",
}
"""Classes and added states by which frameworks are known whose shards do not tell their place."""
_GRADIENT = "grad."
_MODEL_AND_OPTIMIZER_PREFIXES = ("r", "o")
_FIRST_WITH_GRAPH = 5
"""The format from which the donor's graph says which variables are restored."""


class Resharding:
    """Finds and reads this rank's part of the old ranks' tensors. Give it and its ``loaded`` to ``restore.apply``."""

    def __init__(
        self,
        source: StepSource,
        donor: LoadedSnapshot,
        rank: int,
        count: int,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        """Check the old layout for this ``rank`` of ``count``. Raises ReshardRefused, and what the source raises.

        ``source`` reads the snapshots of all old ranks. ``on_progress`` is called after each read.
        """
        self.old_count = source.copy(0).world_size
        self.count = count
        self.shares_donor = donor_of(rank, self.old_count) != rank
        """The donor's random numbers and data belong to another rank."""
        self._source = _Reporting(source, on_progress)
        # To check a digest means to read a whole part. That is done only for the parts whose tensors are used.
        self._survey = StoredStep(self._source)
        self._stored = StoredStep(self._source)
        self._lacking: set[str] = set()
        self._notes: dict[str, ItemNote] = donor.meta["items"] | donor.meta["changing_items"]

        classes = (entry["class"] for entry in (*donor.meta["roots"], *donor.meta["optimizers"]))
        for name in (*classes, *dict(donor.meta["states"])):
            if name in _OWN_SHARDS:
                raise self.refusal(f"{_OWN_SHARDS[name]} keeps shards that are not DTensors")

        self._divisors = [divisor for divisor in range(1, self.old_count) if self.old_count % divisor == 0]
        self.loaded = donor
        with self._refusing():
            self._check_layout(rank)
            self.loaded = self._completed(donor)

    # -- messages

    @property
    def change(self) -> str:
        return f"the number of ranks changed from {self.old_count} to {self.count}"

    def meaning(self, batch: tuple[int, int] | None = None) -> str:
        """Return the message for the user. ``batch``: the samples in one batch of all loaders, then and now, if the
        ranks divide one order of the samples among themselves. How many batches make a step is not known here."""
        if batch is None:
            effect_on_data = (
                "The global batch changes with the number of ranks, unless the program adapts its batch size or its"
                " gradient accumulation. Samples of this epoch may be repeated or left out"
            )
        else:
            old_samples, new_samples = batch
            effect_on_data = (
                f"The data loaders' batch size, summed over all ranks, was {old_samples} samples and is now"
                f" {new_samples}; the global batch is that times the number of gradient accumulation steps. The epoch"
                " continues with its unused samples, to within one batch"
            )
        step = self._source.key.step
        return f"{self.change} after step {step}. Model and optimizer state are preserved. {effect_on_data}"

    def refusal(self, why: str) -> ReshardRefused:
        return ReshardRefused(
            f"{self.change}, and the state of step {self._source.key.step} cannot be resharded: {why}. Start the job"
            f" with {counted(self.old_count, 'rank')}, or use another checkpoint directory to start over"
        )

    @contextlib.contextmanager
    def _refusing(self) -> Iterator[None]:
        """Refuse the state after a CaptureError, unless damaged bytes have caused it."""
        try:
            with self._survey.checked():
                yield
        except CaptureError as error:
            raise self.refusal(str(error)) from error

    # -- the old layout

    def _check_layout(self, rank: int) -> None:
        """Raise CaptureError unless this rank's share of the old ranks had the tensors of rank 0, and the same bytes
        as others with the same box. The last old rank shows most layouts that do not fit, so each rank looks at it."""
        assigned_ranks = range(rank, self.old_count, self.count)
        ranks_to_check = dict.fromkeys((self.old_count - 1, *assigned_ranks))
        differing_ranks = [old_rank for old_rank in ranks_to_check if not self._are_replicas(0, old_rank)]
        if not differing_ranks and not any("shard" in note for note in self._notes.values()):
            return
        if differing_ranks and not any(entry.spec for entry in self._shared_entries(0).values()):
            raise CaptureError(
                f"ranks 0 and {differing_ranks[0]} had different parameters or optimizer state, and none is a DTensor"
            )

        entries = functools.cache(self._alike_entries)
        for old_rank in (0, *differing_ranks):
            for item, entry in entries(old_rank).items():
                box = entry.box  # raises if it is none, as with ``Partial``
                if old_rank == 0 or old_rank not in assigned_ranks or box is None or not entry.nbytes:
                    continue
                candidates: Iterable[int]
                if entry.spec is None:
                    candidates = [old_rank - 1]
                else:
                    candidates = self._candidates(item, entry.spec, box)
                replica_rank = next(candidate for candidate in candidates if entries(candidate)[item].box == box)
                self._compare(item, replica_rank, old_rank)

    def _compare(self, item: str, one: int, other: int) -> None:
        digest = functools.partial(self._survey.digest, item=item, is_checked=False)
        if self._are_replicas(one, other) or digest(one) == digest(other):
            return
        for old_rank in (one, other):  # so that their digests are checked before the refusal
            digest(old_rank, is_checked=True)
        raise CaptureError(
            f"ranks {one} and {other} had different values in '{item}', which is not sharded between them"
        )

    def _are_replicas(self, one: int, other: int) -> bool:
        return self._source.copy(one).shared == self._source.copy(other).shared

    def _alike_entries(self, old: int) -> dict[str, StoredItem]:
        """Return the shared entries, parameters first. Raises CaptureError unless rank 0 had the same tensors."""
        expected = self._shared_entries(0)
        entries = self._shared_entries(old)
        items = sorted(expected.keys() | entries.keys(), reverse=True)
        for item in items:
            if item not in expected or item not in entries or expected[item].layout != entries[item].layout:
                raise CaptureError(f"ranks 0 and {old} had different tensors, as with pipeline parallelism ('{item}')")
        return {item: entries[item] for item in items}

    def _candidates(self, item: str, spec: ShardSpec | None, box: Box) -> Iterator[int]:
        """Yield all old ranks, and first those that have a part of the box if their mesh was numbered as usual.

        A header has only its own coordinate. In such a mesh, the stride of each axis divides the number of ranks.
        """
        if spec is not None:
            strides = self._infer_rank_strides(item, spec)
            grid = Grid(tuple(spec["shape"]), tuple(spec["placements"]), tuple(spec["mesh"]), strides)
            yield from (old_rank for old_rank in ranks_with(grid, box) if old_rank < self.old_count)
        yield from range(self.old_count)

    def _infer_rank_strides(self, item: str, spec: ShardSpec) -> tuple[int, ...]:
        """Return the rank stride of each axis of the old mesh, or 0 if the axis is not sharded or was not found."""
        axes = zip(spec["placements"], spec["mesh"], strict=True)
        sizes = [1 if placement == REPLICATE else size for placement, size in axes]
        strides = {axis: 0 for axis, size in enumerate(sizes) if size == 1}
        for old_rank in self._divisors:
            if len(strides) == len(sizes):
                break
            entry = self._survey.header(old_rank).entries.get(item)
            if entry is None or entry.spec is None:
                continue
            coordinate = entry.spec["coordinate"]
            if len(coordinate) == len(sizes) and sum(coordinate) == 1:
                strides.setdefault(coordinate.index(1), old_rank)
        return tuple(strides.get(axis, 0) for axis in range(len(sizes)))

    def _shared_entries(self, old: int) -> dict[str, StoredItem]:
        entries = self._survey.header(old).entries
        # An entry without bytes may count as shared only because it lies at the end of the own part.
        return {
            item: entry
            for item, entry in entries.items()
            if entry.part == "shared" and item.startswith(_MODEL_AND_OPTIMIZER_PREFIXES)
        }

    def _completed(self, donor: LoadedSnapshot) -> LoadedSnapshot:
        """Return the snapshot with the sharded items that only other ranks may have. A rank leaves out a gradient that
        is zero. In old formats it also left out a variable that never changes, as in an empty shard."""
        meta = dict(donor.meta)
        tensors = dict(donor.tensors)
        extra = dict(meta["extra_tensors"])
        notes = {}
        for name, item in meta["grads"].items():
            if item is None and self._spec(name) is not None:
                tensors[_GRADIENT + name] = torch.empty(0, dtype=tensors[name].dtype)
                notes[_GRADIENT + name] = self._notes[name]

        is_sharded = any("shard" in note for note in self._notes.values())
        if is_sharded and self._survey.header(0).meta["format"] < _FIRST_WITH_GRAPH:
            for header in map(self._survey.header, range(self.old_count)):
                for name, item in header.meta["extra_tensors"]:
                    entry = header.entries[item]
                    if entry.spec is not None and name not in extra and item not in tensors:
                        extra[name] = item
                        tensors[item] = torch.empty(0, dtype=entry.dtype)
                        notes[item] = {"shard": entry.spec}

        self._lacking = set(notes)
        self._notes = self._notes | notes
        meta |= {"extra_tensors": list(extra.items()), "changing_items": meta["changing_items"] | notes}
        return replace(donor, meta=meta, tensors=tensors)

    # -- the new layout

    def fits(self, item: str, place: torch.Tensor) -> bool:
        """Return whether ``part_for`` can fill this tensor, or the donor's item does."""
        if self.loaded.tensors[item].dtype != place.dtype or self._whole_shape(item) != tuple(place.shape):
            return False
        try:
            box = held_box(place.shape, spec_of(place))
            if box is None:
                return False
            return self._in_donor(item, box) or self._holders(item, box) is not None
        except CaptureError:  # it is a partial sum
            return False

    def is_like_parameter(self, item: str) -> bool:
        """Return whether this is a plain tensor with the shape of what the donor held of a sharded parameter."""
        shapes = (self.loaded.tensors[name].shape for name in self._parameters() if self._spec(name) is not None)
        return self._spec(item) is None and self.loaded.tensors[item].shape in shapes

    def has_donors_boxes(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Return whether this rank holds what its donor held, as when HSDP gets more or fewer replicas."""
        with contextlib.suppress(CaptureError):
            donor_boxes = {held_box(self._whole_shape(item), self._spec(item)) for item in self._parameters()}
            return donor_boxes == {held_box(parameter.shape, spec_of(parameter)) for parameter in parameters}
        return False

    def gradient_of(self, item: str, parameter: torch.Tensor) -> str | None:
        """Return the item of a gradient that was zero on the donor. None if this rank's part of it was zero too."""
        name = _GRADIENT + item
        if name not in self._lacking or self._whole_shape(item) != tuple(parameter.shape):
            return None

        with self._refusing():
            box = held_box(parameter.shape, spec_of(parameter))
            if box is None:
                return None
            holders = self._holders(item, box) or {}
            if any(name in self._survey.header(old_rank).entries for old_rank in holders):
                return name
            return None

    def part_for(self, item: str, like: torch.Tensor, *, is_near: bool) -> tuple[torch.Tensor, ShardSpec | None] | None:
        """Return what this rank holds of an item that is laid out ``like`` this tensor, with its ``spec_of``. None: the
        donor's item stays. ``is_near``: the tensor is only the item's parameter, and may have another shape."""
        saved_spec = self._spec(item)
        spec = spec_of(like)
        shape = self._whole_shape(item)
        if saved_spec is None and spec is None:
            return None

        has_same_shape = shape == tuple(like.shape)
        if not has_same_shape:
            if not is_near or saved_spec is None:
                return None
            if spec is not None:
                if len(spec["mesh"]) != len(saved_spec["mesh"]):
                    return None
                spec = {**spec, "shape": list(shape), "placements": saved_spec["placements"]}

        with self._refusing():
            box = held_box(shape, spec)
            if box is None:
                return None
            if not all(box):
                empty_shape = first_part(like, item).shape if has_same_shape else shape_of(box)
                return torch.empty(empty_shape, dtype=self.loaded.tensors[item].dtype, device="cpu"), spec
            return self._read(item, box), spec

    def finish(self) -> None:
        """Raise StateError if a shard that was read differs from the one that was captured."""
        self._stored.finish()

    def _read(self, item: str, box: Box) -> torch.Tensor:
        if self._in_donor(item, box):
            donor_box = held_box(self._whole_shape(item), self._spec(item))
            assert donor_box is not None
            return self.loaded.tensors[item][(*within(box, donor_box), ...)].contiguous()

        is_gradient = item.startswith(_GRADIENT)
        holders = self._holders(item.removeprefix(_GRADIENT), box)
        if holders is None:
            raise CaptureError(f"some shards of '{item}' were not captured")
        stored_boxes = {
            old_rank: sub_box for old_rank, sub_box in holders.items() if item in self._survey.header(old_rank).entries
        }
        if not is_gradient or len(stored_boxes) == len(holders):
            return self._stored.read(item, box, holders)

        stored_dtypes = (self._survey.header(old_rank).entries[item].dtype for old_rank in stored_boxes)
        dtype = next(stored_dtypes, self.loaded.tensors[item].dtype)
        joined = torch.zeros(shape_of(box), dtype=dtype, device="cpu")
        for old_rank, sub_box in stored_boxes.items():  # on the other ranks it was zero
            joined[within(sub_box, box)] = self._stored.read(item, sub_box, [old_rank])
        return joined

    def _holders(self, item: str, box: Box) -> dict[int, Box] | None:
        """Return the old ranks whose shards make up the box, each with its part of it. None if they do not."""
        rank_by_box: dict[Box, int] = {}
        missing_elements = math.prod(shape_of(box))
        for old_rank in self._candidates(item, self._spec(item), box):
            if not missing_elements:
                break
            entry = self._survey.header(old_rank).entries.get(item)
            if entry is None or entry.whole_shape != self._whole_shape(item):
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

    def _in_donor(self, item: str, box: Box) -> bool:
        if item in self._lacking:
            return False
        donor_box = held_box(self._whole_shape(item), self._spec(item))
        return donor_box is not None and overlap(donor_box, box) == box

    def _parameters(self) -> list[str]:
        return [item for root in self.loaded.meta["roots"] for _, item in root["parameters"]]

    def _spec(self, item: str) -> ShardSpec | None:
        return self._notes.get(item, {}).get("shard")

    def _whole_shape(self, item: str) -> tuple[int, ...]:
        spec = self._spec(item)
        if spec is None:
            return tuple(self.loaded.tensors[item].shape)
        return tuple(spec["shape"])


@dataclass(frozen=True, slots=True)
class _Reporting:
    """A ``StepSource`` that reports each read, so that a long restore is not taken for a hang."""

    source: StepSource
    on_progress: Callable[[], None]

    @property
    def key(self) -> Key:
        return self.source.key

    def copy(self, rank: int) -> Copy:
        self.on_progress()
        return self.source.copy(rank)

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        self.source.read(rank, part, offset, into)
        self.on_progress()

    def file_of(self, rank: int, part: str) -> str:
        return self.source.file_of(rank, part)
