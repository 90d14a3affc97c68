"""Give a waiting worker a preview of its snapshot, so that it can run its setup and a warm-up iteration meanwhile.

A small rank-local part is sent whole, after its digest check. Of a large one, the worker requests the byte ranges that
it needs, such as the header. A range has no digest, so the worker compares it with the snapshot once that has arrived.

A preview is optional. If it fails, the worker waits for the whole snapshot, whose load reports the error.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple, TypeAlias

from lmres.errors import PartMissing, VaultError
from lmres.gemini.files import layout
from lmres.gemini.memory import Segment
from lmres.gemini.protocol.inventory import SnapshotInfo, StatePart
from lmres.gemini.protocol.messages import CheckpointFile, PartRange
from lmres.gemini.vault.fetch import PartSources, SnapshotFetcher
from lmres.gemini.vault.rank_memory import RankBuffer
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.replication.links import create_puller
from lmres.gemini.vault.services import VaultServices

MAX_LOCAL_PART_BYTES = 4 << 20
"""A rank-local part up to this size is sent whole. It is then transferred twice."""
MAX_RANGES_BYTES = 256 << 20
"""Size limit for the ranges of one request, whose memory does not count against the vault's limit."""

_RangeReader: TypeAlias = Callable[[int, memoryview], None]
"""Fills the given memory with the bytes of one part from the given offset."""


class Preview(NamedTuple):
    """Bytes of a snapshot that is still loading, in a segment that the receiver must close.

    Attributes:
        copy: The snapshot's metadata.
        length: The number of valid bytes in the segment.
        source: Where the bytes came from, as in ``FetchedSnapshot.source``.
    """

    copy: SnapshotInfo
    segment: Segment
    length: int
    source: str


class PreviewLoader:
    """Loads previews of one rank's snapshot. The methods block, and raise ``VaultError`` if no source delivers.

    Args:
        services: The vault's shared resources.
        rank: The rank whose snapshot is loading.
        sources: Where to look for the parts.
    """

    def __init__(self, services: VaultServices, rank: LocalRank, sources: PartSources) -> None:
        self._services = services
        self._sources = sources
        self._fetcher = SnapshotFetcher(services, rank, sources, RankBuffer())

    def load_local_part(self) -> Preview:
        """Load the rank-local part if it is small, and otherwise its first eight bytes: the length of its header."""
        copy = self._fetcher.only_manifest()
        if copy.own.length > MAX_LOCAL_PART_BYTES:
            return self.load_ranges([PartRange("own", 0, 8)])

        with _new_segment(copy.own.length) as segment, segment.view(0, copy.own.length) as view:
            source = self._fetcher.load_from_nearest("own", copy.own, view, segment)
        return Preview(copy, segment, copy.own.length, source)

    def load_ranges(self, ranges: Sequence[PartRange]) -> Preview:
        """Load byte ranges of the snapshot back to back, without a digest check."""
        copy = self._fetcher.only_manifest()
        length = sum(each.length for each in ranges)
        if length > MAX_RANGES_BYTES:
            raise VaultError(f"a preview of {length} bytes was requested, but the limit is {MAX_RANGES_BYTES}")

        source = "local"
        with _new_segment(length) as segment:
            reads: dict[str, list[tuple[PartRange, int]]] = {}
            position = 0
            for each in ranges:
                if each.start + each.length > copy.part(each.part).length:
                    raise PartMissing(f"{each} is outside the snapshot")
                reads.setdefault(each.part, []).append((each, position))
                position += each.length
            for name, part_reads in reads.items():
                source = self._read_from_nearest(name, copy.part(name), part_reads, segment)
        return Preview(copy, segment, length, source)

    def _read_from_nearest(
        self, name: str, part: StatePart, reads: Sequence[tuple[PartRange, int]], segment: Segment
    ) -> str:
        """Read ranges of one part from the first source that delivers them all, and return the source's name.

        Args:
            name: The name of the part, ``shared`` or ``own``.
            part: The digest and length of the part.
            reads: Each range with its position in the segment.
            segment: The destination.
        """
        failures = []
        with contextlib.ExitStack() as opened:
            for source, read in self._readers(name, part, opened):
                try:
                    for each, position in reads:
                        with segment.view(position, position + each.length) as view:
                            read(each.start, view)
                except VaultError as error:
                    failures.append(str(error))
                else:
                    return source
        raise PartMissing(f"no source has the {name} part of the snapshot: {'; '.join(failures)}")

    def _readers(self, name: str, part: StatePart, opened: contextlib.ExitStack) -> Iterator[tuple[str, _RangeReader]]:
        """Yield each source of a part with its name, nearest first. The sources stay open until ``opened`` closes."""
        services = self._services
        location = opened.enter_context(services.part_index.open_part(part.digest))
        if location is not None and location.part == part:
            yield "local", partial(_read_memory, location.segment)

        for holder in self._sources.locator.holders(part.digest):
            puller = create_puller(services, holder.peer.address, holder.port, holder.further, is_copy=False)
            yield "peer", partial(opened.enter_context(puller).read, part)

        directory = services.options.durable_directory
        for copy in self._sources.checkpoint_manifests():
            if directory is not None and copy.part(name) == part and name in copy.has:
                folder = layout.step_folder(layout.run_folder(directory, services.options.run_id), copy.key)
                yield "durable", partial(layout.read_range, folder, copy, name)

        for vault, copy in self._sources.file_locator.files():
            if copy.part(name) == part and name in copy.has:
                puller = create_puller(services, vault.peer.address, vault.parts_port, vault.further, is_copy=False)
                file = CheckpointFile(copy.key, copy.rank)
                yield "durable", partial(opened.enter_context(puller).read, part, file=file)


def _read_memory(segment: Segment, offset: int, into: memoryview) -> None:
    with segment.view(offset, offset + len(into)) as view:
        into[:] = view


@contextlib.contextmanager
def _new_segment(length: int) -> Iterator[Segment]:
    """Create a segment, and close it if the block raises."""
    segment = Segment(length)
    try:
        yield segment
    except BaseException:
        segment.close()
        raise
