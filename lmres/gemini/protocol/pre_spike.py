"""Retain a snapshot from before any loss spike, so that ``recovery.on_spike: skip`` can roll back to it.

A snapshot is *spike-free* if no spike had begun when it was sealed. Two keys are retained. The older key is dropped
only when a spike-free key becomes safe at least ``SPIKE_LEAD_STEPS`` steps after the newer one. Both keys therefore
stay in memory while a possible spike is evaluated.
"""

from dataclasses import dataclass

from lmres.gemini.protocol.inventory import SnapshotKey

SPIKE_LEAD_STEPS = 16
"""The number of steps by which the cause of a loss spike may precede its detection."""


@dataclass(slots=True)
class PreSpikeKeys:
    """The keys that are retained for a rollback after a loss spike. ``kept`` has at most two, oldest first."""

    kept: tuple[SnapshotKey, ...] = ()

    def advance(self, safe: SnapshotKey, *, lacks_memory: bool, is_spike_free: bool) -> None:
        """Update the retained keys for the current safe key.

        Args:
            safe: The current safe key.
            lacks_memory: Whether some vault has no buffers for two more keys. If so, no key is retained.
            is_spike_free: Whether no rank has reported the start of a loss spike.
        """
        if lacks_memory:
            self.kept = ()
        elif not self.kept or (is_spike_free and safe.step >= self.kept[-1].step + SPIKE_LEAD_STEPS):
            self.kept = (*self.kept[-1:], safe)
