"""The vault's memory, mapped into a worker, and returned to the system if the vault has died.

A program may close all its descriptors and then get the same numbers for its own files. So each kept descriptor
remembers its file (``Descriptor``). It is neither used nor closed if its number refers to another file.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from lmres.gemini.populate import forget, populate, read_ahead, remove

if TYPE_CHECKING:
    from lmres.gemini.reading import StepSource

_AHEAD_BYTES = 32 << 20


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Grant:
    """A slot to write. ``shared`` and ``own`` are writable and at least as long as requested.

    If not ``stores_shared``, a replica on this host stores the shared part, and ``shared`` is empty.
    ``wants_checksum``: the seal must have a checksum of the shared part, by which such replicas are compared.
    """

    slot: int
    number: int
    shared: memoryview
    own: memoryview
    stores_shared: bool = True
    wants_checksum: bool = False


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Restored:
    """The snapshot to continue from. Its views are read-only and stay valid until this worker seals its first grant.

    ``source``: local, peer, replica or durable. ``bytes``: its size. ``fetch_ms``: the time the vault took to load and
    check it.

    ``other``: set if another number of ranks has captured this step. This snapshot is then that of the
    rank's donor (``inventory.donor_of``), and ``other`` reads the snapshots of all old ranks, until the same moment. It
    raises StateError if a part is lost, and another VaultError if a later attempt may work.
    """

    step: int
    origin: int
    source: str
    shared: memoryview
    own: memoryview
    bytes: int
    fetch_ms: float
    other: StepSource | None = None


@dataclass(frozen=True, slots=True, eq=False)
class MappedPart:
    """The memory of one part of a slot. The worker may write to it while the slot is granted."""

    view: memoryview
    file: tuple[int, int]


class Descriptor:
    """A descriptor that this process keeps open."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._file = _file_of(fd)

    @property
    def is_ours(self) -> bool:
        return self.is_same(self.fd)

    def is_same(self, fd: int) -> bool:
        """Return whether ``fd`` refers to the same file."""
        try:
            return _file_of(fd) == self._file
        except OSError:
            return False

    def close(self) -> None:
        if self.is_ours:
            os.close(self.fd)


def map_part(fd: int, length: int, before: MappedPart | None) -> MappedPart:
    """Map a part. If it is the same memory as ``before``, keep that mapping, since it may be pinned."""
    file = _file_of(fd)
    return before if before is not None and before.file == file else MappedPart(map_writable(fd, length), file)


def map_writable(fd: int, length: int, *, touch: bool = True) -> memoryview:
    view = memoryview(mmap.mmap(fd, max(length, 1), mmap.MAP_SHARED))
    if touch:
        with contextlib.suppress(OSError):  # then only the first copy is slower
            populate(view)
    return view[:length]


def map_readonly(fd: int, length: int) -> memoryview:
    """Map a part to restore. Its page faults take nearly as long as its copy, so a thread takes them beforehand."""
    view = memoryview(mmap.mmap(fd, max(length, 1), mmap.MAP_SHARED, mmap.PROT_READ))

    def ahead() -> None:
        with contextlib.suppress(OSError):  # then only the copy is slower
            read_ahead(view)

    if length >= _AHEAD_BYTES:
        with contextlib.suppress(RuntimeError):  # no more threads: likewise
            threading.Thread(target=ahead, name="lmres-read-ahead", daemon=True).start()
    return view[:length]


def give_back(view: memoryview, owner: int) -> None:
    """Release memory. If its ``owner`` has died, free its pages too, although they are still mapped here.

    The kernel does not free shared memory when the owner ends.
    """
    with contextlib.suppress(OSError):  # then the memory is freed with the last mapping
        (remove if has_ended(owner) else forget)(view)


def has_ended(pid: int) -> bool:
    try:
        os.kill(pid, 0)
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except ProcessLookupError:
        return True
    except (OSError, IndexError):  # unknown
        return False


def _file_of(fd: int) -> tuple[int, int]:
    found = os.fstat(fd)
    return found.st_dev, found.st_ino
