"""The engine counts the program's steps, and dispatches its events to the snapshot, resume and quorum code.

A worker goes through up to three phases:

* ``setup``: The program runs as on a normal start, until the first training forward or the first loop of the call path.
* ``seek``: The warm-up iteration and the loop heads run in a sandbox, until the snapshot is restored.
* ``live``: The program trains, until the process exits.

A step that a gradient scaler skips is counted, because the program counts it too. With several optimizers, a new step
begins when an optimizer steps for the second time. Each step is followed by one *step boundary*. The boundary is
handled at the loop head if work is due there, and otherwise at the next training forward.

Most steps are *quiet*: nothing is due in them but reading the loss and a parameter sample. The checkpointer computes in
advance how long that lasts. The engine takes a short path until then, or until anything runs that is not part of it.

Three kinds of programs do not produce these events by themselves:

* A CUDA graph runs no Python code. ``graphed_steps`` repeats the recorded events at each replay.
* A compiled or traced step calls no module. ``infer_forward`` reports a forward of the optimizers' models instead.
* A passive rank has no optimizer step. ``passive_ranks`` derives its steps from those of the other ranks.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import Any, Protocol, TypeVar

import torch
from torch.autograd import profiler

from lmres.adapters.interpose import patches, training_thread
from lmres.adapters.program.call_path import LoopTracker
from lmres.adapters.program.loop_end import LoopExit
from lmres.adapters.program.source import StatementId
from lmres.adapters.runtime import device_waits, step_hooks
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.runtime.steps import MultiOptimizerCounter
from lmres.adapters.spi.engine import Phase
from lmres.adapters.spi.released import ReleasedEngine
from lmres.adapters.steps.boundaries import (
    CROSSED_BOUNDARY_REASON,
    MAX_BACKWARDS_WITHOUT_STEP,
    NO_STEP_REASON,
    BoundaryTracker,
)
from lmres.adapters.steps.model_search import find_owners
from lmres.adapters.steps.registry import ProgramObjects, RootModuleRegistry, WeakRegistry
from lmres.adapters.steps.skips import SkippedSteps
from lmres.adapters.variables.scopes import program_stack
from lmres.errors import ResumeError
from lmres.system.torch_support import explain_error

_R = TypeVar("_R")

ITERATION_START_KEY = "steps before the present round of the outermost loop"
"""Key in ``learned`` for the step count at the start of the outermost loop's current iteration."""
SETUP_DEPTH_KEY = "frames that run only setup loops"
"""Key in ``learned`` for the number of outer frames that run only setup loops."""
INFERRED_FORWARDS_KEY = "steps run without a visible forward"
"""Key in ``learned`` that is set once the engine has inferred a forward."""
MULTIPLE_THREADS_REASON = (
    "the training is spread over several threads, whose positions cannot be restored together. Run the whole training"
    " loop in one thread, or let the program save checkpoints"
)
_LOOP_INSPECTION_FAILED = "failed to inspect the training loop"
_PLANNING_FAILED = "failed to plan the next steps"
_NO_OPTIMIZER = -1
DISABLED_DEPTH = 1 << 30  # a value of ``inside`` that no real nesting depth reaches
ForwardArguments = tuple[Sequence[object], Mapping[str, object]]
"""The positional and keyword arguments of a forward."""
CapturePoint = tuple[FrameType, ForwardArguments | None]
"""The innermost frame at a step boundary, and the forward's arguments (None at a loop head)."""


class SnapshotListener(Protocol):
    """The engine's interface to the ``Checkpointer``, which documents these methods."""

    captures_at_forward: bool

    @property
    def states(self) -> dict[str, Any]: ...
    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None: ...
    def note_difference(self, reason: str) -> None: ...
    def poll_capture(self) -> None: ...
    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None: ...
    def before_recording(self) -> None: ...
    def on_recorded_backward(self) -> None: ...
    def after_recording(self) -> None: ...
    def on_optimizer_step(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None: ...
    def check_numerics(self) -> None: ...
    def on_step(self, step: int) -> None: ...
    def needs_loop_head(self, step: int) -> bool: ...
    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None: ...
    def before_step(self, invalid_steps: Sequence[int]) -> None: ...
    def begin_quiet_steps(self, step: int) -> bool: ...
    def stays_quiet(self, step: int) -> bool: ...
    def on_quiet_forward(self) -> bool: ...
    def on_quiet_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None: ...
    def drop_references(self) -> None: ...
    def release(self) -> None: ...


class ResumeListener(Protocol):
    """Steers a restarted program to its resume step. It receives events until it calls ``start_training``."""

    def before_module(self, module: torch.nn.Module) -> None:
        """Handle a module call by the program, whether or not it is a training forward."""

    def before_recording(self) -> None:
        """Handle the start of a CUDA graph's recording. Module calls in the recording are not reported."""

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        """Handle the start of a training forward."""

    def on_step_in_loop(self) -> None:
        """Handle an optimizer step in a loop that contains training forwards."""

    def on_program_end(self) -> None:
        """Handle a successful exit of the program."""

    def on_explicit_start(self) -> None:
        """Handle the program's declaration that it starts its loop at the resume step by itself."""

    def stop(self) -> None:
        """Abandon the resume, because the program has failed or this process is a forked child."""


class ReplicaListener(Protocol):
    """The engine's interface to quorum mode.

    It is called at every step boundary, at the loop head if possible, even if the worker is not protected.
    """

    def on_boundary(self, step: int, frame: FrameType, arguments: ForwardArguments | None) -> None: ...
    def before_update(self, optimizer: torch.optim.Optimizer | None) -> None: ...


class TrainingEndListener(Protocol):
    """The engine's interface to the ``TrainingEndHandler``, which observes training forwards and loop exits."""

    on_forward: Callable[[FrameType], None]

    def set_empty_loop_callback(self, callback: Callable[[], None]) -> None: ...

    def notify_empty_loop(self) -> None: ...

    def on_loop_exit(self, frame: FrameType, loop_exit: LoopExit) -> None: ...


class GraphListener(Protocol):
    """The engine's interface to ``GraphedSteps``, which takes over its events while a CUDA graph is recorded."""

    def record_forward(self, module: torch.nn.Module | None, arguments: ForwardArguments) -> None: ...
    def record_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None: ...
    def record_update(self, optimizer: torch.optim.Optimizer | None) -> None: ...
    def record_step(self, optimizer: torch.optim.Optimizer | None) -> None: ...


class _InternalScope:
    """A context manager that marks code in the training thread as internal, so its forwards and steps are ignored.

    Attributes:
        limit: The time limit that ``ProgramEngine.guarded`` applies to internal code.
    """

    __slots__ = ("_engine", "limit", "on_change")

    def __init__(self, engine: ProgramEngine, limit: AbstractContextManager[None]) -> None:
        self._engine = engine
        self.limit = limit
        self.on_change: Callable[[], None] | None = None

    def set_change_callback(self, on_change: Callable[[], None] | None) -> None:
        """Call ``on_change`` whenever internal code is entered or left. None removes the callback."""
        self.on_change = on_change

    def __enter__(self) -> None:
        if threading.get_ident() == training_thread.ident:
            self._engine.inside += 1
            if self.on_change is not None:
                self.on_change()

    def __exit__(self, *error: object) -> None:
        if threading.get_ident() == training_thread.ident:
            self._engine.inside -= 1
            if self.on_change is not None:
                self.on_change()

    def notify_change(self) -> None:
        if self.on_change is not None and training_thread.is_current():
            self.on_change()


class EngineStepState(MultiOptimizerCounter):
    """The step counter, and the progress within the current step.

    Attributes:
        attempts: The number of outermost optimizer steps in this process, including those that changed nothing.
        started_at: The step at which this process started training, or None before that.
    """

    __slots__ = (
        "attempts",
        "eval_is_training",
        "has_forward",
        "is_evaluating",
        "last_optimizer",
        "started_at",
        "steps_since_forward",
    )

    def __init__(self) -> None:
        super().__init__()
        self.attempts = 0
        self.started_at: int | None = None
        self.eval_is_training = False
        """Whether forwards in eval mode count as training, because the program steps without any other forwards."""
        self.last_optimizer: int | None = None
        """The number of the last optimizer that stepped, or None once the following boundary is handled."""
        self.has_forward = False
        """Whether a training forward has started since the last optimizer step."""
        self.is_evaluating = False
        """In quorum mode, whether a model was evaluated since the last step boundary or training forward."""
        self.steps_since_forward = 1
        """The number of steps since the last visible training forward. The start of the process counts as a step."""

    def start_at(self, step: int, stepped_optimizers: Iterable[int]) -> None:
        self.count = step
        self.started_at = step
        self.stepped_optimizers = set(stepped_optimizers)
        self.last_optimizer = None
        self.has_forward = False


class ProgramEngine(ReleasedEngine):
    """Tracks the program's phase and step, and notifies the checkpointer, the resumer and the replica of its events.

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
        self.resume_step = resume_step
        self.learned: dict[str, Any] = {}
        self.lost_times: Sequence[tuple[float, float]] = []
        self.inside = 0
        self.ours = _InternalScope(self, limit if limit is not None else nullcontext())
        self.phase: Phase = "setup"
        self.is_quiet = False
        """Whether the current step takes the short path."""
        self._submodule_code = step_hooks.WRAPPER_CODE
        self.steps = 0
        self.step_state = EngineStepState()
        self.objects = ProgramObjects()
        self.loops = LoopTracker(self._on_loop_exit, lambda: self.learned.update({ITERATION_START_KEY: self.steps}))
        self.boundaries = BoundaryTracker()
        self.skips = SkippedSteps(skipped_ranges, self.objects)
        self._graphs: GraphListener | None = None
        """Set while a CUDA graph is recorded."""
        self.on_other_forward: Callable[[torch.nn.Module, ForwardArguments], None] | None = None
        """Called for each outermost module call that is not a training forward, while the rank may be passive."""
        self.is_passive = False
        """Whether this rank has no optimizer step, and derives its steps from those of other ranks."""
        self._inferred_models: tuple[int, list[weakref.ref[torch.nn.Module]]] = (-1, [])
        """The number of optimizers that existed when their models were searched, and these models."""
        self._counted_optimizer: weakref.ref[torch.optim.Optimizer] | None = None
        self.checkpointer: SnapshotListener | None = None
        self.resumer: ResumeListener | None = None
        self.replica: ReplicaListener | None = None
        self.end_listener: TrainingEndListener | None = None
        self.refusal_reason: str | None = None
        """If set, protection ends for this reason once the program is in the live phase."""
        self._on_step = on_step
        self._on_problem = on_problem
        self._on_disabled: Callable[[], None] | None = None

    @property
    def is_protected(self) -> bool:
        return self.checkpointer is not None

    @property
    def is_followed(self) -> bool:
        """Whether this worker belongs to a replica group in quorum mode."""
        return self.replica is not None

    @property
    def attempts(self) -> int:
        return self.step_state.attempts

    @property
    def started_at(self) -> int | None:
        """The step at which this process started training, or None before that."""
        return self.step_state.started_at

    def outside(self) -> bool:
        """Return whether the training thread is calling from the program's code rather than from internal code."""
        return self.inside == 0 and threading.get_ident() == training_thread.ident

    def on_other_thread(self, *, builds_optimizer: bool = False) -> None:
        """Handle a training forward, or the creation of an optimizer, outside the training thread.

        The calling thread becomes the training thread if no training loop has started. A forward counts only in the
        main thread or in code that mentions ``backward``, so a thread that only runs evaluation or inference is
        ignored.
        """
        if device_waits.is_in_backward():  # activation checkpointing repeats forwards in autograd's thread
            return
        has_begun = self.loops.has_started or self.phase == "seek" or self.steps > 1
        if self.inside >= DISABLED_DEPTH:
            return
        if has_begun and (training_thread.is_main() or builds_optimizer):
            return

        is_main = threading.current_thread() is threading.main_thread()
        is_training = builds_optimizer or (is_main and not has_begun) or _stack_mentions_backward(sys._getframe())
        if not is_training:
            return
        if not has_begun:
            if not self.inside:
                training_thread.claim()
            return

        self.refusal_reason = MULTIPLE_THREADS_REASON  # takes effect after the training thread's next step
        if all(thread.ident != training_thread.ident for thread in threading.enumerate()):
            training_thread.claim()

    @property
    def roots(self) -> RootModuleRegistry:
        return self.objects.roots

    @property
    def optimizers(self) -> WeakRegistry:
        return self.objects.optimizers

    @property
    def schedulers(self) -> WeakRegistry:
        return self.objects.schedulers

    def restore_metadata(self, learned: dict[str, Any], lost_times: Sequence[tuple[float, float]]) -> None:
        """Restore ``learned`` and ``lost_times`` from the previous process."""
        self.learned = learned
        self.lost_times = lost_times
        self.loops.setup.max_depth = learned.get(SETUP_DEPTH_KEY, 0)

    def set_resume_step(self, step: int) -> None:
        self.resume_step = step

    def is_lost(self, path: str) -> bool:
        """Return whether a file or directory was last modified in steps that a restart has rolled back."""
        try:
            modified_s = os.stat(path).st_mtime  # noqa: PTH116
        except OSError:
            return False
        return any(snapshot_s < modified_s < restart_s for snapshot_s, restart_s in self.lost_times)

    def set_checkpointer(self, checkpointer: SnapshotListener) -> None:
        self.checkpointer = checkpointer
        self.objects.set_drop_callback(checkpointer.release)

    def set_resumer(self, resumer: ResumeListener | None) -> None:
        """Send the program's events to ``resumer`` until training starts. Pass None if the resume is abandoned."""
        self.resumer = resumer

    def set_end_listener(self, listener: TrainingEndListener) -> None:
        self.end_listener = listener

    def set_graph_listener(self, listener: GraphListener | None) -> None:
        self._graphs = listener
        self.is_quiet = False

    def watch_other_forwards(self, callback: Callable[[torch.nn.Module, ForwardArguments], None]) -> None:
        self.on_other_forward = callback

    def become_passive(self, step_loop: StatementId) -> None:
        """Accept steps without an optimizer from ``on_other_forward``. Each is a pass or several of ``step_loop``."""
        self.is_passive = True
        self.loops.step_loop = step_loop

    def set_replica(self, replica: ReplicaListener) -> None:
        self.replica = replica

    def set_eval_is_training(self, *, enabled: bool) -> None:
        self.step_state.eval_is_training = enabled

    def start_seeking(self) -> None:
        self.phase = "seek"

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
        self.step_state.start_at(step, stepped_optimizers)
        self.loops.setup.record_variables(sys._getframe())
        if not needs_verification:
            self._give_up_if_refused()
        elif self.checkpointer is not None:
            self.loops.watch_current_loop()

    def _give_up_if_refused(self) -> None:
        if self.refusal_reason is not None and self.checkpointer is not None:
            self.give_up(self.refusal_reason)

    def on_forward(self, module: torch.nn.Module | None, arguments: ForwardArguments) -> None:
        """Handle the start of a training forward of a module that the program calls.

        Raises:
            ResumeError: If a resume is in progress and fails.
        """
        if self._graphs is not None:
            self._graphs.record_forward(module, arguments)
            return
        state = self.step_state
        state.steps_since_forward = 0
        state.is_evaluating = False
        frame = sys._getframe(1)
        checkpointer = self.checkpointer
        if (
            self.is_quiet
            and checkpointer is not None
            and self.objects.roots.record_known_use(module, self.steps)
            and (state.has_forward or (self.loops.is_repeated_forward(frame) and checkpointer.on_quiet_forward()))
        ):
            if self.end_listener is not None:
                self.end_listener.on_forward(frame)
            if self.is_quiet:
                state.has_forward = True
                state.last_optimizer = None
                return
        self._handle_forward(frame, module, arguments)

    def infer_forward(self, optimizer: torch.optim.Optimizer | None = None) -> None:
        """Report a forward of the optimizers' models if this step and the previous one have had no visible forward.

        A single such step is no evidence of training, because libraries step an optimizer to initialize its state.

        Args:
            optimizer: The optimizer that is stepping, or None at a backward pass.
        """
        state = self.step_state
        if state.has_forward or not self.objects.optimizers:
            return
        if self.resumer is not None:
            if INFERRED_FORWARDS_KEY not in self.learned or (self.phase == "setup" and not state.attempts):
                return
        elif state.steps_since_forward < 2 or (optimizer is not None and not self._begins_step(optimizer)):
            return
        if optimizer is not None and _lacks_gradients(optimizer):  # for example, a schedule is being fast-forwarded
            return

        optimizer_count, model_refs = self._inferred_models
        if optimizer_count != self.objects.optimizers.count:
            owners = self.run_or_give_up(
                "failed to find the model", find_owners, self.objects.parameters(()), list(self.objects.roots)
            )
            model_refs = list(map(weakref.ref, owners or ()))
            self._inferred_models = self.objects.optimizers.count, model_refs
        self.learned[INFERRED_FORWARDS_KEY] = True
        for model in [model_ref() for model_ref in model_refs] or [None]:
            self._handle_forward(sys._getframe(), model, ((), {}))

    def _begins_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether a step of this optimizer would begin a new training step."""
        stepped = self.step_state.stepped_optimizers
        return not stepped or self.objects.optimizers.record_use(optimizer, self.steps) in stepped

    def _handle_forward(self, frame: FrameType, module: torch.nn.Module | None, arguments: ForwardArguments) -> None:
        if not self.is_passive:
            self.on_other_forward = None
        if self._on_disabled is not None:
            self.disable()
            self._on_disabled()
            return
        if self.end_listener is not None:
            self.end_listener.on_forward(frame)

        if module is not None:
            self._register_model(module)
        if not self.step_state.has_forward:
            self._on_first_forward(frame, arguments)
        if self.checkpointer is not None:
            self.checkpointer.poll_capture()
        if self.skips and self.phase == "live":
            self.run_or_give_up(
                "failed to back up the module buffers for a skipped step", self.skips.on_forward, self.steps
            )

    def _register_model(self, module: torch.nn.Module) -> None:
        roots = self.objects.roots
        is_known_root = module in roots
        is_new_root = not is_known_root and not roots.has_submodule(module)
        if is_known_root or is_new_root:
            roots.record_use(module, self.steps)
        if is_new_root and self.checkpointer is not None:
            for parameter in module.parameters():
                device_waits.register_device(parameter.device)
            self.checkpointer.drop_references()

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        """Handle the start of a backward pass.

        Args:
            tensors: The tensors from which the backward pass starts.
            accumulates_grad: Whether the pass accumulates into ``.grad``, unlike ``torch.autograd.grad``.
        """
        if self._graphs is not None:
            self._graphs.record_backward(tensors, accumulates_grad=accumulates_grad)
            return
        if accumulates_grad and not self.step_state.has_forward:
            self.infer_forward()
        is_before_steps = accumulates_grad and not self.step_state.attempts and self.is_protected
        if is_before_steps and self.boundaries.count_backward_without_step() >= MAX_BACKWARDS_WITHOUT_STEP:
            self.give_up(NO_STEP_REASON)
        if self.checkpointer is not None:
            self.checkpointer.on_backward(tensors, accumulates_grad=accumulates_grad)

    def _on_first_forward(self, frame: FrameType, arguments: ForwardArguments) -> None:
        """Handle the first training forward of a step."""
        is_in_loop = bool(self.run_or_give_up(_LOOP_INSPECTION_FAILED, self.loops.on_forward, frame))
        if self.resumer is not None:
            self.resumer.on_forward(frame, arguments, is_in_loop=is_in_loop)
            if self.resumer is not None:
                return
        elif self.phase == "setup":
            self.start_training(self.steps)
            self._notify_replica(frame, arguments)

        # A forward that is outside any loop and follows no step may be part of the setup.
        self.step_state.has_forward = is_in_loop or self.step_state.last_optimizer is not None
        if is_in_loop and self.step_state.attempts == 1:
            self.loops.ignore_setup_step()
        self.loops.stop_tracing()
        self._on_boundary(frame, arguments)
        if self.checkpointer is not None:
            self.checkpointer.on_forward(frame, arguments, is_in_loop=is_in_loop)

    def _on_boundary(self, frame: FrameType, arguments: ForwardArguments | None = None) -> None:
        """Handle the boundary after the last optimizer step, unless it was already handled.

        Args:
            frame: The innermost frame.
            arguments: The arguments of the forward that is starting, or None at the loop head.
        """
        optimizer_number = self.step_state.last_optimizer
        self.step_state.last_optimizer = None
        if optimizer_number is None:
            return
        self._notify_replica(frame, arguments)
        if self.checkpointer is None:
            return

        # Prefer the loop head, to which a restarted program can seek. Capturing at a forward is the fallback.
        may_capture = arguments is None or bool(self.loops.problem) or self.checkpointer.captures_at_forward
        should_capture = self.boundaries.add_boundary(self.steps, optimizer_number, may_capture=may_capture)
        if self.boundaries.is_always_crossed:
            self.give_up(CROSSED_BOUNDARY_REASON)
        elif should_capture:
            self.checkpointer.on_boundary(self.steps, (frame, arguments))
        else:
            self.checkpointer.on_boundary(self.steps, None)

    def _on_loop_exit(self, frame: FrameType, loop_exit: LoopExit) -> None:
        self.is_quiet = False
        if self.end_listener is not None and self.is_protected:
            self.end_listener.on_loop_exit(frame, loop_exit)

    def _notify_replica(self, frame: FrameType, arguments: ForwardArguments | None) -> None:
        if self.replica is not None:
            self.step_state.is_evaluating = False
            with self.ours:
                self.replica.on_boundary(self.steps, frame, arguments)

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
            self.on_other_forward = None

        self.step_state.attempts += 1
        frame = sys._getframe(1)
        checkpointer = self.checkpointer
        is_in_loop = (
            self.is_quiet
            and self.refusal_reason is None
            and (self.step_state.has_forward or self.objects.optimizers.count > 1)
            and checkpointer is not None
            and checkpointer.stays_quiet(self.steps + 1)
            and self.loops.on_repeated_step(frame)
        )
        self.is_quiet = is_in_loop
        if not self.is_quiet:
            is_in_loop = bool(self.run_or_give_up(_LOOP_INSPECTION_FAILED, self._locate_step, frame))
        if self.resumer is not None:
            if is_in_loop:
                self.step_state.record_step(id(optimizer))
                self.resumer.on_step_in_loop()
            # Outside a warm-up iteration, this is a setup step without a training forward.
            if self.ours.on_change is None:
                self.step_state.eval_is_training = True
            return

        had_forward = self.step_state.has_forward
        self.step_state.has_forward = False
        if optimizer is None:
            self.step_state.last_optimizer = _NO_OPTIMIZER
        else:
            self.step_state.last_optimizer = self.objects.optimizers.record_use(optimizer, self.steps)
        if not self.is_quiet or self.objects.optimizers.count > 1:
            self.boundaries.record_step(self.step_state.last_optimizer, had_forward=had_forward)
        is_new_step = self.step_state.record_step(self.step_state.last_optimizer)
        if is_new_step:
            self.steps = self.step_state.count
            self.step_state.steps_since_forward += 1

        if self.is_quiet and checkpointer is not None:
            checkpointer.on_quiet_update(optimizer, is_new_step=is_new_step)
        else:
            self._handle_update(optimizer, is_new_step=is_new_step, had_forward=had_forward)
        if is_new_step:
            self._on_step(self.steps)
        if not self.is_quiet:
            self._plan_boundary()
        self.loops.exit_watcher.rearm()

    def _handle_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool, had_forward: bool) -> None:
        if self.skips:
            self.run_or_give_up(
                "failed to restore the module buffers after a skipped step", self.skips.on_step, self.steps
            )
        if self.checkpointer is not None and self.phase == "live":
            self.checkpointer.on_optimizer_step(optimizer, is_new_step=is_new_step)

        if is_new_step:
            if self.phase == "setup" or not had_forward:
                self.step_state.eval_is_training = True
            if self.checkpointer is not None and self.phase == "live":
                self.run_or_give_up(f"failed to record step {self.steps}", self.checkpointer.on_step, self.steps)
                self._give_up_if_refused()
            patches.remove_setup_patches()

    def _plan_boundary(self) -> None:
        """Stop at the loop head if work is due there. Otherwise begin quiet steps if nothing else is due."""
        checkpointer = self.checkpointer
        if self.replica is not None or (checkpointer is not None and checkpointer.needs_loop_head(self.steps)):
            self.stop_at_head()
        elif checkpointer is not None and self.phase == "live" and not self.is_passive:
            is_ordinary = self.loops.is_settled and self.steps > self.skips.last_step + 1
            if is_ordinary and self.run_or_give_up(_PLANNING_FAILED, checkpointer.begin_quiet_steps, self.steps):
                self.is_quiet = True
                self._submodule_code = step_hooks.code_for_submodules()

    def _locate_step(self, frame: FrameType) -> bool:
        """Update the loop tracker after an optimizer step, and return whether the step is in a training loop."""
        loops = self.loops
        if self.phase != "seek":
            loops.check_setup_loops(frame, is_at_step=True)
        should_watch_exit = self.is_protected and self.resumer is None
        is_in_loop = loops.on_step(frame, should_watch_exit)

        if not self.resume_step and loops.exit_watcher.is_watching:
            self.learned.setdefault(ITERATION_START_KEY, self.steps)

        is_loop_elsewhere = loops.is_driven_from_outside or not loops.has_started
        if is_loop_elsewhere and self.steps and not training_thread.is_main():
            self.refusal_reason = MULTIPLE_THREADS_REASON
        return is_in_loop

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

        if not optimizer:
            optimizer = self._counted_optimizer() if self._counted_optimizer is not None else None
        step = self.steps
        if optimizer is None or self._begins_step(optimizer):
            step += 1
        return step in self.skips

    def end_quiet_steps(self) -> None:
        """Take the long path from the next event on. Any thread may call this."""
        self.is_quiet = False

    def stop_at_head(self) -> None:
        """Handle the pending step boundary, if any, at the loop head instead of at the next forward."""
        self.is_quiet = False
        if (
            self.step_state.last_optimizer is not None
            and self.phase == "live"
            and not self.loops.problem
            and self.outside()
        ):
            self.loops.stop_at_head(self._on_boundary)

    def before_step(
        self, optimizer: torch.optim.Optimizer | None = None, *, counted: torch.optim.Optimizer | None = None
    ) -> None:
        """Notify the replica and the checkpointer that parameters are about to change."""
        if self._graphs is not None:
            self._graphs.record_update(optimizer)
            return
        if optimizer is not None and not self.step_state.has_forward:
            self.infer_forward(optimizer)

        if counted is not None and self.skips.last_step:
            self._counted_optimizer = weakref.ref(counted)
        else:
            self._counted_optimizer = None

        if self.replica is not None and self.phase == "live":
            self.replica.before_update(optimizer)
        if self.checkpointer is not None:
            boundaries = self.boundaries
            self.checkpointer.before_step(boundaries.pop_invalid_steps() if boundaries.invalid_steps else ())

    def guarded(self, call: Callable[..., _R], *arguments: object) -> _R:
        """Run a function as internal code, under the time limit. This ends the quiet steps."""
        self.is_quiet = False
        with self.ours.limit, self.ours:
            if not profiler._is_profiler_enabled:
                return call(*arguments)
            with profiler.record_function("lmres"):
                return call(*arguments)

    def run_or_give_up(self, failure_message: str, call: Callable[..., _R], *arguments: object) -> _R | None:
        """Run a function like ``guarded``. On any error but ``ResumeError``, end protection and return None."""
        try:
            return self.guarded(call, *arguments)
        except ResumeError:
            raise
        except Exception as error:
            reraise_if_from_signal(error)
            if self.checkpointer is not None:
                self.give_up(f"{failure_message}: {explain_error(error)}")
            return None

    def call_torch(
        self,
        phase: int,
        function: Callable[..., _R],
        args: Sequence[object],
        kwargs: Mapping[str, object],
        *,
        may_hide_modules: bool = False,
    ) -> _R:
        """Call the original of a wrapped function, like internal code. Call it only from the training thread.

        Args:
            phase: The phase to record, or 0 if the caller has recorded it.
            function: The original function. Its time does not count as the cost of the hooks.
            args: The positional arguments for ``function``.
            kwargs: The keyword arguments for ``function``.
            may_hide_modules: Whether a quiet step may bypass the wrapper of module calls meanwhile.
        """
        code = step_hooks.call_module.__code__
        hides_modules = may_hide_modules and self.is_quiet and not profiler._is_profiler_enabled
        start_ns = time.perf_counter_ns()
        self.inside += 1
        try:
            if self.ours.on_change is not None:
                self.ours.on_change()
            if hides_modules:
                step_hooks.call_module.__code__ = self._submodule_code
            result: _R = step_hooks.run_phase(phase, function, args, kwargs) if phase else function(*args, **kwargs)
            return result
        finally:
            self.inside -= 1
            if hides_modules:
                step_hooks.call_module.__code__ = code
            if self.ours.on_change is not None:
                self.ours.on_change()
            step_hooks.cost.steps_ns -= time.perf_counter_ns() - start_ns

    def as_program(self, call: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Call back into the program from internal code, so that the callee's forwards and steps count."""
        saved_depth = self.inside
        self.inside = 0
        self.ours.notify_change()
        try:
            return call(*args, **kwargs)
        finally:
            self.inside = saved_depth
            self.ours.notify_change()

    def disable(self) -> None:
        """Deactivate all patches for the rest of this process."""
        self.inside = DISABLED_DEPTH
        self.is_quiet = False
        self.checkpointer = None
        self.resumer = None
        self.loops.exit_watcher.stop()
        self.loops.stop_tracing()

    def disable_at_next_forward(self, callback: Callable[[], None]) -> None:
        """Stop taking snapshots. At the next training forward, deactivate all patches and call ``callback``."""
        self.checkpointer = None
        self.is_quiet = False
        self._on_disabled = callback

    def on_program_end(self) -> None:
        """Handle the end of the program."""
        if self.checkpointer is not None and self.phase == "live":
            self.checkpointer.check_numerics()
        self.objects.set_drop_callback(None)  # the interpreter is about to free all objects
        self.loops.exit_watcher.stop()
        self.loops.stop_tracing()
        if self.resumer is not None:
            self.resumer.on_program_end()

    def refuse(self, reason: str) -> None:
        """End protection because the program uses an unsupported feature. During setup, wait until training starts."""
        if self.phase == "setup":
            self.refusal_reason = reason
        else:
            self.give_up(reason)

    def give_up(self, reason: str) -> None:
        """End protection and report the reason. During a resume, this is deferred."""
        if self.resumer is not None:  # the snapshot is restored first
            self.refusal_reason = reason
            return
        self.checkpointer = None
        self.is_quiet = False
        self._on_problem(reason)


def _stack_mentions_backward(frame: FrameType) -> bool:
    return any("backward" in name for caller in program_stack(frame) for name in caller.f_code.co_names)


def _lacks_gradients(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer has trainable parameters, none of which has a gradient."""
    trainable = [tensor for group in optimizer.param_groups for tensor in group["params"] if tensor.requires_grad]
    return bool(trainable) and all(tensor.grad is None for tensor in trainable)


patches.skip_compilation(ProgramEngine.call_torch.__code__)
