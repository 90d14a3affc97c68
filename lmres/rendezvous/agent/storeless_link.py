"""Carry the reports of a ``StorelessGroup`` between the agents, over the port of the ``PeerMonitor``.

A thread of its own sends the reports, because the control thread blocks in its requests to the store. Nothing is sent
while the store answers.
"""

import logging
import math
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import replace

from lmres.errors import RecordError, StoreError, StoreRefused, StoreReplaced, StoreUnavailable
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.driver import LONG_OUTAGE_LEASES
from lmres.rendezvous.agent.peer_monitor import request_from_peer
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Member, RunConfig
from lmres.rendezvous.protocol.storeless import (
    CONFIRM_SHARE,
    REPORT_SHARE,
    GroupReport,
    GroupState,
    StorelessGroup,
)
from lmres.store.api import Store, Txn
from lmres.system.framing import frame

log = logging.getLogger("lmres")

_TOLD_POLL_S = 0.05
_DELIVERY_TIMEOUT_MS = 1_000
_DELIVERY_RETRY_S = 0.25


class StorelessLink:
    """Drives the agent's current ``StorelessGroup``. Thread-safe.

    Args:
        context: The agent's shared state.
        get_workers: Returns the state of the local workers, given the group.

    Attributes:
        asking_since_ms: When the control cycle that waits for the store began, or None between cycles.
    """

    def __init__(self, context: AgentContext, get_workers: Callable[[StorelessGroup], GroupState]) -> None:
        self.asking_since_ms: int | None = None
        self._context = context
        self._get_workers = get_workers
        self._timeout_s = context.policy.heartbeat.full_timeout_s
        self._lock = threading.Lock()
        self._is_closed = threading.Event()

    @property
    def silent_ms(self) -> int:
        """For how long the store has not completed a control cycle."""
        since_ms = self.asking_since_ms
        return 0 if since_ms is None else now_ms() - since_ms

    @property
    def complete_s(self) -> float:
        """The latest monotonic time at which the group was complete without the store."""
        group = self._context.agent.storeless
        if group is None or group.complete_ms is None:
            return -math.inf
        return group.complete_ms / 1000

    def run(self) -> None:
        """Report to the parent until ``close`` is called."""
        delay_s = 0.0
        while not self._is_closed.wait(delay_s):
            group = self._context.agent.storeless
            if group is not None:
                self._report(group)
            is_store_silent = self.asking_since_ms is not None
            lease_s = self._timeout_s if group is None else group.lease_ms / 1000
            delay_s = lease_s * (REPORT_SHARE if is_store_silent else CONFIRM_SHARE / 2)

    def _report(self, group: StorelessGroup) -> None:
        had_succeeded = group.state.has_succeeded
        sent_ms = now_ms()
        workers = self._get_workers(group)
        with self._lock:
            report = group.report(workers, self.silent_ms, sent_ms)

        if report is not None and group.parent is not None:
            reply = self._ask(group.parent, report)
            if reply is not None:
                with self._lock:
                    group.on_reply(reply, sent_ms)
        if group.state.has_succeeded and not had_succeeded:
            self._context.wake()

    def _ask(self, member: Member, report: GroupReport) -> GroupState | None:
        """Send a report to an agent, and return its reply, or None if there is none."""
        try:
            with socket.create_connection((member.address, member.pulse_port), CONFIRM_SHARE * self._timeout_s) as sock:
                return request_from_peer(sock, self._context.secret, report, GroupState)
        except (OSError, RecordError):
            return None

    def is_store_host_alive(self, address: str) -> bool:
        """Return whether another agent of the run answers on the store's host. For the control thread only."""
        agent = self._context.agent
        others = (member for member in agent.view.live_members() if member.node_id != agent.me.node_id)
        on_host = (member for member in others if address in (member.address, *member.other_addresses))
        report = GroupReport(plan_id="", generation=0, incarnation="", state=GroupState())
        return any(self._ask(member, report) is not None for member in on_host)

    def answer(self, body: bytes) -> bytes:
        """Return the frame that answers a ``GroupReport``, or nothing for any other request."""
        group = self._context.agent.storeless
        try:
            report = decode(GroupReport, body.decode(errors="replace"))
        except RecordError:
            return b""
        with self._lock:
            state = GroupState() if group is None else group.answer(report, now_ms())
        return frame(encode(state).encode())

    def deliver_result(self, store: Store, may_wait: Callable[[], bool]) -> None:
        """As the root of a group that has succeeded without the store, try for a while to tell the agents beside it."""
        agent = self._context.agent
        group = agent.storeless
        result = group.result() if group is not None and group.parent_id is None else None
        if result is None:
            return
        is_same_run = agent.view.compare_unchanged(agent.keys.key(RunConfig))
        txn = Txn(compares=(is_same_run,), success=(agent.cache.put_op(replace(result, files=None)),))
        wait_s = LONG_OUTAGE_LEASES * self._timeout_s
        deadline_s = time.monotonic() + wait_s
        log.warning("the training has ended; trying for up to %.0f s to tell the agents beside the store", wait_s)
        while time.monotonic() < deadline_s and may_wait():
            try:
                store.transact(txn, timeout_ms=_DELIVERY_TIMEOUT_MS)
            except StoreError as error:
                if isinstance(error, StoreUnavailable) and not isinstance(error, StoreRefused | StoreReplaced):
                    time.sleep(_DELIVERY_RETRY_S)
                    continue
                log.warning("the store that the run had is gone: %s", error)
            return

    def close(self) -> None:
        """Stop reporting. After a success without the store, wait until the agents that ask this one know of it."""
        self._is_closed.set()
        group = self._context.agent.storeless
        if group is None or not group.state.has_succeeded:
            return
        has_told_all = False
        while not has_told_all:
            with self._lock:
                has_told_all = group.has_told_all(now_ms())
            time.sleep(_TOLD_POLL_S)  # also lets the last answer be sent
