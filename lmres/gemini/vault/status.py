"""What a vault reports of itself, for its agent and for ``lmres status``."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

from lmres.gemini.memory import SegmentPool
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.vault.core import VaultCore


def status_of(core: VaultCore, memory: SegmentPool) -> dict[str, Any]:
    safe, lag = core.coordinator.safe, core.lag.worst(time.monotonic())
    return {
        "pid": os.getpid(),
        "generation": core.generation,
        "frozen": core.frozen,
        "memory_bytes": memory.held,
        "memory_limit_bytes": memory.room.limit,
        "allocated_bytes": memory.allocated,
        "budget": core.allocator.status(),
        "safe": None if safe is None else list(safe),
        "lag": None if lag is None else asdict(lag),
        "verified": _newest(core.coordinator.verdict.verified),
        "anchor": _newest([key for key in (core.coordinator.verdict.anchor,) if key is not None]),
        "replayed_share": core.coordinator.verdict.replayed_share,
        "not_before": core.coordinator.verdict.steps.not_before,
        "coordinator_connected": core.coordinator.connected,
        "ranks": {
            str(number): {
                "newest": None if rank.table.newest is None else list(rank.table.newest),
                "slots": [rank.table.state(index).value for index in range(len(rank.table))],
                "stores_shared": rank.memory.stores_shared,
                "worker": rank.worker is not None,
                "interval": rank.pace.interval,
                "overhead": rank.pace.overhead,
            }
            for number, rank in sorted(core.ranks.items())
        },
        "replicas": core.receiver.status(),
        "pulled_bytes": core.receiver.pulled_bytes,
        "bytes_per_s": core.receiver.bytes_per_s,
        "copies": core.announcer.status(),
        "is_rescuing": core.is_rescuing,
        "durable": core.persister.status(),
    }


def _newest(keys: Iterable[Key]) -> list[int] | None:
    newest = max(keys, default=None)
    return None if newest is None else list(newest)
