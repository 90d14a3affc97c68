"""The metadata of a snapshot, and the names of the blobs that are stored beside it.

The metadata is stored as one JSON object whose keys are the names of the dataclass fields, including those of a
subclass. Changing the fields therefore requires a new format version.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from typing import Any, NamedTuple, TypeVar

import msgspec

from lmres.adapters.schema.findings import Finding
from lmres.adapters.schema.notes import Notes
from lmres.adapters.schema.position import CallPath
from lmres.adapters.schema.structure import StructureChange

INITIAL_RNG = "generators at the first start"
HEAD_RNG = "generators at the head of the loop"
"""In a snapshot at the forward pass of a program with ``lmres.enable``, for a start without an agent."""
NEXT_BATCH_HASH = "hash of the next batch"
"""The blob that the writer fills in when it seals a snapshot (see ``held_seal``). It is 0 if no batch was seen."""
HASH_BYTES = 8
GRAPH = "graph of the variables"
BASELINE_GRAPH = "graph at the end of the set-up"
LIST_ORDERS = "orders of the lists of the setup"
ROOT_MODEL = "the model"
"""The ``name`` of a ``StructureChange`` of a root module."""
LATE_OBJECT = "an object of the loop"
"""The ``name`` of a ``StructureChange`` that represents a type of late object."""
CUDA_GRAPH = "a CUDA graph"
"""The ``name`` of a ``StructureChange`` that represents the graphs that were recorded after ``int(now)`` steps."""
_Metadata = TypeVar("_Metadata", bound="StateMetadata")


@dataclass(frozen=True, kw_only=True)
class SetupMetadata:
    """Information that a process records at the end of setup. The empty record used until then is falsy."""

    built: Mapping[str, Any] = field(default_factory=dict)
    """The hyperparameters with which optimizers and schedulers were built, by identifiers like "lr of optimizer 0"."""
    numbers: Mapping[str, int | float] = field(default_factory=dict)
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
    """The hash of each of the program's source files, by module name. None if unknown."""
    inputs: str | None = None
    """A digest of the arguments, configuration files and environment variables. None if unknown."""
    machine: str | None = None
    """The processor type and the library versions."""
    has_loaded: bool = False
    """Whether the setup is known to have loaded a user checkpoint."""

    def __bool__(self) -> bool:
        return bool(self.life)

    @property
    def node(self) -> str:
        """The id of the process's node, or its host name if it had no agent. Empty if neither was recorded."""
        return self.life.get("LMRES_NODE_ID") or self.life.get("host", "")


@dataclass(frozen=True, kw_only=True)
class StateMetadata:
    """The information that any resume needs in addition to a snapshot's tensors."""

    set_up: SetupMetadata
    notes: Notes = field(default_factory=Notes)
    lost_times: Sequence[tuple[float, float]] = ()
    """The intervals whose work was lost in earlier restarts, as (snapshot time, restart time) in Unix seconds."""
    time: float | None = None
    """When the snapshot was taken, in Unix seconds."""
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

    def encode(self) -> str:
        # Unlike msgspec's encoder, this one keeps NaN, and the surrogates of file names that are not UTF-8.
        return json.dumps(self, default=_field_values, separators=(",", ":"))

    @classmethod
    def decode(cls: type[_Metadata], stored: Mapping[str, Any]) -> _Metadata:
        """Build the metadata from parsed JSON, and ignore the fields of other subclasses.

        Raises:
            ValueError: A value has the wrong type, or a required one is missing. The message names its path.
        """
        try:
            return msgspec.convert(stored, cls)
        except msgspec.ValidationError as error:
            raise ValueError(f"the snapshot's metadata is invalid: {error}") from error


def _field_values(record: Any) -> dict[str, object]:
    if not is_dataclass(record):
        raise TypeError(f"an object of type {type(record).__name__} cannot be stored as JSON")
    return {name: getattr(record, name) for name in record.__dataclass_fields__}


@dataclass(frozen=True, kw_only=True)
class DeclaredMetadata(StateMetadata):
    """The metadata under ``workers.resume: declared``, with defaults that describe a snapshot of another mode."""

    is_declared: bool = False
    """Whether the snapshot was taken in this mode. It then has none of the program's variables."""
    unregistered: Sequence[str] = ()
    """What the program's state is known to have beyond the snapshot (``declared.audit``)."""
    data: Mapping[str, str] = field(default_factory=dict)
    """Digests of the setup's data (``declared.setup_data``)."""
    stored_at_exit: Sequence[str] = ()
    """The registered objects that the program may have changed between ``end_step`` and the snapshot."""


class SourceCount(NamedTuple):
    """The captured counters of a ``CountedSource``.

    Attributes:
        node: The source's index in the snapshot's object graph.
        since: The number of completed steps when counting started.
        taken: The number of items consumed since then.
        at_forward: The value of ``taken`` at the last recorded forward.
        first_batch: The hash of the batch at which counting started, or 0 if it is unknown.
        first_sketch: A fingerprint of that batch that tolerates rounding errors.
        is_for_evaluation: Whether no training step has used any of the items.
        last_item: The hash of the last item, or 0 if it is unknown.
        waiting: For an evaluation's queue, the number of batches that it held.
    """

    node: int
    since: int
    taken: int
    at_forward: int
    first_batch: int
    first_sketch: int = 0
    is_for_evaluation: bool = False
    last_item: int = 0
    waiting: int = 0

    @property
    def is_idle(self) -> bool:
        """Whether the source is as the setup has left it, so that there is nothing to restore."""
        return self.is_for_evaluation and not (self.taken or self.waiting)


@dataclass(frozen=True, kw_only=True)
class SnapshotMetadata(StateMetadata):
    """The information that the resume of an unchanged program needs in addition to the object graphs."""

    route: CallPath = field(default_factory=lambda: CallPath((), ()))
    """The call path from the program's entry point to the innermost training loop."""
    is_in_loop: bool = False
    changes: Sequence[StructureChange] | None = None
    """The structural changes that the training loop has made since setup. None if unknown."""
    taken: Sequence[SourceCount] | None = None
    """The number of items consumed from each counted data source. None if unknown."""
    updated: Sequence[tuple[int, int]] = ()
    """The key and node index of each tensor selected by ``ProgramContents.track_inplace_tensors``."""
    lifetime: Sequence[float] = ()
    """Monotonic timestamps, beginning with the process start and the capture. See ``program.process.lifetime``."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The environment variables and torch flags that have changed since setup."""
    unsought: Finding | None = None
    """Why the position in the training loop cannot be restored, if so."""
    graphs: Sequence[Sequence[int]] = ()
    """The node index of each CUDA graph, with the number of steps before its recording."""
    static: Sequence[int] = ()
    """The node indices of the tensors at whose addresses these graphs may work (see ``graph_memory``)."""
    pass_counts: Sequence[Sequence[int]] = ()
    """The node index of each dataset that counts its passes, with that count."""
