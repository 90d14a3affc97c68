"""What a snapshot holds in this mode in addition to the training state."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Literal

from lmres.adapters.snapshots.arrival import ArrivingState
from lmres.adapters.snapshots.metadata import StateMetadata

RngPoint = Literal["", "step", "fetch"]
EARLY_RNG = "generators before the batch"
"""The blob with the global RNG states from which the next batch was drawn."""
EARLY_SUFFIX = " (before the batch)"
"""Appended to the name of an added state, for its value before the next batch was fetched."""


@dataclass(frozen=True, kw_only=True)
class DeclaredMetadata(StateMetadata):
    """The metadata of a snapshot, with defaults that describe a snapshot of another mode."""

    is_declared: bool = False
    """Whether the snapshot was taken in this mode. It then has none of the program's variables."""
    is_final: bool = False
    """Whether the snapshot was taken at the end of the program, instead of at a forward pass."""
    rng_point: RngPoint = ""
    """When ``EARLY_RNG`` was read: after the optimizer step, or at a loader's fetch. Empty if it is not stored."""


class DeclaredReader(ArrivingState):
    """Reads a snapshot of any mode for a program that starts its loop at the resume step."""

    @functools.cached_property
    def metadata(self) -> DeclaredMetadata:
        return DeclaredMetadata.from_dict(self.raw_metadata)

    @property
    def is_declared(self) -> bool:
        """Whether the snapshot was taken in this mode. Unlike ``metadata``, this does not raise if that is damaged."""
        try:
            return bool(self.raw_metadata.get("is_declared"))
        except (TypeError, ValueError):
            return False

    @property
    def _call_path(self) -> tuple[object, object]:
        """The running loops and the exit statement of a snapshot of an unchanged program. Both may be empty."""
        running, _, *exit_statement = self.raw_metadata.get("route", ((), ()))
        return running, any(exit_statement)

    @property
    def is_at_forward(self) -> bool:
        """Whether the snapshot was taken at the forward pass of the next step, after its batch was fetched."""
        running, _ = self._call_path
        return not (self.metadata.is_final or running)

    @property
    def is_final(self) -> bool:
        """Whether the training had ended, so that the program's loop may be empty."""
        _, has_exit = self._call_path
        return self.metadata.is_final or bool(has_exit)
