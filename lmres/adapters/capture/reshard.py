"""Give a rank its part of a state that another number of ranks has captured.

The rank has the image of one old rank, its *donor*. The rules:

1. A plain tensor is whole. The donor's one is used, if all old ranks that had it as a parameter or in an optimizer had
   the same bytes. Otherwise it was a shard that does not tell its place, and the state is refused.
2. A DTensor is joined from the boxes of the old ranks that overlap the box which this rank holds now. So the host needs
   memory for this rank's share only.
3. Old ranks with the same digest of the shared part were replicas, and one of them stands for all.
4. Each rank checks all headers, so a layout is refused on all ranks alike. The ranks share the comparison of bytes.
5. No shard is used before the digest of its part is checked (``finish``).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch

from lmres.adapters.capture.image import Loaded
from lmres.adapters.capture.shards import Box, box_of, overlap, shape_of, whole_box, within
from lmres.adapters.capture.stored import Entry, StoredStep
from lmres.adapters.capture.subclasses import first_part
from lmres.adapters.capture.tensors import spec_of
from lmres.errors import CaptureError, ReshardRefused
from lmres.gemini.protocol.inventory import Copy, Key, donor_of
from lmres.gemini.reading import StepSource

Spec = dict[str, Any]

_OWN_SHARDS = {
    "ZeroRedundancyOptimizer": "ZeroRedundancyOptimizer",
    "FullyShardedDataParallel": "FSDP1",
    "DeepSpeedEngine": "DeepSpeed",
    "PipelineEngine": "DeepSpeed",
    "Megatron's random generators": "Megatron",
}
"""Classes and added states by which frameworks are known whose shards do not tell their place."""
_GRADIENT = "grad."


class Resharding:
    """Use it with ``restore.apply``, and with ``loaded`` instead of the donor's image."""

    def __init__(
        self, source: StepSource, donor: Loaded, rank: int, count: int, on_progress: Callable[[], None] = lambda: None
    ) -> None:
        """Check the layout for this one of ``count`` ranks. Raises ReshardRefused, and what the source raises."""
        self.old_count, self.count = source.copy(0).world_size, count
        self.shares_donor = donor_of(rank, self.old_count) != rank
        """The donor's random numbers and data belong to another rank."""
        self._source = _Reporting(source, on_progress)
        # To check a digest means to read a whole part. That is done only for the parts whose tensors are used.
        self._survey, self._stored = StoredStep(self._source), StoredStep(self._source)
        self._lacking: set[str] = set()
        self._notes: dict[str, Any] = donor.meta["items"] | donor.meta["changing_items"]
        self._check_framework(donor.meta)
        shared = {self._source.copy(old).shared: old for old in reversed(range(self.old_count))}
        self._distinct = sorted(shared.values())
        self.loaded = donor
        with self._refusing():
            self._check_layout(rank)
            self.loaded = self._completed(donor)

    # -- messages

    @property
    def change(self) -> str:
        return f"the number of ranks has changed from {self.old_count} to {self.count}"

    def meaning(self, batch: tuple[int, int] | None = None) -> str:
        """Return the message for the user. ``batch``: the global batch then and now, if the ranks divide one order of
        the samples among themselves."""
        data = (
            f"The global batch of the data loader was {batch[0]}, and is {batch[1]}. The epoch continues with its"
            " unused samples, to within one batch"
            if batch is not None
            else f"The global batch is {self.count}/{self.old_count} of what it was, unless the program derives its"
            " batch from the world size. Samples of this epoch may be repeated or left out"
        )
        return f"{self.change} after step {self._source.key.step}. Model and optimizer are as they were. {data}"

    def refusal(self, why: str) -> ReshardRefused:
        return ReshardRefused(
            f"{self.change}, and the state of step {self._source.key.step} cannot be resharded: {why}. Start the job"
            f" with {self.old_count} ranks, or give it another directory"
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

    def _check_framework(self, meta: Mapping[str, Any]) -> None:
        classes = (each["class"] for each in (*meta["roots"], *meta["optimizers"]))
        for name in (*classes, *dict(meta["states"])):
            if name in _OWN_SHARDS:
                raise self.refusal(f"{_OWN_SHARDS[name]} keeps shards that are no DTensors")

    def _check_layout(self, rank: int) -> None:
        """Raise CaptureError unless the old ranks had the same tensors, and the same bytes for the same box."""
        if len(self._distinct) == 1 and not any("shard" in note for note in self._notes.values()):
            return
        first = self._shared_entries(0)
        if len(self._distinct) > 1 and not any(entry.spec for entry in first.values()):
            raise CaptureError(
                f"ranks 0 and {self._distinct[1]} had other parameters or optimizer state, and none is a DTensor"
            )
        last: dict[tuple[str, Box | None], int] = {}
        for turn, old in enumerate(self._distinct):
            entries = self._shared_entries(old)
            for item in sorted(first.keys() | entries.keys(), reverse=True):  # a message names a parameter first
                if item not in first or item not in entries or first[item].layout != entries[item].layout:
                    raise CaptureError(f"ranks 0 and {old} had other tensors, as in a pipeline ('{item}')")
                place = item, entries[item].box
                if place in last and turn % self.count == rank:
                    self._compare(item, last[place], old)
                last[place] = old

    def _shared_entries(self, old: int) -> dict[str, Entry]:
        entries = self._survey.header(old).entries
        # An entry without bytes may count as shared only because it lies at the end of the own part.
        return {item: entry for item, entry in entries.items() if entry.part == "shared" and item[0] in "ro"}

    def _compare(self, item: str, one: int, other: int) -> None:
        if self._survey.digest(one, item, is_checked=False) == self._survey.digest(other, item, is_checked=False):
            return
        for old in (one, other):  # so that their digests are checked before the refusal
            self._survey.digest(old, item)
        raise CaptureError(f"ranks {one} and {other} had other values in '{item}', which is not sharded between them")

    def _completed(self, donor: Loaded) -> Loaded:
        """Return the image with the sharded items that only other ranks have captured. A rank leaves out a gradient
        that is zero and a variable that never changes, as in an empty shard."""
        if len(self._distinct) == 1:
            return donor
        meta, tensors = dict(donor.meta), dict(donor.tensors)
        grads, extra, notes = dict(meta["grads"]), dict(meta["extra_tensors"]), {}
        for old in self._distinct:
            header = self._survey.header(old)
            found = [(grads, *pair) for pair in header.meta["grads"].items() if isinstance(pair[1], str)]
            for items, name, item in (*found, *((extra, *pair) for pair in header.meta["extra_tensors"])):
                entry = header.entries[item]
                if entry.spec is not None and items.get(name) is None and item not in tensors:
                    items[name], tensors[item] = item, torch.empty(0, dtype=entry.dtype)
                    notes[item] = {**self._notes.get(name, {}), "shard": entry.spec}
        self._lacking, self._notes = set(notes), self._notes | notes
        meta |= {"grads": grads, "extra_tensors": list(extra.items()), "changing_items": meta["changing_items"] | notes}
        return replace(donor, meta=meta, tensors=tensors)

    # -- the new layout

    def fits(self, item: str, place: torch.Tensor) -> bool:
        """Return whether ``part_for`` can fill this tensor, or the donor's item does."""
        if self.loaded.tensors[item].dtype != place.dtype or self._whole_shape(item) != tuple(place.shape):
            return False
        try:
            box = _box(place.shape, spec_of(place))
            return box is not None and (self._in_donor(item, box) or self._holders(item, box) is not None)
        except CaptureError:  # it is a partial sum
            return False

    def is_like_parameter(self, item: str) -> bool:
        """Return whether this is a plain tensor with the shape of what the donor held of a sharded parameter."""
        shapes = (self.loaded.tensors[each].shape for each in self._parameters() if self._spec(each) is not None)
        return self._spec(item) is None and self.loaded.tensors[item].shape in shapes

    def has_donors_boxes(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Return whether this rank holds what its donor held, as when HSDP gets more or fewer replicas."""
        with contextlib.suppress(CaptureError):
            then = {_box(self._whole_shape(item), self._spec(item)) for item in self._parameters()}
            return then == {_box(each.shape, spec_of(each)) for each in parameters}
        return False

    def part_for(self, item: str, like: torch.Tensor, *, is_near: bool) -> tuple[torch.Tensor, Spec | None] | None:
        """Return what this rank holds of an item that is laid out ``like`` this tensor, with its ``spec_of``. None: the
        donor's item stays. ``is_near``: the tensor is only the item's parameter, and may have another shape."""
        then, spec, shape = self._spec(item), spec_of(like), self._whole_shape(item)
        if then is None and spec is None:
            return None
        is_alike = shape == tuple(like.shape)
        if not is_alike:
            if not is_near or then is None or (spec is not None and len(spec["mesh"]) != len(then["mesh"])):
                return None
            spec = spec and {**spec, "shape": list(shape), "placements": then["placements"]}
        with self._refusing():
            box = _box(shape, spec)
            if box is None:
                return None
            if not all(box):
                empty = first_part(like, item).shape if is_alike else shape_of(box)
                return torch.empty(empty, dtype=self.loaded.tensors[item].dtype, device="cpu"), spec
            return self._read(item, box), spec

    def finish(self) -> None:
        """Raise StateError if a shard that was read is not that of the capture."""
        self._stored.finish()

    def _read(self, item: str, box: Box) -> torch.Tensor:
        if self._in_donor(item, box):
            held = _box(self._whole_shape(item), self._spec(item))
            assert held is not None
            return self.loaded.tensors[item][(*within(box, held), ...)].contiguous()
        is_gradient = item.startswith(_GRADIENT)
        holders = self._holders(item.removeprefix(_GRADIENT), box)
        if holders is None:
            raise CaptureError(f"some shards of '{item}' were not captured")
        having = {old: part for old, part in holders.items() if item in self._survey.header(old).entries}
        if not is_gradient or len(having) == len(holders):
            return self._stored.read(item, box, holders)
        joined = torch.zeros(shape_of(box), dtype=self.loaded.tensors[item].dtype, device="cpu")
        for old, part in having.items():  # on the other ranks it was zero
            joined[within(part, box)] = self._stored.read(item, part, [old])
        return joined

    def _holders(self, item: str, box: Box) -> dict[int, Box] | None:
        """Return the old ranks whose shards make up the box, each with its part of it. None if they do not."""
        found: dict[Box, int] = {}
        missing = math.prod(shape_of(box))
        for old in dict.fromkeys((*self._distinct, *range(self.old_count))):
            if not missing:
                break
            entry = self._survey.header(old).entries.get(item)
            if entry is None or entry.whole_shape != self._whole_shape(item) or (held := entry.box) is None:
                continue
            if all(part := overlap(held, box)) and part not in found:
                found[part] = old
                missing -= math.prod(shape_of(part))
        return None if missing else {old: part for part, old in found.items()}

    def _in_donor(self, item: str, box: Box) -> bool:
        held = None if item in self._lacking else _box(self._whole_shape(item), self._spec(item))
        return held is not None and overlap(held, box) == box

    def _parameters(self) -> list[str]:
        return [item for root in self.loaded.meta["roots"] for _, item in root["parameters"]]

    def _spec(self, item: str) -> Spec | None:
        spec: Spec | None = self._notes.get(item, {}).get("shard")
        return spec

    def _whole_shape(self, item: str) -> tuple[int, ...]:
        spec = self._spec(item)
        return tuple(self.loaded.tensors[item].shape if spec is None else spec["shape"])


def _box(shape: Iterable[int], spec: Spec | None) -> Box | None:
    return whole_box(list(shape)) if spec is None else box_of(spec)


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
