"""Wake an agent when the store changes, with as few requests as possible.

Two rules keep the requests few when hundreds of agents join at once:

1. After a change there is a pause, which grows with the run. It merges a burst of records into one wake-up.
2. The store is asked again only after the agent has read the last change. Otherwise a slow store would get more
   requests than a fast one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from lmres.errors import StoreError
from lmres.rendezvous.protocol.agent import Agent
from lmres.store.api import Store

WATCH_MS = 10_000


class StoreWatch:
    """Waits for changes on a connection of its own, and then calls ``wake``.

    ``retry_s``: the pause after an error, and how long the agent may take to read a change.
    """

    def __init__(self, store: Store, agent: Agent, *, wake: Callable[[], None], retry_s: float) -> None:
        self._store = store
        self._keys = agent.keys
        self._wake = wake
        self._retry_s = retry_s
        self._read = threading.Condition()
        self._revision = 0
        self._members = 0
        self._decides: bool | None = None if agent.settings.config.is_large else True
        """None until the first round has shown the part of this agent in a large run."""
        self._is_over = False

    def follow(self, agent: Agent) -> None:
        """Note what the agent has read. Call it after each round."""
        with self._read:
            is_decider = agent.cache.decider_index() is not None
            self._decides = (is_decider and agent.cache.registered) or not agent.settings.config.is_large
            self._members, self._revision = len(agent.view.live_members()), agent.view.revision
            self._read.notify_all()

    def stop(self) -> None:
        """End ``run``, and close the store, which ends the current request."""
        with self._read:
            self._is_over = True
            self._read.notify_all()
        self._store.close()

    def run(self) -> None:
        with self._read:
            self._read.wait_for(lambda: self._is_over or self._decides is not None)
        while not self._is_over:
            # Registrations and evidence wake only the agents that decide. The others read them with their next
            # heartbeat. So does an agent that joins a large run, or etcd would send each registration to each of them.
            prefixes = (self._keys.ctl, self._keys.reg, self._keys.reports) if self._decides else (self._keys.ctl,)
            revision = self._revision
            try:
                changed = self._store.wait(prefixes, after_revision=revision, timeout_ms=WATCH_MS)
            except StoreError:
                self._pause(self._retry_s)
                continue
            if changed:
                self._wake()
                self._pause(min(0.1, 0.004 * max(2, self._members)))
                with self._read:
                    self._read.wait_for(lambda: self._is_over or self._revision > revision, self._retry_s)  # noqa: B023

    def _pause(self, seconds: float) -> None:
        with self._read:
            self._read.wait_for(lambda: self._is_over, seconds)
