"""The interface through which a mode of resuming supplies the contents of snapshots."""

import abc
from collections.abc import Callable, Sequence
from types import FrameType

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.state import CollectedState, TrainingState
from lmres.adapters.snapshots.destination import Assumption
from lmres.adapters.steps.listeners import CapturePoint, StepListener


class SnapshotSource(StepListener, abc.ABC):
    """Decides where in a step a snapshot is taken, and what it holds. It is notified before the checkpointer."""

    parts: Sequence[str]
    """What the snapshots hold, for the event ``protection_armed``."""

    def prepare_capture(self) -> None:
        """Make a capture possible at the pending step boundary, if there is one."""

    @abc.abstractmethod
    def training_state(self, capture_point: CapturePoint, assumptions: list[DeviceAssumption] | None) -> TrainingState:
        """Assemble the training state of a snapshot. See ``Collector.collect`` for the assumptions."""

    def inexact_reason(self) -> str:
        """Return why a resume from the state that was assembled last would not be exact, or an empty string."""
        return ""

    def defer_reason(self, frame: FrameType) -> str:
        """Return why the program's state currently prevents snapshots, or an empty string."""
        return ""

    def collect_when_ready(self, collect: Callable[[], CollectedState]) -> CollectedState | None:
        """Return the result of ``collect``, or None if the snapshot must be deferred."""
        return collect()

    def may_hold_batch(self, capture_point: CapturePoint) -> bool:
        """Return whether a snapshot from this point may contain the next batch."""
        return False

    def assumptions_at(self, step: int) -> Sequence[Assumption]:
        """Return the conditions under which a capture of ``step`` is valid, besides those about its contents."""
        return ()

    def explain(self, message: str, frame: FrameType) -> str:
        """Add what is known about the program's objects to the message of a failed capture."""
        return message
