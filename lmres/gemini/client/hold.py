"""Have the vaults keep a step while it is read (``vault.holds``)."""

from __future__ import annotations

import threading

from lmres.errors import VaultAway
from lmres.gemini.client.source import VaultVisit
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.protocol.messages import VaultPeer
from lmres.system.auth import Secret

_PING_S = 2.0


class StepHold:
    """Holds a step (None: the newest that all ranks have in memory) until ``close``. Raises VaultAway.

    ``coordinator``: the vault of slot 0. ``in_memory``: else only its files are held. ``key``: what stays in memory, if
    anything. ``directory``: where the vaults write files.
    """

    def __init__(
        self, coordinator: VaultPeer, step: int | None, *, run_id: str, secret: Secret | None, in_memory: bool = True
    ) -> None:
        self._visit = VaultVisit(coordinator, run_id=run_id, secret=secret)
        try:
            held = self._visit.ask(messages.HoldStep(step, in_memory), messages.StepHeld)
        except VaultAway:
            self._visit.close()
            raise
        self.key: Key | None = held.key
        self.directory = held.directory
        self._lost = ""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        threading.Thread(target=self._renew, name="lmres-hold", daemon=True).start()

    def why_lost(self) -> str:
        """Ask the coordinator, and return why the hold has ended; "" if it has not."""
        with self._lock:
            if not self._lost and not self._closed.is_set():
                try:
                    self._visit.ask(messages.Ping(), messages.Pong)
                except VaultAway as error:
                    self._lost = str(error)
            return self._lost

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            self._visit.close()

    def __enter__(self) -> StepHold:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _renew(self) -> None:
        while not self._closed.wait(_PING_S) and not self.why_lost():
            pass
