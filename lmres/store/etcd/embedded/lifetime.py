"""Decide how long an etcd member must live that agents have started: a table without side effects.

1. It lives while the records of a run change, because agents send heartbeats.
2. It ends when the records are deleted, which the last agent of a run does. It also ends when nothing changes for
   ``silent_ms``: then all agents were killed.
3. It waits ``SETTLE_MS`` before it ends, so that the other members see the same before the majority is gone.
4. If it can not read, it is cut off from the others, or they have ended. It then waits ``cut_off_ms``, which is longer
   than agents live without their store.
5. Replicas that use ``lmres.quorum`` without agents send no heartbeats (``has_heartbeats``). When all have ended, the
   lease of their records expires, and etcd deletes them.
6. The first members wait for each other and for the first record, as long as their agents live (``founds``).

Time advances only through ``passed_ms``. So a time in which the process was stopped does not count.
"""

from __future__ import annotations

from dataclasses import dataclass

SETTLE_MS = 1_000


@dataclass(kw_only=True)
class MemberLifetime:
    """The fields are the settings of the rules. ``end`` is the reason to end, empty while the member must live."""

    founds: bool
    silent_ms: int
    cut_off_ms: int
    has_heartbeats: bool = True

    def __post_init__(self) -> None:
        self._wait_ms, self._reason = 0 if self.founds else self.silent_ms, "its agent ended before the run began"
        self._has_begun = not self.founds
        self._newest = self._unchanged_ms = self._unread_ms = 0
        self.end = ""

    def observe(self, newest: int | None, passed_ms: int, *, has_agent: bool) -> None:
        """``newest``: the newest revision of a record, 0 if there is no record, None if it can not be read.
        ``passed_ms``: the time since the last observation. ``has_agent``: the agent that has started the member still
        runs."""
        if not newest and not self._has_begun and has_agent:
            self._unchanged_ms = self._unread_ms = 0
            return
        self._has_begun = True
        if newest is None:
            self._unread_ms += passed_ms
            if self._unread_ms >= self.cut_off_ms:
                self.end = f"the other members were out of reach for {self._unread_ms // 1000} s"
            if self._unchanged_ms < self._wait_ms:
                return
        else:
            self._unread_ms = 0
        if newest is not None and newest != self._newest:
            if newest:
                self._wait_ms, self._reason = self.silent_ms, f"no agent was heard for {self.silent_ms // 1000} s"
            else:
                self._wait_ms, self._reason = 0, "the run is over"
            self._newest, self._unchanged_ms = newest, 0
        if self.has_heartbeats or not newest:
            self._unchanged_ms += passed_ms
        if self._unchanged_ms >= self._wait_ms + SETTLE_MS:
            self.end = self._reason
