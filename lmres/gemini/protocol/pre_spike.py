"""Retain a state from before a loss spike: a snapshot for ``recovery.on_spike: skip``, and a checkpoint for the user.

A snapshot is *spike-free* if no spike had begun when it was sealed. Two keys are retained. The older key is dropped
only when a spike-free key becomes safe at least ``SPIKE_LEAD_STEPS`` steps after the newer one. Both keys therefore
stay in memory while a possible spike is evaluated.
"""

from collections.abc import Collection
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


@dataclass(slots=True)
class PreSpikeCheckpoint:
    """Chooses the checkpoint to which the user can roll back after a reported spike.

    A spike is reported long after its start, so the checkpoints that exist at its start are held until it is judged.

    Attributes:
        key: The newest checkpoint before the last reported spike. The vaults exempt it from pruning.
    """

    key: SnapshotKey | None = None
    _held: frozenset[SnapshotKey] = frozenset()
    _last_good_step: int = 0

    def keeps(self, key: SnapshotKey) -> bool:
        return key == self.key or key in self._held

    def advance(self, retained: Collection[SnapshotKey], last_good_step: int, *, is_spike_free: bool) -> None:
        """Update the choice.

        Args:
            retained: The complete checkpoints that are not scheduled for deletion.
            last_good_step: The last step before the latest reported spike, or 0 if there was none.
            is_spike_free: Whether no rank has reported the start of a loss spike.
        """
        if last_good_step != self._last_good_step:
            self._last_good_step = last_good_step
            earlier = (key for key in (*retained, *self._held) if key.step <= last_good_step)
            self.key = max(earlier, default=self.key)
        if is_spike_free:
            self._held = frozenset()
        elif not self._held:
            self._held = frozenset(retained)
