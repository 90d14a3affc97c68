"""The vault as the destination of a worker with a step engine, which checks each snapshot and prepares later checks.

Before the seal, the values are validated. With the seal go the key by which replicas are compared, and the hash of the
next batch, by which a resume is verified.
"""

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import msgspec

from lmres.adapters.capture.copy import CopyResult
from lmres.adapters.capture.layout import Layout, replica_signature
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.detectors.divergence import DivergenceDetector
from lmres.adapters.detectors.numbers.monitor import NumericsMonitor
from lmres.adapters.detectors.numbers.validation import SnapshotVerdict
from lmres.adapters.detectors.replay import machine
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.metadata import HASH_BYTES, NEXT_BATCH_HASH
from lmres.adapters.snapshots.destination import Assumption, Capture
from lmres.adapters.snapshots.held_seal import HeldSeal
from lmres.adapters.snapshots.schedule import SnapshotSchedule
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.snapshots.vault import VaultDestination
from lmres.adapters.spi.registry import PLAIN_PYTORCH, compatibility_warnings, framework_of
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Guard
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import HashValue, StepHashes, is_hash_ready, stored_form
from lmres.gemini.client.mapped import Grant
from lmres.gemini.protocol.messages import Seal, StepNotFinite, Withdraw
from lmres.scout.corruption.program_changes import ProgramChanges


@dataclass(slots=True)
class _CaptureNotes:
    """What is known about the pending capture.

    Attributes:
        replica_key: Equal on the ranks whose snapshots must match. Sent as ``Seal.layout``.
        changes: Returns the counts of the program's parameter writes at the time of the capture.
        hash_offset: Where the hash of the next batch belongs in the rank-local part.
        next_batch: That hash, or None until the program has reached its next forward pass.
        is_withdrawn: Whether the step has turned out not to be restorable.
    """

    step: int
    replica_key: str
    changes: Callable[[], ProgramChanges]
    hash_offset: int
    next_batch: HashValue | None = None
    is_withdrawn: bool = False


class CheckedVault(VaultDestination):
    """Keeps those snapshots of a tracked program in the vault that pass the numerical checks.

    Args:
        engine: Provides the program's models.
        schedule: See ``VaultDestination``.
        guard: Keeps errors away from the program.
        reporter: Reports snapshots and the protection status to the agent.
        source: Names the parts of a snapshot, and the conditions under which it is valid.
        hashes: Logs hashes of the steps after each snapshot, for verifying a resume.
        numerics: Validates each snapshot before it is sealed.
        divergence: Determines whether this rank's state can be compared with its replicas.
    """

    def __init__(
        self,
        engine: StepEngine,
        schedule: SnapshotSchedule,
        guard: Guard,
        reporter: Reporter,
        source: SnapshotSource,
        hashes: StepHashes,
        numerics: NumericsMonitor,
        divergence: DivergenceDetector,
    ) -> None:
        super().__init__(schedule, guard, reporter, lambda: engine.started_at or 0)
        self._engine = engine
        self._source = source
        self._hashes = hashes
        self._numerics = numerics
        self._divergence = divergence
        self._notes: _CaptureNotes | None = None
        self._has_hashable_batches = True
        """False on a later stage of a pipeline, for example, whose forward pass also waits for other ranks."""
        self._compatibility_warnings = ""

    @property
    def can_hold(self) -> bool:
        return self._has_hashable_batches and not self._engine.is_passive

    @property
    def is_capturing(self) -> bool:
        return self._notes is not None

    @property
    def has_next_batch(self) -> bool:
        """Whether the hash of the batch that follows the pending capture can be stored without blocking."""
        notes = self._notes
        return notes is not None and notes.next_batch is not None and is_hash_ready(notes.next_batch)

    def _replica_key(self, state: CollectedState) -> str:
        self._divergence.check_frameworks()
        if self._divergence.reason:
            return replica_signature(state, f"{machine.signature()} rank {ranks.env_rank()}")
        return replica_signature(state, machine.signature())

    def before_copy(self, step: int, state: CollectedState, layout: Layout) -> Sequence[Assumption]:
        if not self._sealed_steps:
            self._compatibility_warnings = compatibility_warnings(self._engine.objects.roots)
        self._hashes.hash_steps_after(step)
        replica_key = self._replica_key(state)
        changes = self._divergence.changes.deferred_totals()  # queued first, so it is ready when the copy finishes
        self._notes = _CaptureNotes(step, replica_key, changes, _hash_offset(state, layout))
        return self._source.assumptions_at(step)

    def add_next_batch(self, step: int, batch_hash: HashValue) -> None:
        """Store the hash of the batch that follows ``step`` in the snapshot of that step, if it is still open."""
        self._has_hashable_batches = batch_hash != 0
        notes = self._notes
        if notes is not None and notes.step == step and notes.next_batch is None:
            notes.next_batch = batch_hash
        elif self._held is not None and self.is_held(step):
            self._held.release(stored_form(batch_hash))

    def forget_next_batch(self) -> None:
        """Keep the batch's hash out of the pending capture, because the batch is bad and may come back repaired."""
        if self._notes is not None:
            self._notes.next_batch = 0

    def accepts(self, capture: Capture, result: CopyResult) -> bool:
        """Reject a snapshot that is withdrawn or not finite, or that may lead to NaN and is not forced."""
        notes = self._notes
        assert notes is not None
        verdict = self._numerics.validator.validate(capture.step, result, is_forced=capture.is_forced)
        if verdict not in (SnapshotVerdict.GOOD, SnapshotVerdict.RETAKE) and not notes.is_withdrawn:
            self._record_rejection(notes, verdict)
        return verdict is SnapshotVerdict.GOOD and not notes.is_withdrawn

    def _record_rejection(self, notes: _CaptureNotes, verdict: SnapshotVerdict) -> None:
        """Record that a snapshot failed numerical validation. No replacement is requested, since it would fail too."""
        self.schedule.record_skipped(notes.step)
        if verdict is not SnapshotVerdict.SUSPECT:
            self.nonfinite_step = notes.step
        if verdict is SnapshotVerdict.NOT_FINITE:
            self.vault.report(
                StepNotFinite(notes.step, layout=notes.replica_key, trains_on=self._numerics.continues_training)
            )
            if self._numerics.report_only:
                self._reporter.report_nonfinite(notes.step)

    def _seal(self, grant: Grant, message: Seal, capture: Capture, result: CopyResult) -> None:
        notes = self._notes
        assert notes is not None
        numerics = self._numerics
        message = msgspec.structs.replace(
            message,
            all_finite=result.all_finite or numerics.has_accepted_values,
            layout=notes.replica_key,
            changes=replace(notes.changes(), holds_nonfinite=numerics.has_accepted_values),
            is_calm=numerics.is_loss_stable,
            step_before_spike=numerics.step_before_spike,
        )
        send = functools.partial(self._send_seal, grant, notes.hash_offset, message)
        self._notes = None
        if notes.next_batch is not None and is_hash_ready(notes.next_batch):
            send(stored_form(notes.next_batch))
        elif capture.may_hold:
            self._held = HeldSeal(capture.step, send)
        else:
            send(0)

    def _send_seal(self, grant: Grant, hash_offset: int, message: Seal, next_batch: int) -> None:
        grant.own[hash_offset : hash_offset + HASH_BYTES] = next_batch.to_bytes(HASH_BYTES, "little")
        self.vault.seal(grant, message)

    def _report_protection_on(self) -> None:
        frameworks = map(framework_of, self._engine.objects.roots)
        framework = next((candidate for candidate in frameworks if candidate is not PLAIN_PYTORCH), PLAIN_PYTORCH)
        self._reporter.report_protection_on(framework.name, list(self._source.parts), self._compatibility_warnings)

    def withdraw(self, steps: Sequence[int]) -> None:
        """Invalidate the pending or sealed snapshots of ``steps``, so that they are never restored."""
        self.release()
        if self._notes is not None and self._notes.step in steps:
            self._notes.is_withdrawn = True
        for step in set(steps).intersection(self._sealed_steps):
            self.vault.report(Withdraw(step))
            self.schedule.record_withdrawn(step)

    def discard(self) -> None:
        super().discard()
        self._notes = None

    def on_error(self, error: Exception) -> None:
        super().on_error(error)
        self._notes = None


def _hash_offset(state: CollectedState, layout: Layout) -> int:
    """Return the offset of ``NEXT_BATCH_HASH`` in the rank-local part."""
    name = next(item for blob, item in reversed(state.meta["extra_tensors"]) if blob == NEXT_BATCH_HASH)
    items = zip(reversed(state.own), reversed(layout.own_offsets), strict=True)
    return next(offset for item, offset in items if item.name == name)
