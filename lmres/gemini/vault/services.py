"""The settings, thread pools and callbacks that all components of the vault process share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from lmres.gemini import vault_events
from lmres.gemini.memory import PartIndex, SegmentPool
from lmres.gemini.protocol.messages import VaultOptions
from lmres.gemini.vault.copy_rate import CopyRateLimiter
from lmres.gemini.vault.link_table import LinkTable
from lmres.gemini.wire.loop import EventLoop, LoopExecutor
from lmres.system.auth import Secret


@dataclass(slots=True, kw_only=True)
class VaultServices:
    """The process-wide resources that are passed to each component of the vault.

    Attributes:
        options: The vault's settings. Replaced when an agent connects or changes the memory limit.
        connect_executor: Opens connections to other vaults.
        hash_executor: Computes the digests of new snapshots.
        prefault_executor: Populates new buffers, and makes staging copies for checkpoints.
        pull_executor: Fetches peer copies.
        restore_executor: Loads snapshots for a restore.
        local_part_executor: Loads the previews that are sent to waiting workers.
        scan_executor: Scans the checkpoint directory.
        write_executor: Writes, marks and deletes periodic checkpoints.
        emit: Sends an event to the agent.
        notify_changed: Calls ``VaultCore.on_changed``.
    """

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
    links: LinkTable
    restored_bytes_by_pid: dict[int, int] = field(default_factory=dict)
    """The size of the restored snapshot of each worker that has reserved buffers.

    The mapped snapshot counts toward the worker's peak memory usage, although it belongs to the vault.
    """
