"""End a job in ``mode: quorum`` before its store goes, if the store ends with this agent (``system.container``).

Each replica is a run of its own, and learns nothing of a signal to another replica's agent. So the store's host does
what ``lmres stop`` does: it dismisses the standbys, and asks each replica to stop. The replicas write their newest
states and end with exit code 75, or with the host's code if its replica has failed for good: a new start would only
repeat that. The host ends last, or when its grace period is over.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Sequence
from dataclasses import replace

from lmres.errors import ExitCode, StoreError
from lmres.quorum.agent.agents import AgentList, read_run
from lmres.quorum.epoch import Epoch
from lmres.quorum.membership.heartbeat import is_alive
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.planner.preemption import GATHER_MS, WRITE_SHARE, Notice, store_request
from lmres.rendezvous.protocol.records import Keys, PreemptionNotice, RunConfig, StopRequest
from lmres.store.api import Compare, Put, Store, Txn

log = logging.getLogger("lmres")

_REQUEST_MS = 2_000
_LOOK_S = 0.2


class StoreHost:
    """``runs``: the keys of all replicas. Times are those of ``time.monotonic``."""

    def __init__(self, store: Store, agents: AgentList, runs: Sequence[Keys], node_id: str) -> None:
        self._store, self._agents, self._runs, self._node_id = store, agents, runs, node_id
        self._notices: queue.SimpleQueue[Notice] = queue.SimpleQueue()
        self._notice: Notice | None = None
        self._has_ended_job = False
        self.exit_code = ExitCode.INFRASTRUCTURE_LOST
        """That of the agents that must end with the store."""
        self._thread = threading.Thread(target=self._run, name="lmres-store-host", daemon=True)
        self._thread.start()

    def hear(self, notice: Notice) -> None:
        """Begin to end the job, or shorten the time for it. Safe in a signal handler."""
        if self._notice is None or notice.end_ms < self._notice.end_ms:
            self._notice = notice
            self._notices.put(notice)

    def fail(self, exit_code: ExitCode) -> None:
        """Let all agents end with this code, unless the end of the job has already begun."""
        if self._notice is None:
            self.exit_code = exit_code

    def wait(self, notice: Notice) -> bool:
        """Wait until the other agents have ended. ``notice`` counts unless an earlier one ends sooner. Return whether
        the job has ended only because the store goes."""
        self.hear(notice)
        self._thread.join()
        return self._has_ended_job

    def _run(self) -> None:
        first = self._notices.get()
        gathered_ms = first.at_ms + min(GATHER_MS, first.within_ms // 5)
        told = {self._node_id}
        while not (notice := self._notice or first).is_over(now_ms := round(time.monotonic() * 1000)):
            with contextlib.suppress(StoreError):  # tried again until the time is over
                epoch = self._agents.newest_in(self._store)
                if epoch is None or not (others := self._others(epoch)):
                    return
                if now_ms < gathered_ms:
                    told |= self._told()
                elif self._has_ended_job or not (epoch.is_last or others <= told):
                    left_ms = round(notice.at_ms + WRITE_SHARE * notice.within_ms - now_ms)
                    request = store_request(self._node_id, notice.reason, max(1, left_ms))
                    self._end_job(replace(request, exit_code=self.exit_code))
            time.sleep(_LOOK_S)
        log.error("no time is left to wait for the other agents: the store ends, and files may be missing")

    def _others(self, epoch: Epoch) -> set[str]:
        """Return the other agents. Once this one has left the list, no agent removes the last one that dies."""
        names = {member.node_id for member in epoch.members}
        if self._node_id not in names and not any(is_alive(member.heartbeat(0)) for member in epoch.members):
            return set()
        return names - {self._node_id}

    def _told(self) -> set[str]:
        """Return the nodes that have got a signal themselves."""
        views = (read_run(self._store, keys)[0] for keys in self._runs)
        return {n.node_id for view in views for _, n in view.under(PreemptionNotice) if view.leaving(n.node_id)}

    def _end_job(self, request: StopRequest) -> None:
        """Dismiss the standbys and stop the replicas. It is repeated, because a standby may just have taken a place."""
        if not self._has_ended_job:
            self._agents.dismiss(request.reason, request.exit_code)
            self._has_ended_job = True
            log.warning("%s: all replicas save their state and end", request.reason)
        for keys in self._runs:
            view, _ = read_run(self._store, keys)
            if view.config is not None and view.stop_request() is None:
                read = (keys.of(RunConfig), keys.of(StopRequest))
                unchanged = tuple(Compare(key=key, mod_revision=view.mod_revision(key)) for key in read)
                put = Put(key=keys.of(StopRequest), value=encode(request))
                self._store.transact(Txn(compares=unchanged, success=(put,)), timeout_ms=_REQUEST_MS)
