"""Collect the training state for a capture, and test the assumptions that a capture makes about the program."""

from types import FrameType

import torch

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.layout import plan_layout
from lmres.adapters.capture.state import CollectedState
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.checked_vault import CheckedVault
from lmres.adapters.snapshots.code_history import record_code_version
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.snapshots.gradients import GradientDropTracker
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.snapshots.writer import verify_assumptions
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.listeners import NEVER, CapturePoint, ForwardArguments, StepListener
from lmres.errors import CaptureError
from lmres.link.losses import ignore_advice


class StateCollection(StepListener):
    """Collects the state that the source assembles, without copying its tensors.

    Args:
        engine: Tracks the program's objects and steps.
        guard: Keeps errors away from the program.
        reporter: Tells the agent why a resume would not be exact.
        source: Assembles the state.
        contents: Makes the frameworks expose their state.
        collector: Finds the tensors in the state, and caches what does not change.
        driver: Has the pending capture, which may rest on an assumption.
        destination: Is told if a snapshot has rested on a wrong assumption.
        code_version: The number of the code version that this worker runs.
    """

    def __init__(
        self,
        engine: StepEngine,
        guard: Guard,
        reporter: Reporter,
        source: SnapshotSource,
        contents: StateContents,
        collector: Collector,
        driver: SnapshotDriver,
        destination: CheckedVault,
        code_version: int,
    ) -> None:
        self.gradients = GradientDropTracker(engine)
        self._engine = engine
        self._guard = guard
        self._reporter = reporter
        self._source = source
        self._contents = contents
        self._collector = collector
        self._driver = driver
        self._destination = destination
        self._code_version = code_version
        self._is_probe_due = True
        """Whether the next step boundary needs a dry run of a capture: the first one, and any after a recording."""
        self._probed_assumptions: list[DeviceAssumption] = []
        """The assumptions of the dry run that still await their values from the device."""
        self._inexact_reason = ""

    def next_due_step(self, step: int) -> float:
        return step if self._is_probe_due or self._probed_assumptions or self.gradients.is_check_pending else NEVER

    def before_boundary(self, step: int) -> None:
        if self._is_probe_due:
            self._source.prepare_capture()

    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None:
        if capture_point is not None and (self._is_probe_due or self._probed_assumptions):
            self._guard.run(lambda: self._probe_assumptions(capture_point), Activity.SNAPSHOTS)

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if self.gradients.is_check_pending:
            self._guard.run(lambda: self._check_gradients((frame, arguments)))

    def after_recording(self) -> None:
        """Note the new graph at the next step boundary, so that a resume reruns as few steps as possible."""
        if self._engine.phase == "live":
            self._is_probe_due = True
            self.gradients.reconsider()

    def on_drop(self) -> None:
        self._contents.drop_references()
        self._collector.clear_cache()

    def on_new_model(self) -> None:
        self.on_drop()

    def is_size_uncertain(self) -> bool:
        """Return whether the size of a snapshot depends on an assumption that is still to be checked."""
        return bool(self._guard.run(self.gradients.is_undecided) or self._probed_assumptions)

    def collect(self, capture_point: CapturePoint, assumptions: list[DeviceAssumption] | None = None) -> CollectedState:
        """Collect the current training state without copying its tensors.

        Args:
            capture_point: The program's current frame, and the forward's arguments if the capture is at a forward pass.
            assumptions: If given, values on a device are assumed instead of read, and the assumptions are appended to
                this list. See ``Collector.collect``.
        """
        frame, forward_arguments = capture_point
        record_code_version(self._engine, self._code_version)
        self._engine.objects.drop_garbage(self._engine.steps)
        with self._contents.expose_framework_state():
            # The first state is collected only to size the buffers. On a GPU, sizing waits until the next forward has
            # shown whether gradients are needed, because pinning memory twice would cost more.
            is_unsized = not self._destination.is_sized
            is_sizing_only = is_unsized and assumptions is not None and not torch.cuda.is_initialized()
            omit_gradients = forward_arguments is None and self.gradients.should_omit(if_unknown=is_sizing_only)
            state = self._source.training_state(capture_point, assumptions)
            try:
                snapshot = self._collector.collect(state, assumptions, discard_gradients=omit_gradients)
            except CaptureError as error:
                error.args = (self._source.explain(str(error), frame),)
                raise

        extra_state_errors = (error for *_, error in snapshot.meta["extra_states"] if error)
        loss = next(extra_state_errors, "") or self._source.inexact_reason()
        advice = ignore_advice([loss], self._contents.ignored_variables)
        inexact_reason = f"{loss}. {advice}" if advice else str(loss)
        if inexact_reason != self._inexact_reason:
            self._inexact_reason = inexact_reason
            self._reporter.report_cannot_seek(inexact_reason)
        return snapshot

    def collect_if_ready(
        self, capture_point: CapturePoint, assumptions: list[DeviceAssumption]
    ) -> CollectedState | None:
        """Return the state to capture, or None if the source defers the snapshot."""

        def collect_anew() -> CollectedState:
            assumptions.clear()
            return self.collect(capture_point, assumptions)

        return self._source.collect_when_ready(collect_anew)

    def _probe_assumptions(self, capture_point: CapturePoint) -> None:
        """Test the assumptions about device values in a dry run before any buffers are reserved.

        In a real capture, a wrong assumption would waste the capture and require larger buffers.
        """
        if self._is_probe_due:
            self._is_probe_due = False
            if torch.cuda.is_initialized():
                self._destination.copier.prepare_for(self.collect(capture_point, self._probed_assumptions))
        if all(assumption.is_ready for assumption in self._probed_assumptions):
            verify_assumptions(self._probed_assumptions)
            self._probed_assumptions = []

    def _check_gradients(self, capture_point: CapturePoint) -> None:
        """Withdraw the last snapshot and enlarge the buffers if it omitted gradients that the program has kept."""
        result = self.gradients.confirm_omission()
        if isinstance(result, DeviceAssumption):  # a forced snapshot is already sealed, so the result is needed now
            is_pending = self._driver.add_assumption(self._engine.steps, result)
            result = is_pending or self._destination.saved_step != self._engine.steps or result.verify()
        if not result:
            self._destination.withdraw([self._engine.steps])
            if self._destination.is_sized:
                state = self.collect(capture_point, [])
                self._destination.ensure_capacity(state, plan_layout(state))
