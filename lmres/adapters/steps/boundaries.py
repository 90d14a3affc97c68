"""Decide at which step boundaries a snapshot can be taken.

A step boundary lies between an optimizer step and the next training forward. With several optimizers, an autograd graph
may *cross* a boundary. For example, a GAN generates a fake image once, and uses it for the critic's step and then for
the generator's step. Autograd graphs cannot be captured, so a snapshot from a crossed boundary cannot be restored. A
crossing is only detected when the backward pass runs. The snapshot is then discarded, and later boundaries that follow
a step of the same optimizer are skipped.
"""

import math
import time
from collections import deque
from dataclasses import dataclass

from lmres.system.log_output import write_log_line

MAX_SKIPPED_BOUNDARIES = 8
MAX_DISCARDED_SNAPSHOTS = 3
HISTORY_LENGTH = 64
MAX_BACKWARDS_WITHOUT_STEP = 10_000
"""An upper bound on the number of backward passes over which a program accumulates gradients."""
NOTICE_BACKWARDS = 20
NOTICE_S = 45.0
"""After this many backward passes and seconds without a step, the log says that there is no snapshot yet."""
NO_STEP_REASON = (
    f"{MAX_BACKWARDS_WITHOUT_STEP} backward passes ran without a step of a torch.optim optimizer, so the steps of"
    " this program cannot be counted. Use a torch.optim optimizer, or let the program save checkpoints"
)
CROSSED_BOUNDARY_REASON = (
    "every backward uses a forward from before the last optimizer step, and an autograd graph cannot be saved in a"
    " snapshot. Repeat the forward after that step, or let the program save checkpoints"
)


@dataclass(slots=True)
class _BoundaryRecord:
    """A past step boundary.

    Attributes:
        optimizer: The number of the optimizer whose step preceded the boundary.
        captured_step: The step captured at the boundary, or None if there is no valid snapshot.
    """

    optimizer: int
    captured_step: int | None


class BoundaryTracker:
    """Tracks recent step boundaries, and detects backward passes that cross them.

    Optimizers are identified by their number in the ``WeakRegistry``.

    Attributes:
        latest_index: The sequence number of the newest boundary.
        invalid_steps: The steps whose snapshots a backward pass has invalidated, until ``pop_invalid_steps``.
    """

    def __init__(self) -> None:
        self.latest_index = 0
        self._history: deque[_BoundaryRecord] = deque(maxlen=HISTORY_LENGTH)
        self.invalid_steps: list[int] = []
        self._unsafe_optimizers: set[int] = set()
        self._num_skipped = 0
        self._num_discarded = 0
        self._last_captured_step = -1
        self._backwards_without_step = 0
        self._notice_due_s = math.inf
        self._stepped_optimizers: set[int] = set()  # since the last forward
        self._was_crossed = False

    def record_step(self, optimizer: int, *, had_forward: bool) -> None:
        """Record an optimizer step, and whether a training forward has run since the previous step."""
        if had_forward:
            self._stepped_optimizers = {optimizer}
        else:
            self._stepped_optimizers = self._stepped_optimizers | {optimizer}

    def may_be_crossed(self, num_optimizers: int) -> bool:
        """Return whether a backward pass may still cross the newest boundary.

        The boundary counts as safe if all optimizers have stepped and no earlier boundary was crossed.
        """
        have_all_stepped = 0 < num_optimizers <= len(self._stepped_optimizers)
        return self._was_crossed or not have_all_stepped

    def count_backward_without_step(self) -> int:
        """Count a backward pass that precedes the first optimizer step, and return the total."""
        self._backwards_without_step += 1
        if self._backwards_without_step == 1:
            self._notice_due_s = time.monotonic() + NOTICE_S
        elif self._backwards_without_step >= NOTICE_BACKWARDS and time.monotonic() > self._notice_due_s:
            self._notice_due_s = math.inf
            write_log_line(
                f"lmres: no snapshot has been taken yet: {self._backwards_without_step} backward passes have run"
                " without a step of a torch.optim optimizer",
                level="info",
            )
        return self._backwards_without_step

    def add_boundary(self, step: int, optimizer: int, *, may_capture: bool = True) -> bool:
        """Record the boundary after an optimizer's step, and return whether to capture there (at most once a step)."""
        if self._history and self._history[-1].captured_step is not None:
            self._num_discarded = 0  # no backward pass has crossed the last snapshot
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
        """Invalidate the boundaries that a backward pass crosses. This tensor hook may run in any thread.

        Args:
            forward_boundary: The value of ``latest_index`` when the corresponding forward ran.
            gradient: Passed by autograd, and unused.
        """
        num_crossed = self.latest_index - forward_boundary
        if num_crossed <= 0:
            return
        for boundary in list(self._history)[-num_crossed:]:
            self._was_crossed = True
            self._unsafe_optimizers.add(boundary.optimizer)
            if boundary.captured_step is not None:
                self._num_discarded += 1
                self.invalid_steps.append(boundary.captured_step)
                boundary.captured_step = None
                self._last_captured_step = -1

    @property
    def is_always_crossed(self) -> bool:
        """Whether so many consecutive snapshots were discarded that no boundary seems usable."""
        return self._num_discarded >= MAX_DISCARDED_SNAPSHOTS

    def pop_invalid_steps(self) -> list[int]:
        """Return the steps whose snapshots were invalidated since the last call."""
        steps, self.invalid_steps = self.invalid_steps, []
        return steps
