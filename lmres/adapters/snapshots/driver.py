"""Take snapshots: decide whether one is due, start and finish its capture, and recover from errors.

An agent's worker, a ``Manager`` and ``lmres.enable`` all use this driver. Each supplies a ``Destination``, and a
function that collects its state. At a step boundary, it calls ``on_boundary``, asks for the ``urgency``, and calls
``take``. Before the parameters change, it calls ``finish``. The ``Guard`` decides what an error costs.
"""

import functools
import time
from collections.abc import Callable

from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.snapshots.destination import Assumption, Destination, Urgency
from lmres.adapters.snapshots.writer import CollectFn, SnapshotWriter
from lmres.adapters.steps.guard import Activity, Guard
from lmres.errors import VaultAway


class SnapshotDriver:
    """Takes the snapshots of one process. No error of a capture reaches the caller.

    Args:
        guard: Keeps errors away from the program, and has the backoff.
        destination: Provides the buffers and the schedule, and keeps the snapshots.
        clear_cache: Makes the source forget what it has cached about the state. It is called after a failure.

    Attributes:
        is_requested: Set it to get a best-effort snapshot at the next step boundary at which a capture is possible.
    """

    def __init__(self, guard: Guard, destination: Destination, clear_cache: Callable[[], None] = lambda: None) -> None:
        self.is_requested = False
        self._guard = guard
        self._destination = destination
        self._clear_cache = clear_cache
        self._writer = SnapshotWriter(destination, self._on_sealed)
        self._may_force = True  # false from a failed forced snapshot until the next sealed snapshot
        guard.on_error = self._abandon_capture

    @property
    def is_copying(self) -> bool:
        """Whether a capture is pending, so that a write to the parameters could tear it."""
        return self._writer.pending is not None

    def on_boundary(self, step: int) -> None:
        """End a backoff that has expired, and seal a capture whose device copy has outlasted the optimizer step."""
        has_backoff_ended = self._guard.resume_if_due()
        if (capture := self._writer.pending) is not None:
            capture.copy_steps = step - capture.step
            self.finish()
        if not self.is_copying:
            self._destination.on_idle_boundary(step, has_backoff_ended=has_backoff_ended)

    def urgency(self, step: int) -> Urgency:
        """Return the urgency of a snapshot at the boundary after ``step``.

        Until the destination knows the size of the state, every boundary is due, so that it learns the size early.
        """
        urgency = self._destination.urgency(step)
        if urgency is Urgency.FORCED and self._may_force:
            return Urgency.FORCED
        if self._guard.retry.is_suspended:
            return Urgency.NONE
        if urgency is not Urgency.NONE or self.is_requested or not self._destination.is_sized:
            return Urgency.BEST_EFFORT
        return Urgency.NONE

    def take(self, step: int, collect: CollectFn, urgency: Urgency) -> bool:
        """Take a snapshot that is due. Return whether that has started a capture which is still pending."""
        with profiled("lmres::capture"):
            if urgency is Urgency.FORCED:
                if not self.force(step, collect, wait_for_replication=False):
                    self._may_force = False
                return False
            if self.is_copying or not self._guard.is_protected:
                return False
            self.is_requested = False
            return bool(self._guard.run(lambda: self._writer.capture(step, collect), Activity.SNAPSHOTS))

    def force(self, step: int, collect: CollectFn, *, wait_for_replication: bool) -> bool:
        """Block until the destination holds a snapshot of ``step``, or its timeout expires. Return whether it does."""
        self._guard.run(device_waits.wait_for_device)
        start_s = time.monotonic()
        while self._guard.is_protected and self._destination.nonfinite_step != step:
            if self.poll_forced(step, collect, wait_for_replication=wait_for_replication):
                return True
            has_failed = Activity.SNAPSHOTS in self._guard.suspended
            if has_failed or not self._destination.keep_waiting(time.monotonic() - start_s):
                break
        return False

    def poll_forced(self, step: int, collect: CollectFn, *, wait_for_replication: bool) -> bool:
        """Advance a forced snapshot, which ignores the backoff, and return whether it is done."""
        self._guard.suspended.discard(Activity.SNAPSHOTS)
        poll = functools.partial(self._writer.poll_forced, step, collect, wait_for_replication=wait_for_replication)
        return bool(self._guard.run(poll, Activity.SNAPSHOTS))

    def add_assumption(self, step: int, assumption: Assumption) -> bool:
        """Make the pending capture of ``step`` depend on an assumption. Return False if there is no such capture."""
        capture = self._writer.pending
        if capture is None or capture.step != step:
            return False
        capture.assumptions.append(assumption)
        return True

    def finish(self, *, block: bool = False) -> None:
        """Wait until the parameters may be modified, and seal the pending capture if its copy has ended.

        Args:
            block: Whether to wait for the entire copy. A device copy may otherwise outlast the step.
        """
        self._end_capture(self._writer.seal if block else self._writer.seal_if_done)

    def finish_early(self) -> None:
        """Seal the pending capture ahead of the optimizer step, if that is possible without blocking."""
        self._end_capture(self._writer.seal_early)

    def discard(self) -> None:
        """Give up the pending capture, so that another can replace it."""
        self._end_capture(self._writer.discard)

    def _end_capture(self, end: Callable[[], object]) -> None:
        if self.is_copying:
            self._guard.run(end, Activity.SNAPSHOTS)

    def _on_sealed(self) -> None:
        self._may_force = True
        self._guard.retry.record_success()

    def _abandon_capture(self, error: Exception) -> None:
        self._writer.pending = None
        self._destination.on_error(error)
        if not isinstance(error, VaultAway):
            self._clear_cache()
