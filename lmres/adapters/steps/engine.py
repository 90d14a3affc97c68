"""The engine counts the program's steps, and dispatches their events to the listeners (``listeners``).

A worker goes through up to three phases:

* ``setup``: The program runs as on a normal start, until the first training forward or the first loop of the call path.
* ``seek``: The warm-up iteration and the loop heads of an unchanged program run in a sandbox, until the restore.
* ``live``: The program trains, until the process exits.

A step that a gradient scaler skips is counted, because the program counts it too. With several optimizers, a new step
begins when an optimizer steps for the second time. Each step is followed by one *step boundary*, which is handled at
the next training forward. A subclass that knows the program's loops can handle it earlier, at the loop head.

After ``declare_steps``, only the program says where its steps end. ``start_training`` then ends the setup, and
``end_step`` completes a step and handles its boundary. The step in progress counts from its first update on, as above.

Two kinds of programs do not produce these events by themselves:

* A CUDA graph runs no Python code. ``graphed_steps`` repeats the recorded events at each replay.
* A compiled or traced step calls no module. ``infer_forward`` reports a forward of the optimizers' models instead.

The engine owns the phase and the step count. Each other job has a collaborator with its own state:

* ``protection``: whether snapshots are taken, and why that ends.
* ``gate``: whether a resume has yet to pass its checks, so that an error must fail the attempt.
* ``dispatcher`` and ``callbacks``: pass the events on, to the listeners that are due and to single functions.
* ``declared``: the steps that the program declares.
* ``skips``: the steps whose updates are skipped.
* ``objects`` and ``boundaries``: the program's models and optimizers, and the boundaries that can be captured.
"""

from __future__ import annotations

import sys
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from types import FrameType, SimpleNamespace
from typing import Any, Protocol

import torch

from lmres.adapters.runtime import device_waits
from lmres.adapters.schema.notes import Notes
from lmres.adapters.spi.engine import AddedStates, Phase, Running
from lmres.adapters.steps.boundaries import MAX_BACKWARDS_WITHOUT_STEP, NO_STEP_REASON, BoundaryTracker
from lmres.adapters.steps.declared_steps import DeclaredSteps
from lmres.adapters.steps.dispatch import Dispatcher, StepCallbacks
from lmres.adapters.steps.gate import ResumeGate
from lmres.adapters.steps.inference import ForwardInference
from lmres.adapters.steps.internal import DISABLED_DEPTH, InternalCode
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.steps.protection import Protection
from lmres.adapters.steps.registry import ProgramObjects, RootModuleRegistry, WeakRegistry
from lmres.adapters.steps.resume_listener import ResumeListener
from lmres.adapters.steps.skips import SkippedSteps
from lmres.adapters.steps.state import EngineStepState
from lmres.system.file_clock import times_of

_NO_OPTIMIZER = -1


class GraphListener(Protocol):
    """The engine's interface to ``GraphedSteps``, which takes over its events while a CUDA graph is recorded."""

    def record_forward(self, module: torch.nn.Module | None, arguments: ForwardArguments) -> None: ...
    def record_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None: ...
    def record_update(self, optimizer: torch.optim.Optimizer | None) -> None: ...
    def record_step(self, optimizer: torch.optim.Optimizer | None) -> None: ...


class StepEngine(InternalCode):
    """Tracks the program's phase and step, and notifies the listeners and the resumer of its events.

    Framework adapters see this class through ``spi.engine.Engine``, which documents the remaining members.

    Args:
        resume_step: The step to resume from, or 0 to start from the beginning.
        on_step: Called with the step count after each new step.
        on_problem: Called with the reason when protection ends.
        limit: A context manager that limits the duration of the code that ``guarded`` runs.
        skipped_ranges: The first and last step of each range whose updates are skipped.
    """

    def __init__(
        self,
        *,
        resume_step: int,
        on_step: Callable[[int], None],
        on_problem: Callable[[str], None],
        limit: AbstractContextManager[None] | None = None,
        skipped_ranges: Iterable[Sequence[int]] = (),
    ) -> None:
        super().__init__(limit)
        self.resume_step = resume_step
        self.notes = Notes()
        self.lost_times: Sequence[tuple[float, float]] = []
        self.hooks = SimpleNamespace(restored=[])
        self.phase: Phase = "setup"
        self.steps = 0
        self.is_passive = False
        """Whether this rank has no optimizer step, and derives its steps from those of other ranks."""
        self.resumer: ResumeListener | None = None
        self.step_state = EngineStepState()
        self.objects = ProgramObjects()
        self.boundaries = BoundaryTracker()
        self.gate: ResumeGate = ResumeGate(self)
        self.protection: Protection = Protection(self, on_problem)
        self.dispatcher: Dispatcher = Dispatcher(self, self.listeners, self.protection, self.boundaries, on_step)
        self.callbacks = StepCallbacks()
        self.declared = DeclaredSteps(self.step_state)
        self.skips = SkippedSteps(skipped_ranges, self.objects, self.protection)
        self._inference: ForwardInference = ForwardInference(self, self.objects, self.step_state, self.protection)
        self._graphs: GraphListener | None = None
        """Set while a CUDA graph is recorded."""
        self._is_known_forward: Callable[[FrameType], bool] = bool
        self._is_known_step: Callable[[FrameType], bool] = bool
        """These two return whether the event is in the training loop as before, so that it need not be located."""

    @property
    def checkpointer(self) -> AddedStates | None:
        return self.protection.checkpointer

    @property
    def is_protected(self) -> bool:
        return self.protection.checkpointer is not None

    @property
    def is_followed(self) -> bool:
        """Whether this worker belongs to a replica group in quorum mode."""
        return False

    @property
    def has_loop_started(self) -> bool:
        """Whether a training forward has run in the training loop."""
        return self.phase == "live" and bool(self.objects.optimizers.count)

    @property
    def attempts(self) -> int:
        return self.step_state.attempts

    @property
    def started_at(self) -> int | None:
        """The step at which this process started training, or None before that."""
        return self.step_state.started_at

    @property
    def roots(self) -> RootModuleRegistry:
        return self.objects.roots

    @property
    def optimizers(self) -> WeakRegistry:
        return self.objects.optimizers

    @property
    def learned(self) -> dict[str, Any]:
        return self.notes.adapter_values

    def restore_metadata(self, notes: Notes, lost_times: Sequence[tuple[float, float]]) -> None:
        """Restore ``notes`` and ``lost_times`` from the previous process."""
        self.notes = notes
        self.lost_times = lost_times

    def set_resume_step(self, step: int) -> None:
        self.resume_step = step

    def count_from(self, step: int) -> None:
        """Count the steps from a state that the setup has loaded."""
        self.resume_step = step
        self.steps = step

    def is_lost(self, path: str) -> bool:
        """Return whether a file or directory was last modified in steps that a restart has rolled back."""
        try:
            modified_s = times_of(path, follow_symlinks=True).modified_s
        except OSError:
            return False
        return any(snapshot_s < modified_s < restart_s for snapshot_s, restart_s in self.lost_times)

    def running(self, module: str) -> Running:
        """Return the running functions of a module with their variables, as far as a resume restores them."""
        return ()

    def start_protection(self, checkpointer: AddedStates) -> None:
        self.protection.checkpointer = checkpointer
        self.objects.set_drop_callback(self.dispatcher.on_drop)

    def set_resumer(self, resumer: ResumeListener | None) -> None:
        """Send the program's events to ``resumer`` until training starts. Pass None if the resume is abandoned."""
        self.resumer = resumer

    def set_graph_listener(self, listener: GraphListener | None) -> None:
        self._graphs = listener
        self.listeners.wake()

    def set_eval_is_training(self, *, enabled: bool) -> None:
        self.step_state.eval_is_training = enabled

    def start_training(self, step: int, stepped_optimizers: Sequence[int] = ()) -> None:
        """Enter the live phase.

        Args:
            step: The number of completed steps.
            stepped_optimizers: The numbers of the optimizers that took part in the last completed step.
        """
        # A resume is verified after the next step, so protection must last until then.
        needs_verification = self.resumer is not None
        self.phase = "live"
        self.resumer = None
        self.steps = step
        self.declared.ended_step = step
        self.step_state.start_at(step, stepped_optimizers)
        if not needs_verification:
            self.protection.give_up_if_refused()

    # -- steps that the program declares -------------------------------------------------------------------------------

    def declare_steps(self, on_missing_call: Callable[[], None]) -> None:
        """Stop counting optimizer steps, and return to the setup. See ``DeclaredSteps`` for the argument."""
        self.declared.is_active = True
        self.phase = "setup"
        self.steps = 0
        self.callbacks.on_other_forward = None
        self.declared.require_end_step(on_missing_call)

    def end_step(self, step: int, frame: FrameType) -> None:
        """Complete a declared step, and handle its boundary."""
        has_updated = self.steps != self.declared.ended_step
        self.steps = step
        self.declared.ended_step = step
        if self.inside >= DISABLED_DEPTH:
            return
        state = self.step_state
        listeners = self.listeners
        self.declared.on_missing_call = None
        state.has_forward = False
        optimizer_number = state.pop_boundary() or _NO_OPTIMIZER
        if step >= listeners.due_step or time.monotonic() >= listeners.due_s:
            listeners.wake()
        if self.skips.last_step and not has_updated:
            self.skips.on_update(self.steps)
        self.dispatcher.on_step()
        if not listeners.is_quiet:
            self._plan()
        if not listeners.is_quiet:
            self.dispatcher.on_boundary(optimizer_number, (frame, None))

    def _count_declared_update(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Count the step in progress from its first update on. Only ``end_step`` completes it."""
        state = self.step_state
        declared = self.declared
        optimizers = self.objects.optimizers
        number = _NO_OPTIMIZER if optimizer is None else optimizers.record_use(optimizer, declared.ended_step)
        if not state.has_forward:
            state.eval_is_training = True
        elif declared.on_missing_call is not None:
            declared.count_undeclared_update(number)
        if self.phase != "live":
            state.steps_since_forward += 1
            state.has_forward = False
            return

        is_new_step = self.steps == declared.ended_step
        if is_new_step or not state.has_forward:
            state.steps_since_forward += 1
        self.steps = declared.ended_step + 1
        state.last_optimizer = number
        if not self.listeners.is_quiet or optimizers.count > 1:
            self.boundaries.record_step(number, had_forward=is_new_step)
        if self.skips.last_step:
            self.skips.on_update(self.steps)
        self.dispatcher.after_update(optimizer, is_new_step=is_new_step)

    # -- the program's events, in the order of a step ------------------------------------------------------------------

    def on_forward(
        self, module: torch.nn.Module | None, arguments: ForwardArguments, *, is_inferred: bool = False
    ) -> None:
        """Handle the start of a training forward of a module that the program calls.

        Raises:
            ResumeError: If a resume is in progress and fails.
        """
        if self._graphs is not None:
            self._graphs.record_forward(module, arguments)
            return
        if not is_inferred:
            self.step_state.steps_since_forward = 0
            self.step_state.is_evaluating = False
        frame = sys._getframe(1)
        if not self.is_passive:
            self.callbacks.on_other_forward = None
        if self.protection.on_disabled is not None:
            self.disable()
            self.protection.on_disabled()
            return
        if self.callbacks.on_training_forward is not None:
            self.callbacks.on_training_forward(frame)

        if module is not None and not self.objects.roots.record_known_use(module, self.steps):
            self._register_model(module)
        if not self.step_state.has_forward:
            self._on_first_forward(frame, arguments)
        if not self.listeners.is_quiet:
            self.dispatcher.poll()
        if self.skips.last_step and self.steps <= self.skips.last_step and self.phase == "live":
            self.skips.on_forward(self.steps)

    def infer_forward(self, optimizer: torch.optim.Optimizer | None = None) -> None:
        """Report a forward of the optimizers' models if the program trains without a visible one.

        Args:
            optimizer: The optimizer that is stepping, or None at a backward pass.
        """
        if self.step_state.has_forward or not self.objects.optimizers:
            return
        if not self._inference.is_training(optimizer, is_resuming=self.resumer is not None):
            return
        for model in self._inference.models(optimizer):
            self.notes.has_inferred_forwards = True
            self.on_forward(model, ((), {}), is_inferred=True)

    def _register_model(self, module: torch.nn.Module) -> None:
        if self.objects.roots.has_submodule(module):
            return
        self.objects.roots.record_use(module, self.steps)
        if self.is_protected:
            for parameter in module.parameters():
                device_waits.register_device(parameter.device)
            self.dispatcher.on_new_model()

    def _on_first_forward(self, frame: FrameType, arguments: ForwardArguments) -> None:
        """Handle the first training forward of a step."""
        if self.declared.is_active:
            self.step_state.has_forward = True
            if self.phase == "live":
                self.dispatcher.on_forward(frame, arguments, is_in_loop=True)
            return

        is_in_loop = (self.listeners.is_quiet and self._is_known_forward(frame)) or self._locate_forward(frame)
        if self.resumer is not None:
            self.resumer.on_forward(frame, arguments, is_in_loop=is_in_loop)
            if self.resumer is not None:
                return
        elif self.phase == "setup":
            self._start_at_forward(frame, arguments)

        # A forward that is outside any loop and follows no step may be part of the setup.
        self.step_state.has_forward = is_in_loop or self.step_state.last_optimizer is not None
        if self.listeners.is_quiet:  # no listener has work at this boundary
            self.step_state.last_optimizer = None
        else:
            self._reach_forward(frame, arguments, is_in_loop=is_in_loop)
        self.dispatcher.on_forward(frame, arguments, is_in_loop=is_in_loop)

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        """Handle the start of a backward pass.

        Args:
            tensors: The tensors from which the backward pass starts.
            accumulates_grad: Whether the pass accumulates into ``.grad``, unlike ``torch.autograd.grad``.
        """
        if self._graphs is not None:
            self._graphs.record_backward(tensors, accumulates_grad=accumulates_grad)
            return
        self.step_state.backwards += 1
        if accumulates_grad and not self.step_state.has_forward:
            self.infer_forward()
        is_before_steps = accumulates_grad and not self.step_state.attempts and self.is_protected
        if is_before_steps and self.boundaries.count_backward_without_step() >= MAX_BACKWARDS_WITHOUT_STEP:
            self.give_up(NO_STEP_REASON)
        if not self.listeners.is_quiet:
            self.dispatcher.poll()
        for listener, on_backward in self.listeners.on_backward:
            if listener.is_due:
                on_backward(tensors, accumulates_grad=accumulates_grad)

    def before_step(
        self, optimizer: torch.optim.Optimizer | None = None, *, counted: torch.optim.Optimizer | None = None
    ) -> None:
        """Notify the listeners that parameters are about to change."""
        if self._graphs is not None:
            self._graphs.record_update(optimizer)
            return
        if optimizer is not None and not self.step_state.has_forward:
            self.infer_forward(optimizer)

        if counted is not None and self.skips.last_step:
            self.skips.counted_optimizer = weakref.ref(counted)
        else:
            self.skips.counted_optimizer = None

        if self.callbacks.before_update is not None and self.phase == "live":
            self.callbacks.before_update(optimizer)
        if self.boundaries.invalid_steps:
            self.listeners.wake()
        for listener, before_update in self.listeners.before_update:
            if listener.is_due:
                before_update()

    def attempted(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Count an outermost optimizer step, even if it changed no parameter.

        Args:
            optimizer: The optimizer that stepped, or None if the program updates its parameters manually.
        """
        if self._graphs is not None:
            self._graphs.record_step(optimizer)
            return
        if optimizer is not None and not self.step_state.has_forward:  # a compiled step is not announced
            self.infer_forward(optimizer)
        if not self.is_passive:
            self.callbacks.on_other_forward = None

        state = self.step_state
        listeners = self.listeners
        state.attempts += 1
        if self.steps + 1 >= listeners.due_step or time.monotonic() >= listeners.due_s:
            listeners.wake()
        if self.declared.is_active:
            self._count_declared_update(optimizer)
            return

        frame = sys._getframe(1)
        is_in_loop = (listeners.is_quiet and self._is_known_step(frame)) or self._locate_step(frame)
        if self.resumer is not None:
            self._note_step_of_resume(self.resumer, optimizer, is_in_loop=is_in_loop)
            return

        had_forward = state.has_forward
        state.has_forward = False
        number = _NO_OPTIMIZER if optimizer is None else self.objects.optimizers.record_use(optimizer, self.steps)
        state.last_optimizer = number
        if not listeners.is_quiet or self.objects.optimizers.count > 1:
            self.boundaries.record_step(number, had_forward=had_forward)
        is_new_step = state.record_step(number)
        if is_new_step:
            self.steps = state.count
            state.steps_since_forward += 1
            if self.phase == "setup" or not had_forward:
                state.eval_is_training = True

        if self.skips.last_step:
            self.skips.on_update(self.steps)
        self.dispatcher.after_update(optimizer, is_new_step=is_new_step)
        if is_new_step:
            self.dispatcher.on_step()
        if not listeners.is_quiet:
            self._plan()
        if self.callbacks.after_update is not None:
            self.callbacks.after_update()

    def _note_step_of_resume(
        self, resumer: ResumeListener, optimizer: torch.optim.Optimizer | None, *, is_in_loop: bool
    ) -> None:
        """Tell the resumer of an optimizer step before the restore, which does not count."""
        if is_in_loop:
            self.step_state.record_step(id(optimizer))
            resumer.on_step_in_loop()
        # Outside a warm-up iteration, this is a setup step without a training forward.
        if self.ours.on_change is None:
            self.step_state.eval_is_training = True

    def is_skipped(self, optimizer: torch.optim.Optimizer | None) -> bool:
        """Return whether the upcoming update belongs to a skipped step.

        Args:
            optimizer: The optimizer that is about to step, or None if the update is nested in a framework's step.
        """
        if (
            not self.skips.last_step
            or self.resumer is not None
            or self.inside >= DISABLED_DEPTH
            or self._graphs is not None
        ):
            return False
        if optimizer is None and self.phase != "live":  # a framework is initializing the optimizer state
            return False

        if self.declared.is_active:
            return self.phase == "live" and self.declared.ended_step + 1 in self.skips
        return self.skips.has_next_update(optimizer, self.steps, self.step_state)

    # -- what a subclass implements to find the steps of a program that does not declare them --------------------------

    def _locate_forward(self, frame: FrameType) -> bool:
        """Return whether a training forward may run in the training loop, which cannot precede the optimizers."""
        return bool(self.objects.optimizers.count or self.step_state.attempts)

    def _start_at_forward(self, frame: FrameType, arguments: ForwardArguments) -> None:
        """Enter the live phase at the first training forward of a program that is not resumed."""
        self.start_training(self.steps)

    def _reach_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        """Handle the boundary at the first training forward of a step, unless it was already handled."""
        optimizer_number = self.step_state.pop_boundary()
        if optimizer_number is not None:
            self.dispatcher.on_boundary(optimizer_number, None)

    def _locate_step(self, frame: FrameType) -> bool:
        """Return whether an optimizer step belongs to the training loop. During a resume, none does."""
        return self.resumer is None

    def _plan(self) -> None:
        """Prepare the boundary after a step that is not quiet."""
        self.dispatcher.plan()

    # -- the end of protection -----------------------------------------------------------------------------------------

    def disable(self) -> None:
        """Deactivate all patches for the rest of this process."""
        self.inside = DISABLED_DEPTH
        self.resumer = None
        self.protection.end()

    def on_program_end(self) -> None:
        """Handle the end of the program."""
        self.objects.set_drop_callback(None)  # the interpreter is about to free all objects
        if self.resumer is not None:
            self.resumer.on_program_end()

    def refuse(self, reason: str) -> None:
        self.protection.refuse(reason)

    def give_up(self, reason: str) -> None:
        self.protection.give_up(reason)
