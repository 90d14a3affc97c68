"""Note the ranks before and after this one in a pipeline, without knowing the framework.

Neighbouring stages exchange tensors in both directions in every step: activations one way, gradients back. The
gathering of metrics sends in one direction only. A ring of context parallelism that goes back in the backward looks
like an interleaved pipeline, so its ranks are compared with those at the same place in other rings.
"""

from __future__ import annotations

from typing import Any

from lmres.adapters.runtime.page import COUNTERS, COUNTERS_AT, PARTNERS, PARTNERS_AT, PARTNERS_WITHIN_STEPS


class Partners:
    """Writes the partners of a step to the page when the next step's first send or receive begins."""

    def __init__(self, page: Any) -> None:
        self._page = page
        self._step = 0
        self._sent: set[int] = set()
        self._received: set[int] = set()

    def note(self, distance: int, *, sends: bool) -> None:
        """Record a send or a receive. ``distance``: the other rank minus this one."""
        step = COUNTERS.unpack_from(self._page, COUNTERS_AT)[0]
        if step != self._step:
            both = self._sent & self._received
            if both and step - self._step <= PARTNERS_WITHIN_STEPS:
                PARTNERS.pack_into(self._page, PARTNERS_AT, step, min(both), max(both))
            self._step, self._sent, self._received = step, set(), set()
        (self._sent if sends else self._received).add(distance)
