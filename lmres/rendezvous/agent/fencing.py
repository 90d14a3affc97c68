"""Stop the workers of a host that is cut off from the store, before other nodes can replace it.

This agent's lease begins when it sends a heartbeat. If the store gets no later one, the other agents declare this one
lost when the lease ends, and start workers elsewhere. A host that is cut off can not read that. So it must stop its own
workers first, or two groups would train.

If the store is frozen or has died, no other agent can use it either, and nothing is replaced. So the workers continue
as long as the store's hosts can be reached.

::

    heartbeat sent                                     the lease ends: others may replace this node
    │◀────────── requests ──────────▶│◀─ is_cut_off ─▶│◀── stop ──▶│
    0                              70 %              80 %         100 %
"""

from __future__ import annotations

import time
from collections.abc import Callable

ASK_SHARE, PROBE_SHARE = 0.7, 0.1
LEAST_REQUEST_MS = 100


class LeaseFence:
    """Watches the time that is left of this agent's lease.

    ``is_cut_off``: whether a working store may run where this host can not reach it, found out in so many
    milliseconds. ``on_end`` gets the seconds since the last heartbeat, and stops the workers.
    """

    def __init__(self, *, timeout_s: float, is_cut_off: Callable[[int], bool], on_end: Callable[[float], None]) -> None:
        self._timeout_s = timeout_s
        self._is_cut_off = is_cut_off
        self._on_end = on_end
        self._sent_s: float | None = None
        self._is_judged = False
        """Whether this host was found to be cut off or not, since the last heartbeat."""

    def renewed(self, sent_s: float) -> None:
        """Note that the store has answered a heartbeat that was sent at this time."""
        self._sent_s, self._is_judged = sent_s, False

    def limited(self, wait_ms: int) -> int:
        """Return the time for a request or a pause, so that ``check`` is called before the lease ends."""
        if self._sent_s is None or self._is_judged:
            return wait_ms
        return min(wait_ms, max(LEAST_REQUEST_MS, self._left_ms(self._sent_s)))

    def check(self) -> None:
        """Stop the workers if the lease is about to end and this host is cut off. Call it after a failed request."""
        if self._sent_s is None or self._left_ms(self._sent_s) >= LEAST_REQUEST_MS:
            return
        self._is_judged = True
        if self._is_cut_off(max(1, round(self._timeout_s * PROBE_SHARE * 1000))):
            self._on_end(time.monotonic() - self._sent_s)

    def _left_ms(self, sent_s: float) -> int:
        """Return the time left for requests."""
        return round((sent_s + self._timeout_s * ASK_SHARE - time.monotonic()) * 1000)
