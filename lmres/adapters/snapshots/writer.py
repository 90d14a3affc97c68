"""Copy the training state into a destination's buffers.

The host never synchronizes with a device during a step. A capture of device tensors is sealed once its copy finishes,
and a capture of host tensors at the next optimizer step. Only one capture is pending at a time. Values that would
require a blocking device read are assumed instead (``DeviceAssumption``), and the capture is discarded if an assumption
turns out to be wrong.
"""

import time
from collections.abc import Callable, Sequence

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.layout import plan_layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.snapshots.destination import Assumption, Capture, Destination
from lmres.adapters.spi.lookups import cached_lookups
from lmres.system.collector import gc_paused

CollectFn = Callable[[list[DeviceAssumption]], CollectedState | None]
"""Collects the training state and appends its assumptions to the list. Returns None if the capture must be deferred."""


class SnapshotWriter:
    """Copies one snapshot at a time into a destination, and seals the result. The driver handles its errors.

    Attributes:
        pending: The capture whose state a thread or a device is copying, or that waits to be sealed.
    """

    def __init__(self, destination: Destination, on_sealed: Callable[[], None]) -> None:
        self.pending: Capture | None = None
        self._destination = destination
        self._on_sealed = on_sealed

    @gc_paused()
    @cached_lookups()
    def capture(self, step: int, collect: CollectFn) -> bool:
        """Start copying the state of ``step`` into a buffer.

        Returns:
            True if the copy started. False if no suitable buffer was free or ``collect`` returned None.
        """
        start_s = time.perf_counter()
        destination = self._destination
        if not destination.open(step):
            return False

        assumptions: list[DeviceAssumption] = []
        state = collect(assumptions)
        if state is None:
            destination.discard()
            return False
        layout = plan_layout(state)
        buffer = destination.get_buffer(step, state, layout)
        if buffer is None:
            return False

        blocked_s = time.perf_counter() - start_s
        conditions = [*assumptions, *destination.before_copy(step, state, layout)]
        copy = destination.copier.start(
            state,
            layout,
            shared=buffer.shared,
            own=buffer.own,
            stores_shared=buffer.stores_shared,
            wants_checksum=buffer.wants_checksum,
        )
        self.pending = Capture(step, layout, copy, blocked_s, conditions)
        return True

    def poll_forced(self, step: int, collect: CollectFn, *, wait_for_replication: bool) -> bool:
        """Advance a forced snapshot of ``step``. Poll until it returns True.

        Without ``wait_for_replication``, the program is expected to continue, and the snapshot may be held.
        """
        may_hold = not wait_for_replication and self._destination.can_hold

        def capture_and_seal() -> bool:
            if self.pending is None:
                self.capture(step, collect)
            if self.pending is not None:
                self.pending.is_forced = True
                self.pending.may_hold = may_hold
            return self.seal()

        if self.pending is not None and not (may_hold and self.pending.step == step):
            self.seal()
        return self._destination.poll_forced(step, capture_and_seal, wait_for_replication=wait_for_replication)

    def seal_if_done(self) -> None:
        """Wait until the parameters may be modified, and seal the pending capture unless a device is still copying."""
        capture = self.pending
        assert capture is not None
        capture.copy.before_step()
        if capture.copy.done and all(assumption.is_ready for assumption in capture.assumptions):
            self.seal()

    def seal_early(self) -> None:
        """Seal the pending capture ahead of the optimizer step, if that is possible without blocking."""
        capture = self.pending
        assert capture is not None
        if capture.copy.can_finish_early and all(assumption.is_ready for assumption in capture.assumptions):
            self.seal()

    def seal(self) -> bool:
        """Finish the pending capture, if any, and return whether the destination has got a snapshot.

        The capture is discarded if it is torn, based on a wrong assumption, or rejected by the destination.
        """
        capture, self.pending = self.pending, None
        if capture is None:
            return False

        result = capture.copy.finish()
        is_accepted = self._destination.accepts(capture, result)
        if not verify_assumptions(capture.assumptions) or result.torn_reason or not is_accepted:
            self._destination.discard()
            return False
        self._destination.commit(capture, result)
        self._on_sealed()
        return True

    def discard(self) -> None:
        """Wait for the pending copy, and give its buffer back without a snapshot."""
        capture, self.pending = self.pending, None
        assert capture is not None
        capture.copy.finish()
        self._destination.discard()


def verify_assumptions(assumptions: Sequence[Assumption]) -> bool:
    """Return whether all assumptions hold. Every assumption is checked, so that all violations are recorded."""
    results = [assumption.verify() for assumption in assumptions]
    return all(results)
