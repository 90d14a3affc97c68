"""Decide how long a store process must live: a table of its agents, without side effects.

Rules:

1. The server runs for agents. Observers (command line tools) do not keep it alive.
2. An agent is identified by its client id. It is present while it has at least one connection.
3. An agent that disconnects without a bye may reconnect, so the server waits ``linger_ms`` for it. After a bye it
   waits only ``SETTLE_MS``, because the hello of another agent may already be in the listen queue.
4. At the start the server waits ``first_agent_ms`` for the first agent.
5. Time advances only through ``passed``, not with a clock. If the process was stopped for a minute, clients could not
   reach it, so that minute must not count against them.
"""

from __future__ import annotations

from collections import Counter

SETTLE_MS = 100


class Lifetime:
    """The table of agents. ``over`` is true when no agent needs the server any more."""

    def __init__(self, *, linger_ms: int, first_agent_ms: int) -> None:
        self._linger_ms = linger_ms
        self._first_agent_ms = first_agent_ms  # 0 once an agent has come
        self._connections = Counter[str]()
        self._bye: set[str] = set()
        self._expected_ms: dict[str, int] = {}  # the remaining wait for each agent that left

    def joined(self, client_id: str) -> None:
        """Record that a connection of this agent sent its hello."""
        self._first_agent_ms = 0
        self._connections[client_id] += 1
        self._bye.discard(client_id)
        self._expected_ms.pop(client_id, None)

    def said_bye(self, client_id: str) -> None:
        """Record that this agent will not return after its connections are closed."""
        self._bye.add(client_id)

    def left(self, client_id: str) -> None:
        """Record that a connection of this agent was closed. It must have joined before."""
        self._connections[client_id] -= 1
        if self._connections[client_id]:
            return
        del self._connections[client_id]
        self._expected_ms[client_id] = SETTLE_MS if client_id in self._bye else self._linger_ms
        self._bye.discard(client_id)

    def passed(self, ran_ms: int) -> None:
        """Record that the server ran for this long and could have received messages."""
        self._first_agent_ms = max(0, self._first_agent_ms - ran_ms)
        self._expected_ms = {
            client_id: left_ms - ran_ms for client_id, left_ms in self._expected_ms.items() if left_ms > ran_ms
        }

    @property
    def is_calm(self) -> bool:
        """Whether agents are present and no other agent is expected back."""
        return bool(self._connections) and not self._expected_ms

    @property
    def over(self) -> bool:
        """Whether no agent is present or expected."""
        return not (self._connections or self._expected_ms or self._first_agent_ms)
