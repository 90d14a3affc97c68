"""Read a snapshot: its tensors, and the graphs and notes that ``contents`` has stored beside them."""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch

from lmres.adapters.capture.layout import read
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.capture.values import decode
from lmres.adapters.program.route import Route
from lmres.adapters.snapshots.contents import FIRST_GRAPH, FIRST_RNG, GRAPH
from lmres.adapters.snapshots.notes import SnapshotNotes
from lmres.adapters.variables import nodes
from lmres.adapters.variables.nodes import Graph
from lmres.gemini.client.mapped import Restored


class Captured:
    """One snapshot that was read. Its notes and graphs raise KeyError, TypeError or ValueError if they are damaged."""

    def __init__(self, restored: Restored, equal: Mapping[str, torch.Tensor] | None = None) -> None:
        """``equal``: the tensors that it lacks, because the program has the same values. Raises CaptureError."""
        loaded = read(restored.own, restored.shared)
        self.step: int = restored.step
        self.loaded = replace(loaded, tensors={**(equal or {}), **loaded.tensors})

    def reshard(self, resharding: Resharding) -> None:
        """Show the tensors as this rank needs them from now on."""
        self.loaded = resharding.loaded

    @property
    def items(self) -> dict[str, str]:
        """The item of each of the program's tensors."""
        return dict(self.loaded.meta["extra_tensors"])

    @property
    def has_graph(self) -> bool:
        """Formats 1 to 4 have none."""
        return GRAPH in self.items

    @functools.cached_property
    def stored_notes(self) -> dict[str, Any]:
        return dict(json.loads(self.loaded.meta["extra"]))

    @functools.cached_property
    def notes(self) -> SnapshotNotes:
        return SnapshotNotes.read(self.stored_notes)

    def check_notes(self) -> None:
        """Raise KeyError if the default of a note stands for a damaged one, and not for an older format."""
        for name in ("learned", "lost_times", *(("lifetime", "settings") if self.has_graph else ())):
            if name not in self.stored_notes:
                raise KeyError(name)

    @property
    def route(self) -> Route:
        return self.notes.route

    @functools.cached_property
    def graph(self) -> Graph:
        graph: Graph = nodes.decode(self.note(GRAPH))
        return graph

    @functools.cached_property
    def first(self) -> Graph:
        graph: Graph = nodes.decode(self.note(FIRST_GRAPH))
        return graph

    @property
    def initial_rng(self) -> bytes:
        return self.note(FIRST_RNG)

    def tensors(self) -> tuple[dict[str, torch.Tensor], dict[str, list[int]]]:
        """Return the program's tensors by name, and the strides of those that were not contiguous."""
        described, items = self.loaded.meta["changing_items"], self.items
        strides = {
            name: described[item]["stride"] for name, item in items.items() if "stride" in described.get(item, ())
        }
        return {name: self.loaded.tensors[item] for name, item in items.items()}, strides

    def step_of_optimizers(self) -> int | None:
        """Return the highest step count in the optimizers' state, None if they keep none."""
        meta, tensors = self.loaded.meta, self.loaded.tensors
        lists = [*(each["state"] for each in meta["optimizers"]), *meta["changing"]]
        states = (decode(state, lambda item, _: tensors[item]) for each in lists for _, _, state in each)
        return max((int(state["step"]) for state in states if "step" in state), default=None)

    def note(self, name: str) -> bytes:
        return as_bytes(self.loaded.tensors[self.items[name]])
