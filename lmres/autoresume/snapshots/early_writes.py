"""Find the data that the training loop computes before its first training forward pass.

The baseline is recorded at that forward pass, and a snapshot omits the tensors and arrays that have not changed since.
A loop that first collects a rollout has filled its buffers by then. No resume computes them again: its warm-up
iteration cuts such a loop short, and may have other weights. The tensors and arrays are therefore listed at the loop's
first forward pass of any kind. Those that are new or changed at the baseline are stored in every snapshot.
"""

import sys
import weakref
from collections.abc import Iterator
from types import FrameType
from typing import Any

import torch

from lmres.adapters.declared.variables import frame_variables, walk
from lmres.adapters.schema.position import LoopSite
from lmres.adapters.variables.baseline import digest_of_array, version_of
from lmres.autoresume.program.call_path import LoopTracker


class EarlyWrites:
    """Compares the program's data at the first forward pass in a loop with that at its first training forward pass."""

    def __init__(self, loops: LoopTracker) -> None:
        self._loops = loops
        self._loop: LoopSite | None = None
        self._listed: dict[int, tuple[weakref.ref[Any], int]] = {}

    def on_other_forward(self, frame: FrameType) -> None:
        """Handle a forward pass without training that precedes the baseline."""
        loop = self._outermost_loop(frame)
        if loop is not None and loop != self._loop:
            self._loop = loop
            self._listed = {id(obj): (weakref.ref(obj), version) for obj, version in _versions(frame)}

    def pop_changed(self, frame: FrameType) -> list[object]:
        """Return what the running loop has created or changed since its first forward pass."""
        listed, self._listed = self._listed, {}
        if self._loop is None or self._outermost_loop(frame) != self._loop:
            return []
        unchanged = {key: version for key, (reference, version) in listed.items() if reference() is not None}
        return [obj for obj, version in _versions(frame) if unchanged.get(id(obj)) != version]

    def _outermost_loop(self, frame: FrameType) -> LoopSite | None:
        loops = self._loops.inspect_stack(frame).loops
        return loops[0].site if loops else None


def _versions(frame: FrameType) -> Iterator[tuple[object, int]]:
    """Yield the program's plain tensors and arrays, each with a number that changes with its values."""
    array_class = getattr(sys.modules.get("numpy"), "ndarray", None)
    for _, obj, _ in walk(frame_variables(frame), set()):
        if type(obj) is torch.Tensor and not obj.requires_grad:  # a weak reference to a parameter prevents its swap
            yield obj, version_of(obj)
        elif type(obj) is array_class and not obj.dtype.hasobject:
            yield obj, digest_of_array(obj)
