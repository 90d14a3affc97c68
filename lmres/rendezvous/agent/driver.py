"""Run control cycles against an unreliable store, and wake the agent when the store changes.

If a request gets no response, the whole cycle is retried after a randomized backoff. A write of the failed cycle may
still have been applied, in which case the next cycle reads it back.

The agent retries for as long as its group trains without the store (``protocol/storeless.py``), and then for
``read_timeout``. This host may be the one that is cut off, and the other agents then wait for it for ``join_timeout``,
so the default is longer than that. A new store may also answer in that time (``protocol/restoration.py``). If none is
expected, a port that refuses connections ends the wait after ``REFUSED_TIMEOUT_S``.

An agent that joins a large run reads many records at the same time as all other agents, and has no lease to lose yet.
Its request timeout therefore grows with each failure, and its backoff has a higher limit.
"""

import logging
import math
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from lmres.errors import RunSuperseded, StoreError, StoreLost, StoreRefused, StoreReplaced, StoreUnavailable
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.planner.preemption import REPORT_SHARE
from lmres.rendezvous.protocol.storeless import VALID_SHARE
from lmres.store.api import Store

log = logging.getLogger("lmres")

FIRST_RETRY_S = 0.05
REFUSED_TIMEOUT_S = 10.0
"""How long to retry refused connections, which indicate that the store process and its records are gone."""
LONG_OUTAGE_LEASES = 4
"""An outage is long once it has lasted for this many heartbeat timeouts."""
SHORT_TIMEOUT_ATTEMPTS = 4
"""Number of attempts that use the shorter timeout ``CycleDriver.first_request_ms``."""
LEAVE_TIMEOUT_S = 3.0
"""How long a departing agent tries to announce its departure to the store."""
MAX_JOIN_REQUEST_MS = 16_000
"""Maximum request timeout of an agent that joins a large run."""
MAX_JOIN_RETRY_S = 4.0
"""Maximum retry delay of an agent that joins a large run."""
PROBE_LEASE_FRACTION = 0.1
MIN_REQUEST_TIMEOUT_MS = 100
WATCH_TIMEOUT_MS = 10_000


@dataclass(slots=True, kw_only=True)
class LeaseFence:
    """Stops the workers of a host that is partitioned from the store, before other nodes can replace that host.

    Each heartbeat renews this agent's lease. When the lease expires, the other agents declare this agent lost and start
    workers elsewhere. A partitioned host cannot learn of that decision, so it must stop its workers first, or two
    groups would train at once. If the store itself is frozen or dead, no agent can use it and no node is replaced. The
    workers therefore keep running as long as the store's hosts are reachable::

        heartbeat sent                                     lease expires: this node may be replaced
        │◀────────── requests ──────────▶│◀─ is_cut_off ─▶│◀── stop ──▶│
        0                              70 %              80 %         100 %

    They also keep running while they are part of the only group that can train, and that group is complete.
    """

    timeout_s: float
    is_cut_off: Callable[[int], bool]
    """Probes whether the store may be working but unreachable from this host. Takes a timeout in milliseconds."""
    on_fence: Callable[[float], None]
    """Stops the workers. Receives the seconds since the last acknowledged heartbeat."""
    only_group_s: Callable[[], float] = lambda: -math.inf
    """Returns the latest monotonic time at which the only possible group was complete without the store."""
    short_timeout_s: Callable[[], float | None] = lambda: None
    """Returns the shorter lease that this agent's heartbeats acknowledge, if any (``protocol/silent_hosts.py``)."""
    _lease_s: float = 0.0
    """The longer timeout that the other agents are certain to have read in the lease, or 0."""
    _heartbeat_sent_s: float | None = None
    _has_probed: bool = False
    """Whether ``is_cut_off`` has been called since the last acknowledged heartbeat."""

    def before_heartbeat(self, lease_s: float) -> None:
        """Record the timeout of a lease that is about to be sent. It may reach the store without an acknowledgement."""
        self._lease_s = min(self._lease_s, lease_s)

    def record_heartbeat(self, sent_s: float, lease_s: float = 0.0) -> None:
        """Record that the store acknowledged the heartbeat that was sent at the monotonic time ``sent_s``."""
        self._lease_s = lease_s
        self._heartbeat_sent_s = sent_s
        self._has_probed = False

    def cap_wait_ms(self, wait_ms: int) -> int:
        """Shorten a request timeout or a backoff delay, so that ``check`` runs before the lease expires."""
        if self._heartbeat_sent_s is None:
            return wait_ms
        remaining_ms = self._remaining_ms(self._heartbeat_sent_s)
        if not self._has_probed:
            return min(wait_ms, max(MIN_REQUEST_TIMEOUT_MS, remaining_ms))
        # The network can fail again right after a probe, so probes follow each other closely until the lease expires.
        has_expired = -remaining_ms > self._share_ms(1 - VALID_SHARE)
        return wait_ms if has_expired else min(wait_ms, self._share_ms(PROBE_LEASE_FRACTION))

    def check(self, *, is_shut_out: bool = False) -> None:
        """Stop the workers if the lease is about to expire and this host is partitioned. Call after failed requests.

        Args:
            is_shut_out: Whether a store has answered that does not have this run. It may start another group.
        """
        if self._heartbeat_sent_s is None or self._remaining_ms(self._heartbeat_sent_s) >= MIN_REQUEST_TIMEOUT_MS:
            self._has_probed = False
            return
        self._has_probed = True
        is_cut_off = is_shut_out or self.is_cut_off(self._share_ms(PROBE_LEASE_FRACTION))
        if is_cut_off and self._remaining_ms(self._heartbeat_sent_s) < MIN_REQUEST_TIMEOUT_MS:
            self.on_fence(time.monotonic() - self._heartbeat_sent_s)

    def _share_ms(self, share: float) -> int:
        """Return a share of the lease in force."""
        return max(1, round((self.short_timeout_s() or self.timeout_s) * share * 1000))

    def _remaining_ms(self, sent_s: float) -> int:
        """Return the time that remains for requests until the partition probe is due."""
        extra_s = 0.0 if self.short_timeout_s() else max(0.0, self._lease_s - self.timeout_s)
        due_s = sent_s + extra_s + self._share_ms(VALID_SHARE) / 1000
        return round((max(due_s, self.only_group_s() + self.timeout_s * VALID_SHARE) - time.monotonic()) * 1000)


@dataclass(frozen=True, slots=True, kw_only=True)
class CycleDriver:
    """Executes the store requests of an agent's control cycles, with timeouts and retries."""

    agent: Agent
    store: Store
    get_inputs: Callable[[], CycleInputs]
    """Returns the node's current state and reports. Called before each attempt."""
    sleep: Callable[[float], None]
    """Sleeps for the given seconds between attempts. May return early."""
    endpoint: str
    read_timeout_s: float
    heartbeat_interval_s: float
    heartbeat_timeout_s: float
    first_request_ms: int | None = None
    """A shorter request timeout for the first attempts, for stores that drop requests, as etcd does in elections."""
    fence: LeaseFence | None = None
    complete_s: Callable[[], float] = lambda: -math.inf
    """Returns the latest monotonic time at which the group was complete without the store."""
    expects_new_store: Callable[[], bool] = lambda: False
    on_outage: Callable[[], None] = lambda: None
    """Called after each failed attempt."""
    on_preempted_outage: Callable[[], None] = lambda: None
    """Called after each failed attempt of a preempted agent, once the outage has lasted ``LEAVE_TIMEOUT_S``."""
    on_long_outage: Callable[[float], None] = lambda _: None
    """Called after each failed attempt of a long outage, with the duration in seconds from which an outage is long."""

    def run_cycle(self) -> tuple[CycleOutcome, CycleInputs]:
        """Run one control cycle, retrying until it completes.

        Returns:
            The outcome and the inputs of the successful attempt.

        Raises:
            StoreLost: If the store stays unreachable.
        """
        failing_since = math.inf
        refused_since = math.inf
        long_outage_s = LONG_OUTAGE_LEASES * self.heartbeat_timeout_s
        failures = 0
        logged: set[str] = set()
        while True:
            inputs = self.get_inputs()
            try:
                outcome = self._try_cycle(inputs, failures)
            except RunSuperseded as error:
                self.agent.start_over(str(error))
            except StoreUnavailable as error:
                is_replaced = isinstance(error, StoreReplaced)
                if self.fence is not None:
                    # The first answer of a new store does not yet say whether it lets this agent in.
                    self.fence.check(is_shut_out=is_replaced and self.agent.restorer.remembered is not None)
                if is_replaced:
                    self.agent.restorer.on_store_replaced()
                    if str(error) not in logged:
                        logged.add(str(error))
                        log.warning("%s", error)

                now_s = time.monotonic()
                # Measure the outage from the first failure, not from the start of the cycle: this process may have been
                # suspended during a request.
                failing_since = min(failing_since, now_s)
                if isinstance(error, StoreRefused) and not self.expects_new_store():
                    refused_since = min(refused_since, now_s)
                else:
                    refused_since = math.inf

                self.on_outage()
                if inputs.notice is not None and now_s >= failing_since + LEAVE_TIMEOUT_S:
                    self.on_preempted_outage()
                if now_s >= failing_since + long_outage_s:
                    self.on_long_outage(long_outage_s)
                complete_s = self.complete_s()
                deadline_s = min(
                    max(failing_since, complete_s) + self.read_timeout_s,
                    max(refused_since, complete_s) + REFUSED_TIMEOUT_S,
                    failing_since + self._leaving_timeout_s(inputs),
                )
                if now_s >= deadline_s:
                    message = f"the store at {self.endpoint} was unreachable for {now_s - failing_since:.0f} s: {error}"
                    raise StoreLost(message) from error

                if not failures:
                    log.warning(
                        "the store is not responding (%s); retrying for up to %.0f s", error, self.read_timeout_s
                    )
                self.sleep(self._retry_delay_s(inputs, failures))
                failures += 1
            else:
                if failures and outcome.end is None:
                    log.warning("the store is responding again after %.1f s", time.monotonic() - failing_since)
                return outcome, inputs

    def _leaving_timeout_s(self, inputs: CycleInputs) -> float:
        """Return the length of an outage after which an agent that must exit stops waiting for the store."""
        notice = inputs.notice
        if inputs.leave is not None or (notice is not None and notice.is_expired(inputs.now_ms)):
            return LEAVE_TIMEOUT_S
        if notice is None:
            return math.inf
        if inputs.now_ms - notice.at_ms >= REPORT_SHARE * notice.within_ms:  # too late for a planned shutdown
            return self.heartbeat_timeout_s
        return LONG_OUTAGE_LEASES * self.heartbeat_timeout_s

    def _retry_delay_s(self, inputs: CycleInputs, failures: int) -> float:
        """Return an exponential backoff with jitter, capped so that the lease is checked before it expires."""
        if self._joins_large_run(inputs):
            max_delay_s = MAX_JOIN_RETRY_S
        else:
            max_delay_s = min(0.5, self.heartbeat_interval_s)
        backoff_s = FIRST_RETRY_S * 2 ** min(failures, 10)
        delay_s = random.uniform(0, min(max_delay_s, backoff_s))
        if self.fence is None:
            return delay_s
        return self.fence.cap_wait_ms(round(delay_s * 1000)) / 1000

    def _joins_large_run(self, inputs: CycleInputs) -> bool:
        is_idle = not inputs.workers_alive and inputs.leave is None and inputs.notice is None
        return is_idle and self.agent.settings.config.is_large and not self.agent.cache.registered

    def _request_timeout_ms(self, inputs: CycleInputs, failures: int) -> int:
        """Return the timeout for the next store request.

        Two requests must fit into one lease period, or a single slow response would let the lease expire.
        """
        limit_ms = max(500, min(2_000, round(self.heartbeat_timeout_s * 400)))
        if self._joins_large_run(inputs):
            limit_ms = min(MAX_JOIN_REQUEST_MS, limit_ms << min(failures, 10))
        elif self.first_request_ms is not None and failures < SHORT_TIMEOUT_ATTEMPTS:
            limit_ms = min(limit_ms, self.first_request_ms)
        if self.fence is None:
            return limit_ms
        return self.fence.cap_wait_ms(limit_ms)

    def _try_cycle(self, inputs: CycleInputs, failures: int) -> CycleOutcome:
        requests = self.agent.run_cycle(inputs)
        lease = self.fence
        lease_s = (inputs.lease.timeout_ms or 0) / 1000
        if lease is not None:
            lease.before_heartbeat(lease_s)
        try:
            txn = next(requests)
            sent_s = time.monotonic()
            while True:
                result = self.store.transact(txn, timeout_ms=self._request_timeout_ms(inputs, failures))
                if lease is not None and self.agent.restorer.remembered is None:
                    lease.record_heartbeat(sent_s, lease_s)  # The first request of a cycle is the heartbeat.
                txn = requests.send(result)
        except StopIteration as stop:
            outcome: CycleOutcome = stop.value
            return outcome
        finally:
            requests.close()


class StoreWatch:
    """Watches the store, and wakes the control thread when records change.

    Two rules limit the load when hundreds of agents join at once. First, each change is followed by a delay that grows
    with the run's size, which coalesces a burst of records into one wake-up. Second, the next request is sent only
    after the agent has read the change. Otherwise a slow store would receive more requests than a fast store.

    Args:
        store: A dedicated store connection, which ``stop`` closes.
        agent: The protocol state, for the run's keys and size.
        wake: Called after each change.
        retry_s: The delay after an error, and the maximum wait for the agent to read a change.
    """

    def __init__(self, store: Store, agent: Agent, *, wake: Callable[[], None], retry_s: float) -> None:
        self._store = store
        self._keys = agent.keys
        self._wake = wake
        self._retry_s = retry_s
        self._condition = threading.Condition()
        self._revision = 0
        self._num_members = 0
        self._is_decider = not agent.settings.config.is_large
        self._knows_role = not agent.settings.config.is_large
        """In a large run, only the first control cycle shows whether this agent is a decider."""
        self._is_stopped = False

    def on_cycle(self, agent: Agent) -> None:
        """Record the agent's role and the revision that it has read. Call after each control cycle."""
        with self._condition:
            is_decider = agent.cache.decider_index() is not None
            self._is_decider = (is_decider and agent.cache.registered) or not agent.settings.config.is_large
            self._knows_role = True
            self._num_members = len(agent.view.live_members())
            self._revision = agent.view.revision
            self._condition.notify_all()

    def stop(self) -> None:
        """Make ``run`` return. Closing the connection aborts the request in flight."""
        with self._condition:
            self._is_stopped = True
            self._condition.notify_all()
        self._store.close()

    def run(self) -> None:
        """Watch the store until ``stop`` is called."""
        with self._condition:
            self._condition.wait_for(lambda: self._is_stopped or self._knows_role)

        while not self._is_stopped:
            # Registrations and reports wake only deciders; other agents wait for their next heartbeat. So do agents
            # that are joining a large run, or etcd would send every registration to every agent.
            prefixes: tuple[str, ...] = (self._keys.ctl,)
            if self._is_decider:
                prefixes += (self._keys.reg, self._keys.reports)
            revision = self._revision
            try:
                changed = self._store.wait(prefixes, after_revision=revision, timeout_ms=WATCH_TIMEOUT_MS)
            except StoreError:
                self._sleep(self._retry_s)
                continue
            if changed:
                self._wake()
                self._sleep(min(0.1, 0.004 * max(2, self._num_members)))
                with self._condition:
                    self._condition.wait_for(lambda: self._is_stopped or self._revision > revision, self._retry_s)  # noqa: B023

    def _sleep(self, seconds: float) -> None:
        with self._condition:
            self._condition.wait_for(lambda: self._is_stopped, seconds)
