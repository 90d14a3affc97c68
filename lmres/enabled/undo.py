"""Keep what a restore overwrites, because ``Session.restore`` may then name a newer checkpoint of the program."""

from lmres.adapters.capture import restore
from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.layout import LoadedSnapshot, plan_layout, read
from lmres.adapters.capture.state import TrainingState
from lmres.errors import CaptureError
from lmres.gemini.memory import measure_headroom

MEMORY_FRACTION = 0.25


class RestoreUndo:
    """Copies of the program's objects from before their restore.

    Args:
        is_needed: Whether the program may have loaded a checkpoint. Otherwise nothing is copied.

    Attributes:
        is_complete: Whether every restored object has a copy.
    """

    def __init__(self, *, is_needed: bool) -> None:
        self.is_complete = is_needed
        self._copies: list[tuple[TrainingState, LoadedSnapshot]] = []

    def keep(self, state: TrainingState) -> None:
        """Copy these objects and the global generators, if that is needed and the host has the memory."""
        if not self.is_complete:
            return
        try:
            collected = collect(state)
        except CaptureError:  # some objects have no state before their first use, so the program has loaded none
            return
        layout = plan_layout(collected)
        if not measure_headroom(0, MEMORY_FRACTION).fits(layout.total_bytes):
            self.drop()
            return
        shared = memoryview(bytearray(layout.shared_bytes))
        own = memoryview(bytearray(layout.own_bytes))
        Copier(blocking=True).start(collected, layout, shared=shared, own=own).finish()
        self._copies.append((state, read(own, shared)))

    def apply(self) -> None:
        """Give all objects their earlier state."""
        for state, loaded in reversed(self._copies):
            restore.apply(state, loaded)

    def drop(self) -> None:
        self.is_complete = False
        self._copies = []
