"""What all modules of the vault process share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from lmres.gemini import vault_events
from lmres.gemini.memory import PartIndex, SegmentPool
from lmres.gemini.protocol.messages import VaultOptions
from lmres.gemini.vault.copy_rate import CopyRateLimiter
from lmres.gemini.wire.loop import EventLoop, LoopExecutor
from lmres.system.auth import Secret


@dataclass(slots=True, kw_only=True)
class VaultServices:
    """``options`` may change when an agent connects. ``emit`` sends it an event. ``changed``: see ``VaultCore``."""

    options: VaultOptions
    secret: Secret | None
    loop: EventLoop
    connect_executor: LoopExecutor
    memory: SegmentPool
    part_index: PartIndex
    hash_executor: LoopExecutor
    prefault_executor: LoopExecutor
    pull_executor: LoopExecutor
    restore_executor: LoopExecutor
    local_part_executor: LoopExecutor
    scan_executor: LoopExecutor
    write_executor: LoopExecutor
    emit: Callable[[vault_events.VaultEvent], None]
    notify_changed: Callable[[], None]
    log: Callable[[str], None]
    rate_limiter: CopyRateLimiter
    restored_bytes_by_pid: dict[int, int] = field(default_factory=dict)
    """By pid, the workers that have asked for buffers, with the size of the snapshot that each has restored. That
    snapshot counts in the worker's peak of memory, although it belongs to the vault."""
