"""Read a captured state: its tensors, and the notes that ``contents`` has stored beside them."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec
import torch

from lmres.adapters.capture import restore
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.capture.values import decode
from lmres.adapters.resume.contents import (
    FIRST_NOTES,
    FIRST_SAMPLES,
    KINDS,
    NEWEST_NOTES,
    RNG_NOTES,
    SETUP_NOTES,
    from_json,
)
from lmres.adapters.resume.journal import Extent, JournalReader, put_newest
from lmres.adapters.resume.position import Counted
from lmres.adapters.resume.resizing import RESIZED, Resize, ResizedReader
from lmres.adapters.resume.variables.verify import Values


class Captured:
    """One state. Until ``read_notes`` has succeeded it has no notes; model and optimizer can be restored without."""

    def __init__(self, restored: Any, equal: Mapping[str, torch.Tensor]) -> None:
        """``equal``: the tensors that it lacks, because the program has the same values. Raises CaptureError."""
        loaded = restore.read(restored.own, restored.shared)
        self.step: int = restored.step
        self.loaded = replace(loaded, tensors={**equal, **loaded.tensors})
        self.items: dict[str, str] = dict(loaded.meta["extra_tensors"])
        self.values = Values({}, {})
        self.samples: Mapping[str, str] = {}
        self.built: Mapping[str, Any] = {}
        self.first_shapes = ""
        self.notes: dict[str, Any] = {
            **{name: {} for name in ("tensors", "offsets", "python_generators", "first_generators", "learned", "life")},
            "generators": [],
            "lost_times": [],
            "started_at": 0,
            "living": {kind: [(at + 1, self.step) for at in range(len(loaded.meta[kind]))] for kind in KINDS},
        }

    def read_notes(self) -> None:
        """Raises KeyError, TypeError or ValueError if they are damaged."""
        notes, first = from_json(self.loaded.meta["extra"]), from_json(self._note(FIRST_NOTES))
        setup, gone = from_json(self._note(SETUP_NOTES)), frozenset(notes["gone"])
        last = {path: value for path, value in first.items() if path not in gone} | notes["changed"]
        self.values = Values(first, last, notes["life"], setup["numbers"])
        self.samples, self.built = from_json(self._note(FIRST_SAMPLES)), setup["built"]
        self.first_shapes = setup["shapes"]
        self.notes |= notes

    def generators_and_loaders(self) -> Any:
        """Return the packed random generators of the first start, and the notes of the data loaders."""
        return msgspec.msgpack.decode(self._note(RNG_NOTES))

    def open_log(self, memory: memoryview, length: int) -> JournalReader:
        """Return a reader of this state's log, of which the vault has loaded ``length`` bytes. Raises JournalError."""
        resize = self.notes["learned"].get(RESIZED)
        reader = JournalReader if resize is None else functools.partial(ResizedReader, Resize(*resize))
        if self.notes.get("log") is None:  # formats 1 and 2
            return reader(memory, length)
        extent = Extent(*self.notes["log"])
        if not extent.fixed:
            return reader(memory, length, extent.start)
        put_newest(memory, extent, self._note(NEWEST_NOTES))
        return reader(memory, *extent)

    def tensor(self, path: str) -> torch.Tensor:
        return self.loaded.tensors[self.items[path]]

    @property
    def counted(self) -> Counted:
        return Counted(self.notes["started_at"], self.values.first, self.values.last)

    def step_of_optimizers(self) -> int | None:
        """Return the highest step count in the optimizers' state, None if they keep none."""
        meta, tensors = self.loaded.meta, self.loaded.tensors
        lists = [*(each["state"] for each in meta["optimizers"]), *meta["changing"]]
        states = (decode(state, lambda item, _: tensors[item]) for each in lists for _, _, state in each)
        return max((int(state["step"]) for state in states if "step" in state), default=None)

    def _note(self, name: str) -> bytes:
        return as_bytes(self.tensor(name))
