"""The interface through which the ``SnapshotDriver`` gets buffers, and delivers the snapshots that it has copied."""

import abc
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple, Protocol

from lmres.adapters.capture.copy import Copier, CopyResult, PendingCopy
from lmres.adapters.capture.layout import Layout
from lmres.adapters.capture.state import CollectedState


class Urgency(Enum):
    """Whether a step needs a snapshot, and whether training blocks for it."""

    NONE = auto()
    BEST_EFFORT = auto()
    """The snapshot is taken if a buffer is free, and skipped otherwise."""
    FORCED = auto()
    """Training blocks until the destination holds the snapshot or its timeout expires."""


class Assumption(Protocol):
    """A condition for a capture to be valid that can only be checked later, such as a ``DeviceAssumption``."""

    @property
    def is_ready(self) -> bool: ...
    def verify(self) -> bool: ...


class Buffer(NamedTuple):
    """The memory for one snapshot. ``Copier.start`` describes the fields."""

    shared: memoryview
    own: memoryview
    stores_shared: bool = True
    wants_checksum: bool = False


@dataclass(slots=True)
class Capture:
    """A capture that has started and is not yet sealed or discarded.

    Attributes:
        blocked_s: How long the program was blocked before the copy started.
        copy_steps: The number of step boundaries at which the copy was still pending.
        is_forced: Whether training waits for this snapshot.
        may_hold: Whether the destination may delay the seal. See ``Destination.can_hold``.
    """

    step: int
    layout: Layout
    copy: PendingCopy
    blocked_s: float
    assumptions: list[Assumption]
    copy_steps: int = 0
    is_forced: bool = False
    may_hold: bool = False


class Destination(abc.ABC):
    """Provides the buffers of snapshots, keeps the results, and sets the interval. It has one capture at a time.

    A capture calls ``open``, ``get_buffer``, ``before_copy`` and ``accepts``, and ends with ``commit``, ``discard`` or
    ``on_error``. Any method may raise.

    Attributes:
        copier: Copies into the buffers, which it keeps pinned.
        nonfinite_step: The last step that has no snapshot because its parameters are not finite.
    """

    def __init__(self) -> None:
        self.copier = Copier()
        self.nonfinite_step = -1

    @property
    def is_sized(self) -> bool:
        """False while the destination needs the size of the state before it can provide a buffer."""
        return True

    @property
    def can_hold(self) -> bool:
        """Whether a forced snapshot stays open for the hash of the next batch, if training continues."""
        return False

    @abc.abstractmethod
    def urgency(self, step: int) -> Urgency:
        """Return how urgently the destination's schedule needs a snapshot at the boundary after ``step``."""

    def on_idle_boundary(self, step: int, *, has_backoff_ended: bool) -> None:
        """Handle a step boundary at which no capture is pending. This method must not raise."""
        return

    @abc.abstractmethod
    def open(self, step: int) -> bool:
        """Begin a capture. Return False if no buffer is free, so that the state need not be collected."""

    @abc.abstractmethod
    def get_buffer(self, step: int, state: CollectedState, layout: Layout) -> Buffer | None:
        """Return a buffer that is large enough for ``layout``, or None to skip the snapshot."""

    def before_copy(self, step: int, state: CollectedState, layout: Layout) -> Sequence[Assumption]:
        """Note what must be stored with the snapshot, and return further conditions for it to be valid."""
        return ()

    def accepts(self, capture: Capture, result: CopyResult) -> bool:
        """Return whether the copied values may be kept."""
        return True

    @abc.abstractmethod
    def commit(self, capture: Capture, result: CopyResult) -> None:
        """Keep the filled buffer as the snapshot of its step."""

    def discard(self) -> None:
        """End the capture without a snapshot."""
        return

    def on_error(self, error: Exception) -> None:
        """Forget the capture, which an error has interrupted. The next capture reuses its buffer."""
        self.copier.abandon()

    @abc.abstractmethod
    def poll_forced(self, step: int, capture: Callable[[], bool], *, wait_for_replication: bool) -> bool:
        """Advance a forced snapshot, and return whether it is done. See ``WorkerVault.poll_forced``."""

    def keep_waiting(self, waited_s: float) -> bool:
        """Wait before a forced snapshot is polled again, or return False if it has taken too long."""
        return False
