"""Run the protocol's rounds against a store that may not answer.

If a request gets no answer, the whole round is repeated after a random pause. A write of the failed round may have
arrived; the next round then reads it. The store counts as lost when it is unreachable for ``read_timeout``, or when its
port refuses connections for ``REFUSED_S``.

An agent that joins a large run has much to read, at the same time as all others, and has no lease to lose. So its
requests get more time with each failure, and its pauses grow further.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable

from lmres.errors import StoreLost, StoreRefused, StoreUnavailable
from lmres.rendezvous.agent.fencing import LeaseFence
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
JOIN_REQUEST_MS, JOIN_RETRY_S = 16_000, 4.0
"""The longest request and the longest pause of an agent that joins a large run."""


class Driver:
    """Runs the rounds of one agent, and retries them.

    ``inputs`` returns the current facts, for each try. ``sleep`` may return early.

    ``first_request_ms``: the time of a request in the first tries, if the store may lose a request without an answer.
    etcd does so while it elects a new leader. ``lease``: stops the workers of a host that is cut off.
    """

    def __init__(
        self,
        *,
        agent: Agent,
        store: Store,
        inputs: Callable[[], Inputs],
        sleep: Callable[[float], None],
        endpoint: str,
        read_timeout_s: float,
        heartbeat_interval_s: float,
        heartbeat_timeout_s: float,
        first_request_ms: int | None = None,
        lease: LeaseFence | None = None,
    ) -> None:
        self._agent = agent
        self._store = store
        self._inputs = inputs
        self._sleep = sleep
        self._endpoint = endpoint
        self._read_timeout_s = read_timeout_s
        self._retry_max_s = min(0.5, heartbeat_interval_s)
        # Two requests must fit into a lease, or one slow answer would let it expire.
        self._request_ms = max(500, min(2_000, round(heartbeat_timeout_s * 400)))
        self._first_request_ms = min(self._request_ms, first_request_ms or self._request_ms)
        self._lease = lease

    def round(self) -> tuple[Outcome, Inputs]:
        """Run one complete round, and return its outcome and its inputs. Raises StoreLost."""
        failing_since: float | None = None
        refused_since: float | None = None
        leaving_since: float | None = None
        failures = 0
        while True:
            inputs = self._inputs()
            try:
                outcome = self._attempt(inputs, failures)
            except StoreUnavailable as error:
                if self._lease is not None:
                    self._lease.check()
                now = time.monotonic()
                # Not since the round began: this agent may have been suspended in a request.
                failing_since = failing_since or now
                refused_since = (refused_since or now) if isinstance(error, StoreRefused) else None
                leaving_since = leaving_since or (now if _is_leaving(inputs) else None)
                ends = [failing_since + self._read_timeout_s]
                ends += [refused_since + REFUSED_S] if refused_since is not None else []
                ends += [leaving_since + LEAVE_S] if leaving_since is not None else []
                if now >= min(ends):
                    message = f"the store at {self._endpoint} was unreachable for {now - failing_since:.0f} s: {error}"
                    raise StoreLost(message) from error
                if not failures:
                    log.warning(
                        "the store does not answer (%s); trying again for up to %.0f s", error, self._read_timeout_s
                    )
                longest_s = JOIN_RETRY_S if self._joins_large_run(inputs) else self._retry_max_s
                pause_s = random.uniform(0, min(longest_s, FIRST_RETRY_S * 2 ** min(failures, 10)))
                self._sleep(pause_s if self._lease is None else self._lease.limited(round(pause_s * 1000)) / 1000)
                failures += 1
            else:
                if failing_since is not None:
                    log.warning("the store answers again after %.1f s", time.monotonic() - failing_since)
                return outcome, inputs

    def _joins_large_run(self, inputs: Inputs) -> bool:
        is_idle = not inputs.workers_alive and inputs.leave is None and inputs.notice is None
        return is_idle and self._agent.settings.config.is_large and not self._agent.cache.registered

    def _limit_ms(self, inputs: Inputs, failures: int) -> int:
        """Return the time for the next request."""
        if self._joins_large_run(inputs):
            return min(JOIN_REQUEST_MS, self._request_ms << min(failures, 10))
        return self._first_request_ms if failures < SHORT_TRIES else self._request_ms

    def _attempt(self, inputs: Inputs, failures: int) -> Outcome:
        steps, lease = self._agent.round(inputs), self._lease
        try:
            txn = next(steps)
            sent_s = time.monotonic()
            while True:
                request_ms = self._limit_ms(inputs, failures)
                limit_ms = request_ms if lease is None else lease.limited(request_ms)
                result = self._store.transact(txn, timeout_ms=limit_ms)
                if lease is not None:
                    lease.renewed(sent_s)  # the first request of a round is the heartbeat
                txn = steps.send(result)
        except StopIteration as stop:
            outcome: Outcome = stop.value
            return outcome
        finally:
            steps.close()


def _is_leaving(inputs: Inputs) -> bool:
    return inputs.leave is not None or (inputs.notice is not None and inputs.notice.is_over(inputs.now_ms))
