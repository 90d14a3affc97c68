"""Decide at which boundaries of a live program a snapshot can be taken.

A boundary lies between an optimizer step and the next training forward. With several optimizers, a forward from before
the boundary may still be needed after it: a GAN computes a fake image once, for the step of its critic and then for the
step of its generator. A graph cannot be captured, so such a boundary is not restorable. This shows only when the
backward runs. The snapshot from there is then discarded, and boundaries after steps of the same optimizer are skipped
from then on.
"""

from collections import deque
from dataclasses import dataclass

MAX_SKIPPED_BOUNDARIES = 8
MAX_DISCARDED_SNAPSHOTS = 3
HISTORY_LENGTH = 64
MAX_BACKWARDS_WITHOUT_STEP = 10_000
"""More backwards than any program accumulates gradients over."""
NO_STEP_REASON = (
    f"{MAX_BACKWARDS_WITHOUT_STEP} backward passes ran without a step of a torch.optim optimizer, so the steps of this program"
    " cannot be counted. Use a torch.optim optimizer, or let the program save checkpoints"
)
CROSSED_BOUNDARY_REASON = (
    "every backward uses a forward from before the last optimizer step, and an autograd graph cannot be saved in a"
    " snapshot. Repeat the forward after that step, or let the program save checkpoints"
)


@dataclass(slots=True)
class _BoundaryRecord:
    """One boundary. ``after``: the optimizer that had stepped; ``captured``: the captured step if it is still valid."""

    optimizer: int
    captured_step: int | None


class BoundaryTracker:
    """Keeps the recent boundaries. ``number`` is that of the newest one. Optimizers are identified by number."""

    def __init__(self) -> None:
        self.latest_index = 0
        self._history: deque[_BoundaryRecord] = deque(maxlen=HISTORY_LENGTH)
        self._invalid_steps: list[int] = []
        self._unsafe_optimizers: set[int] = set()
        self._num_skipped = 0
        self._num_discarded = 0
        self._last_captured_step = -1
        self._backwards_without_step = 0
        self._stepped_optimizers: set[int] = set()  # one after the other, without a forward
        self._was_crossed = False

    def record_step(self, optimizer: int, *, had_forward: bool) -> None:
        if had_forward:
            self._stepped_optimizers = {optimizer}
        else:
            self._stepped_optimizers = self._stepped_optimizers | {optimizer}

    def may_be_crossed(self, num_optimizers: int) -> bool:
        """Return whether a backward may reach behind the newest boundary. None does if all optimizers have stepped."""
        have_all_stepped = 0 < num_optimizers <= len(self._stepped_optimizers)
        return self._was_crossed or not have_all_stepped

    def count_backward_without_step(self) -> int:
        """Count a backward before the first optimizer step. Return how many there have been."""
        self._backwards_without_step += 1
        return self._backwards_without_step

    def add_boundary(self, step: int, optimizer: int, *, may_capture: bool = True) -> bool:
        """Add a boundary after a step of this optimizer. Return whether to capture there, at most once per step."""
        if self._history and self._history[-1].captured_step is not None:
            self._num_discarded = 0  # no backward has reached behind the last snapshot
        self.latest_index += 1

        if optimizer in self._unsafe_optimizers:
            self._num_skipped += 1
        else:
            self._num_skipped = 0
        if self._num_skipped >= MAX_SKIPPED_BOUNDARIES:
            self._unsafe_optimizers.clear()  # try again: the program may have changed its pattern

        should_capture = may_capture and optimizer not in self._unsafe_optimizers and step != self._last_captured_step
        captured_step = None
        if should_capture:
            self._last_captured_step = step
            captured_step = step
        self._history.append(_BoundaryRecord(optimizer=optimizer, captured_step=captured_step))
        return should_capture

    def on_backward(self, forward_boundary: int, gradient: object = None) -> None:
        """A hook, in any thread: a backward uses a forward that ran when ``born`` was the newest boundary."""
        num_crossed = self.latest_index - forward_boundary
        if num_crossed <= 0:
            return
        for boundary in list(self._history)[-num_crossed:]:
            self._was_crossed = True
            self._unsafe_optimizers.add(boundary.optimizer)
            if boundary.captured_step is not None:
                self._num_discarded += 1
                self._invalid_steps.append(boundary.captured_step)
                boundary.captured_step = None
                self._last_captured_step = -1

    @property
    def is_always_crossed(self) -> bool:
        return self._num_discarded >= MAX_DISCARDED_SNAPSHOTS

    def pop_invalid_steps(self) -> list[int]:
        """Return the captured steps that turned out not to be restorable since the last call."""
        steps, self._invalid_steps = self._invalid_steps, []
        return steps
