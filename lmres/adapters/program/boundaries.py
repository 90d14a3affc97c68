"""Decide at which boundaries of a live program a snapshot can be taken.

A boundary lies between an optimizer step and the next training forward. With several optimizers, a forward from before
the boundary may still be needed after it: a GAN computes a fake image once, for the step of its critic and then for the
step of its generator. A graph cannot be captured, so such a boundary is not restorable. This shows only when the
backward runs. The snapshot from there is then discarded, and boundaries after steps of the same optimizer are skipped
from then on.
"""

from collections import deque
from dataclasses import dataclass

PATIENCE = 8
TRIES = 3
KEPT = 64
STEPLESS_BACKWARDS = 10_000
"""More backwards than any program accumulates gradients over."""
STEPLESS = (
    f"{STEPLESS_BACKWARDS} backward passes ran without a step of a torch.optim optimizer, so the steps of this program"
    " cannot be counted. Use a torch.optim optimizer, or let the program save checkpoints"
)
CROSSED = (
    "every backward uses a forward from before the last optimizer step, and an autograd graph cannot be saved in a"
    " snapshot. Repeat the forward after that step, or let the program save checkpoints"
)


@dataclass(slots=True)
class _Past:
    """One boundary. ``after``: the optimizer that had stepped; ``captured``: the captured step if it is still valid."""

    after: int
    captured: int | None


class Boundaries:
    """Keeps the recent boundaries. ``number`` is that of the newest one. Optimizers are identified by number."""

    def __init__(self) -> None:
        self.number = 0
        self._past: deque[_Past] = deque(maxlen=KEPT)
        self._void: list[int] = []
        self._unfit: set[int] = set()
        self._skipped = 0
        self._discarded = 0
        self._step = -1
        self._stepless = 0
        self._stepped: set[int] = set()  # one after the other, without a forward
        self._was_crossed = False

    def note_step(self, optimizer: int, *, had_forward: bool) -> None:
        if had_forward:
            self._stepped = {optimizer}
        else:
            self._stepped = self._stepped | {optimizer}

    def may_be_crossed(self, optimizers: int) -> bool:
        """Return whether a backward may reach behind the newest boundary. None does if all optimizers have stepped."""
        have_all_stepped = 0 < optimizers <= len(self._stepped)
        return self._was_crossed or not have_all_stepped

    def count_stepless(self) -> int:
        """Count a backward before the first optimizer step. Return how many there have been."""
        self._stepless += 1
        return self._stepless

    def begin(self, step: int, after: int, *, may_capture: bool = True) -> bool:
        """Add a boundary after a step of this optimizer. Return whether to capture there, at most once per step."""
        if self._past and self._past[-1].captured is not None:
            self._discarded = 0  # no backward has reached behind the last snapshot
        self.number += 1

        if after in self._unfit:
            self._skipped += 1
        else:
            self._skipped = 0
        if self._skipped >= PATIENCE:
            self._unfit.clear()  # try again: the program may have changed its pattern

        should_capture = may_capture and after not in self._unfit and step != self._step
        captured_step = None
        if should_capture:
            self._step = step
            captured_step = step
        self._past.append(_Past(after=after, captured=captured_step))
        return should_capture

    def used(self, born: int, gradient: object = None) -> None:
        """A hook, in any thread: a backward uses a forward that ran when ``born`` was the newest boundary."""
        num_crossed = self.number - born
        if num_crossed <= 0:
            return
        for boundary in list(self._past)[-num_crossed:]:
            self._was_crossed = True
            self._unfit.add(boundary.after)
            if boundary.captured is not None:
                self._discarded += 1
                self._void.append(boundary.captured)
                boundary.captured = None
                self._step = -1

    @property
    def hopeless(self) -> bool:
        return self._discarded >= TRIES

    def take_void(self) -> list[int]:
        """Return the captured steps that turned out not to be restorable since the last call."""
        steps, self._void = self._void, []
        return steps
