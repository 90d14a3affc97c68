"""The notes of a snapshot: what it holds beside its tensors and the graphs of the variables.

They are stored as one JSON object with the names and the order of these fields. So a change needs a new format
(``capture.upgrade``). A default stands for a note that an older format lacks.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from lmres.adapters.program.loaders.sources import SourceCount
from lmres.adapters.program.route import Route
from lmres.adapters.program.structure import StructureChange


@dataclass(frozen=True, kw_only=True)
class SetUpNotes:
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
    machine: str | None = None
    """The kind of the processor and the versions of the libraries."""

    def __bool__(self) -> bool:
        return bool(self.life)


@dataclass(frozen=True, kw_only=True)
class SnapshotNotes:
    """The notes of one snapshot."""

    route: Route
    is_in_loop: bool = False
    changes: Sequence[StructureChange] | None = None
    """What the loop has changed in the structure. None before format 11."""
    taken: Sequence[SourceCount] | None = None
    """The counted sources of items. None before format 11."""
    updated: Sequence[tuple[int, int]] = ()
    """The key and the node of each tensor in the fingerprint that the loop updates in place."""
    set_up: SetUpNotes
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
    def read(stored: Mapping[str, Any]) -> SnapshotNotes:
        """Return the notes in a decoded JSON object. Raises KeyError, TypeError or ValueError if it is damaged."""
        known = _fields_in(stored, SnapshotNotes)
        known["route"] = Route.read(stored.get("route", ((), ())))
        known["set_up"] = SetUpNotes(**_fields_in(stored["set_up"], SetUpNotes))
        if "changes" in stored:
            known["changes"] = [StructureChange(*each) for each in stored["changes"]]
        if "taken" in stored:
            known["taken"] = [SourceCount(*each) for each in stored["taken"]]
        return SnapshotNotes(**known)


def _fields_in(stored: Mapping[str, Any], record: type[SetUpNotes | SnapshotNotes]) -> dict[str, Any]:
    """Formats 1 to 4 have further notes, which ``resume.old`` reads."""
    return {each.name: stored[each.name] for each in fields(record) if each.name in stored}
