"""The engine for an unchanged program, which also tracks its loops.

It handles a step boundary at the loop head if work is due there, because a restarted program can seek to that point.
Capturing at the next training forward is the fallback. A passive rank has no optimizer step: ``passive_ranks`` derives
its steps from those of the other ranks.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any, Protocol

import torch

from lmres.adapters.interpose import training_thread
from lmres.adapters.runtime.call_stack import module_of, program_stack
from lmres.adapters.schema.notes import Notes
from lmres.adapters.schema.position import StatementId
from lmres.adapters.spi.engine import Running
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import NEVER, ForwardArguments, StepListener
from lmres.adapters.steps.threads import MULTIPLE_THREADS_REASON
from lmres.adapters.variables.scopes import scope_of
from lmres.autoresume.program.call_path import LoopTracker
from lmres.autoresume.program.loop_end import LoopExit

_LOOP_INSPECTION_FAILED = "failed to inspect the training loop"


class ReplicaListener(Protocol):
    """The engine's interface to quorum mode.

    It is called at every step boundary, at the loop head if possible, even if the worker is not protected.
    """

    def on_boundary(self, step: int, frame: FrameType, arguments: ForwardArguments | None) -> None: ...
    def before_update(self, optimizer: torch.optim.Optimizer | None) -> None: ...

    def on_outer_head(self, frame: FrameType) -> None:
        """Handle the header of the outermost loop, if the steps run in an inner loop."""

    def on_loop_exit(self) -> None:
        """Handle the end of the outermost loop."""

    def defer_reason(self, frame: FrameType) -> str:
        """Return why no snapshot may be taken now, or an empty string."""


class TrainingEndListener(Protocol):
    """The engine's interface to the ``TrainingEndHandler``, which observes loop exits."""

    def set_empty_loop_callback(self, callback: Callable[[], None]) -> None: ...
    def notify_empty_loop(self) -> None: ...
    def on_loop_exit(self, frame: FrameType, loop_exit: LoopExit) -> None: ...


class _LoopInspection(StepListener):
    """Says when the call stacks must be inspected. Otherwise they are only looked up among the known ones."""

    def __init__(self, engine: ProgramEngine) -> None:
        self._engine = engine

    def next_due_step(self, step: int) -> float:
        return NEVER if self._engine.loops.is_settled and not self._engine.is_passive else step

    def on_new_parameter(self) -> None:
        self._engine.loops.setup.record_parameter()

    def on_new_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        loops = self._engine.loops
        loops.setup.record_optimizer(optimizer, has_trained=loops.has_started)


class ProgramEngine(StepEngine):
    """Tracks the program's loops in addition to its steps. It takes the arguments of ``StepEngine``."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.loops = LoopTracker(self._on_loop_exit, self._on_header)
        self.captures_at_forward = False
        """Whether snapshots are taken at a forward, because the program starts its loop at the resume step itself."""
        self.replica: ReplicaListener | None = None
        self.end_listener: TrainingEndListener | None = None
        self.listeners.add(_LoopInspection(self))
        self._is_known_forward = self.loops.is_repeated_forward
        self._is_known_step = self.loops.on_repeated_step
        self.callbacks.after_update = self.loops.exit_watcher.rearm

    @property
    def is_followed(self) -> bool:
        return self.replica is not None

    @property
    def has_loop_started(self) -> bool:
        return super().has_loop_started if self.declared.is_active else self.loops.has_started

    def restore_metadata(self, notes: Notes, lost_times: Sequence[tuple[float, float]]) -> None:
        super().restore_metadata(notes, lost_times)
        self.loops.setup.max_depth = notes.setup_depth or 0

    def running(self, module: str) -> Running:
        frames = (frame for frame in program_stack(sys._getframe()) if module_of(frame) == module)
        return [(frame.f_code.co_name, scope_of(frame).variables()) for frame in frames]

    def capture_at_forwards(self) -> None:
        self.captures_at_forward = True

    def declare_steps(self, on_missing_call: Callable[[], None]) -> None:
        super().declare_steps(on_missing_call)
        self.end_listener = None
        self._stop_tracing()

    def set_end_listener(self, listener: TrainingEndListener) -> None:
        self.end_listener = listener

    def become_passive(self, step_loop: StatementId) -> None:
        """Accept steps without an optimizer from ``on_other_forward``. Each is a pass or several of ``step_loop``."""
        self.is_passive = True
        self.loops.step_loop = step_loop

    def set_replica(self, replica: ReplicaListener) -> None:
        self.replica = replica
        self.callbacks.before_update = replica.before_update

    def start_seeking(self) -> None:
        self.phase = "seek"

    def start_training(self, step: int, stepped_optimizers: Sequence[int] = ()) -> None:
        has_resumed = self.resumer is not None
        super().start_training(step, stepped_optimizers)
        if self.declared.is_active:
            return
        self.loops.setup.record_variables(sys._getframe())
        if has_resumed and self.is_protected:
            self.loops.watch_current_loop()

    def _locate_forward(self, frame: FrameType) -> bool:
        return bool(self.protection.run_or_give_up(_LOOP_INSPECTION_FAILED, self.loops.on_forward, frame))

    def _start_at_forward(self, frame: FrameType, arguments: ForwardArguments) -> None:
        super()._start_at_forward(frame, arguments)
        self._notify_replica(frame, arguments)

    def _reach_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if is_in_loop and self.step_state.attempts == 1:
            self.loops.ignore_setup_step()
        self.loops.stop_tracing()
        self._reach_boundary(frame, arguments)

    def _reach_boundary(self, frame: FrameType, arguments: ForwardArguments | None = None) -> None:
        """Handle the pending boundary, if any, at a forward with these arguments or (None) at the loop head."""
        optimizer_number = self.step_state.pop_boundary()
        if optimizer_number is not None:
            self._notify_replica(frame, arguments)
            may_capture = arguments is None or bool(self.loops.problem) or self.captures_at_forward
            self.dispatcher.on_boundary(optimizer_number, (frame, arguments) if may_capture else None)

    def _notify_replica(self, frame: FrameType, arguments: ForwardArguments | None) -> None:
        if self.replica is not None:
            self.step_state.is_evaluating = False
            with self.ours:
                self.replica.on_boundary(self.steps, frame, arguments)

    def _locate_step(self, frame: FrameType) -> bool:
        return bool(self.protection.run_or_give_up(_LOOP_INSPECTION_FAILED, self._inspect_step, frame))

    def _inspect_step(self, frame: FrameType) -> bool:
        """Update the loop tracker after an optimizer step, and return whether the step is in a training loop."""
        loops = self.loops
        if self.phase != "seek":
            loops.check_setup_loops(frame, is_at_step=True)
        should_watch_exit = self.is_protected and self.resumer is None
        is_in_loop = loops.on_step(frame, should_watch_exit)

        if not self.resume_step and loops.exit_watcher.is_watching and self.notes.iteration_start_step is None:
            self.notes.iteration_start_step = self.steps

        is_loop_elsewhere = loops.is_driven_from_outside or not loops.has_started
        if is_loop_elsewhere and self.steps and not training_thread.is_main():
            self.protection.refusal_reason = MULTIPLE_THREADS_REASON
        return is_in_loop

    def _plan(self) -> None:
        if self.replica is not None:  # it needs every loop head, so no step is quiet
            self.stop_at_head()
        else:
            super()._plan()

    def stop_at_head(self, on_head: Callable[[FrameType], None] | None = None) -> None:
        """Handle the pending step boundary, if any, at the loop head. ``on_head`` runs there instead, if given."""
        self.listeners.wake()
        if (
            self.step_state.last_optimizer is not None
            and self.phase == "live"
            and not self.loops.problem
            and self.outside()
        ):
            self.loops.stop_at_head(on_head or self._reach_boundary)

    def _on_header(self, frame: FrameType | None) -> None:
        self.notes.iteration_start_step = self.steps
        if self.replica is not None and frame is not None and len(self.loops.training_loops) > 1:
            with self.ours:
                self.replica.on_outer_head(frame)

    def _on_loop_exit(self, frame: FrameType, loop_exit: LoopExit) -> None:
        self.listeners.wake()
        if self.replica is not None and not loop_exit.is_inner:
            with self.ours:
                self.replica.on_loop_exit()
        if self.end_listener is not None and self.is_protected:
            self.end_listener.on_loop_exit(frame, loop_exit)

    def disable(self) -> None:
        super().disable()
        self._stop_tracing()

    def on_program_end(self) -> None:
        self._stop_tracing()
        super().on_program_end()

    def _stop_tracing(self) -> None:
        self.loops.exit_watcher.stop()
        self.loops.stop_tracing()
