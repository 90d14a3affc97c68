"""Defer snapshots while the training loop has unfinished background work.

A typical program keeps a future for its last asynchronous save, waits for it later, and then marks that checkpoint as
the latest. A process that resumed from a snapshot taken in between would treat the save as finished and point to an
incomplete checkpoint. Finished futures are safe, because they are captured with their results.

Jobs that the loop has handed to its threads are awaited for a short time (``handovers``).
"""

import time
import weakref
from collections.abc import Sequence
from concurrent.futures import Future, wait

from lmres.autoresume.snapshots.handovers import Handovers

INITIAL_WAIT_S = 0.5
"""How long a capture waits for newly seen futures, which may only be prefetching the next batch."""
MAX_HANDOVER_WAIT_S = 2.0
"""How long a capture waits for the jobs that the loop has handed to its threads."""
MAX_DEFER_S = 5.0
"""How long captures are deferred if no background save has begun."""
MAX_SAVE_DEFER_S = 3600.0
"""How long captures are deferred if a background save has begun."""
_DEFER_REASON = "the program has unfinished background work, such as an asynchronous checkpoint save"


class BackgroundWork:
    """Tracks the program's unfinished futures and decides whether they block a capture."""

    def __init__(self, handovers: Handovers) -> None:
        self._handovers = handovers
        self._ignores_handovers = False
        self._pending: Sequence[Future[object]] = ()
        self._ignored: weakref.WeakSet[Future[object]] = weakref.WeakSet()
        self._deferred_since_s: float | None = None
        self._has_background_save = False  # since the last capture

    def on_save(self, is_in_background: bool) -> None:
        """Record the start of a user checkpoint save. A background save raises the limit to ``MAX_SAVE_DEFER_S``."""
        self._has_background_save |= is_in_background

    def defer_reason(self) -> str:
        """Return why snapshots are currently deferred, or an empty string if they are not."""
        if not self._has_timed_out() and not all(future.done() for future in self._pending):
            return _DEFER_REASON
        return ""

    def await_handovers(self) -> None:
        """Wait for the jobs of the program's threads. After a timeout, wait again only once they have been idle."""
        timeout_s = 0.0 if self._ignores_handovers else MAX_HANDOVER_WAIT_S
        self._ignores_handovers = not self._handovers.wait(timeout_s)

    def allows_capture(self, unfinished: Sequence[Future[object]]) -> bool:
        """Return whether a state that contains the ``unfinished`` futures may be captured.

        Before returning False, wait up to ``INITIAL_WAIT_S`` so that the caller can retry. Futures that outlast the
        deferral limit are ignored from then on.
        """
        pending = [future for future in unfinished if future not in self._ignored]
        if pending and not self._has_timed_out():
            self._pending = pending
            self._deferred_since_s = self._deferred_since_s or time.monotonic()
            wait(pending, INITIAL_WAIT_S)
            return False

        self._ignored.update(pending)
        self._pending = ()
        self._deferred_since_s = None
        self._has_background_save = False
        return True

    def _has_timed_out(self) -> bool:
        if self._deferred_since_s is None:
            return False
        timeout_s = MAX_SAVE_DEFER_S if self._has_background_save else MAX_DEFER_S
        return time.monotonic() > self._deferred_since_s + timeout_s
