"""Report before any failure that a loop or an object of the program can not be restored.

Each worker sends its sentence at its first capture, and again when it changes. The node reports one of them.
"""

from __future__ import annotations

import logging

from lmres.link.messages import CannotSeek, LinkMessage
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.levels import MAX_REASON
from lmres.rendezvous.protocol.plan import plain_text
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Unsought

log = logging.getLogger("lmres")

MAX_LOGGED = 10
"""A sentence that keeps changing must not fill the log."""
_CONTINUES = "after a failure the run continues at the level state"
_ENDS = "after a failure the run ends, because workers.resume is exact"


class UnsoughtReporter:
    """Reports what the workers could not restore. The monitor calls it, and the control thread reads ``record``."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._generation = 0
        self._reasons: dict[int, str] = {}  # by rank, in the order of arrival
        self._logged: set[str] = set()
        self.record: Unsought | None = None
        """For the store."""

    def worker_note(self, generation: int, rank: int, message: LinkMessage) -> None:
        if not isinstance(message, CannotSeek) or generation < self._generation:
            return
        if generation > self._generation:
            self._generation, self._reasons, self.record = generation, {}, None
        self._reasons[rank] = plain_text(message.reason[:MAX_REASON])
        reason = next(filter(None, self._reasons.values()), "")
        warning = reason and f"{_ENDS if Checkpointing.of(self._context.policy).exact else _CONTINUES}: {reason}"
        if warning != (self.record.warning if self.record is not None else ""):
            self.record = Unsought(generation=generation, node_id=self._context.me.node_id, warning=warning)
            self._context.poke()
        if warning and warning not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(warning)
            log.warning("%s", warning)
