"""Go the way back with a state that another number of ranks has captured.

This rank has the state and the log of one old rank, its *donor*. Several ranks may have the same one. The rules:

1. The step is the unit. The loop is repeated as it runs on the present ranks, up to the same step. So its counters,
   epochs and data are those of a run that always had these ranks, and a later way back finds the same ones.
2. The program's plain values stay as that loop has made them. They are not compared, since many follow from the ranks.
3. The donor's log answers single numbers, such as losses. It answers nothing that may be data, or have an entry for
   each rank (``ResizedReader``). That holds for these steps in each later way back, too.
4. Of the tensors in variables, only those are restored that are not this rank's data (``places``).
5. Positions for jumps and hops are dropped, and so are the places of the data loaders.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from lmres.adapters.capture.program import sharded_parameters
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.tensors import local, spec_of
from lmres.adapters.resume.entries import Mark
from lmres.adapters.resume.interfaces import FETCHED_STEPS, LoaderEngine
from lmres.adapters.resume.journal import JournalReader, Unread
from lmres.adapters.resume.variables.verify import Difference, readable, variable
from lmres.adapters.resume.verdict import sentence
from lmres.adapters.resume.writes.outputs import MADE
from lmres.adapters.spi.engine import OF_ONE_SIZE
from lmres.errors import CaptureError
from lmres.policy.messages import listed

RESIZED = "last change of the number of ranks"
"""The key of a ``Resize`` in ``learned``."""
_NUMBERS = (int, float)
_LAST_KEY = re.compile(r"\[[^]]*\]$")
_LAST_NAME = re.compile(r"(\w+)(?:'\])?$")


class Resize(NamedTuple):
    """After ``step``, ``new`` ranks have continued the work of ``old`` ones."""

    step: int
    old: int
    new: int


def place_in_group() -> tuple[int, int]:
    """Return the rank of this worker and the number of ranks, before the program has made its process group."""
    return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def inherited(learned: Mapping[str, Any], resize: Resize, rank: int) -> dict[str, Any]:
    """Return what this rank keeps of what its donor has learned."""
    dropped = (*OF_ONE_SIZE, MADE) if rank >= resize.old else OF_ONE_SIZE  # the donor's outputs are another rank's
    return {key: value for key, value in learned.items() if key not in dropped} | {RESIZED: resize}


def fetch_last_batches(engine: LoaderEngine) -> None:
    """Let the last steps of the way back fetch real batches, since the program may hold them when it is back."""

    def look(_: object) -> None:
        if engine.reader is not None and engine.steps >= engine.resume_step - FETCHED_STEPS:
            engine.reader.needs_batches = True

    engine.hooks.skipping.append(look)
    engine.hooks.skipped.append(look)


def rate_remark(built: Sequence[Difference]) -> str:
    """Return what happens to the learning rate. ``built``: the new settings of optimizers and schedulers."""
    if not built:
        return ""
    return f"These settings of the program take effect: {sentence(built)}"


class ResizedReader(JournalReader):
    """Reads a log whose steps up to ``resize.step`` were made by another number of ranks.

    An epoch may end at other steps now, so the program reads its results where the log has none. It gets the newest
    number of that line then. A stand-in could make the ranks decide differently, or stop the training early.
    """

    def __init__(self, resize: Resize, *log: Any) -> None:
        super().__init__(*log)
        self._resize = resize
        self._newest: dict[int, Any] = {}

    @property
    def is_of_other_ranks(self) -> bool:
        return self._coming is not None and self._coming.step <= self._resize.step

    def _decode_from(self, at: int, passed: Mark | None) -> None:
        super()._decode_from(at, passed)
        if self.is_of_other_ranks:
            for site, values in self._unused.items():
                if type(site) is int and type(last := values[0][1]) in _NUMBERS:
                    self._newest[site] = last

    def scalar(self, site: int) -> Any:
        if not site or not self.is_of_other_ranks:
            return super().scalar(site)
        try:
            value = super().scalar(site)
        except Unread:
            value = self._newest.get(site)
        if type(value) not in (bool, *_NUMBERS) or (type(value) is int and self._may_choose_shared_batch):
            raise Unread
        return value

    @property
    def _may_choose_shared_batch(self) -> bool:
        """Whether the first new batch is being made, and other ranks have the same log."""
        step, old, new = self._resize
        return new > old and self._coming is not None and self._coming.step == step

    def generators(self) -> bytes | None:
        return None if self.is_of_other_ranks else super().generators()


class Places:
    """Chooses the program's tensors that get captured values: averaged weights, sums and the like, but no data.

    No code shows what is a batch. Data is what has as many rows as an argument of the forward, what shares memory with
    that, and all whole numbers but single ones. Copies of the model's tensors are no data, whatever their rows.
    """

    def __init__(self, resharding: Resharding, roots: Sequence[Any], batch: Sequence[torch.Tensor]) -> None:
        self.lost: set[str] = set()
        """The variables with copies of shards that cannot be resharded."""
        self._resharding, self._batch = resharding, batch
        self._rows = {len(each) for each in batch if each.dim()}
        named = [pair for root in roots for pair in (*root.named_parameters(), *root.named_buffers())]
        trained = [[each for each in root.parameters() if each.requires_grad] for root in roots]
        self._named = {(name.rpartition(".")[2], shape(each)) for name, each in named for shape in _SHAPES}
        self._trained = [set(map(shape, parameters)) for parameters in trained for shape in _SHAPES]
        shards = sharded_parameters(roots)
        parameters = [shards.get(id(each), each) for root in roots for each in root.parameters()]
        moved = [] if resharding.has_donors_boxes(parameters) else parameters
        self._shards = {_local_shape(each) for each in moved if _local_shape(each) != each.shape}

    def choose(self, items: Mapping[str, str], tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return those of the ``tensors`` that get the values of their ``items``. Both are by path."""
        shapes = defaultdict(set)
        for path, tensor in tensors.items():
            shapes[_LAST_KEY.sub("", path)].add(tensor.shape)
        weights = {path for path, each in tensors.items() if self._is_weight(path, each, shapes)}
        rows = [each for path, each in tensors.items() if path not in weights and self._has_batch_rows(each)]
        data = {_memory(each) for each in (*self._batch, *rows)} - {0}
        chosen = {}
        for path, place in tensors.items():
            item = items.get(path, "")
            if not item.startswith("x."):  # it is missing, or another name of a tensor that is restored anyway
                continue
            if self._is_plain_shard(item, place) and (_LAST_KEY.search(path) or not self._has_batch_rows(place)):
                self.lost.add(readable(variable(path)))
            elif _memory(place) in data or (place.dim() and not (place.is_floating_point() or place.is_complex())):
                continue
            elif self._resharding.fits(item, place):
                chosen[path] = place.detach()
            elif path in weights:
                self.lost.add(readable(variable(path)))
        return chosen

    def problems(self) -> list[str]:
        if not self.lost:
            return []
        return [f"the tensors in {listed(sorted(self.lost))} cannot be resharded and are not restored: use DTensors"]

    def _has_batch_rows(self, tensor: torch.Tensor) -> bool:
        return bool(tensor.dim()) and len(tensor) in self._rows

    def _is_weight(self, path: str, tensor: torch.Tensor, shapes: Mapping[str, set[torch.Size]]) -> bool:
        """Return whether a tensor has the name and shape of one of the model, or its container a copy of all."""
        name, container = _LAST_NAME.search(path), _LAST_KEY.sub("", path)
        if isinstance(tensor, torch.nn.Parameter) or (name is not None and (name[1], tensor.shape) in self._named):
            return True
        return container != path and any(tensor.shape in each and each <= shapes[container] for each in self._trained)

    def _is_plain_shard(self, item: str, place: torch.Tensor) -> bool:
        """Return whether this looks like ``parameter.to_local().clone()``, which does not tell what rows it has."""
        is_plain = spec_of(place) is None and place.is_floating_point() and place.dim() > 0
        return is_plain and place.shape in self._shards and self._resharding.is_like_parameter(item)


def _local_shape(tensor: torch.Tensor) -> torch.Size:
    return getattr(tensor, "_local_tensor", tensor).shape


_SHAPES = (torch.Tensor.size, _local_shape)


def _memory(tensor: torch.Tensor) -> int:
    try:
        return int(local(tensor, "a variable").untyped_storage().data_ptr())
    except CaptureError:  # such a tensor was not captured
        return 0
