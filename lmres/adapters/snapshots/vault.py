"""The node's vault as the destination of snapshots: reserve its buffers, fill them on schedule, and report them."""

import abc
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from lmres.adapters.capture.copy import CopyResult
from lmres.adapters.capture.layout import Layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.destination import Buffer, Capture, Destination, Urgency
from lmres.adapters.snapshots.held_seal import HeldSeal
from lmres.adapters.snapshots.pause import WorkerPause
from lmres.adapters.snapshots.schedule import SnapshotSchedule
from lmres.adapters.steps.guard import Activity, Guard
from lmres.errors import VaultAway
from lmres.gemini.client.mapped import Grant
from lmres.gemini.protocol.messages import Seal

RESERVE_HEADROOM = 1.25
RESERVE_EXTRA_BYTES = 256 * 1024
MAX_SEALED_HISTORY = 16
"""The number of sealed steps that are remembered, in case a later backward pass invalidates their snapshots."""
DOUBLE_AFTER_REQUESTS = 3
"""After this many buffer requests, the state is assumed to grow with every step, and requested sizes are doubled."""
RESIZE_TIMEOUT_S = 1.0
"""How long a capture waits for a larger buffer after the state has outgrown the reservation."""
POLL_S = 0.005


@dataclass(slots=True)
class _Reservation:
    """The buffer sizes that were last requested from the vault, and the number of requests so far."""

    max_headroom: float
    shared_bytes: int = 0
    local_bytes: int = 0
    requests: int = 0
    shared_growths: int = 0

    def fits(self, layout: Layout) -> bool:
        return self.requests > 0 and layout.shared_bytes <= self.shared_bytes and layout.own_bytes <= self.local_bytes

    def grow(self, shared_bytes: int, local_bytes: int, varying_bytes: int) -> None:
        """Set the sizes for the next request, with headroom for the rank-local part.

        The sizes are doubled if the state keeps growing, as the history of LBFGS does.

        Args:
            shared_bytes: The size of the shared part.
            local_bytes: The size of the rank-local part.
            varying_bytes: Additional room for device tensors that may change shape, to avoid pinning new memory.
        """
        if not self.requests or shared_bytes > self.shared_bytes:  # counted separately: usually by far the larger part
            self.shared_growths += 1
            if self.shared_growths > DOUBLE_AFTER_REQUESTS:
                shared_bytes *= 2

        self.requests += 1
        headroom = 2 if self.requests > DOUBLE_AFTER_REQUESTS else RESERVE_HEADROOM
        self.shared_bytes = shared_bytes
        self.local_bytes = int(local_bytes * min(headroom, self.max_headroom)) + varying_bytes + RESERVE_EXTRA_BYTES


class VaultDestination(Destination):
    """Keeps snapshots in the vault. Methods that contact the vault can raise ``VaultError``.

    Args:
        schedule: Has the vault and the settings, and is notified of the start, outcome and cost of each capture.
        guard: Keeps errors away from the program.
        reporter: Reports snapshots and the protection status to the agent, and carries its pause requests.
        start_step: Returns the step at which this process started training.

    Attributes:
        defer_reason: Why the program's state has prevented the latest snapshot that was due, or an empty string.
    """

    max_headroom = 2.0
    """The largest ratio of the memory that is reserved for the rank-local part to the size of that part."""

    def __init__(
        self, schedule: SnapshotSchedule, guard: Guard, reporter: Reporter, start_step: Callable[[], int]
    ) -> None:
        super().__init__()
        self.schedule = schedule
        self.vault = schedule.vault
        self.pause = WorkerPause(reporter, snapshot_timeout_s=lambda: self.vault.snapshot_timeout_s)
        self.defer_reason = ""
        self._guard = guard
        self._reporter = reporter
        self._start_step = start_step
        self._reservation = _Reservation(self.max_headroom)
        self._grant: Grant | None = None
        self._held: HeldSeal | None = None
        self._sealed_steps: deque[int] = deque(maxlen=MAX_SEALED_HISTORY)

    @property
    def is_sized(self) -> bool:
        return self._reservation.requests > 0

    @property
    def saved_step(self) -> int:
        """The newest step that this process has sealed, or -1 before the first snapshot."""
        return self._sealed_steps[-1] if self._sealed_steps else -1

    def is_held(self, step: int) -> bool:
        """Return whether the snapshot of ``step`` is complete, and only waits for the hash of the next batch."""
        return self._held is not None and self._held.step == step and self._held.is_held

    def release(self) -> None:
        """Seal the held snapshot, if any, without the hash of its next batch."""
        if self._held is not None:
            self._held.release()
            self._held = None

    # -- the schedule

    def urgency(self, step: int) -> Urgency:
        return self.schedule.urgency(step)

    def skip_if_withheld(self, step: int, *, is_verifying: bool = False) -> bool:
        """Return whether an older snapshot must remain the newest. This step then does not count as missed."""
        schedule = self.schedule
        is_unconfirmed = is_verifying or schedule.is_withheld(step)
        is_withheld = self.pause.is_past_saved_step() or (is_unconfirmed and not schedule.is_forced(step))
        if is_withheld:
            schedule.record_skipped(step)
        return is_withheld

    def has_work(self, step: int) -> bool:
        """Return whether the next step boundary has something to do even if no snapshot is scheduled."""
        return bool(
            not self.is_sized
            or not self.copier.has_buffers(self.vault.buffer_views)
            or self._guard.retry.is_suspended
            or self.schedule.last_missed_step(step, self._start_step())
            or self._reporter.requested_pause_step()
        )

    def on_idle_boundary(self, step: int, *, has_backoff_ended: bool) -> None:
        """Drop the buffers that the vault has freed, and have the group make up for a snapshot that is missing."""
        guard = self._guard
        schedule = self.schedule
        if has_backoff_ended:
            guard.run(lambda: schedule.request_from_group(step))
        if not self.copier.has_buffers(self.vault.buffer_views):
            guard.run(lambda: self.copier.set_buffers(self.vault.buffer_views), Activity.SNAPSHOTS)
        missed_step = schedule.last_missed_step(step, self._start_step())
        if missed_step:
            guard.run(
                lambda: schedule.report_missed(
                    missed_step, step, is_deferred=bool(self.defer_reason), is_suspended=guard.retry.is_suspended
                )
            )

    # -- memory

    def reserve(self, shared_bytes: int, local_bytes: int, layout: str, *, varying_bytes: int = 0) -> None:
        """Request snapshot buffers from the vault.

        Args:
            shared_bytes: The size of the shared part.
            local_bytes: The size of the rank-local part, before headroom is added.
            layout: A key that is equal on ranks that may be replicas. See ``WorkerVault.reserve``.
            varying_bytes: Additional room in the rank-local part for tensors that may change shape.
        """
        reservation = self._reservation
        reservation.grow(shared_bytes, local_bytes, varying_bytes)
        self.vault.reserve(shared_bytes=reservation.shared_bytes, own_bytes=reservation.local_bytes, layout=layout)

    def ensure_capacity(self, state: CollectedState, layout: Layout) -> None:
        """Request larger buffers if this state does not fit."""
        if not self._reservation.fits(layout):
            self.copier.prepare_for(state)
            # The batch and the program's other device tensors may change shape between snapshots.
            variable_items = {item for _, item in state.meta["extra_tensors"]}
            on_device = (item for item in state.own if item.tensor.is_cuda or item.device_rows)
            varying_bytes = sum(item.tensor.nbytes for item in on_device if item.name in variable_items)
            self.reserve(layout.shared_bytes, layout.own_bytes, self._replica_key(state), varying_bytes=varying_bytes)

    def _replica_key(self, state: CollectedState) -> str:
        """Return a key shared by the ranks whose states must be identical, or an empty string if there are none."""
        return ""

    def open(self, step: int) -> bool:
        self.release()
        self._grant = self.vault.poll_grant(step)
        return self._grant is not None or not self.is_sized

    def get_buffer(self, step: int, state: CollectedState, layout: Layout) -> Buffer | None:
        if not self._reservation.fits(layout):
            had_grant = self._grant is not None
            self.discard()
            self.ensure_capacity(state, layout)
            if had_grant:
                self._grant = self._await_grant(step)
        grant = self._grant
        if grant is None:
            return None
        self.schedule.on_capture_start(step)
        return Buffer(grant.shared, grant.own, grant.stores_shared, grant.wants_checksum)

    def _await_grant(self, step: int) -> Grant | None:
        """Wait up to ``RESIZE_TIMEOUT_S`` for an enlarged buffer.

        Return None if no buffer is granted. An extra snapshot at a later step then replaces this snapshot.
        """
        vault = self.vault
        deadline_s = time.monotonic() + RESIZE_TIMEOUT_S
        while True:
            grant = vault.poll_grant(step)
            if grant is not None:
                return grant
            if vault.agreed_steps.not_before > step or time.monotonic() >= deadline_s:
                return None
            time.sleep(POLL_S)

    # -- finishing a capture

    def commit(self, capture: Capture, result: CopyResult) -> None:
        grant, self._grant = self._grant, None
        assert grant is not None
        blocking_ms = capture.blocked_s * 1000 + result.blocking_ms
        message = Seal(
            step=capture.step,
            shared_length=capture.layout.shared_bytes,
            own_length=capture.layout.own_bytes,
            topology=self.schedule.settings.topology,
            blocking_ms=blocking_ms,
            checksum=result.checksum,
        )
        self._seal(grant, message, capture, result)
        if not self._sealed_steps:
            self._report_protection_on()
        self._sealed_steps.append(capture.step)
        self.schedule.meter.copy_steps = capture.copy_steps
        self.schedule.on_sealed(blocking_s=blocking_ms / 1000, background_s=result.background_cpu_s)
        self._reporter.report_snapshot(capture.step, capture.layout.total_bytes, blocking_ms)

    @abc.abstractmethod
    def _seal(self, grant: Grant, message: Seal, capture: Capture, result: CopyResult) -> None:
        """Add what is known about the state to ``message``, and hand the buffer to the vault with it."""

    @abc.abstractmethod
    def _report_protection_on(self) -> None:
        """Tell the agent what the snapshots hold. This is called after the first snapshot."""

    def discard(self) -> None:
        grant, self._grant = self._grant, None
        if grant is not None:
            self.vault.discard(grant)

    def on_error(self, error: Exception) -> None:
        super().on_error(error)
        self._grant = None
        if isinstance(error, VaultAway):
            self.copier.release_buffers_async()  # release the memory of the old vault

    def poll_forced(self, step: int, capture: Callable[[], bool], *, wait_for_replication: bool) -> bool:
        if not wait_for_replication and self.can_hold and self.is_held(step):
            return True
        self.release()
        return self.vault.poll_forced(step, capture, wait_for_replication=wait_for_replication)

    def keep_waiting(self, waited_s: float) -> bool:
        if waited_s >= self.pause.timeout_s:
            return False
        self._reporter.mark_progress()
        time.sleep(POLL_S)
        return True
