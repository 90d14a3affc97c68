"""Define the metadata that every snapshot has, and read a restored snapshot.

The metadata is stored as one JSON object whose keys are the names of the dataclass fields, including those of a
subclass. Changing the fields therefore requires a new format version (``migrations``). Defaults fill in fields
that older formats lack.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, TypeVar

import torch

from lmres.adapters.capture.layout import read
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.tensors import as_bytes
from lmres.gemini.client.mapped import RestoredSnapshot

INITIAL_RNG = "generators at the first start"
NEXT_BATCH_HASH = "hash of the next batch"
"""The blob that the writer fills in when it seals a snapshot (see ``held_seal``). It is 0 if no batch was seen."""
HASH_BYTES = 8
_Metadata = TypeVar("_Metadata", bound="StateMetadata")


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
class StateMetadata:
    """The information that any resume needs in addition to a snapshot's tensors."""

    set_up: SetupMetadata
    learned: dict[str, Any] = field(default_factory=dict)
    """Observations about the program that persist across restarts (``StepEngine.learned``)."""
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
        return json.dumps(vars(self) | {"set_up": vars(self.set_up)}, separators=(",", ":"))

    @classmethod
    def from_dict(cls: type[_Metadata], stored: Mapping[str, Any]) -> _Metadata:
        """Build the metadata from decoded JSON. Raises KeyError, TypeError or ValueError if the data is corrupt."""
        return cls(**cls._parse(stored))

    @classmethod
    def _parse(cls, stored: Mapping[str, Any]) -> dict[str, Any]:
        return _known_fields(stored, cls) | {"set_up": SetupMetadata(**_known_fields(stored["set_up"], SetupMetadata))}


def _known_fields(stored: Mapping[str, Any], record_type: type[SetupMetadata | StateMetadata]) -> dict[str, Any]:
    """Select the stored values that are fields of ``record_type``. Another mode or format may have more."""
    return {spec.name: stored[spec.name] for spec in fields(record_type) if spec.name in stored}


class StateReader:
    """Provides access to the tensors and the metadata of a restored snapshot.

    The metadata is decoded on first access, which raises KeyError, TypeError or ValueError if it is corrupt.

    Args:
        restored: The snapshot's raw bytes and step.
        omitted_tensors: The names of tensors that the snapshot describes but does not contain. They read as empty.

    Raises:
        CaptureError: The snapshot cannot be parsed.
    """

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

    @functools.cached_property
    def raw_metadata(self) -> dict[str, Any]:
        return dict(json.loads(self.loaded.meta["extra"]))

    @functools.cached_property
    def metadata(self) -> StateMetadata:
        return StateMetadata.from_dict(self.raw_metadata)

    @property
    def initial_rng(self) -> bytes:
        return self.read_blob(INITIAL_RNG)

    @property
    def next_batch_hash(self) -> int:
        """The hash of the batch that followed the snapshot. 0 if none is known, as before format 15."""
        if NEXT_BATCH_HASH not in self.item_names:
            return 0
        return int.from_bytes(self.read_blob(NEXT_BATCH_HASH), "little")

    def small_tensors(self, items: Sequence[str]) -> list[torch.Tensor]:
        """Return items that a resume needs before the restore. A subclass can provide them in advance."""
        return [self.loaded.tensors[item] for item in items]

    def read_blob(self, name: str) -> bytes:
        (blob,) = self.small_tensors([self.item_names[name]])
        return as_bytes(blob)
