"""Supply the snapshots of an unchanged program: at its loop head, and with its variables."""

import sys
from collections.abc import Callable, Mapping, Sequence
from types import FrameType

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.state import CollectedState, TrainingState
from lmres.adapters.declared.loader_marks import HeaderFetches
from lmres.adapters.schema.findings import Finding
from lmres.adapters.snapshots.destination import Assumption
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.steps.guard import Guard
from lmres.adapters.steps.listeners import CapturePoint, ForwardArguments, StepListener
from lmres.adapters.variables.scopes import scope_of
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.autoresume.program.call_path import leaves_position_in_frame
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.outputs import places
from lmres.autoresume.snapshots.background import BackgroundWork
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.autoresume.snapshots.early_writes import EarlyWrites
from lmres.autoresume.snapshots.identity import describe_setup
from lmres.autoresume.snapshots.passive_ranks import StepAlignment
from lmres.autoresume.snapshots.signal_changes import SignalChangeTracker


class ProgramSource(SnapshotSource):
    """Combines the program's contents with what defers, edits or invalidates a snapshot.

    Args:
        engine: Tracks the program's loops and steps.
        guard: Keeps errors away from the program.
        contents: Collects the program's variables.
        hashes: Identifies this process in the log of step hashes.
        handlers: Keeps the changes made by the program's signal handlers out of snapshots.
    """

    parts = ("model", "optimizer", "rng", "loader", "program")

    def __init__(
        self,
        engine: ProgramEngine,
        guard: Guard,
        contents: ProgramContents,
        hashes: StepHashes,
        handlers: SignalChangeTracker,
    ) -> None:
        self.alignment = StepAlignment(engine)
        self.background = BackgroundWork(contents.handovers)
        self._engine = engine
        self._guard = guard
        self._contents = contents
        self._hashes = hashes
        self._handlers = handlers
        self._early_writes = EarlyWrites(engine.loops)

    def prepare_capture(self) -> None:
        self._contents.sources.prepare_capture()
        self._contents.passes.captured_step = self._engine.steps
        if not self._engine.captures_at_forward:
            self._engine.stop_at_head(None)
            return
        fetches = HeaderFetches(self._contents.added_states.values())

        def on_head(frame: FrameType) -> None:
            self._contents.passes.before_fetch = None
            self._contents.head_rng = self._engine.steps, fetches.finish()

        self._contents.passes.before_fetch = fetches.before_fetch
        self._engine.stop_at_head(on_head)

    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None:
        if capture_point is None:
            return
        frame, _ = capture_point
        self._end_setup_once(frame)
        if not self._engine.is_followed:
            self._guard.run(lambda: self.alignment.publish(step))

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if is_in_loop:
            self._end_setup_once(frame)

    def on_other_forward(self) -> None:
        engine = self._engine
        if engine.is_protected and engine.resumer is None and not self._contents.setup_metadata:
            self._guard.run(lambda: self._early_writes.on_other_forward(sys._getframe()))

    def after_recording(self) -> None:
        self._contents.graph_memory.has_new_recording = True

    def on_new_model(self) -> None:
        self._guard.run(self._contents.structure.describe_all)

    def _end_setup_once(self, frame: FrameType) -> None:
        if self._engine.is_protected and not self._contents.setup_metadata:
            self._guard.run(lambda: self._end_setup(frame))

    def _end_setup(self, frame: FrameType) -> None:
        """Record the baseline, the training identity and the start of the loop at the end of setup."""
        self._contents.take_baseline(frame, changed=self._early_writes.pop_changed(frame))
        if self._engine.notes.identity is None:
            self._engine.notes.identity = describe_setup(self._engine.objects, self._contents.inputs)
        places.record_loop_start(self._engine)

    def training_state(self, capture_point: CapturePoint, assumptions: list[DeviceAssumption] | None) -> TrainingState:
        return self._contents.training_state(
            capture_point,
            assumptions,
            edit_graph=self._handlers.revert_in_graph,
            process_id=self._hashes.process_id,
            seek_problem=self._seek_problem(),
        )

    def _seek_problem(self) -> Finding | None:
        return None if self._engine.captures_at_forward else self._engine.loops.problem

    def inexact_reason(self) -> str:
        problem = self._seek_problem()
        if problem is None or leaves_position_in_frame(problem):
            return self._contents.forecast.reason
        return str(problem)

    def defer_reason(self, frame: FrameType) -> str:
        replica = self._engine.replica
        reason = self._handlers.defer_reason(frame) or self.background.defer_reason()
        return reason or ("" if replica is None else replica.defer_reason(frame))

    def collect_when_ready(self, collect: Callable[[], CollectedState]) -> CollectedState | None:
        """Return the state to capture, or None while the program has unfinished work in the background."""
        self.background.await_handovers()
        for _ in range(2):  # ``allows_capture`` waits briefly, so the work may be finished on the second attempt
            state = collect()
            if self.background.allows_capture(self._contents.unfinished_futures):
                return state
            if self.background.defer_reason():
                break
        return None

    def may_hold_batch(self, capture_point: CapturePoint) -> bool:
        """Return whether the program may have fetched its next batch. A loop that only counts has not."""
        frame, arguments = capture_point
        loops = self._engine.loops.training_loops
        if arguments is not None or not loops or any(True for _ in self._contents.passes):
            return True
        names = loops[-1].loop.target_names
        variables = self._guard.run(lambda: scope_of(frame).variables())
        return not (
            names and isinstance(variables, Mapping) and all(type(variables.get(name)) is int for name in names)
        )

    def assumptions_at(self, step: int) -> Sequence[Assumption]:
        return self.alignment.assumptions_at(step)

    def explain(self, message: str, frame: FrameType) -> str:
        return self._contents.name_variables(message, frame)


class DataSourceCounting(StepListener):
    """Records at the first forward pass of each step how many items the loop's data sources have delivered."""

    is_always_due = True

    def __init__(self, engine: ProgramEngine, guard: Guard, contents: ProgramContents) -> None:
        self._engine = engine
        self._guard = guard
        self._contents = contents

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        engine = self._engine
        contents = self._contents
        if not is_in_loop or engine.replica is not None or engine.captures_at_forward:
            return
        is_at_outer_head = len(engine.loops.training_loops) > 1 and engine.notes.iteration_start_step == engine.steps
        if contents.sources.needs_scan or contents.first_batch.is_pending or is_at_outer_head:
            self._guard.run(lambda: contents.watch_sources(frame, arguments))
        if contents.sources.counted:
            contents.sources.on_forward()
