"""Log each file that this node's vault cannot use, once, as soon as it is known which step is used instead."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from typing import Any

import msgspec

from lmres.gemini.files.damage import Damage, skipped
from lmres.rendezvous.protocol.plan import Plan, plain_text

log = logging.getLogger("lmres")


class SkippedFiles:
    """Collects the damaged files that the vault reports. Any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listed: list[Damage] = []  # by the newest listing
        self._read: list[Damage] = []  # by restores, since the last message
        self._told: set[Damage] = set()
        self._restored = 0

    def vault_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        with self._lock:
            if kind == "listed":
                self._listed = msgspec.convert(fields.get("damage", ()), list[Damage])
            elif kind == "damaged":
                self._read.append(msgspec.convert(fields, Damage))

    def explains(self, problem: str) -> bool:
        """Return whether this problem of the vault is a file that will be logged here."""
        with self._lock:
            return any(damage.file in problem for damage in self._read)

    def follow(self, plan: Plan) -> None:
        """Log what this plan does without. While a run ends, files are still being written."""
        with self._lock:
            is_end = plan.action == "stop"
            self._restored = 0 if is_end else plan.recovery_step
            self._tell([] if is_end else self._listed)

    def stepped(self) -> None:
        """Log the files for which the restore has found other copies."""
        with self._lock:
            self._tell([])

    def _tell(self, listed: list[Damage]) -> None:
        found, self._read = [*self._read, *listed], []
        for line in skipped((damage for damage in found if damage not in self._told), self._restored):
            log.warning("%s", plain_text(line))
        self._told.update(damage for damage in found if damage.kind != "missing" or damage.step > self._restored)
