"""Follow a program that declares where its steps end, and notice if it has stopped doing so."""

from collections.abc import Callable

from lmres.adapters.steps.state import EngineStepState


class DeclaredSteps:
    """The steps that the program has declared with ``Session.end_step``.

    Args:
        state: Knows which optimizers have taken part in the current step.

    Attributes:
        is_active: Whether only the program says where its steps end.
        ended_step: The last completed step.
        on_missing_call: Called if an optimizer trains twice before the next ``end_step``. None if that is allowed.
    """

    def __init__(self, state: EngineStepState) -> None:
        self.is_active = False
        self.ended_step = 0
        self.on_missing_call: Callable[[], None] | None = None
        self._state = state
        self._undeclared_steps = 0

    def require_end_step(self, on_missing_call: Callable[[], None] | None) -> None:
        """Call a function if an optimizer trains twice before the next ``end_step``. None lifts the requirement."""
        self.on_missing_call = on_missing_call
        self._undeclared_steps = 0
        self._state.stepped_optimizers = set()

    def count_undeclared_update(self, optimizer_number: int) -> None:
        """Count an optimizer's step while an ``end_step`` is required, and complain at the second training step."""
        if self.on_missing_call is not None and self._state.record_step(optimizer_number):
            self._undeclared_steps += 1
            if self._undeclared_steps > 1:
                self.on_missing_call()
