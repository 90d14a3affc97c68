"""The ``Guard`` of a worker that has a step engine."""

from collections.abc import Callable

from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.retry import ProtectionReporter
from lmres.errors import VaultAway


class EngineGuard(Guard):
    """The guard of the engine's listeners. Their work runs as internal code, under the engine's time limit.

    Until a resume has passed its checks, an error fails the attempt. Only a lost vault does not, which no check needs.
    """

    def __init__(self, engine: StepEngine, reporter: ProtectionReporter) -> None:
        super().__init__(reporter)
        self._engine = engine

    @property
    def is_protected(self) -> bool:
        return self._engine.is_protected

    def give_up(self, reason: str) -> None:
        self._engine.give_up(reason)

    def _call(self, work: Callable[[], object]) -> object:
        return self._engine.guarded(work)

    def handle_error(self, error: Exception, activity: Activity | None = None) -> None:
        self._engine.listeners.wake()
        with self._engine.ours:
            if not isinstance(error, VaultAway):
                self._engine.gate.on_error(error)
            super().handle_error(error, activity)
