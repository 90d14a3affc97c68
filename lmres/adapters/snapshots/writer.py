"""Copy the training state into the vault's buffers.

The host never synchronizes with a device during a step. A capture of device tensors is sealed once its copy finishes,
and a capture of host tensors at the next optimizer step. Only one capture is pending at a time. Values that would
require a blocking device read are assumed instead (``DeviceAssumption``), and the capture is discarded if an assumption
turns out to be wrong.
"""

import functools
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Protocol

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.copy import Copier, PendingCopy
from lmres.adapters.capture.layout import Layout, plan_layout, replica_signature
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.detectors.divergence import DivergenceDetector
from lmres.adapters.detectors.numbers.monitor import NumericsMonitor
from lmres.adapters.detectors.numbers.validation import SnapshotVerdict
from lmres.adapters.detectors.replay import machine
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.metadata import HASH_BYTES, NEXT_BATCH_HASH
from lmres.adapters.snapshots.held_seal import HeldSeal
from lmres.adapters.snapshots.schedule import SnapshotSchedule
from lmres.adapters.spi.lookups import cached_lookups
from lmres.adapters.spi.registry import PLAIN_PYTORCH, compatibility_warnings, framework_of
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import HashValue, StepHashes, is_hash_ready, stored_form
from lmres.gemini.client.mapped import Grant
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.messages import Seal, StepNotFinite, Withdraw
from lmres.scout.corruption.program_changes import ProgramChanges
from lmres.system.collector import gc_paused

RESERVE_HEADROOM = 1.25
RESERVE_EXTRA_BYTES = 256 * 1024
MAX_SEALED_HISTORY = 16
"""The number of sealed steps that are remembered, in case a later backward pass invalidates their snapshots."""
DOUBLE_AFTER_REQUESTS = 3
"""After this many buffer requests, the state is assumed to grow with every step, and requested sizes are doubled."""
RESIZE_TIMEOUT_S = 1.0
"""How long a capture waits for a larger buffer after the state has outgrown the reservation."""
POLL_S = 0.005
CollectFn = Callable[[list[DeviceAssumption]], CollectedState | None]
"""Collects the training state and appends its assumptions to the list. Returns None if the capture must be deferred."""


class Assumption(Protocol):
    """A condition for a capture to be valid that can only be checked later, such as a ``DeviceAssumption``."""

    @property
    def is_ready(self) -> bool: ...
    def verify(self) -> bool: ...


class WriterState(Enum):
    """The state of a ``SnapshotWriter``. The package's README lists the transitions."""

    UNSIZED = auto()
    """The size of the training state is unknown, and no buffers have been requested."""
    IDLE = auto()
    COPYING = auto()
    """A capture is pending: a thread or a device is copying the state into a buffer."""


@dataclass(slots=True)
class _PendingCapture:
    """A capture that has started and is not yet sealed or discarded.

    Attributes:
        comparison_key: Equal on the ranks whose snapshots must match. Sent as ``Seal.layout``.
        blocked_s: How long the program was blocked before the copy started.
        changes: Returns the counts of the program's parameter writes at the time of the capture.
        hash_offset: Where the hash of the next batch belongs in the rank-local part.
        next_batch: That hash, or None until the program has reached its next forward pass.
        is_withdrawn: Whether the step has turned out not to be restorable.
    """

    grant: Grant
    step: int
    layout: Layout
    comparison_key: str
    copy: PendingCopy
    blocked_s: float
    assumptions: list[Assumption]
    changes: Callable[[], ProgramChanges]
    hash_offset: int
    next_batch: HashValue | None = None
    is_withdrawn: bool = False


@dataclass(slots=True)
class _Reservation:
    """The buffer sizes that were last requested from the vault, and the number of requests so far."""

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
        self.local_bytes = int(local_bytes * headroom) + varying_bytes + RESERVE_EXTRA_BYTES


class SnapshotWriter:
    """Reserves vault buffers, copies one snapshot at a time into them, and seals the result.

    Methods that contact the vault can raise ``VaultError``. Call ``abandon`` after any error.

    Args:
        engine: Provides the program's models.
        vault: The connection to this node's vault.
        reporter: Reports snapshots and the protection status to the agent.
        schedule: Is notified of the start, outcome and cost of each capture.
        hashes: Logs hashes of the steps after each snapshot, for verifying a resume.
        numerics: Validates each snapshot before it is sealed.
        divergence: Determines whether this rank's state can be compared with its replicas.
        topology: Describes the group's nodes and ranks. It is stored with each snapshot.
        on_sealed: Called after each sealed snapshot.
        assumptions_at: Returns the assumptions of a step's capture, in addition to those about its contents.
        parts: What the snapshots hold.
    """

    def __init__(
        self,
        engine: StepEngine,
        vault: WorkerVault,
        reporter: Reporter,
        schedule: SnapshotSchedule,
        hashes: StepHashes,
        numerics: NumericsMonitor,
        divergence: DivergenceDetector,
        *,
        topology: str,
        on_sealed: Callable[[], None],
        assumptions_at: Callable[[int], Sequence[Assumption]],
        parts: Sequence[str],
    ) -> None:
        self.copier = Copier()
        self.nonfinite_step = -1
        """The last step that has no snapshot because its parameters are not finite."""
        self._engine = engine
        self.vault = vault
        self._reporter = reporter
        self._schedule = schedule
        self._hashes = hashes
        self._numerics = numerics
        self._topology = topology
        self._divergence = divergence
        self._on_sealed = on_sealed
        self._assumptions_at = assumptions_at
        self._parts = parts
        self._reservation = _Reservation()
        self._capture: _PendingCapture | None = None
        self._held: HeldSeal | None = None
        self._has_hashable_batches = True
        """False on a later stage of a pipeline, for example, whose forward pass also waits for other ranks."""
        self._sealed_steps: deque[int] = deque(maxlen=MAX_SEALED_HISTORY)
        self._compatibility_warnings = ""

    @property
    def state(self) -> WriterState:
        if self._capture is not None:
            return WriterState.COPYING
        if self._reservation.requests:
            return WriterState.IDLE
        return WriterState.UNSIZED

    @property
    def saved_step(self) -> int:
        """The newest step that this process has sealed, or -1 before the first snapshot."""
        return self._sealed_steps[-1] if self._sealed_steps else -1

    def is_held(self, step: int) -> bool:
        """Return whether the snapshot of ``step`` is complete, and only waits for the hash of the next batch."""
        return self._held is not None and self._held.step == step and self._held.is_held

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
            self.reserve(
                layout.shared_bytes, layout.own_bytes, self._comparison_key(state), varying_bytes=varying_bytes
            )

    def _comparison_key(self, state: CollectedState) -> str:
        """Return a key shared by the ranks whose states must be identical. Only ranks with equal keys are compared."""
        self._divergence.check_frameworks()
        if self._divergence.reason:
            return replica_signature(state, f"{machine.signature()} rank {ranks.env_rank()}")
        return replica_signature(state, machine.signature())

    # -- starting a capture

    def poll_forced(self, step: int, collect: CollectFn, *, wait_for_replication: bool) -> bool:
        """Advance a forced snapshot of ``step``. Poll until it returns True; see ``WorkerVault.poll_forced``.

        Without ``wait_for_replication``, the program is expected to continue, and the snapshot may be held.
        """
        may_hold = not wait_for_replication and self._has_hashable_batches and not self._engine.is_passive
        if may_hold and self.is_held(step):
            return True

        def capture_and_seal() -> bool:
            if self._capture is None and not self.capture(step, collect):
                return False
            return self.seal(is_forced=True, may_hold=may_hold)

        self.release()
        if self._capture is not None and not (may_hold and self._capture.step == step):
            self.seal()
        return self.vault.poll_forced(step, capture_and_seal, wait_for_replication=wait_for_replication)

    @gc_paused()
    @cached_lookups()
    def capture(self, step: int, collect: CollectFn) -> bool:
        """Start copying the state of ``step`` into a buffer, requesting larger buffers if necessary.

        Returns:
            True if the copy started. False if no suitable buffer was free or ``collect`` returned None.
        """
        start_s = time.perf_counter()
        self.release()
        grant = self.vault.poll_grant(step)
        if grant is None and self.state is not WriterState.UNSIZED:
            return False

        assumptions: list[DeviceAssumption] = []
        state = collect(assumptions)
        if state is None:
            if grant is not None:
                self.vault.discard(grant)
            return False

        layout = plan_layout(state)
        if not self._reservation.fits(layout):
            if grant is not None:
                self.vault.discard(grant)
            self.ensure_capacity(state, layout)
            if grant is not None:
                grant = self._await_grant(step)
        if grant is None:
            return False

        roots = self._engine.objects.roots
        if not self._sealed_steps:
            self._compatibility_warnings = compatibility_warnings(roots)
        self._schedule.on_capture_start(step)
        blocked_s = time.perf_counter() - start_s
        self._hashes.hash_steps_after(step)

        comparison_key = self._comparison_key(state)
        changes = self._divergence.changes.deferred_totals()  # queued first, so it is ready when the copy finishes
        copy = self.copier.start(
            state,
            layout,
            shared=grant.shared,
            own=grant.own,
            stores_shared=grant.stores_shared,
            wants_checksum=grant.wants_checksum,
        )
        conditions = [*assumptions, *self._assumptions_at(step)]
        self._capture = _PendingCapture(
            grant, step, layout, comparison_key, copy, blocked_s, conditions, changes, _hash_offset(state, layout)
        )
        return True

    def add_next_batch(self, step: int, batch_hash: HashValue) -> None:
        """Store the hash of the batch that follows ``step`` in the snapshot of that step, if it is still open."""
        self._has_hashable_batches = batch_hash != 0
        capture = self._capture
        if capture is not None and capture.step == step and capture.next_batch is None:
            capture.next_batch = batch_hash
        elif self._held is not None and self.is_held(step):
            self._held.release(stored_form(batch_hash))

    def forget_next_batch(self) -> None:
        """Keep the batch's hash out of the pending capture, because the batch is bad and may come back repaired."""
        if self._capture is not None:
            self._capture.next_batch = 0

    def release(self) -> None:
        """Seal the held snapshot, if any, without the hash of its next batch."""
        if self._held is not None:
            self._held.release()
            self._held = None

    def add_assumption(self, step: int, assumption: Assumption) -> bool:
        """Make the pending capture of ``step`` depend on an assumption. Return False if there is no such capture."""
        if self._capture is None or self._capture.step != step:
            return False
        self._capture.assumptions.append(assumption)
        return True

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

    def seal_if_done(self, at_step: int | None = None) -> None:
        """Wait until the parameters may be modified, and seal the pending capture unless a device is still copying.

        Args:
            at_step: The current step if this is called at a step boundary, to measure how many steps the copy spans.
        """
        capture = self._capture
        assert capture is not None
        if at_step is not None:
            self._schedule.meter.copy_steps = at_step - capture.step
        capture.copy.before_step()
        if capture.copy.done and all(assumption.is_ready for assumption in capture.assumptions):
            self.seal()

    def seal_early(self) -> None:
        """Seal the pending capture ahead of the optimizer step, if that is possible without blocking."""
        capture = self._capture
        if (
            capture is not None
            and capture.next_batch is not None
            and is_hash_ready(capture.next_batch)
            and capture.copy.can_finish_early
            and all(assumption.is_ready for assumption in capture.assumptions)
        ):
            self.seal()

    def seal(self, *, is_forced: bool = False, may_hold: bool = False) -> bool:
        """Finish the pending capture, if any, and hand it to the vault.

        The capture is discarded if it is torn, not finite, withdrawn, or based on a wrong assumption.

        Args:
            is_forced: Keep the snapshot even if it follows an unusually large update that may lead to NaN.
            may_hold: Let the snapshot wait for the hash of the next batch; see ``held_seal``.

        Returns:
            Whether a snapshot was sealed.
        """
        capture, self._capture = self._capture, None
        if capture is None:
            return False

        copy_result = capture.copy.finish()
        numerics = self._numerics
        verdict = numerics.validator.validate(capture.step, copy_result, is_forced=is_forced)
        assumptions_hold = verify_assumptions(capture.assumptions)
        if (
            not assumptions_hold
            or capture.is_withdrawn
            or copy_result.torn_reason
            or verdict is not SnapshotVerdict.GOOD
        ):
            self.vault.discard(capture.grant)
            if verdict not in (SnapshotVerdict.GOOD, SnapshotVerdict.RETAKE) and not capture.is_withdrawn:
                self._record_rejection(capture, verdict)
            return False

        blocking_ms = capture.blocked_s * 1000 + copy_result.blocking_ms
        seal_message = Seal(
            step=capture.step,
            shared_length=capture.layout.shared_bytes,
            own_length=capture.layout.own_bytes,
            finite=True,
            all_finite=copy_result.all_finite or numerics.has_accepted_values,
            layout=capture.comparison_key,
            changes=replace(capture.changes(), holds_nonfinite=numerics.has_accepted_values),
            topology=self._topology,
            blocking_ms=blocking_ms,
            checksum=copy_result.checksum,
            is_calm=numerics.is_loss_stable,
            step_before_spike=numerics.step_before_spike,
        )
        send = functools.partial(self._send_seal, capture.grant, capture.hash_offset, seal_message)
        if capture.next_batch is not None and is_hash_ready(capture.next_batch):
            send(stored_form(capture.next_batch))
        elif may_hold:
            self._held = HeldSeal(capture.step, send)
        else:
            send(0)

        if not self._sealed_steps:
            frameworks = map(framework_of, self._engine.objects.roots)
            framework = next((candidate for candidate in frameworks if candidate is not PLAIN_PYTORCH), PLAIN_PYTORCH)
            self._reporter.report_protection_on(framework.name, list(self._parts), self._compatibility_warnings)
        self._sealed_steps.append(capture.step)
        self._on_sealed()
        self._schedule.on_sealed(blocking_s=blocking_ms / 1000, background_s=copy_result.background_cpu_s)
        self._reporter.report_snapshot(capture.step, capture.layout.total_bytes, blocking_ms)
        return True

    def _send_seal(self, grant: Grant, hash_offset: int, message: Seal, next_batch: int) -> None:
        grant.own[hash_offset : hash_offset + HASH_BYTES] = next_batch.to_bytes(HASH_BYTES, "little")
        self.vault.seal(grant, message)

    def _record_rejection(self, capture: _PendingCapture, verdict: SnapshotVerdict) -> None:
        """Record that a snapshot failed numerical validation. No replacement is requested, since it would fail too."""
        self._schedule.record_skipped(capture.step)
        if verdict is not SnapshotVerdict.SUSPECT:
            self.nonfinite_step = capture.step
        if verdict is SnapshotVerdict.NOT_FINITE:
            self.vault.report(
                StepNotFinite(capture.step, layout=capture.comparison_key, trains_on=self._numerics.continues_training)
            )
            if self._numerics.report_only:
                self._reporter.report_nonfinite(capture.step)

    def withdraw(self, steps: Sequence[int]) -> None:
        """Invalidate the pending or sealed snapshots of ``steps``, so that they are never restored."""
        self.release()
        if self._capture is not None and self._capture.step in steps:
            self._capture.is_withdrawn = True
        for step in set(steps).intersection(self._sealed_steps):
            self.vault.report(Withdraw(step))
            self._schedule.record_withdrawn(step)

    def abandon(self) -> None:
        """Drop the pending capture without sealing it. The next capture reuses its buffer."""
        self.copier.abandon()
        self._capture = None


def _hash_offset(state: CollectedState, layout: Layout) -> int:
    """Return the offset of ``NEXT_BATCH_HASH`` in the rank-local part."""
    name = next(item for blob, item in reversed(state.meta["extra_tensors"]) if blob == NEXT_BATCH_HASH)
    items = zip(reversed(state.own), reversed(layout.own_offsets), strict=True)
    return next(offset for item, offset in items if item.name == name)


def verify_assumptions(assumptions: Sequence[Assumption]) -> bool:
    """Return whether all assumptions hold. Every assumption is checked, so that all violations are recorded."""
    results = [assumption.verify() for assumption in assumptions]
    return all(results)
