"""Tell what a program does only now and then, such as an evaluation, from what belongs to every step."""

import builtins
import io
import os
from collections import deque
from collections.abc import Callable, Hashable
from typing import Any

import torch

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.builtin_wrapper import BuiltinWrapper
from lmres.autoresume.replica.source_lines import current_call

_REMEMBERED_STEPS = 2
"""One step would not do, because a program may evaluate in two consecutive steps, such as the first two."""


class StepEvents:
    """The events of one kind in the current step and in the last ones.

    Attributes:
        has_occasional: Whether an event since the last boundary does not belong to every step.
    """

    def __init__(self) -> None:
        self.has_occasional = False
        self.current: set[Hashable] = set()
        self._earlier: deque[set[Hashable]] = deque(maxlen=_REMEMBERED_STEPS)

    def record(self, event: Hashable) -> bool:
        """Record an event, and return whether the last steps had it too."""
        self.current.add(event)
        is_regular = bool(self._earlier) and all(event in events for events in self._earlier)
        self.has_occasional |= not is_regular
        return is_regular

    def on_boundary(self) -> None:
        self._earlier.append(self.current)
        self.current = set()
        self.has_occasional = False


class EvaluationDetector:
    """Observes the model calls without gradients, the barriers and the written files of each step.

    A model call is a part of an evaluation unless the same chain of source lines made it in the last steps too, as for
    a teacher.

    Attributes:
        barriers: The chains of source lines that have called a barrier.
        files: The files that the program has created or overwritten. A log to which it appends is none of them.
    """

    def __init__(self) -> None:
        self.barriers = StepEvents()
        self.files = StepEvents()
        self._forwards = StepEvents()
        self._boundaries = 0
        self._watches_files = False

    @property
    def knows_training_step(self) -> bool:
        return self._boundaries > _REMEMBERED_STEPS  # the first boundary may end only a part of a step

    @property
    def has_other_forward(self) -> bool:
        return bool(self._forwards.current)

    def on_boundary(self) -> None:
        self._boundaries += 1
        for events in (self._forwards, self.barriers, self.files):
            events.on_boundary()

    def on_forward(self, module: torch.nn.Module) -> bool:
        """Record a call that is no training forward, and return whether it belongs to an evaluation."""
        if next(module.parameters(), None) is None:  # a loss, a metric or a transform
            return False
        return not self._forwards.record(current_call())

    def on_save(self) -> None:
        """Record a call such as ``torch.save``, which opens its file in native code."""
        self.files.record(current_call())

    def watch_files(self, is_program_code: Callable[[], bool]) -> None:
        """Record the files that the program opens from now on. Call this once the setup's patches are removed."""

        def on_write(file: object) -> None:
            if is_program_code() and str(file) != os.devnull:
                self.files.record(str(file))

        if not self._watches_files:
            self._watches_files = True
            wrapper = _WatchedOpen(builtins.open, on_write)
            for owner in (builtins, io):
                patches.set_attribute(table.ELASTIC_FILES, owner, "open", wrapper)


class _WatchedOpen(BuiltinWrapper):
    """Replaces ``open``, and reports each file that it creates or overwrites."""

    def __init__(self, original: Callable[..., Any], on_write: Callable[[object], None]) -> None:
        super().__init__(original)
        self._on_write = on_write

    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        mode = args[1] if len(args) > 1 else kwargs.get("mode")
        if isinstance(mode, str) and ("w" in mode or "x" in mode):
            self._on_write(args[0] if args else kwargs.get("file"))
