"""Keep the fence, the guardian and the workers at the timeouts with which the other hosts judge this one."""

import logging
import threading

from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.driver import PROBE_LEASE_FRACTION
from lmres.rendezvous.protocol import silent_hosts
from lmres.rendezvous.protocol.control_cycle import CycleOutcome
from lmres.rendezvous.protocol.peer_loss import is_undisturbed
from lmres.rendezvous.protocol.records import (
    SilenceTimeouts,
)
from lmres.rendezvous.protocol.storeless import VALID_SHARE

log = logging.getLogger("lmres")


class SilenceGuard:
    """Knows for how long this host may be silent, and sends the heartbeats to its guardian."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._context = parts.context
        self._workers = parts.workers
        self._vault = parts.vault
        self.lease_timeout_ms: int | None = None
        """The longer lease that this agent asks for."""
        self.short_timeout_s: float | None = None
        """The shorter lease that this agent acknowledges."""
        self._stopped = threading.Event()

    def apply_timeouts(self, store_silent_ms: int) -> int | None:
        """Pass the timeouts in force to the fence, the guardian and the workers. Return the revision to acknowledge."""
        view = self._context.agent.view
        outcome = self._parts.outcome
        short_timeout = silent_hosts.short_timeout(view) if outcome and outcome.slot is not None else None
        short_ms, revision = short_timeout or (None, None)
        timeouts = (self._longer_timeout_ms(), short_ms and short_ms / 1000)
        if timeouts != (self.lease_timeout_ms, self.short_timeout_s):
            self.lease_timeout_ms, self.short_timeout_s = timeouts
            self._send_guardian_heartbeat()

        if self._context.is_quorum_mode:  # Replicas evict each other without their agents.
            record = view.get(SilenceTimeouts)
            replica_ms = record.replica.ms if record is not None and record.replica is not None else 0
            if store_silent_ms >= silent_hosts.LATE_MS:  # This host can be the one that is cut off.
                replica_ms = 0
            for worker in self._workers.current:
                worker.progress.set_silence_timeouts(outage_ms=self.lease_timeout_ms or 0, replica_ms=replica_ms)
        return revision

    def _longer_timeout_ms(self) -> int | None:
        """Return ``join_timeout`` while replacing this node would run the program from its beginning, otherwise None.

        A job without snapshots that is not wrapped by ``lmres run`` is expected to restart that way.
        """
        settings = self._context.agent.settings
        plan = self._parts.plan
        workers = self._workers
        if plan is None or not workers.alive or workers.stopping or self._parts.has_snapshot(plan):
            return None
        if self._context.is_quorum_mode:
            return settings.join_timeout_ms if is_undisturbed(self._context.agent.view) else None
        expects_snapshots = self._vault is not None and any(worker.reported.has_torch for worker in workers.current)
        return settings.join_timeout_ms if expects_snapshots or settings.config.is_from_lmres_run else None

    def record_silence(self, outcome: CycleOutcome) -> None:
        """Write an event if the longest silence so far has just ended."""
        agent = self._context.agent
        if agent.silences.on_cycle(agent.view, now_ms(), has_slot=outcome.slot is not None):
            duration_s = (agent.silences.longest_ms or 0) / 1000
            self._context.events.emit("silence_ended", agent.view.generation, duration_s=duration_s)

    def send_heartbeats(self) -> None:
        """Show the guardian that this process is not frozen, until ``stop``."""
        heartbeat = self._context.policy.heartbeat
        interval_s = min(heartbeat.interval_for(nodes=1), heartbeat.full_timeout_s / 4)  # these do not reach the store
        while not self._stopped.wait(interval_s):
            self._send_guardian_heartbeat()

    def _send_guardian_heartbeat(self) -> None:
        short_s = (self.short_timeout_s or 0) * (VALID_SHARE + PROBE_LEASE_FRACTION)  # when the fence would act
        frozen_s = self._context.guardian.heartbeat((self.lease_timeout_ms or 0) / 1000, short_s)
        if frozen_s is not None:
            log.warning("this agent was frozen for %.1f s, so its guardian process killed the workers", frozen_s)

    def stop(self) -> None:
        self._stopped.set()
