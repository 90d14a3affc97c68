"""Keep a key in memory from before any spike of the loss, for ``recovery.on_spike: skip``. Pure.

A snapshot is *calm* if no spike had begun when it was sealed. Two keys are kept. The newer one takes the place of the
older when a calm key is safe that is ``SPIKE_LEAD_STEPS`` steps after it. So both stay while a spike is being judged.
"""

from dataclasses import dataclass

from lmres.gemini.protocol.inventory import SnapshotKey

SPIKE_LEAD_STEPS = 16
"""The cause of a spike may come so many steps before it is noticed."""


@dataclass(slots=True)
class PreSpikeKeys:
    """``kept``: the older key first."""

    kept: tuple[SnapshotKey, ...] = ()

    def advance(self, safe: SnapshotKey, *, lacks_memory: bool, is_spike_free: bool) -> None:
        """``is_short``: the budget of a vault has no buffers for two more keys."""
        if lacks_memory:
            self.kept = ()
        elif not self.kept or (is_spike_free and safe.step >= self.kept[-1].step + SPIKE_LEAD_STEPS):
            self.kept = (*self.kept[-1:], safe)
