"""Read a snapshot: its tensors, and the graphs and notes that ``contents`` has stored beside them.

The notes are stored as one JSON object with the names and the order of their fields. So a change needs a new format
(``capture.upgrade``). A default stands for a note that an older format lacks.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

import torch

from lmres.adapters.capture.layout import read
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.capture.values import decode
from lmres.adapters.program.call_path import CallPath
from lmres.adapters.program.loaders.sources import SourceCount
from lmres.adapters.program.structure import StructureChange
from lmres.adapters.variables import nodes
from lmres.adapters.variables.nodes import Graph
from lmres.gemini.client.mapped import RestoredSnapshot

GRAPH = "graph of the variables"
BASELINE_GRAPH = "graph at the end of the set-up"
INITIAL_RNG = "generators at the first start"


@dataclass(frozen=True, kw_only=True)
class SetupMetadata:
    """What a process notes at the end of its set-up. The record is false until then."""

    built: Mapping[str, object] = field(default_factory=dict)
    """The settings with which the optimizers and schedulers were built."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """The numbers in the command line, by their options."""
    life: Mapping[str, str] = field(default_factory=dict)
    """The texts that identify the process, such as its pid and its port."""
    generators: Mapping[str, str] = field(default_factory=dict)
    """For each random generator of the process, a text that is equal for equal seeds."""
    files: Sequence[str] = ()
    """The files that are open for writing."""
    source: int | None = None
    """A hash of the program's own modules."""
    sources: Mapping[str, int] | None = None
    """A hash for each of those modules, by its name. None before format 12."""
    machine: str | None = None
    """The kind of the processor and the versions of the libraries."""

    def __bool__(self) -> bool:
        return bool(self.life)


@dataclass(frozen=True, kw_only=True)
class SnapshotMetadata:
    """The notes of one snapshot."""

    route: CallPath
    is_in_loop: bool = False
    changes: Sequence[StructureChange] | None = None
    """What the loop has changed in the structure. None before format 11."""
    taken: Sequence[SourceCount] | None = None
    """The counted sources of items. None before format 11."""
    updated: Sequence[tuple[int, int]] = ()
    """The key and the node of each tensor in the fingerprint that the loop updates in place."""
    set_up: SetupMetadata
    learned: dict[str, Any] = field(default_factory=dict)
    lost_times: Sequence[tuple[float, float]] = ()
    time: float | None = None
    """When the snapshot was taken, in Unix seconds."""
    lifetime: Sequence[float] = ()
    """See ``program.process.lifetime``."""
    settings: Mapping[str, object] = field(default_factory=dict)
    """The environment variables and flags of torch that the loop has changed."""
    used: Mapping[str, Sequence[int]]
    """For each kind of the program's objects, the step at which each one was last used."""
    stepped: Sequence[int] = ()
    """The positions of the optimizers that have made the last step; -1 for one that the program has dropped."""
    evaluation_counts: bool = False
    """Whether forwards in evaluation mode count as training."""
    internals: Sequence[Sequence[Any]] = ()
    """For each model, what each framework in it keeps beside tensors."""
    process: int = 0
    """Names the step hashes of the process that took the snapshot."""
    unsought: str = ""
    """Why the loop cannot be sought."""

    def encode(self) -> str:
        return json.dumps(vars(self) | {"set_up": vars(self.set_up)}, separators=(",", ":"))

    @staticmethod
    def from_dict(stored: Mapping[str, Any]) -> SnapshotMetadata:
        """Return the notes in a decoded JSON object. Raises KeyError, TypeError or ValueError if it is damaged."""
        values = _known_fields(stored, SnapshotMetadata)
        values["route"] = CallPath.from_stored(stored.get("route", ((), ())))
        values["set_up"] = SetupMetadata(**_known_fields(stored["set_up"], SetupMetadata))
        if "changes" in stored:
            values["changes"] = [StructureChange(*entry) for entry in stored["changes"]]
        if "taken" in stored:
            values["taken"] = [SourceCount(*entry) for entry in stored["taken"]]
        return SnapshotMetadata(**values)


def _known_fields(stored: Mapping[str, Any], record_type: type[SetupMetadata | SnapshotMetadata]) -> dict[str, Any]:
    """Formats 1 to 4 have further notes, which ``resume.old`` reads."""
    return {spec.name: stored[spec.name] for spec in fields(record_type) if spec.name in stored}


class SnapshotReader:
    """One snapshot that was read. Its notes and graphs raise KeyError, TypeError or ValueError if they are damaged."""

    def __init__(self, restored: RestoredSnapshot, omitted_tensors: Collection[str] = ()) -> None:
        """``lacking``: the tensors that it only describes. They are empty here. Raises CaptureError."""
        loaded = read(restored.own, restored.shared, own_only=restored.await_remainder is not None)
        self.step: int = restored.step
        placeholders = dict.fromkeys(omitted_tensors, torch.empty(0, device="cpu"))
        self.loaded = replace(loaded, tensors={**placeholders, **loaded.tensors})

    def reshard(self, resharding: Resharding) -> None:
        """Show the tensors as this rank needs them. Call it before any item is read."""
        self.loaded = resharding.loaded

    @functools.cached_property
    def item_names(self) -> dict[str, str]:
        """The item of each of the program's tensors."""
        return dict(self.loaded.meta["extra_tensors"])

    @property
    def has_graph(self) -> bool:
        """Formats 1 to 4 have none."""
        return GRAPH in self.item_names

    @functools.cached_property
    def raw_metadata(self) -> dict[str, Any]:
        return dict(json.loads(self.loaded.meta["extra"]))

    @functools.cached_property
    def metadata(self) -> SnapshotMetadata:
        return SnapshotMetadata.from_dict(self.raw_metadata)

    def validate_metadata(self) -> None:
        """Raise KeyError if the default of a note stands for a damaged one, and not for an older format."""
        required = ["learned", "lost_times"]
        if self.has_graph:
            required += ["lifetime", "settings"]
        for name in required:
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

    @property
    def initial_rng(self) -> bytes:
        return self.read_blob(INITIAL_RNG)

    def tensors(self) -> tuple[dict[str, torch.Tensor], dict[str, list[int]]]:
        """Return the program's tensors by name, and the strides of those that were not contiguous."""
        item_metadata = self.loaded.meta["changing_items"]
        items = self.item_names
        strides = {}
        for name, item in items.items():
            if "stride" in item_metadata.get(item, ()):
                strides[name] = item_metadata[item]["stride"]
        return {name: self.loaded.tensors[item] for name, item in items.items()}, strides

    def optimizer_step_count(self) -> int | None:
        """Return the highest step count in the optimizers' state, None if they keep none."""
        meta = self.loaded.meta
        tensors = self.loaded.tensors
        state_lists = [optimizer["state"] for optimizer in meta["optimizers"]]
        state_lists += meta["changing"]
        encoded_states = (encoded for entries in state_lists for _, _, encoded in entries)
        states = (decode(encoded, lambda item, _: tensors[item]) for encoded in encoded_states)
        return max((int(state["step"]) for state in states if "step" in state), default=None)

    def read_blob(self, name: str) -> bytes:
        return as_bytes(self.loaded.tensors[self.item_names[name]])
