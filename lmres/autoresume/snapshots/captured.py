"""Read back the program's position and the object graphs that ``contents`` has stored in a snapshot."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import cast

import torch

from lmres.adapters.capture.values import decode
from lmres.adapters.schema.metadata import (
    BASELINE_GRAPH,
    GRAPH,
    INITIAL_RNG,
    LIST_ORDERS,
    SnapshotMetadata,
)
from lmres.adapters.schema.position import CallPath
from lmres.adapters.snapshots.arrival import ArrivingState
from lmres.adapters.snapshots.metadata import StateReader
from lmres.adapters.variables import nodes, withheld
from lmres.adapters.variables.nodes import Graph
from lmres.adapters.variables.orders import ListOrders


class SnapshotReader(StateReader):
    """Provides access to the object graphs of a restored snapshot too. They are decoded on first access."""

    _may_withhold = True
    moved_folders: Mapping[str, str] = MappingProxyType({})
    """The old and new paths of the folders that have moved with the data. The graphs have the new ones."""

    @property
    def group_counts(self) -> list[int]:
        """The number of parameter groups of each optimizer."""
        return [len(optimizer["groups"]) for optimizer in self.loaded.meta["optimizers"]]

    @functools.cached_property
    def metadata(self) -> SnapshotMetadata:
        return SnapshotMetadata.decode(self.raw_metadata)

    def validate_metadata(self) -> None:
        """Raise KeyError if a required field is missing, since its default would hide the damage."""
        for name in ("notes", "lost_times", "lifetime", "settings"):
            if name not in self.raw_metadata:
                raise KeyError(name)

    @property
    def call_path(self) -> CallPath:
        return self.metadata.route

    @functools.cached_property
    def graph(self) -> Graph:
        return nodes.decode(self.read_blob(GRAPH), Graph)

    @functools.cached_property
    def baseline_graph(self) -> Graph:
        return nodes.decode(self.read_blob(BASELINE_GRAPH), Graph)

    @functools.cached_property
    def list_orders(self) -> ListOrders | None:
        """None if the orders are unknown."""
        return nodes.decode(self.read_blob(LIST_ORDERS), cast(type[ListOrders], ListOrders | None))

    def reveal_strings(self, live: Graph) -> None:
        """Put the strings that the snapshot withholds back into both graphs, as far as they can be found."""

        def find_strings() -> set[str]:
            strings = withheld.strings_in(live)
            return strings | withheld.names_in(self.graph, strings)

        if self._may_withhold:
            self._may_withhold = withheld.reveal([self.graph, self.baseline_graph], find_strings)

    def tensors(self) -> tuple[Mapping[str, torch.Tensor], dict[str, list[int]]]:
        """Return the program's tensors by name, and the strides of those that were not contiguous."""
        item_metadata = self.loaded.meta["changing_items"]
        items = self.item_names
        strides = {}
        for name, item in items.items():
            if "stride" in item_metadata.get(item, ()):
                strides[name] = item_metadata[item]["stride"]
        return _RenamedTensors(self.loaded.tensors, items), strides

    def optimizer_step_count(self) -> int | None:
        """Return the highest ``step`` value in the captured optimizer states, or None if no state has that key."""
        meta = self.loaded.meta
        state_lists = [optimizer["state"] for optimizer in meta["optimizers"]]
        state_lists += meta["changing"]
        encoded_states = (encoded for entries in state_lists for _, _, encoded in entries)
        states = (decode(encoded, lambda item, _: item) for encoded in encoded_states)
        steps = [state["step"] for state in states if "step" in state]  # numbers, or the names of items
        numbers = [step for step in steps if type(step) is not str]
        tensors = self.small_tensors([step for step in steps if type(step) is str])
        return max(map(int, [*numbers, *tensors]), default=None)


class ArrivingSnapshot(ArrivingState, SnapshotReader):
    """A ``SnapshotReader`` that waits for the snapshot's tensors only when they are accessed."""

    early_blobs = (GRAPH, BASELINE_GRAPH, LIST_ORDERS, INITIAL_RNG)


class _RenamedTensors(Mapping[str, torch.Tensor]):
    """A view of some of a snapshot's items under other names, which accesses an item only when it is asked for."""

    def __init__(self, tensors: Mapping[str, torch.Tensor], item_names: Mapping[str, str]) -> None:
        self._tensors = tensors
        self._item_names = item_names

    def __getitem__(self, name: str) -> torch.Tensor:
        return self._tensors[self._item_names[name]]

    def __iter__(self) -> Iterator[str]:
        return iter(self._item_names)

    def __len__(self) -> int:
        return len(self._item_names)
