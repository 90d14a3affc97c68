"""Copy the program's state into the vault's buffers.

The host never waits for a device in a step. A capture from a device is sealed when its copy has ended, one from the
host at the next step, and no other capture begins until then. What a snapshot would have to read from a device is
guessed, and a capture with a wrong guess is discarded.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.copy import Copier, PendingCopy
from lmres.adapters.capture.layout import Layout, plan_layout, replica_signature
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.numbers.monitor import NumericsMonitor
from lmres.adapters.numbers.validation import SnapshotVerdict
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.replay import machine
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.divergence import DivergenceDetector
from lmres.adapters.snapshots.schedule import SnapshotSchedule
from lmres.adapters.spi.registry import PLAIN_PYTORCH, compatibility_warnings, framework_of
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.gemini.client.mapped import Grant
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.messages import Seal, StepNotFinite, Withdraw
from lmres.gemini.protocol.program_changes import ProgramChanges

RESERVE_HEADROOM = 1.25
RESERVE_EXTRA_BYTES = 256 * 1024
MAX_SEALED_HISTORY = 16
"""Sealed steps that a later backward may still show to be not restorable."""
DOUBLE_AFTER_REQUESTS = 3
"""After so many requests for more memory, a part of the state is assumed to grow with each step."""
RESIZE_TIMEOUT_S = 1.0
"""How long a capture waits for more memory when the state has outgrown what it has."""
POLL_S = 0.005
CollectFn = Callable[[list[DeviceAssumption]], CollectedState | None]
"""Returns the program's state, or None if it must not be captured now. It adds its guesses to the list."""


class WriterState(Enum):
    """The package's README has the transitions."""

    UNSIZED = auto()
    """No memory is requested yet."""
    IDLE = auto()
    COPYING = auto()
    """A thread or a device writes into a buffer."""


@dataclass(slots=True)
class _PendingCapture:
    """The data of ``WriterState.COPYING``.

    ``equals``: see ``layout`` in ``WorkerVault.seal``. ``blocked_s``: how long the program waited before the copy
    began. ``is_withdrawn``: the step has turned out not to be restorable.
    """

    grant: Grant
    step: int
    layout: Layout
    comparison_key: str
    copy: PendingCopy
    blocked_s: float
    assumptions: Sequence[DeviceAssumption]
    changes: Callable[[], ProgramChanges]
    is_withdrawn: bool = False


@dataclass(slots=True)
class _Reservation:
    """The size of a buffer as last requested, and how often that was."""

    shared_bytes: int = 0
    local_bytes: int = 0
    requests: int = 0
    shared_growths: int = 0

    def fits(self, layout: Layout) -> bool:
        return self.requests > 0 and layout.shared_bytes <= self.shared_bytes and layout.own_bytes <= self.local_bytes

    def grow(self, shared_bytes: int, local_bytes: int, varying_bytes: int) -> None:
        """Take these sizes with some room, or twice the size if the state keeps growing (LBFGS collects a history).

        ``varying_bytes`` of the own part get more room, since new memory would have to be pinned again.
        """
        if not self.requests or shared_bytes > self.shared_bytes:  # it is the larger part by far, as a rule
            self.shared_growths += 1
            if self.shared_growths > DOUBLE_AFTER_REQUESTS:
                shared_bytes *= 2

        self.requests += 1
        headroom = 2 if self.requests > DOUBLE_AFTER_REQUESTS else RESERVE_HEADROOM
        self.shared_bytes = shared_bytes
        self.local_bytes = int(local_bytes * headroom) + varying_bytes + RESERVE_EXTRA_BYTES


class SnapshotWriter:
    """Requests buffers of the state's size, copies one state at a time into them, and seals it.

    Methods that reach the vault raise VaultError. After any error, call ``abandon``.
    """

    def __init__(
        self,
        engine: ProgramEngine,
        vault: WorkerVault,
        reporter: Reporter,
        schedule: SnapshotSchedule,
        hashes: StepHashes,
        numerics: NumericsMonitor,
        divergence: DivergenceDetector,
        *,
        topology: str,
        on_sealed: Callable[[], None],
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
        self._reservation = _Reservation()
        self._capture: _PendingCapture | None = None
        self._sealed_steps: deque[int] = deque(maxlen=MAX_SEALED_HISTORY)
        self._remarks = ""

    @property
    def state(self) -> WriterState:
        if self._capture is not None:
            return WriterState.COPYING
        if self._reservation.requests:
            return WriterState.IDLE
        return WriterState.UNSIZED

    @property
    def saved_step(self) -> int:
        """The newest step that this process has handed to the vault, -1 before the first."""
        return self._sealed_steps[-1] if self._sealed_steps else -1

    # -- memory

    def reserve(self, shared_bytes: int, local_bytes: int, layout: str, *, varying_bytes: int = 0) -> None:
        """Request buffers for a state of these sizes. ``layout``: see ``WorkerVault.reserve``."""
        reservation = self._reservation
        reservation.grow(shared_bytes, local_bytes, varying_bytes)
        self.vault.reserve(shared_bytes=reservation.shared_bytes, own_bytes=reservation.local_bytes, layout=layout)

    def ensure_capacity(self, state: CollectedState, layout: Layout) -> None:
        """Request larger buffers if this state does not fit."""
        if not self._reservation.fits(layout):
            self.copier.prepare_for(state)
            # The batch and the program's variables on a device may have other shapes each time.
            variable_items = {item for _, item in state.meta["extra_tensors"]}
            on_device = (item for item in state.own if item.tensor.is_cuda or item.device_rows)
            varying_bytes = sum(item.tensor.nbytes for item in on_device if item.name in variable_items)
            self.reserve(
                layout.shared_bytes, layout.own_bytes, self._comparison_key(state), varying_bytes=varying_bytes
            )

    def _comparison_key(self, state: CollectedState) -> str:
        """Return a text that is equal on the ranks whose states must be equal. Only those are compared."""
        self._divergence.check_frameworks()
        if self._divergence.reason:
            return replica_signature(state, f"{machine.signature()} rank {ranks.env_rank()}")
        return replica_signature(state, machine.signature())

    # -- a capture begins

    def poll_forced(self, step: int, collect: CollectFn, *, waits_for_copies: bool) -> bool:
        """Capture exactly this step. Call it until it returns True: see ``WorkerVault.poll_forced``."""

        def capture_and_seal() -> bool:
            if not self.capture(step, collect):
                return False
            return self.seal(is_forced=True)

        self.seal()
        return self.vault.poll_forced(step, capture_and_seal, waits_for_copies=waits_for_copies)

    def capture(self, step: int, collect: CollectFn) -> bool:
        """Begin to capture this step, and return whether a buffer was free. If it is too small, request memory."""
        start_s = time.perf_counter()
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
            self._remarks = compatibility_warnings(roots)
        self._schedule.on_capture_start(step, module_count=sum(1 for root in roots for _ in root.modules()))
        blocked_s = time.perf_counter() - start_s
        self._hashes.hash_steps_after(step)

        comparison_key = self._comparison_key(state)
        changes = self._divergence.changes.deferred_totals()  # queued before the copy, so ready when that is
        copy = self.copier.start(
            state,
            layout,
            shared=grant.shared,
            own=grant.own,
            stores_shared=grant.stores_shared,
            wants_checksum=grant.wants_checksum,
        )
        self._capture = _PendingCapture(grant, step, layout, comparison_key, copy, blocked_s, assumptions, changes)
        return True

    def _await_grant(self, step: int) -> Grant | None:
        """Return the larger buffer if it comes soon. Else an extra step replaces this one."""
        vault = self.vault
        deadline_s = time.monotonic() + RESIZE_TIMEOUT_S
        while True:
            grant = vault.poll_grant(step)
            if grant is not None:
                return grant
            if vault.agreed_steps.not_before > step or time.monotonic() >= deadline_s:
                return None
            time.sleep(POLL_S)

    # -- a capture ends

    def seal_if_done(self, at_step: int | None = None) -> None:
        """Return when the parameters may change. Seal the capture, unless a device still works on it.

        ``at_step``: the step of the boundary, if this is called at one.
        """
        capture = self._capture
        assert capture is not None
        if at_step is not None:
            self._schedule.meter.copy_steps = at_step - capture.step
        capture.copy.before_step()
        if capture.copy.done and all(assumption.is_ready for assumption in capture.assumptions):
            self.seal()

    def seal_early(self) -> None:
        """Seal the capture if that needs no wait. The parameters need not change yet."""
        capture = self._capture
        if (
            capture is not None
            and capture.copy.can_finish_early
            and all(assumption.is_ready for assumption in capture.assumptions)
        ):
            self.seal()

    def seal(self, *, is_forced: bool = False) -> bool:
        """Finish the present capture, if there is one. Return whether the vault has got it.

        It is discarded if it is torn, not finite, withdrawn or wrongly guessed. Unless it is forced, also if NaN
        may soon follow from it.
        """
        capture, self._capture = self._capture, None
        if capture is None:
            return False

        copy_result = capture.copy.finish()
        numbers = self._numerics
        verdict = numbers.validator.validate(capture.step, copy_result, is_forced=is_forced)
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
            all_finite=copy_result.all_finite or numbers.has_accepted_values,
            layout=capture.comparison_key,
            changes=capture.changes(),
            topology=self._topology,
            blocking_ms=blocking_ms,
            checksum=copy_result.checksum,
            is_calm=numbers.is_loss_stable,
        )
        self.vault.seal(capture.grant, seal_message)

        if not self._sealed_steps:
            frameworks = map(framework_of, self._engine.objects.roots)
            framework = next((candidate for candidate in frameworks if candidate is not PLAIN_PYTORCH), PLAIN_PYTORCH)
            self._reporter.report_protection_on(
                framework.name, ["model", "optimizer", "rng", "loader", "program"], self._remarks
            )
        self._sealed_steps.append(capture.step)
        self._on_sealed()
        self._schedule.on_sealed(blocking_s=blocking_ms / 1000, background_s=copy_result.background_cpu_s)
        self._reporter.report_snapshot(capture.step, capture.layout.total_bytes, blocking_ms)
        return True

    def _record_rejection(self, capture: _PendingCapture, verdict: SnapshotVerdict) -> None:
        """Note that a step has no snapshot because of its numbers. An extra step would be no better."""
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
        """Make sure that no snapshot of these steps is restored, whether it is sealed already or not."""
        if self._capture is not None and self._capture.step in steps:
            self._capture.is_withdrawn = True
        for step in set(steps).intersection(self._sealed_steps):
            self.vault.report(Withdraw(step))
            self._schedule.record_withdrawn(step)

    def abandon(self) -> None:
        """Forget the present capture. The next one uses its buffer."""
        self.copier.abandon()
        self._capture = None


def verify_assumptions(assumptions: Sequence[DeviceAssumption]) -> bool:
    """Settle each guess, also after a wrong one. Return whether all were right."""
    results = [assumption.verify() for assumption in assumptions]
    return all(results)
