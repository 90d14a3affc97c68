"""Serve this host's checkpoint files to other vaults and readers, which may not see its checkpoint directory.

A request names a file by key and rank, never by path. Files in a bucket are not served, because every host can read
them itself.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from lmres.gemini.files import layout
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import VaultOptions
from lmres.gemini.vault.replication.transfer import OpenPart
from lmres.system.storage_url import local_directory


def served_directory(options: VaultOptions) -> str | None:
    """Return the checkpoint directory if vaults serve its files to each other."""
    return local_directory(options.durable_directory)


def list_files(last_scan: layout.ScanResult, key: SnapshotKey | None) -> messages.VaultMessage:
    """Answer a request for the snapshots in this host's checkpoint files, of one key or (None) of all keys.

    The answer comes from the scan that the plan was based on, so the many vaults of a restore cause no further scan.
    """
    copies = tuple(copy for copy in last_scan.copies if key in (None, copy.key))
    if last_scan.unlisted and not copies:
        return messages.ClientRefused(last_scan.unlisted)
    return messages.Snapshots(copies)


@contextmanager
def open_part(options: VaultOptions, file: messages.CheckpointFile, digest: str) -> Iterator[OpenPart | None]:
    """Yield a part inside a checkpoint file, or None if this host has no valid file with that part. May block.

    Raises:
        OSError: If the directory fails in a way that may be temporary.
    """
    directory = served_directory(options)
    if directory is None:
        yield None
        return

    scan = layout.scan(directory, options.run_id, [file.rank], file.key)
    if scan.unlisted:
        raise OSError(scan.unlisted)
    matches = [(copy, name) for copy in scan.copies for name in copy.has if copy.part(name).digest == digest]
    if not matches:
        yield None
        return

    copy, name = matches[0]
    folder = layout.step_folder(layout.run_folder(directory, options.run_id), file.key)
    fd = os.open(str(layout.data_file(folder, copy)), os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield OpenPart(fd=fd, offset=layout.part_offset(copy, name), length=copy.part(name).length)
    finally:
        os.close(fd)
