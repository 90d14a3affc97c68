"""Pass the events of a step to the listeners that are due, and ask them when they are due next.

The engine loops over the listeners of ``on_backward`` and ``before_update`` itself, which saves a call in every step.
"""

from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType

import torch

from lmres.adapters.interpose import patches
from lmres.adapters.runtime import step_hooks
from lmres.adapters.spi.engine import Position
from lmres.adapters.steps.boundaries import CROSSED_BOUNDARY_REASON, BoundaryTracker
from lmres.adapters.steps.listeners import CapturePoint, ForwardArguments, ListenerSchedule
from lmres.adapters.steps.protection import Protection


@dataclass(slots=True)
class StepCallbacks:
    """Functions that are called outside the schedule, and even if the worker is not protected.

    Attributes:
        on_training_forward: Called at each training forward.
        on_other_forward: Called for each outermost module call that is not a training forward, until this rank trains.
        on_evaluation_forward: Called for each such call between two steps. In quorum mode, it returns whether the call
            belongs to an evaluation.
        on_inference: Called for each outermost module call without gradients, or in evaluation mode.
        before_update: Called before each update of the live program.
        after_update: Called at the very end of each update, unless the program declares its steps.
    """

    on_training_forward: Callable[[FrameType], None] | None = None
    on_other_forward: Callable[[torch.nn.Module, ForwardArguments], None] | None = None
    on_evaluation_forward: Callable[[torch.nn.Module], bool] | None = None
    on_inference: Callable[[], None] | None = None
    before_update: Callable[[torch.optim.Optimizer | None], None] | None = None
    after_update: Callable[[], None] | None = None


class Dispatcher:
    """Calls the listeners. The methods are in the order of a step, and named after the events of ``StepListener``.

    Args:
        position: The engine's phase and step.
        listeners: The listeners, and which of them are due.
        protection: Ends if no boundary can be captured, or if a listener fails to plan.
        boundaries: Decides at which boundaries the listeners may capture.
        on_step: Called with the step count after each new step.

    Attributes:
        requested_pause_step: Returns the step at which the agent wants a pause, or 0.
    """

    def __init__(
        self,
        position: Position,
        listeners: ListenerSchedule,
        protection: Protection,
        boundaries: BoundaryTracker,
        on_step: Callable[[int], None],
    ) -> None:
        self._position = position
        self._listeners = listeners
        self._protection = protection
        self._boundaries = boundaries
        self._on_step = on_step
        self.requested_pause_step: Callable[[], int] = int

    def on_boundary(self, optimizer_number: int, capture_point: CapturePoint | None) -> None:
        """Handle the boundary after an optimizer's step. Pass None if no program could resume from this point."""
        if self._protection.checkpointer is None:
            return
        position = self._position
        may_capture = capture_point is not None
        should_capture = self._boundaries.add_boundary(position.steps, optimizer_number, may_capture=may_capture)
        if self._boundaries.is_always_crossed:
            self._protection.give_up(CROSSED_BOUNDARY_REASON)
        for listener, on_boundary in self._listeners.on_boundary:
            if listener.is_due:
                on_boundary(position.steps, capture_point if should_capture else None)

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        for listener, on_forward in self._listeners.on_forward:
            if listener.is_due:
                on_forward(frame, arguments, is_in_loop=is_in_loop)

    def poll(self) -> None:
        """Let the listeners continue their pending work."""
        for listener, poll in self._listeners.poll:
            if listener.is_due:
                poll()

    def after_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        if self._position.phase == "live":
            for listener, after_update in self._listeners.after_update:
                if listener.is_due:
                    after_update(optimizer, is_new_step=is_new_step)

    def on_step(self) -> None:
        """Announce a completed step, also to the agent. A refusal takes effect here."""
        position = self._position
        if position.phase == "live":
            for listener, on_step in self._listeners.on_step:
                if listener.is_due:
                    on_step(position.steps)
            if self._protection.refusal_reason is not None:
                self._protection.give_up_if_refused()
        if patches.setup_only_patches:
            patches.remove_setup_patches()
        self._on_step(position.steps)
        # The agent writes its request, and then reads the step. In the opposite order here, one of the two sees the
        # other's write. Otherwise this rank could pass the boundary at which the other ranks wait for it.
        if self.requested_pause_step():
            self._listeners.wake()

    def plan(self) -> None:
        """Ask the listeners when they are due next, and let those that are due now prepare the boundary."""
        position = self._position
        listeners = self._listeners
        if self._protection.checkpointer is None or position.phase != "live":
            return
        due_steps = self._protection.run_or_give_up("failed to plan the next steps", listeners.ask, position.steps)
        if due_steps is not None:
            listeners.follow(position.steps, due_steps)
            step_hooks.review_submodules()
        for listener, before_boundary in listeners.before_boundary:
            if listener.is_due:
                before_boundary(position.steps)

    # The remaining events are rare, and do not depend on the schedule.

    def on_new_model(self) -> None:
        """Make the listeners drop what they have cached about the program's objects."""
        self._listeners.wake()
        for listener in self._listeners.all:
            listener.on_new_model()

    def on_drop(self) -> None:
        self._listeners.wake()
        for listener in self._listeners.all:
            listener.on_drop()
