"""Keep a step for a reader, such as ``lmres checkpoints export``, while the training goes on.

1. Only the coordinator does that. It names the key in each verdict as kept, so no vault reuses its buffers, and does
   not order its files deleted.
2. Only a key that every vault still must keep can be held in memory: the safe one, or one that is kept for replay.
3. With two buffers, one more step becomes safe, and later captures are skipped until the hold ends.
4. A hold ends with its connection, with the generation, and if the reader is silent for ``HOLD_S``.
5. A hold gives way if a forced step needs the buffer, since a drain or a stop would lose steps otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.coordinator import Coordinator
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.vault.replication.coordinator_link import CoordinatorLink
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.channel import VaultChannel

_CHECK_S = 1.0


@dataclass(slots=True, kw_only=True)
class _ReaderHold:
    coordinator: Coordinator
    step: int | None
    key: Key | None
    heard_s: float


class ReaderHolds:
    """The holds of all readers, in the event loop."""

    def __init__(self, services: Services, link: CoordinatorLink) -> None:
        self._services = services
        self._link = link
        self._holds: dict[VaultChannel, _ReaderHold] = {}

    def add(self, channel: VaultChannel, step: int | None, *, in_memory: bool) -> None:
        """Hold this step (None: the safe one) in place of the one that this reader has held, and answer it."""
        coordinator = self._link.local
        if coordinator is None:
            channel.refuse("this vault does not decide for its group at present")
            return
        kept = [key for key in (coordinator.safe, *coordinator.verdict().kept) if key is not None and in_memory]
        key = next((key for key in kept if step in (None, key.step)), None)
        step = step if key is None else key.step
        hold = self._holds[channel] = _ReaderHold(
            coordinator=coordinator, step=step, key=key, heard_s=self._services.loop.attended_s
        )
        self._apply()
        channel.send(messages.StepHeld(key, self._services.options.durable_directory))
        self._check(channel, hold)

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
                channel.refuse("the job needs this memory to save its newest step, for a drain or its end")

    def _apply(self) -> None:
        if self._link.local is not None:
            holds = [hold for hold in self._holds.values() if hold.coordinator is self._link.local]
            keys = frozenset(hold.key for hold in holds if hold.key is not None)
            self._link.hold(keys, frozenset(hold.step for hold in holds if hold.step is not None))

    def _check(self, channel: VaultChannel, hold: _ReaderHold) -> None:
        if self._holds.get(channel) is not hold:
            return
        if hold.coordinator is not self._link.local:
            channel.refuse("the workers have restarted")
        elif self._services.loop.attended_s - hold.heard_s > messages.HOLD_S:
            channel.refuse(f"the reader was silent for {messages.HOLD_S:g} s")
        else:
            self._services.loop.after(_CHECK_S, lambda: self._check(channel, hold))
