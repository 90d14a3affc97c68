"""Write the part of a checkpoint that replicas share only once."""

import contextlib
import os
import sys
import time
from collections.abc import Hashable, Iterator, Sequence
from pathlib import Path

from lmres.enabled.reading import RUN_ID
from lmres.errors import DurableError
from lmres.gemini.files import layout, write
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.storage_path import StoragePath
from lmres.gemini.protocol.inventory import (
    SnapshotInfo,
    SnapshotKey,
    shared_part_writers,
)

MIN_DEDUP_BYTES = 64 << 10
"""The minimum size of a deduplicated shared part. Writing a smaller part is faster than waiting for another rank."""
WRITER_START_TIMEOUT_S = 2.0
"""How long a replica waits for its writer rank to start, before it assumes that the writer skips this step."""
_MIN_POLL_S = 0.005


class SharedPartDeduplicator:
    """Lets replicas write their shared part only once, coordinating through files instead of messages.

    Ranks that started with the same parameters are treated as replicas, and the lowest of them is their *writer*. While
    it writes, the writer keeps a hidden marker file in the step's folder. The background thread of every other replica
    waits until the marker is gone. It omits its shared part if the writer's manifest has the same digest, and otherwise
    writes all parts.

    Args:
        directory: The checkpoint directory.
        rank: This process's rank.
        replica_keys: One key per rank. Ranks with equal keys are replicas.
    """

    def __init__(self, directory: StoragePath, rank: int, replica_keys: Sequence[Hashable]) -> None:
        writer_by_rank = shared_part_writers(dict(enumerate(replica_keys)))
        self._directory = directory
        self._rank = rank
        self._writer_rank = writer_by_rank.get(rank)
        self._is_writer = rank in writer_by_rank.values()

    @contextlib.contextmanager
    def announce_write(self, key: SnapshotKey, shared_bytes: int) -> Iterator[None]:
        """On a writer rank, keep the marker file in place during the context, so that the replicas wait."""
        marker = self._marker_path(key, self._rank)
        has_marker = False
        if self._is_writer and shared_bytes >= MIN_DEDUP_BYTES:
            with contextlib.suppress(DurableError):  # the checkpoint write reports the error
                write.write_marker(self._directory, RUN_ID, key, marker.name)
                has_marker = True
        try:
            yield
        finally:
            if has_marker:
                open_storage(marker).remove(marker)

    def find_writer(self, checkpoint: SnapshotInfo, timeout_s: float) -> int | None:
        """Wait for the writer and return its rank if it saved the same shared part, or None if this rank must."""
        if self._writer_rank is None or checkpoint.shared.length < MIN_DEDUP_BYTES:
            return None
        writer_copy = self._wait_for_writer(checkpoint.key, self._writer_rank, timeout_s)
        if writer_copy is None:
            return None
        if writer_copy.shared != checkpoint.shared:
            self._writer_rank = None  # the ranks differ, as with ZeRO or local SGD, so waiting only adds delay
        return self._writer_rank

    def _wait_for_writer(self, key: SnapshotKey, writer: int, timeout_s: float) -> SnapshotInfo | None:
        """Poll until rank ``writer`` has saved ``key``. Return its checkpoint's description, or None if it does not."""
        start_s = time.monotonic()
        has_started = False
        while not hasattr(sys, "last_value"):  # set after an uncaught exception, when the writer may be dead
            if _exists(self._marker_path(key, writer)):
                has_started = True
            else:
                scan = layout.scan(self._directory, RUN_ID, [writer], key)
                if scan.copies or scan.unlisted or has_started:
                    return next(iter(scan.copies), None)

            waited_s = time.monotonic() - start_s
            limit_s = timeout_s if has_started else WRITER_START_TIMEOUT_S
            if waited_s > limit_s:
                break
            time.sleep(max(waited_s / 8, _MIN_POLL_S))
        return None

    def _marker_path(self, key: SnapshotKey, rank: int) -> StoragePath:
        return layout.step_folder(layout.run_folder(self._directory, RUN_ID), key) / f".writing-{rank:06d}"


def _exists(path: StoragePath) -> bool:
    try:
        if isinstance(path, Path):  # NFS caches negative lookups until the folder is opened
            for folder in (path.parent.parent, path.parent):
                os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        open_storage(path).look(path)
    except OSError:
        return False
    return True
