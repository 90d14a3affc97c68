"""Put off a capture while the loop has work in the background that a new process would take for done.

A program keeps a future for its last save, waits for it later, and then names that checkpoint as its newest. A state
from the time in between would lead to an incomplete one. A finished future is captured with its result.
"""

import time
import weakref
from collections.abc import Sequence
from concurrent.futures import Future, wait

SOON_S = 0.5
"""A capture waits so long for futures that it meets for the first time. They may only fetch the next batch."""
OTHER_S, SAVE_S = 5.0, 3600.0
"""Captures are put off for at most so long, if no save has begun or if one has. After that they go on with a doubt."""
_REASON = "the program has work in the background, such as a save, that has not finished"


class BackgroundWork:
    """Knows the futures that the captures of this process wait for."""

    def __init__(self) -> None:
        self._awaited: Sequence[Future[object]] = ()
        self._ignored: weakref.WeakSet[Future[object]] = weakref.WeakSet()
        self._since_s: float | None = None
        self._has_saved = False  # since the last capture

    def note_save(self, is_in_background: bool) -> None:
        self._has_saved |= is_in_background

    def objection(self) -> str:
        """Return why no state is captured now, or an empty text."""
        if not self._is_overdue() and not all(each.done() for each in self._awaited):
            return _REASON
        return ""

    def accepts(self, unfinished: Sequence[Future[object]]) -> bool:
        """Return whether a state may be captured in which these futures have no result."""
        new = [each for each in unfinished if each not in self._ignored]
        if new and not self._is_overdue():
            self._awaited, self._since_s = new, self._since_s or time.monotonic()
            wait(new, SOON_S)
            return False
        self._ignored.update(new)
        self._awaited = ()
        self._since_s = None
        self._has_saved = False
        return True

    def _is_overdue(self) -> bool:
        return self._since_s is not None and time.monotonic() > self._since_s + (SAVE_S if self._has_saved else OTHER_S)
