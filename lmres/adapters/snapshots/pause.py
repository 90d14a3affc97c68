"""Pause the worker at a boundary when the agent requests it, so that all ranks stop at the same saved step.

The agent writes its request to the progress page: the step to pause at, ``NEXT`` for the next boundary, or 0 for none.
The worker reads it once a step. While it is paused it still marks progress, so that it does not look hung. It continues
when the request changes, or after a time limit, even if the agent is gone.

For a rehearsal the worker goes on for some steps after it has saved the step, and only then reports that one.
"""

import time
from collections.abc import Callable

from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import VaultAway

NEXT = 1
MAX_PAUSE_S = 10.0
PAUSE_ROUNDS = 3
"""One until a buffer is free, one for this step, and one for the vault of a host that is about to go."""
_POLL_S = 0.005
_MARK_S = 0.05


class CanNotSave(Exception):
    """The worker cannot save the requested step. The message says why."""


class WorkerPause:
    """Pauses this worker when the agent requests it. ``round_s``: returns ``WorkerVault.round_s``."""

    def __init__(self, agent: Reporter, *, round_s: Callable[[], float] = lambda: 0.0) -> None:
        self._agent = agent
        self._round_s = round_s
        self._ignored = 0
        """A request that came too late, or has lasted too long."""
        self._saved = 0
        """In a rehearsal, the step that is saved."""
        self._last = 0
        """In a rehearsal, the step at which the worker pauses."""

    @property
    def limit_s(self) -> float:
        """How long a pause may last. That grows with the time that the state needs to become safe."""
        return MAX_PAUSE_S + PAUSE_ROUNDS * self._round_s()

    def is_beyond(self) -> bool:
        """Return whether the worker has gone on from the saved step, which must stay the newest one."""
        return self._saved > 0 and self._agent.pause_at() in (NEXT, self._saved)

    def is_asked(self, step: int) -> bool:
        requested_step = self._agent.pause_at()
        return requested_step not in (0, self._ignored) and requested_step <= max(step, NEXT)

    def pause(self, step: int, save: Callable[[], bool]) -> None:
        """Pause until the agent lets go. ``save`` is called until it returns True (saved) or raises CanNotSave."""
        reporter = self._agent
        has_reported = False
        last_progress_s = float("-inf")
        start_s = time.monotonic()

        while 0 < (requested_step := reporter.pause_at()) <= step:
            now_s = time.monotonic()
            is_rehearsal = requested_step == self._saved
            is_past = NEXT < requested_step < step
            if is_rehearsal and step < self._last:
                return

            if now_s >= start_s + self.limit_s or (is_past and not is_rehearsal):
                self._ignored = requested_step
                self._saved = 0
                if is_past:
                    reporter.paused(step, not_before=step + 1)
                elif has_reported:
                    reporter.goes_on(step)
                return

            if is_rehearsal and not has_reported:
                reporter.paused(requested_step)
                has_reported = True
            elif requested_step == step and not has_reported:
                start_s += device_waits.wait_for_device()
                has_reported = self._save(step, save)

            if now_s - last_progress_s >= _MARK_S:
                last_progress_s = now_s
                reporter.alive()
            time.sleep(_POLL_S)
        self._saved = 0

    def _save(self, step: int, save: Callable[[], bool]) -> bool:
        """Try to save the step once. Return whether that is over, with or without success."""
        try:
            if not save():
                return False
        except VaultAway:  # try again with the next vault
            return False
        except CanNotSave as error:
            self._agent.paused(step, problem=str(error))
        else:
            if extra_steps := self._agent.beyond():
                self._saved = step
                self._last = step + extra_steps
            else:
                self._agent.paused(step)
        return True
