"""Track whether the worker is protected, and end its protection.

Protection ends at most once, and the program then trains on without snapshots. A reason that arises during the setup or
a resume is kept until the program trains, so that an existing snapshot is still restored and verified (``gate``).
"""

from collections.abc import Callable
from typing import Protocol, TypeVar

from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.spi.engine import AddedStates, Phase
from lmres.adapters.steps.gate import ResumeGate
from lmres.adapters.steps.listeners import ListenerSchedule
from lmres.errors import ResumeError
from lmres.system.torch_support import explain_error

_R = TypeVar("_R")


class _Engine(Protocol):
    """What ``Protection`` uses of the engine."""

    phase: Phase
    gate: ResumeGate
    listeners: ListenerSchedule

    def guarded(self, call: Callable[..., _R], *arguments: object) -> _R: ...


class Protection:
    """Whether snapshots are taken, and the reason to stop taking them.

    Args:
        engine: The engine whose listeners stop when protection ends.
        on_problem: Called with the reason when protection ends.

    Attributes:
        checkpointer: What adapters see of the checkpointer, or None if the worker is not protected.
        refusal_reason: If set, protection ends for this reason once the program is in the live phase.
        on_disabled: If set, the engine deactivates all patches at the next training forward, and calls this.
        on_given_up: Also called with the reason when protection ends.
    """

    def __init__(self, engine: _Engine, on_problem: Callable[[str], None]) -> None:
        self.checkpointer: AddedStates | None = None
        self.refusal_reason: str | None = None
        self.on_disabled: Callable[[], None] | None = None
        self.on_given_up: Callable[[str], None] = lambda _: None
        self._engine = engine
        self._on_problem = on_problem

    def run_or_give_up(self, failure_message: str, call: Callable[..., _R], *arguments: object) -> _R | None:
        """Run a function as internal code. After an error, end protection and return None, or fail the resume."""
        try:
            return self._engine.guarded(call, *arguments)
        except ResumeError as error:
            self._engine.gate.on_error(error)
            raise
        except Exception as error:
            reraise_if_from_signal(error)
            self._engine.gate.on_error(error)
            if self.checkpointer is not None:
                self.give_up(f"{failure_message}: {explain_error(error)}")
            return None

    def refuse(self, reason: str) -> None:
        """End protection because the program uses an unsupported feature. During setup, wait until training starts."""
        if self._engine.phase == "setup":
            self.refusal_reason = reason
        else:
            self.give_up(reason)

    def refuse_after_step(self, reason: str) -> None:
        """End protection after the training thread's next step. Any thread may call this."""
        self.refusal_reason = reason

    def give_up(self, reason: str) -> None:
        """End protection and report the reason. During a resume, this is deferred."""
        if self._engine.gate.is_closed:  # the snapshot is restored and verified first
            self.refusal_reason = reason
            return
        self.end()
        self._on_problem(reason)
        self.on_given_up(reason)

    def give_up_if_refused(self) -> None:
        if self.refusal_reason is not None and self.checkpointer is not None:
            self.give_up(self.refusal_reason)

    def disable_at_next_forward(self, callback: Callable[[], None]) -> None:
        """Stop taking snapshots. At the next training forward, deactivate all patches and call ``callback``."""
        self.end()
        self.on_disabled = callback

    def end(self) -> None:
        """End protection at once, without a report."""
        self.checkpointer = None
        self._engine.listeners.stop()
