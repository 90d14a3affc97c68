"""Pause the worker at a step boundary on the agent's request, so that all ranks stop at the same saved step.

The agent writes its request to the progress page: a step number, ``NEXT_BOUNDARY``, or 0 for no pause. The worker
checks the request in every step. A paused worker keeps marking progress so that it is not mistaken for hung. It
continues when the request changes, or after a timeout in case the agent has died.

A worker that has missed the requested step proposes the next one, and waits for the new request. If it trained on
meanwhile, steps that are shorter than the agents' round trip would miss every new request too.

In a rehearsal, the worker saves the requested step, trains for a few more steps, and only then reports the pause.
"""

import time
from collections.abc import Callable

from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import VaultAway

NEXT_BOUNDARY = 1
MAX_PAUSE_S = 10.0
SNAPSHOTS_PER_PAUSE = 3
"""The snapshot timeouts that a pause allows for: freeing a buffer, saving the step, and a departing host's vault."""
_POLL_S = 0.005
_PROGRESS_INTERVAL_S = 0.05


class CannotSave(Exception):
    """The worker cannot save the requested step. The message says why."""


class WorkerPause:
    """Carries out the agent's pause requests in this worker.

    Args:
        reporter: Reads the agent's requests and reports their outcome.
        snapshot_timeout_s: Returns the current ``WorkerVault.snapshot_timeout_s``.
    """

    def __init__(self, reporter: Reporter, *, snapshot_timeout_s: Callable[[], float] = lambda: 0.0) -> None:
        self._reporter = reporter
        self._snapshot_timeout_s = snapshot_timeout_s
        self._ignored_request = 0
        """The step of the last request that timed out."""
        self._rehearsal_saved_step = 0
        """In a rehearsal, the step that is saved."""
        self._rehearsal_pause_step = 0
        """In a rehearsal, the step at which the worker pauses."""

    @property
    def timeout_s(self) -> float:
        """The maximum duration of a pause. It grows with the time that a snapshot needs to become safe."""
        return MAX_PAUSE_S + SNAPSHOTS_PER_PAUSE * self._snapshot_timeout_s()

    def is_past_saved_step(self) -> bool:
        """Return whether a rehearsal is training beyond its saved step, which must remain the newest snapshot."""
        return self._rehearsal_saved_step > 0 and self._reporter.requested_pause_step() in (
            NEXT_BOUNDARY,
            self._rehearsal_saved_step,
        )

    def is_requested(self, step: int) -> bool:
        """Return whether a pause request is due or overdue at the boundary after ``step``."""
        requested_step = self._reporter.requested_pause_step()
        return requested_step not in (0, self._ignored_request) and requested_step <= max(step, NEXT_BOUNDARY)

    def pause(self, step: int, save: Callable[[], bool]) -> None:
        """Save the requested step, and block until the agent releases the worker or the pause times out.

        Args:
            step: The step that has just completed.
            save: Advances the snapshot of this step. It is polled until it returns True or raises ``CannotSave``.
        """
        reporter = self._reporter
        has_reported = False
        has_proposed = False
        last_progress_s = float("-inf")
        start_s = time.monotonic()

        while 0 < (requested_step := reporter.requested_pause_step()) <= step:
            now_s = time.monotonic()
            is_rehearsal = requested_step == self._rehearsal_saved_step
            is_past = NEXT_BOUNDARY < requested_step < step
            if is_rehearsal and step < self._rehearsal_pause_step:
                return

            if now_s >= start_s + self.timeout_s:
                self._ignored_request = requested_step
                self._rehearsal_saved_step = 0
                if is_past and is_rehearsal:
                    reporter.report_paused(step, not_before=step + 1)
                    return
                if has_reported:
                    reporter.report_pause_timeout(step)
                if requested_step == step and not reporter.extra_steps_before_pause():
                    reporter.report_paused(step, not_before=step + 1)  # another rank may still be evaluating
                return

            if is_rehearsal and not has_reported:
                reporter.report_paused(requested_step)
                has_reported = True
            elif is_past and not is_rehearsal and not has_proposed:
                reporter.report_paused(step, not_before=step + 1)
                has_proposed = True
            elif requested_step == step and not has_reported:
                start_s += device_waits.wait_for_device()
                has_reported = self._try_save(step, save)

            if now_s - last_progress_s >= _PROGRESS_INTERVAL_S:
                last_progress_s = now_s
                reporter.mark_progress()
            time.sleep(_POLL_S)
        self._rehearsal_saved_step = 0

    def _try_save(self, step: int, save: Callable[[], bool]) -> bool:
        """Poll ``save`` once and handle its outcome. Return False if it must be polled again."""
        try:
            if not save():
                return False
        except VaultAway:  # retry with the replacement vault
            return False
        except CannotSave as error:
            self._reporter.report_paused(step, problem=str(error))
        else:
            if extra_steps := self._reporter.extra_steps_before_pause():
                self._rehearsal_saved_step = step
                self._rehearsal_pause_step = step + extra_steps
            else:
                self._reporter.report_paused(step)
        return True
