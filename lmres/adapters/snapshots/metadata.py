"""Read the tensors and the metadata of a restored snapshot."""

from __future__ import annotations

import functools
import json
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import torch

from lmres.adapters.capture.layout import read
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.schema.metadata import INITIAL_RNG, NEXT_BATCH_HASH, StateMetadata
from lmres.gemini.client.mapped import RestoredSnapshot


class StateReader:
    """Provides access to the tensors and the metadata of a restored snapshot.

    The metadata is decoded on first access, which raises TypeError or ValueError if it is corrupt.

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
        return StateMetadata.decode(self.raw_metadata)

    @property
    def initial_rng(self) -> bytes:
        return self.read_blob(INITIAL_RNG)

    @property
    def next_batch_hash(self) -> int:
        """The hash of the batch that followed the snapshot. 0 if none is known."""
        return int.from_bytes(self.read_blob(NEXT_BATCH_HASH), "little")

    def small_tensors(self, items: Sequence[str]) -> list[torch.Tensor]:
        """Return items that a resume needs before the restore. A subclass can provide them in advance."""
        return [self.loaded.tensors[item] for item in items]

    def read_blob(self, name: str) -> bytes:
        (blob,) = self.small_tensors([self.item_names[name]])
        return as_bytes(blob)
