"""Pause the worker at a boundary when the agent requests it, so that all ranks stop at the same saved step.

The agent writes one number to the progress page: the step to pause at, ``NEXT`` for the next boundary, or 0 for none.
The worker reads it once a step. While it is paused it still marks progress, so that it does not look hung. It continues
when the number changes, or after a time limit, even if the agent is gone. The limit is ``MAX_PAUSE_S`` and
``PAUSE_ROUNDS`` times what the state may take to become safe.

For a rehearsal the worker goes on for some steps after it has saved the step, and only then reports that one.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import VaultAway

NEXT = 1
MAX_PAUSE_S = 10.0
PAUSE_ROUNDS = 3
"""One until a buffer is free, one for this step, and one for the vault of a host that is about to go."""
_POLL_S = 0.005
_MARK_S = 0.05


class CanNotSave(Exception):
    """This step cannot be saved. ``not_before``: the first step that can; ``problem``: why none can."""

    def __init__(self, *, not_before: int = 0, problem: str = "") -> None:
        super().__init__(problem or f"not before step {not_before}")
        self.not_before = not_before
        self.problem = problem


class WorkerPause:
    """Pauses this worker when the agent requests it. ``round_s``: returns ``WorkerVault.round_s``."""

    def __init__(
        self,
        agent: Reporter,
        now_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
        *,
        round_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._round_s = round_s
        self._agent = agent
        self._now_s = now_s
        self._sleep = sleep
        self._ignored = 0
        self._saved = self._last = 0
        """In a rehearsal, the step that is saved and the one at which the worker pauses."""

    def is_beyond(self) -> bool:
        """Return whether the worker has gone on from the saved step, which must stay the newest one."""
        return self._saved > 0 and self._agent.pause_at() in (NEXT, self._saved)

    def is_asked(self, step: int) -> bool:
        word = self._agent.pause_at()
        return word not in (0, self._ignored) and word <= max(step, NEXT)

    def pause(self, step: int, save: Callable[[], bool]) -> None:
        """Pause until the agent lets go. ``save`` is called until it returns True (saved) or raises CanNotSave."""
        agent, reported, marked_s = self._agent, False, float("-inf")
        end_s = self._now_s() + MAX_PAUSE_S
        while 0 < (word := agent.pause_at()) <= step:
            now_s = self._now_s()
            if word == self._saved and step < self._last:
                return
            if now_s >= end_s + PAUSE_ROUNDS * self._round_s() or (NEXT < word < step and word != self._saved):
                self._ignored, self._saved = word, 0
                if word < step and word != NEXT:
                    agent.paused(step, not_before=step + 1)  # the requested step is over
                elif reported:
                    agent.goes_on(step)
                return
            if word == self._saved and not reported:
                agent.paused(word)
                reported = True
            elif word == step and not reported:
                reported = self._save(step, save)
            if now_s - marked_s >= _MARK_S:
                marked_s = now_s
                agent.alive()
            self._sleep(_POLL_S)
        self._saved = 0

    def _save(self, step: int, save: Callable[[], bool]) -> bool:
        try:
            if not save():
                return False
        except VaultAway:  # try again with the next vault
            return False
        except CanNotSave as why:
            self._agent.paused(step, not_before=why.not_before, problem=why.problem)
        else:
            if beyond := self._agent.beyond():
                self._saved, self._last = step, step + beyond
            else:
                self._agent.paused(step)
        return True
