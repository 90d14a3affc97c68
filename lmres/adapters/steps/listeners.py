"""The components that take part in a training step, and the schedule by which the engine calls them.

A component subclasses ``StepListener``, overrides the events that it needs, and says in ``next_due_step`` when it has
work again. The engine skips it until then. A step is *quiet* if only the listeners with ``is_always_due`` run in it.

The schedule ends early, and all listeners run until the end of the step, if anything calls ``ListenerSchedule.wake``.
That happens after ``MAX_QUIET_S``, and whenever internal code runs under ``StepEngine.guarded``. A listener therefore
only has to predict the work that follows from the step's number and from its own state.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any, ClassVar

import torch

MAX_QUIET_S = 0.5
"""The time after which all listeners run once, to do what is due by the clock."""
NEVER = math.inf
"""The result of ``next_due_step`` for a listener that foresees no work."""
ForwardArguments = tuple[Sequence[object], Mapping[str, object]]
"""The positional and keyword arguments of a forward."""
CapturePoint = tuple[FrameType, ForwardArguments | None]
"""The innermost frame at a step boundary, and the forward's arguments (None if the boundary is not at a forward)."""


class StepListener:
    """A component that the engine notifies of the program's events, in the training thread. It must not raise.

    The events are listed in the order of a step. For each event, the listeners run in the order of their registration.
    """

    is_always_due: ClassVar[bool] = False
    """Whether the listener runs in every step. Each Python call in its events then slows all training."""
    is_due = True
    """Whether the engine currently calls the listener. Only the schedule assigns it."""

    def next_due_step(self, step: int) -> float:
        """Return the first step from ``step`` on after which this listener has work, or ``NEVER``."""
        return NEVER

    def on_boundary(self, step: int, capture_point: CapturePoint | None) -> None:
        """Handle the boundary after ``step``. The capture point is None if the state cannot be captured there."""

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        """Handle the first training forward of a step, or a forward that may belong to the setup."""

    def poll(self) -> None:
        """Continue pending work. This is called at each training forward, and before and after a backward pass."""

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        """Handle the start of a backward pass from ``tensors``, which are usually the loss."""

    def before_update(self) -> None:
        """Handle the announcement that parameters are about to change."""

    def after_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        """Handle an optimizer's step, or a manual update (None). If it is the first of a step, ``on_step`` follows."""

    def on_step(self, step: int) -> None:
        """Handle a completed training step."""

    def before_boundary(self, step: int) -> None:
        """Prepare the boundary that follows an update. The program has not run any code since that update."""

    # The remaining events are rare, and do not depend on the schedule.

    def before_recording(self) -> None:
        """Handle the start of a CUDA graph's recording, which is the last chance to see the modules that it calls."""

    def on_recorded_backward(self) -> None:
        """Handle the first backward pass in a CUDA graph's recording."""

    def after_recording(self) -> None:
        """Handle the end of a CUDA graph's recording."""

    def on_new_parameter(self) -> None:
        """Handle the registration of a parameter in a module, in any thread."""

    def on_new_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Handle the creation of an optimizer, in any thread."""

    def on_new_model(self) -> None:
        """Drop what is cached about the program's objects, because a new model may have replaced an earlier one."""

    def on_drop(self) -> None:
        """Release the tensors of a model or optimizer that the program has dropped. Any thread may call this."""


_Handlers = list[tuple[StepListener, Callable[..., Any]]]


class ListenerSchedule:
    """The registered listeners, and which of them are due.

    For each event of a step, an attribute of the same name has the listeners that override it, with their methods. The
    engine loops over these lists itself, because a helper function would add a call to each event.

    Attributes:
        is_quiet: Whether all listeners are skipped, except for those that are always due.
        due_step: The step after which the schedule ends.
        due_s: The monotonic time at which the schedule ends.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Remove all listeners."""
        self.all: list[StepListener] = []
        self.on_boundary: _Handlers = []
        self.on_forward: _Handlers = []
        self.poll: _Handlers = []
        self.on_backward: _Handlers = []
        self.before_update: _Handlers = []
        self.after_update: _Handlers = []
        self.on_step: _Handlers = []
        self.before_boundary: _Handlers = []
        self.is_quiet = False
        self.due_step = 0.0
        self.due_s = 0.0
        self._scheduled: list[StepListener] = []

    def add(self, *listeners: StepListener) -> None:
        for listener in listeners:
            listener.is_due = True
            self.all.append(listener)
            if not listener.is_always_due:
                self._scheduled.append(listener)
            for event in _STEP_EVENTS:
                if getattr(type(listener), event) is not getattr(StepListener, event):
                    getattr(self, event).append((listener, getattr(listener, event)))

    def ask(self, step: int) -> list[float]:
        """Return the next due step of each scheduled listener, for ``follow``."""
        return [listener.next_due_step(step) for listener in self._scheduled]

    def follow(self, step: int, due_steps: Sequence[float]) -> None:
        """Skip each listener that has no work after ``step``."""
        for listener, due_step in zip(self._scheduled, due_steps, strict=False):
            listener.is_due = due_step <= step
        self.due_step = min(due_steps, default=NEVER)
        self.due_s = time.monotonic() + MAX_QUIET_S
        self.is_quiet = step < self.due_step

    def wake(self) -> None:
        """Call all listeners from the next event on, until the end of the step. Any thread may call this."""
        self.is_quiet = False
        if self.due_s:
            self.due_s = 0.0
            for listener in self._scheduled:
                listener.is_due = True

    def stop(self) -> None:
        """Call no listener in the program's steps any more."""
        self.is_quiet = False
        self._scheduled = []
        for listener in self.all:
            listener.is_due = False


_STEP_EVENTS = (
    "on_boundary",
    "on_forward",
    "poll",
    "on_backward",
    "before_update",
    "after_update",
    "on_step",
    "before_boundary",
)
