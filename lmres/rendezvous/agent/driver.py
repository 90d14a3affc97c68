"""Run the protocol's rounds against a store that may not answer, and wake the agent when the store changes.

If a request gets no answer, the whole round is repeated after a random pause. A write of the failed round may have
arrived; the next round then reads it. The store counts as lost when it is unreachable for ``read_timeout``, or when its
port refuses connections for ``REFUSED_S``.

An agent that joins a large run has much to read, at the same time as all others, and has no lease to lose. So its
requests get more time with each failure, and its pauses grow further.
"""

import logging
import math
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from lmres.errors import StoreError, StoreLost, StoreRefused, StoreUnavailable
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.rounds import Inputs, Outcome
from lmres.store.api import Store

log = logging.getLogger("lmres")

FIRST_RETRY_S = 0.05
REFUSED_S = 10.0
"""How long to retry while the port refuses connections: the store process is gone, and its records with it."""
SHORT_TRIES = 4
"""How many tries have only ``first_request_ms``."""
LEAVE_S = 3.0
"""How long an agent that leaves tries to report it."""
JOIN_REQUEST_MS = 16_000
"""Maximum request timeout of an agent that joins a large run."""
JOIN_RETRY_S = 4.0
"""Maximum retry delay of an agent that joins a large run."""
ASK_SHARE = 0.7
PROBE_SHARE = 0.1
LEAST_REQUEST_MS = 100
WATCH_MS = 10_000


@dataclass(slots=True, kw_only=True)
class LeaseFence:
    """Stops the workers of a host that is cut off from the store, before other nodes can replace it.

    This agent's lease begins when it sends a heartbeat. If the store gets no later one, the other agents declare this
    one lost when the lease ends, and start workers elsewhere. A host that is cut off can not read that. So it must stop
    its own workers first, or two groups would train. If the store is frozen or has died, no other agent can use it
    either, and nothing is replaced. So the workers continue as long as the store's hosts can be reached::

        heartbeat sent                                     the lease ends: others may replace this node
        │◀────────── requests ──────────▶│◀─ is_cut_off ─▶│◀── stop ──▶│
        0                              70 %              80 %         100 %
    """

    timeout_s: float
    is_cut_off: Callable[[int], bool]
    """Finds out in so many milliseconds whether a working store may run where this host can not reach it."""
    on_end: Callable[[float], None]
    """Gets the seconds since the last heartbeat, and stops the workers."""
    _sent_s: float | None = None
    _is_judged: bool = False
    """Whether this host was found to be cut off or not, since the last heartbeat."""

    def renewed(self, sent_s: float) -> None:
        """Note that the store has answered a heartbeat that was sent at this time."""
        self._sent_s = sent_s
        self._is_judged = False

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
        probe_timeout_ms = max(1, round(self.timeout_s * PROBE_SHARE * 1000))
        if self.is_cut_off(probe_timeout_ms):
            self.on_end(time.monotonic() - self._sent_s)

    def _left_ms(self, sent_s: float) -> int:
        """Return the time left for requests."""
        return round((sent_s + self.timeout_s * ASK_SHARE - time.monotonic()) * 1000)


@dataclass(frozen=True, slots=True, kw_only=True)
class Driver:
    """Runs the rounds of one agent, and retries them."""

    agent: Agent
    store: Store
    inputs: Callable[[], Inputs]
    """Returns the current facts, for each try."""
    sleep: Callable[[float], None]
    """May return early."""
    endpoint: str
    read_timeout_s: float
    heartbeat_interval_s: float
    heartbeat_timeout_s: float
    first_request_ms: int | None = None
    """The time of a request in the first tries, if the store may lose one. etcd does so while it elects a leader."""
    lease: LeaseFence | None = None
    on_no_time: Callable[[], None] = lambda: None
    """Is called after each try while the store stays silent, if this agent was told to end."""

    def round(self) -> tuple[Outcome, Inputs]:
        """Run one complete round, and return its outcome and its inputs. Raises StoreLost."""
        failing_since = math.inf
        refused_since = math.inf
        leaving_since = math.inf
        failures = 0
        while True:
            inputs = self.inputs()
            try:
                outcome = self._attempt(inputs, failures)
            except StoreUnavailable as error:
                if self.lease is not None:
                    self.lease.check()

                now_s = time.monotonic()
                # Not since the round began: this agent may have been suspended in a request.
                failing_since = min(failing_since, now_s)
                if isinstance(error, StoreRefused):
                    refused_since = min(refused_since, now_s)
                else:
                    refused_since = math.inf
                grace_expired = inputs.notice is not None and inputs.notice.is_over(inputs.now_ms)
                if inputs.leave is not None or grace_expired:
                    leaving_since = min(leaving_since, now_s)

                if inputs.notice is not None and now_s >= failing_since + LEAVE_S:
                    self.on_no_time()
                deadline_s = min(
                    failing_since + self.read_timeout_s, refused_since + REFUSED_S, leaving_since + LEAVE_S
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
                if failures:
                    log.warning("the store is responding again after %.1f s", time.monotonic() - failing_since)
                return outcome, inputs

    def _retry_delay_s(self, inputs: Inputs, failures: int) -> float:
        """Return an exponential backoff with jitter, capped so that the lease is checked before it expires."""
        if self._joins_large_run(inputs):
            max_delay_s = JOIN_RETRY_S
        else:
            max_delay_s = min(0.5, self.heartbeat_interval_s)
        backoff_s = FIRST_RETRY_S * 2 ** min(failures, 10)
        delay_s = random.uniform(0, min(max_delay_s, backoff_s))
        if self.lease is None:
            return delay_s
        return self.lease.limited(round(delay_s * 1000)) / 1000

    def _joins_large_run(self, inputs: Inputs) -> bool:
        is_idle = not inputs.workers_alive and inputs.leave is None and inputs.notice is None
        return is_idle and self.agent.settings.config.is_large and not self.agent.cache.registered

    def _limit_ms(self, inputs: Inputs, failures: int) -> int:
        """Return the time for the next request. Two must fit into a lease, or one slow answer would let it expire."""
        limit_ms = max(500, min(2_000, round(self.heartbeat_timeout_s * 400)))
        if self._joins_large_run(inputs):
            limit_ms = min(JOIN_REQUEST_MS, limit_ms << min(failures, 10))
        elif self.first_request_ms is not None and failures < SHORT_TRIES:
            limit_ms = min(limit_ms, self.first_request_ms)
        if self.lease is None:
            return limit_ms
        return self.lease.limited(limit_ms)

    def _attempt(self, inputs: Inputs, failures: int) -> Outcome:
        requests = self.agent.round(inputs)
        lease = self.lease
        try:
            txn = next(requests)
            sent_s = time.monotonic()
            while True:
                result = self.store.transact(txn, timeout_ms=self._limit_ms(inputs, failures))
                if lease is not None:
                    lease.renewed(sent_s)  # the first request of a round is the heartbeat
                txn = requests.send(result)
        except StopIteration as stop:
            outcome: Outcome = stop.value
            return outcome
        finally:
            requests.close()


class StoreWatch:
    """Waits for changes of the store on a connection of its own, and then calls ``wake``.

    Two rules keep its requests few when hundreds of agents join at once. After a change there is a pause, which grows
    with the run, and merges a burst of records into one wake-up. And the store is asked again only after the agent has
    read the last change, or a slow store would get more requests than a fast one.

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
        self._decides = not agent.settings.config.is_large
        self._knows_role = not agent.settings.config.is_large
        """In a large run, only the first control cycle shows whether this agent is a decider."""
        self._is_over = False

    def follow(self, agent: Agent) -> None:
        """Note what the agent has read. Call it after each round."""
        with self._read:
            is_decider = agent.cache.decider_index() is not None
            self._decides = (is_decider and agent.cache.registered) or not agent.settings.config.is_large
            self._knows_role = True
            self._members = len(agent.view.live_members())
            self._revision = agent.view.revision
            self._read.notify_all()

    def stop(self) -> None:
        """End ``run``, and close the store, which ends the current request."""
        with self._read:
            self._is_over = True
            self._read.notify_all()
        self._store.close()

    def run(self) -> None:
        with self._read:
            self._read.wait_for(lambda: self._is_over or self._knows_role)

        while not self._is_over:
            # Registrations and evidence wake only the agents that decide. The others read them with their next
            # heartbeat. So does an agent that joins a large run, or etcd would send each registration to each of them.
            prefixes: tuple[str, ...] = (self._keys.ctl,)
            if self._decides:
                prefixes += (self._keys.reg, self._keys.reports)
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
