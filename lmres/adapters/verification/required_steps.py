"""Notice a resumed program that ends sooner than the process before it did.

Matching steps do not show that a loop has as many items left as before. So a resumed program must reach the step that
the run had reached. If a training forward had followed the snapshot, it must also run one.

The end of a loop fails the attempt at once if the earlier process cannot have left that loop there, so that the program
does not save its final results. Otherwise another training loop may follow. The agent therefore knows the required
step too, and does not accept exit code 0 before it.
"""

from collections.abc import Callable

from lmres.adapters.runtime import agent_link
from lmres.errors import ResumeError, Unproved
from lmres.link.messages import StepRequired


class RequiredSteps:
    """How far a resumed program must get.

    Args:
        fail: Terminates the process with the given error.

    Attributes:
        is_from_files: Whether the state comes from a checkpoint. Otherwise it is the newest snapshot, and since every
            exit of a training loop forces a snapshot, the earlier process has left no loop at a later step.
    """

    def __init__(self, fail: Callable[[ResumeError], None]) -> None:
        self.is_from_files = False
        self._fail = fail
        self._session = agent_link.current()
        self._restored_step = 0
        self._reached_step = 0
        self._awaits_forward = False

    def begin(self, restored_step: int, reached_step: int, *, had_forward: bool) -> None:
        """Require the steps up to ``reached_step``, and a forward if one had followed the snapshot."""
        self._restored_step = restored_step
        self._update(reached_step, awaits_forward=had_forward)

    def on_forward(self) -> None:
        """Record a training forward. No step need follow it, as after the last micro-batches of an accumulation."""
        self._update(self._reached_step, awaits_forward=False)

    def waive(self) -> None:
        """Let the program end at any step, because it has a reason that the earlier process did not have."""
        self._update(0, awaits_forward=False)

    def is_short(self, step: int) -> bool:
        """Return whether the program must not end after ``step``."""
        return step < self._required_step

    def on_early_loop_exit(self, step: int) -> None:
        """Fail the attempt, unless the earlier process may have left the same loop and trained on in another."""
        if self._awaits_forward or (step > self._restored_step and not self.is_from_files):
            self._fail(Unproved(StepRequired(self._required_step).describe_end("training loop", step)))

    @property
    def _required_step(self) -> int:
        return max(self._reached_step, self._restored_step + 1 if self._awaits_forward else 0)

    def _update(self, reached_step: int, *, awaits_forward: bool) -> None:
        previous_step = self._required_step
        self._reached_step = reached_step
        self._awaits_forward = awaits_forward
        if self._session is not None and self._required_step != previous_step:
            self._session.send(StepRequired(self._required_step))
