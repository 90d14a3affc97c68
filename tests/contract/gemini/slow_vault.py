"""A vault that a test can slow down, as a large state would. The test creates and removes files in the vault's folder.

``link``, ``digest``, ``disk``, ``shared`` (a restore's load of that part): this work stands still.
``fails``: that load fails once, without blaming the snapshot. ``trickle``: the link brings a chunk every 0.1 s.
``tight``: the host has no more memory to give. ``brief``: a restore does not wait long for memory, nor a write for the
disk; it counts when the vault starts. ``full``: writes fail. ``keeps``: old steps may not be removed.
``early``, at the start: the first checkpoint is due at once.
With ``SLOW_DIGEST_S`` in the environment, each digest of a captured part takes that long; with
``SLOW_WRITE_S``, each write of a snapshot.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from lmres.errors import DurableError, TransferError
from lmres.gemini.files import job
from lmres.gemini.files.storage import LocalStorage
from lmres.gemini.files.write import write_snapshot
from lmres.gemini.protocol.limits import VaultHeadroom
from lmres.gemini.vault import fetch, persisting, ranks, restoring, saving
from lmres.gemini.vault import main as vault
from lmres.gemini.vault.replication import coordinator_link, transfer
from tests.contract.gemini.steady_vault import HOST_BYTES

CHUNK_BYTES = 64 << 10


def _after(delay_s: float, work: Callable[..., Any], *arguments: Any) -> Any:
    time.sleep(delay_s)
    return work(*arguments)


def main(argv: list[str]) -> None:
    folder = Path(argv[1]).parent
    ranks._MAX_INLINE_HASH_BYTES = 0  # the digest of a large state is never computed in the loop

    def held_by(gate: str, work: Callable[..., Any]) -> Callable[..., Any]:
        def held(*arguments: Any, **named: Any) -> Any:
            while (folder / gate).exists():
                (folder / f"{gate}-reached").touch()
                if "copy" in named:
                    (folder / f"{gate}-reached-by-{named['copy'].rank}").touch()
                time.sleep(0.005)
            if gate == "link" and (folder / "trickle").exists():
                time.sleep(0.1)
            return work(*arguments, **named)

        return held

    def room(held: int, fraction: float, below_peaks: object) -> VaultHeadroom:
        if (folder / "tight").exists():
            return VaultHeadroom(available=0, held=held, fraction=fraction)
        return VaultHeadroom(available=HOST_BYTES - held, held=held, fraction=fraction)

    def write(*arguments: Any, **named: Any) -> Any:
        if (folder / "full").exists():
            raise DurableError("No space left on device")
        time.sleep(float(os.environ.get("SLOW_WRITE_S", "0")))
        return write_snapshot(*arguments, **named)

    def remove(*arguments: Any, **named: Any) -> None:
        if (folder / "keeps").exists():
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        remove_folder(*arguments, **named)

    def shared(*arguments: Any) -> Any:
        if (folder / "fails").exists():
            (folder / "fails").unlink()
            raise TransferError("the test has cut the link")
        return load_shared(*arguments)

    remove_folder, LocalStorage.remove_folder = LocalStorage.remove_folder, remove
    vault.measure_headroom = room
    transfer.CHUNK_BYTES, transfer.STREAMS = CHUNK_BYTES, 1
    transfer._receive_into = held_by("link", transfer._receive_into)
    ranks.compute_digest = fetch.compute_digest = held_by("digest", ranks.compute_digest)
    ranks.compute_digest = partial(_after, float(os.environ.get("SLOW_DIGEST_S", "0")), ranks.compute_digest)
    load_shared, fetch.SnapshotFetcher._load_shared_part = (
        fetch.SnapshotFetcher._load_shared_part,
        held_by("shared", shared),
    )
    job.write_snapshot = held_by("disk", write)
    restoring._PROGRESS_INTERVAL_S, saving.SEAL_TIMEOUT_S = 0.05, 0.0
    persisting.BLOCKING_STALL_TIMEOUT_S, persisting.STALL_TIMEOUT_S = (
        (0.2, 0.4) if (folder / "brief").exists() else (600.0, 600.0)
    )
    restoring.MEMORY_TIMEOUT_S = 0.2 if (folder / "brief").exists() else 600.0
    if (folder / "early").exists():
        coordinator_link.FIRST_WRITE_S, coordinator_link.FIRST_WRITE_BYTES = 0.0, 0
    vault.main(argv)
