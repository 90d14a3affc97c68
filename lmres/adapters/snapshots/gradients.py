"""Learn whether a loop drops its gradients between its head and its first forward.

Many loops begin with ``zero_grad()``. At the head they still have the last gradients, which are as large as the model
and would be stored for each rank. A state has zeros in their place. The next forward confirms that, for each state.
"""

from __future__ import annotations

from lmres.adapters.program.engine import ProgramEngine

_ARE_DROPPED = "the loop begins by dropping its gradients"
"""A key of ``learned``."""


class Gradients:
    """Knows whether snapshots need the gradients. ``are_watched``: call ``were_dropped`` at the next forward."""

    def __init__(self, engine: ProgramEngine) -> None:
        self.are_watched = self._are_left_out = False
        self._engine = engine

    @property
    def are_unknown(self) -> bool:
        return self.are_watched and _ARE_DROPPED not in self._engine.learned

    def are_spent(self, *, if_unknown: bool) -> bool:
        """Return whether the state at this head does without the gradients."""
        known = self._engine.learned.get(_ARE_DROPPED)
        self.are_watched = known is not False and self._exist()
        self._are_left_out = self.are_watched and (if_unknown if known is None else known)
        return self._are_left_out

    def were_dropped(self) -> bool:
        """Return False if the last state lacks gradients that the program still has."""
        self.are_watched = False
        are_dropped = self._engine.learned[_ARE_DROPPED] = not self._exist()
        return are_dropped or not self._are_left_out

    def _exist(self) -> bool:
        objects = self._engine.objects
        return any(each.is_leaf and each.grad is not None for each in objects.parameters(objects.modules()))
