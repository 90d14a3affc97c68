"""Read what a snapshot holds in this mode in addition to the training state."""

from __future__ import annotations

import functools
from dataclasses import replace

import msgspec
import torch

from lmres.adapters.capture import rng
from lmres.adapters.schema.metadata import DeclaredMetadata
from lmres.adapters.snapshots.arrival import ArrivingState

_EARLY_RNG = "generators before the batch"
_EARLY_SUFFIX = " (before the batch)"


class DeclaredReader(ArrivingState):
    """Reads a snapshot of any mode for ``Session.restore``."""

    @functools.cached_property
    def metadata(self) -> DeclaredMetadata:
        return DeclaredMetadata.decode(self.raw_metadata)

    @property
    def is_declared(self) -> bool:
        """Whether the snapshot was taken in this mode. Unlike ``metadata``, this does not raise if that is damaged."""
        try:
            return bool(self.raw_metadata.get("is_declared"))
        except (TypeError, ValueError):
            return False

    # Format 14 took its snapshots at the next forward pass, with a copy of what the fetch of the batch had advanced.

    def select_states_before_batch(self) -> None:
        """Replace each added state with its value before the next batch, if there is one. Needs the tensors."""
        stored = dict(self.loaded.meta["states"])
        states = [
            (name, stored.get(name + _EARLY_SUFFIX, value))
            for name, value in stored.items()
            if not name.endswith(_EARLY_SUFFIX)
        ]
        self.loaded = replace(self.loaded, meta={**self.loaded.meta, "states": states})

    def restore_rng_before_batch(self) -> None:
        """Set the global generators to their states before the next batch, if the snapshot has these."""
        if _EARLY_RNG not in self.item_names:
            return
        on_host, on_device = msgspec.msgpack.decode(self.read_blob(_EARLY_RNG))
        rng.set_rng(rng.unpack(on_host))
        if on_device is not None and torch.cuda.is_initialized():
            torch.cuda.set_rng_state(torch.frombuffer(bytearray(on_device), dtype=torch.uint8))
