"""Tell observers which files differ between the disk and the running version.

Only the agent in the first slot compares periodically, so the load on a shared file system does not grow with the run.
"""

import os
import socket
from pathlib import Path

import msgspec

from lmres.link.code import ALL_FILES, KeptVersion
from lmres.rendezvous.agent.code.disk import MAX_LISTED, DiskDigests, display_names
from lmres.store.api import Get, Store, Txn

AREA = "code"
SUMMARY_KEY = "summary"


class CodeSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The running version, as the agent in the first slot sees it.

    Attributes:
        number: The version's number.
        host: The host whose disk was compared.
        root: The job's working directory on that host.
        directory: Where that host keeps the copies.
        digest: A digest of the version's files.
        files: The number of kept files.
        differing: The first files that are changed or missing on the disk, relative to ``root``.
        num_differing: The number of such files.
        unpinned: The first files of the program that a recovery would read from the disk. ``ALL_FILES`` if the copies
            cannot be used.
    """

    number: int
    host: str
    root: str
    directory: str
    digest: str = ""
    files: int = 0
    differing: tuple[str, ...] = ()
    num_differing: int = 0
    unpinned: tuple[str, ...] = ()

    def compared(self, version: KeptVersion, disk: DiskDigests) -> "CodeSummary":
        """Return this summary with the result of a new comparison."""
        differing = display_names(disk.differing(version), self.root)
        unpinned = display_names(version.unpinned - version.entries.keys(), self.root)
        is_lost = not all(Path(version.directory, entry.digest).exists() for entry in version.kept().values())
        if is_lost or ALL_FILES in version.unpinned:
            unpinned = (ALL_FILES,)
        return msgspec.structs.replace(
            self,
            unpinned=unpinned,
            digest=version.digest(),
            files=len(version.kept()),
            differing=differing[:MAX_LISTED],
            num_differing=len(differing),
        )


def read_summary(store: Store, base: str, *, timeout_ms: int) -> CodeSummary | None:
    """Return the summary of the run with the key prefix ``base``, or None if it has no valid one. Raises StoreError.

    On the first slot's host the files are compared now. Elsewhere the result is a few seconds old.
    """
    (entries,) = store.transact(Txn(success=(Get(key=f"{base}{AREA}/{SUMMARY_KEY}"),)), timeout_ms=timeout_ms).reads
    if not entries:
        return None
    try:
        summary = msgspec.json.decode(entries[0].value, type=CodeSummary)
    except msgspec.MsgspecError:
        return None

    version = KeptVersion(summary.directory)
    try:
        if summary.host != socket.gethostname() or Path(summary.directory).stat().st_uid != os.geteuid():
            return summary
        version.refresh()
    except (OSError, ValueError):  # the agent runs in a container, or has ended
        return summary
    return summary.compared(version, DiskDigests())
