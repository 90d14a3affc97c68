"""Tell an evaluation from the model calls without gradients that belong to every step, such as a teacher's."""

from collections import deque

import torch

from lmres.autoresume.replica.source_lines import current_call
from lmres.autoresume.variables.scopes import Calls

_REMEMBERED_STEPS = 2
"""One step would not do, because a program may evaluate in two consecutive steps, such as the first two."""


class EvaluationDetector:
    """A model call is a part of an evaluation unless the same chain of source lines made it in the last steps too."""

    def __init__(self) -> None:
        self._calls: set[Calls] = set()
        self._earlier_calls: deque[set[Calls]] = deque(maxlen=_REMEMBERED_STEPS)
        self._boundaries = 0

    @property
    def knows_training_step(self) -> bool:
        return self._boundaries > _REMEMBERED_STEPS  # the first boundary may end only a part of a step

    @property
    def has_other_forward(self) -> bool:
        return bool(self._calls)

    def on_boundary(self) -> None:
        self._boundaries += 1
        self._earlier_calls.append(self._calls)
        self._calls = set()

    def on_forward(self, module: torch.nn.Module) -> bool:
        """Record a call that is no training forward, and return whether it belongs to an evaluation."""
        if next(module.parameters(), None) is None:  # a loss, a metric or a transform
            return False
        call = current_call()
        self._calls.add(call)
        return not (self._earlier_calls and all(call in calls for calls in self._earlier_calls))
