"""What all modules of the vault process share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from lmres.gemini import vault_events
from lmres.gemini.memory import PartIndex, SegmentPool
from lmres.gemini.protocol.messages import VaultOptions
from lmres.gemini.vault.copy_rate import CopyRate
from lmres.gemini.wire.loop import EventLoop, Threads
from lmres.system.auth import Secret


@dataclass(slots=True, kw_only=True)
class Services:
    """``options`` may change when an agent connects. ``emit`` sends it an event. ``changed``: see ``VaultCore``."""

    options: VaultOptions
    secret: Secret | None
    loop: EventLoop
    connecting: Threads
    memory: SegmentPool
    contents: PartIndex
    hashing: Threads
    touching: Threads
    pulling: Threads
    restoring: Threads
    restoring_own: Threads
    scanning: Threads
    writing: Threads
    emit: Callable[[vault_events.VaultEvent], None]
    changed: Callable[[], None]
    log: Callable[[str], None]
    copy_rate: CopyRate
    worker_processes: dict[int, int] = field(default_factory=dict)
    """By pid, the workers that have asked for buffers, with the size of the snapshot that each has restored. That
    snapshot counts in the worker's peak of memory, although it belongs to the vault."""
