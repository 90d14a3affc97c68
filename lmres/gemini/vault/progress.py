"""Notify the agent when snapshots become safe or certified. The events are defined in ``vault_events``."""

import time
from collections.abc import Collection

from lmres.gemini import vault_events
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.lag import CaptureTimes, LagMeter
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import VaultServices

_CERTIFIED_EVENT_INTERVAL_S = 1.0


class SnapshotProgress:
    """Turns the coordinator's verdicts into agent events, and tracks how far the safe step lags behind training."""

    def __init__(self, services: VaultServices) -> None:
        self.ever_had_state = False
        """Whether this vault ever saw a safe key, a restore or a checkpoint (``inventory.SnapshotInventory.ever``)."""
        self.lag = LagMeter()
        self.capture_times = CaptureTimes()
        self._emit = services.emit
        self._has_reported_safe = False
        self._last_certified_event_s = -_CERTIFIED_EVENT_INTERVAL_S
        self._anchor: SnapshotKey | None = None
        self._forced_safe: SnapshotKey | None = None

    def on_verdict(self, verdict: GroupVerdict, ranks: Collection[LocalRank]) -> None:
        """Emit the events for certified snapshots, a new anchor, and the first or a forced safe snapshot."""
        self.capture_times.prune(verdict)
        newest = max(verdict.verified, default=None)
        now_s = time.monotonic()
        if newest is not None and self._last_certified_event_s + _CERTIFIED_EVENT_INTERVAL_S <= now_s:
            self._last_certified_event_s = now_s
            self._emit(vault_events.SnapshotCertified(step=newest.step, origin=newest.origin, checks=["state"]))

        anchor = verdict.anchor
        if anchor is not None and anchor != self._anchor:
            self._anchor = anchor
            checks = ["state", "replay"] if anchor in verdict.verified else ["replay"]
            self._emit(vault_events.SnapshotCertified(step=anchor.step, origin=anchor.origin, checks=checks))

        safe = verdict.safe
        if safe is None:
            return
        self.ever_had_state = True
        # A replacement vault may not hold the safe key, if that key predates the vault.
        if not self._has_reported_safe and all(rank.find(safe) is not None for rank in ranks):
            self._has_reported_safe = True
            self._emit(vault_events.FirstSnapshotSafe(step=safe.step))
        self.report_forced(safe, ranks)

    def report_forced(self, safe: SnapshotKey, ranks: Collection[LocalRank]) -> None:
        """Emit ``ForcedSnapshotSafe``, once per key, if a local worker has forced the step of the safe key."""
        if safe != self._forced_safe and any(rank.forced_step == safe.step for rank in ranks):
            self._forced_safe = safe
            self._emit(vault_events.ForcedSnapshotSafe(step=safe.step))
