"""Keep a step for a reader, such as ``lmres checkpoints export``, while the training goes on. Only the hub does that.

1. The hub names the key in each verdict as kept, so no vault reuses its buffers, and does not order its files deleted.
2. Only a key that every vault still must keep can be held in memory: the safe one, or one that is kept for replay.
3. With two buffers, one more step becomes safe, and later captures are skipped until the hold ends.
4. A hold ends with its connection, with the generation, and if the reader is silent for ``HOLD_S``.
5. A hold gives way if paused workers need the buffer, since a drain or a stop would lose steps otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.protocol.watermark import Hub
from lmres.gemini.vault.replication.coordinator_link import CoordinatorLink
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.channel import VaultChannel

_CHECK_S = 1.0


@dataclass(slots=True, kw_only=True)
class _ReaderHold:
    hub: Hub
    step: int | None
    key: Key | None
    heard_s: float


class Holds:
    """The holds of all readers, in the event loop."""

    def __init__(self, services: Services, coordinator: CoordinatorLink) -> None:
        self._services = services
        self._coordinator = coordinator
        self._holds: dict[VaultChannel, _ReaderHold] = {}
        self._is_watching = False

    def add(self, channel: VaultChannel, step: int | None, *, in_memory: bool) -> None:
        """Hold this step (None: the safe one) in place of the one that this reader has held, and answer it."""
        hub = self._coordinator.hub
        if hub is None:
            self._end(channel, "this vault does not decide for its group at present")
            return
        kept = [key for key in (hub.safe, *hub.verdict().kept) if key is not None and in_memory]
        key = next((key for key in kept if step in (None, key.step)), None)
        step = step if key is None else key.step
        self._holds[channel] = _ReaderHold(hub=hub, step=step, key=key, heard_s=self._services.loop.attended_s)
        self._apply()
        channel.send(messages.StepHeld(key, self._services.options.durable_directory))
        self._watch()

    def renew(self, channel: VaultChannel) -> None:
        if channel in self._holds:
            self._holds[channel].heard_s = self._services.loop.attended_s

    def remove(self, channel: VaultChannel) -> None:
        if self._holds.pop(channel, None) is not None:
            self._apply()

    def give_way(self) -> None:
        """End the holds of keys in memory."""
        for channel, hold in list(self._holds.items()):
            if hold.key is not None:
                self._end(channel, "the job needs this memory to save its newest step, for a drain or its end")

    def _apply(self) -> None:
        if self._coordinator.hub is not None:
            holds = [hold for hold in self._holds.values() if hold.hub is self._coordinator.hub]
            keys = frozenset(hold.key for hold in holds if hold.key is not None)
            self._coordinator.hold(keys, frozenset(hold.step for hold in holds if hold.step is not None))

    def _watch(self) -> None:
        if self._holds and not self._is_watching:
            self._is_watching = True
            self._services.loop.after(_CHECK_S, self._check)

    def _check(self) -> None:
        self._is_watching = False
        for channel, hold in list(self._holds.items()):
            if hold.hub is not self._coordinator.hub:
                self._end(channel, "the workers have restarted")
            elif self._services.loop.attended_s - hold.heard_s > messages.HOLD_S:
                self._end(channel, f"the reader was silent for {messages.HOLD_S:g} s")
        self._watch()

    @staticmethod
    def _end(channel: VaultChannel, why: str) -> None:
        channel.send(messages.ClientRefused(why))
        channel.close(why)
