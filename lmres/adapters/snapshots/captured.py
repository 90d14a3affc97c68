"""Define the metadata of a snapshot, and read back the tensors, object graphs and metadata that ``contents`` stores.

The metadata is stored as one JSON object whose keys follow the names and order of the dataclass fields. Changing the
fields therefore requires a new format version (``capture.upgrade``). Defaults fill in fields that older formats lack.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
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
from lmres.adapters.variables import nodes, withheld
from lmres.adapters.variables.nodes import Graph
from lmres.gemini.client.mapped import RestoredSnapshot

GRAPH = "graph of the variables"
BASELINE_GRAPH = "graph at the end of the set-up"
INITIAL_RNG = "generators at the first start"


@dataclass(frozen=True, kw_only=True)
class SetupMetadata:
    """Information that a process records at the end of setup. The empty record used until then is falsy."""

    built: Mapping[str, object] = field(default_factory=dict)
    """The hyperparameters with which the optimizers and schedulers were constructed."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """The numeric command-line options, by name."""
    life: Mapping[str, str] = field(default_factory=dict)
    """Values that identify this process, such as its pid, host name and ``MASTER_PORT``."""
    generators: Mapping[str, str] = field(default_factory=dict)
    """A digest of the seed of each random number generator."""
    files: Sequence[str] = ()
    """The files that are open for writing."""
    source: int | None = None
    """A combined hash of the program's source files."""
    sources: Mapping[str, int] | None = None
    """The hash of each of the program's source files, by module name. None before format 12."""
    inputs: str | None = None
    """A digest of the arguments, configuration files and environment variables. None if unknown or before format 13."""
    machine: str | None = None
    """The processor type and the library versions."""
    has_loaded: bool = False
    """Whether the setup has loaded a user checkpoint. False before format 13."""

    def __bool__(self) -> bool:
        return bool(self.life)

    @property
    def node(self) -> str:
        """The id of the process's node, or its host name if it had no agent. Empty if neither was recorded."""
        return self.life.get("LMRES_NODE_ID") or self.life.get("host", "")


@dataclass(frozen=True, kw_only=True)
class SnapshotMetadata:
    """The information that a resume needs in addition to a snapshot's tensors and object graphs."""

    route: CallPath
    """The call path from the program's entry point to the innermost training loop."""
    is_in_loop: bool = False
    changes: Sequence[StructureChange] | None = None
    """The structural changes that the training loop has made since setup. None before format 11."""
    taken: Sequence[SourceCount] | None = None
    """The number of items consumed from each counted data source. None before format 11."""
    updated: Sequence[tuple[int, int]] = ()
    """The key and node index of each tensor selected by ``ProgramContents.track_inplace_tensors``."""
    set_up: SetupMetadata
    learned: dict[str, Any] = field(default_factory=dict)
    """Observations about the program that persist across restarts (``ProgramEngine.learned``)."""
    lost_times: Sequence[tuple[float, float]] = ()
    """The intervals whose work was lost in earlier restarts, as (snapshot time, restart time) in Unix seconds."""
    time: float | None = None
    """When the snapshot was taken, in Unix seconds."""
    lifetime: Sequence[float] = ()
    """Monotonic timestamps, beginning with the process start and the capture. See ``program.process.lifetime``."""
    settings: Mapping[str, object] = field(default_factory=dict)
    """The environment variables and torch flags that have changed since setup."""
    used: Mapping[str, Sequence[int]]
    """The step at which each tracked object was last used, by kind of object (models, optimizers and so on)."""
    stepped: Sequence[int] = ()
    """The indices of the optimizers that performed the last step, with -1 for each dropped optimizer."""
    evaluation_counts: bool = False
    """Whether forwards in evaluation mode count as training."""
    internals: Sequence[Sequence[Any]] = ()
    """For each model, the non-tensor state of every framework that manages a part of the model."""
    process: int = 0
    """Identifies the capturing process in the log of step hashes."""
    unsought: str = ""
    """Why the position in the training loop cannot be restored, or an empty string."""
    graphs: Sequence[Sequence[int]] = ()
    """The node index of each CUDA graph, with the number of steps before its recording. Empty before format 13."""
    static: Sequence[int] = ()
    """The node indices of the tensors at whose addresses these graphs may work (see ``graph_memory``)."""

    def encode(self) -> str:
        return json.dumps(vars(self) | {"set_up": vars(self.set_up)}, separators=(",", ":"))

    @staticmethod
    def from_dict(stored: Mapping[str, Any]) -> SnapshotMetadata:
        """Build the metadata from decoded JSON. Raises KeyError, TypeError or ValueError if the data is corrupt."""
        values = _known_fields(stored, SnapshotMetadata)
        values["route"] = CallPath.from_stored(stored.get("route", ((), ())))
        values["set_up"] = SetupMetadata(**_known_fields(stored["set_up"], SetupMetadata))
        if "changes" in stored:
            values["changes"] = [StructureChange(*entry) for entry in stored["changes"]]
        if "taken" in stored:
            values["taken"] = [SourceCount(*entry) for entry in stored["taken"]]
        return SnapshotMetadata(**values)


def _known_fields(stored: Mapping[str, Any], record_type: type[SetupMetadata | SnapshotMetadata]) -> dict[str, Any]:
    """Select the stored values that are fields of ``record_type``.

    Formats 1 to 4 have additional keys, which ``resume.old`` reads.
    """
    return {spec.name: stored[spec.name] for spec in fields(record_type) if spec.name in stored}


class SnapshotReader:
    """Provides access to the tensors, object graphs and metadata of a restored snapshot.

    The metadata and graphs are decoded on first access, which raises KeyError, TypeError or ValueError if they are
    corrupt.

    Args:
        restored: The snapshot's raw bytes and step.
        omitted_tensors: The names of tensors that the snapshot describes but does not contain. They read as empty.

    Raises:
        CaptureError: The snapshot cannot be parsed.
    """

    _may_withhold = True

    def __init__(self, restored: RestoredSnapshot, omitted_tensors: Collection[str] = ()) -> None:
        loaded = read(restored.own, restored.shared)
        self.step: int = restored.step
        placeholders = dict.fromkeys(omitted_tensors, torch.empty(0, device="cpu"))
        self.loaded = replace(loaded, tensors={**placeholders, **loaded.tensors})

    def reshard(self, resharding: Resharding) -> None:
        """Switch to the tensors as resharded for this rank. Call it before reading any tensor."""
        self.loaded = resharding.loaded

    @functools.cached_property
    def item_names(self) -> dict[str, str]:
        """Maps the name of each tensor in the program's variables to its key in ``loaded.tensors``."""
        return dict(self.loaded.meta["extra_tensors"])

    @property
    def group_counts(self) -> list[int]:
        """The number of parameter groups of each optimizer."""
        return [len(optimizer["groups"]) for optimizer in self.loaded.meta["optimizers"]]

    @property
    def has_graph(self) -> bool:
        """Whether the snapshot contains an object graph. Formats 1 to 4 do not."""
        return GRAPH in self.item_names

    @functools.cached_property
    def raw_metadata(self) -> dict[str, Any]:
        return dict(json.loads(self.loaded.meta["extra"]))

    @functools.cached_property
    def metadata(self) -> SnapshotMetadata:
        return SnapshotMetadata.from_dict(self.raw_metadata)

    def validate_metadata(self) -> None:
        """Raise KeyError if a field that this format requires is missing, since its default would hide the damage."""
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

    def reveal_strings(self, live: Graph) -> None:
        """Put the strings that the snapshot withholds back into both graphs, as far as a live graph has them."""
        if self._may_withhold:
            self._may_withhold = withheld.reveal([self.graph, self.baseline_graph], lambda: withheld.strings_in(live))

    @property
    def initial_rng(self) -> bytes:
        return self.read_blob(INITIAL_RNG)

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

    def small_tensors(self, items: Sequence[str]) -> list[torch.Tensor]:
        """Return items that a resume needs before the restore. A subclass can provide them in advance."""
        return [self.loaded.tensors[item] for item in items]

    def read_blob(self, name: str) -> bytes:
        (blob,) = self.small_tensors([self.item_names[name]])
        return as_bytes(blob)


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
