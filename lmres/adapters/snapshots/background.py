"""Put off a capture while the loop has work in the background that a new process would take for done.

A program keeps a future for its last save, waits for it later, and then names that checkpoint as its newest. A state
from the time in between would lead to an incomplete one. A finished future is captured with its result.
"""

import time
import weakref
from collections.abc import Sequence
from concurrent.futures import Future, wait

INITIAL_WAIT_S = 0.5
"""A capture waits so long for futures that it meets for the first time. They may only fetch the next batch."""
MAX_DEFER_S = 5.0
"""How long captures are deferred if no background save has begun."""
MAX_SAVE_DEFER_S = 3600.0
"""How long captures are deferred if a background save has begun."""
_DEFER_REASON = "the program has unfinished background work, such as an asynchronous checkpoint save"


class BackgroundWork:
    """Knows the futures that the captures of this process wait for."""

    def __init__(self) -> None:
        self._pending: Sequence[Future[object]] = ()
        self._ignored: weakref.WeakSet[Future[object]] = weakref.WeakSet()
        self._deferred_since_s: float | None = None
        self._has_background_save = False  # since the last capture

    def on_save(self, is_in_background: bool) -> None:
        self._has_background_save |= is_in_background

    def defer_reason(self) -> str:
        """Return why no state is captured now, or an empty text."""
        if not self._has_timed_out() and not all(future.done() for future in self._pending):
            return _DEFER_REASON
        return ""

    def allows_capture(self, unfinished: Sequence[Future[object]]) -> bool:
        """Return whether a state may be captured in which these futures have no result."""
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
