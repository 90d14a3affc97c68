"""Read what a snapshot holds in this mode in addition to the training state."""

from __future__ import annotations

import functools

from lmres.adapters.schema.metadata import DeclaredMetadata
from lmres.adapters.snapshots.arrival import ArrivingState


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
