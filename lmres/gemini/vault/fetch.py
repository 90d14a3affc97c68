"""Load one rank's snapshot into this vault for a restore. ``restoring`` schedules these loads.

1. A part is accepted only after its digest has been checked in the memory that the worker will read.
2. Each part comes from the nearest source: the target buffer itself, other memory of this vault, other vaults, this
   host's checkpoint files, or the files of other hosts, which their vaults serve. If a part is damaged in one source,
   only that part is fetched from the next source. Other hosts' files are tried only if this host has none with the
   part, so a shared directory is never read through another host.
3. If all sources fail, the error names the rank, the step and the attempts. An unresponsive vault may still have the
   part, so it is retried for a while. After that, or after a bucket outage, the error is a plain ``VaultError``, which
   does not declare the snapshot lost.
4. A rank without memory for its shared part uses a local replica's memory, if the replica has loaded the same part.
5. Running out of memory aborts the load immediately with ``MemoryRefused``, which says nothing about the snapshot.
"""

import _thread
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import chain

from lmres.errors import DigestMismatch, DurableError, PartMissing, StateError, TransferError, VaultError
from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.files.bucket.failures import is_outage
from lmres.gemini.files.damage import Damage, DamagedFile
from lmres.gemini.memory import Segment, compute_digest, copy_with_digest
from lmres.gemini.protocol.inventory import (
    DEFAULT_WRITER_RANKS,
    PART_NAMES,
    SnapshotInfo,
    StatePart,
    complete_checkpoints,
)
from lmres.gemini.protocol.messages import CheckpointFile, RestoreRequest, VaultPeer
from lmres.gemini.vault.file_server import served_directory
from lmres.gemini.vault.rank_memory import RankBuffer
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.replication.links import create_puller
from lmres.gemini.vault.replication.locator import FileLocator, PartLocator
from lmres.gemini.vault.replication.transfer import Puller
from lmres.gemini.vault.services import VaultServices

PEER_TIMEOUT_S = 30.0
QUERY_INTERVAL_S = 1.0
_SOURCES_NEAREST_FIRST = ("local", "peer", "replica", "durable")
_new_lock = _thread.RLock  # implemented in C, so no thread switch can occur while a lock is created


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchedSnapshot:
    """A snapshot that was loaded into this vault and passed its digest checks.

    Attributes:
        copy: The snapshot's metadata.
        shared: The memory of the shared part, which may belong to a local replica.
        own: The memory of the rank-local part.
        source: The most distant source of any part: ``local``, ``peer``, ``replica`` or ``durable``.
        transferred_bytes: The total size of the parts that were not already in place.
        fetch_ms: How long the load took.
    """

    copy: SnapshotInfo
    shared: Segment
    own: Segment
    source: str
    transferred_bytes: int
    fetch_ms: float


class CheckpointManifests:
    """Lazily reads and caches the checkpoint manifests that a restore needs. Thread-safe.

    The local ranks are read first, then the ranks that their manifests name as writers of the shared parts. The step's
    other ranks follow from rank 0 up, because the lowest replica writes a shared part. The whole directory comes last.

    Args:
        directory: The checkpoint directory, or None if there is none.
        run_id: The run whose checkpoints to read.
        request: The restore request, which names the key and the local ranks.
        listed: The result of an earlier scan to use instead of reading the directory, or None.
    """

    def __init__(
        self, directory: str | None, run_id: str, request: RestoreRequest, listed: Sequence[SnapshotInfo] | None
    ) -> None:
        self._directory = directory
        self._run_id = run_id
        self._request = request
        self._lock = threading.Lock()
        self._scans: dict[Collection[int] | None, layout.ScanResult] = {}
        if listed is not None:
            self._scans[None] = layout.ScanResult(copies=tuple(listed))

    def __call__(self) -> Iterator[SnapshotInfo]:
        """Yield the manifests in search order, possibly with duplicates.

        Raises:
            DurableError: If the directory is currently unreadable.
        """
        if None not in self._scans:
            local_scan = self._scan(self._request.ranks)
            yield from local_scan.copies
            yield from self._scan(local_scan.writers).copies
            world_size = local_scan.copies[0].world_size if local_scan.copies else 0
            for first_rank in range(0, world_size, DEFAULT_WRITER_RANKS):
                yield from self._scan(range(first_rank, first_rank + DEFAULT_WRITER_RANKS)).copies
        yield from self._scan(None).copies

    def _scan(self, ranks: Collection[int] | None) -> layout.ScanResult:
        with self._lock:
            if ranks not in self._scans and self._directory is not None:
                key = None if ranks is None else self._request.key
                scan = layout.scan(self._directory, self._run_id, ranks, key)
                if scan.unlisted:
                    raise DurableError(scan.unlisted)
                if scan.unreadable and not scan.copies:
                    raise DurableError(scan.unreadable)
                self._scans[ranks] = scan
            return self._scans.get(ranks, layout.ScanResult())


class PartSources:
    """The sources of snapshot parts for one restore, shared by all of its loader threads.

    Args:
        services: The vault's shared resources.
        request: The restore request, which names the key, the ranks and the vaults to query.
        local_snapshots: The snapshots that the ranks to load already have in this vault.
        listed: The checkpoints that the last directory scan found.

    Attributes:
        manifests: The metadata of the requested snapshots, as far as it is known without reading files.
        locks: One lock per digest, so that one thread loads a part and the other threads then find it in memory.
        loaded: The shared parts that have been loaded and checked so far.
        progress: Set whenever bytes are allocated, transferred or hashed.
    """

    def __init__(
        self,
        services: VaultServices,
        request: RestoreRequest,
        local_snapshots: Sequence[SnapshotInfo],
        listed: Sequence[SnapshotInfo],
    ) -> None:
        options = services.options
        self.key = request.key
        candidates = (*request.manifests, *local_snapshots)
        self.manifests = [copy for copy in candidates if copy.key == self.key and copy.rank in request.ranks]

        digests = [part.digest for copy in self.manifests for _, part in copy.parts()]
        peers = [peer for peer in request.sources if peer.node_id != options.node_id]
        self.locator = PartLocator(peers, digests, run_id=options.run_id, secret=services.secret)
        file_sources = peers if served_directory(options) else []
        self.file_locator = FileLocator(file_sources, self.key, run_id=options.run_id, secret=services.secret)

        is_listed = bool(complete_checkpoints([copy for copy in listed if copy.key == self.key]))
        cached_listing = listed if is_listed else None  # avoid scanning a slow directory twice
        self.checkpoint_manifests = CheckpointManifests(
            options.durable_directory, options.run_id, request, cached_listing
        )

        self.locks: defaultdict[str, threading.RLock] = defaultdict(_new_lock)  # insertion is atomic, see _new_lock
        self.loaded: dict[StatePart, Segment] = {}
        self.progress = threading.Event()


class SnapshotFetcher:
    """Loads one rank's snapshot into a buffer on a background thread, which has exclusive use of that buffer.

    Args:
        services: The vault's shared resources.
        rank: The rank whose snapshot to load.
        sources: Where to look for the parts.
        buffer: The target buffer. By default, ``rank.begin_restore`` picks one, and the caller must later call
            ``rank.end_restore``.
    """

    def __init__(
        self, services: VaultServices, rank: LocalRank, sources: PartSources, buffer: RankBuffer | None = None
    ) -> None:
        self._services = services
        self._rank = rank
        self._sources = sources
        self._on_progress = sources.progress.set
        self._manifests = [copy for copy in sources.manifests if copy.rank == rank.rank]
        if buffer is None:
            buffer = rank.begin_restore(sources.key, self._manifests)
        self.buffer = buffer
        self._puller: Puller | None = None
        self._cancelled = False
        self._source_failed = False  # a vault or bucket that has the part failed to deliver it
        self._failures: list[str] = []
        self._transferred_bytes = 0

    def run(self) -> FetchedSnapshot:
        """Load both parts of the snapshot and check their digests.

        Raises:
            StateError: If no source has an intact snapshot.
            VaultError: If the failure may be temporary.
        """
        start_s = time.monotonic()
        while True:
            self._failures = []
            self._transferred_bytes = 0
            for manifest in self._distinct_manifests():
                try:
                    shared_source = self._load_shared_part(manifest.shared)
                    own_source = self._load_part("own", manifest.own)
                except PartMissing as error:
                    self._failures.append(str(error))
                    continue
                return FetchedSnapshot(
                    copy=replace(manifest, has=PART_NAMES, place="memory", for_all=False),
                    shared=self.buffer.segments.get("shared") or self._sources.loaded[manifest.shared],
                    own=self.buffer.segments["own"],
                    source=max(shared_source, own_source, key=_SOURCES_NEAREST_FIRST.index),
                    transferred_bytes=self._transferred_bytes,
                    fetch_ms=(time.monotonic() - start_s) * 1000,
                )

            if not self._retry_unresponsive_peers(start_s + PEER_TIMEOUT_S):
                raise self._no_source_error()

    def _no_source_error(self) -> VaultError:
        problems = self._sources.locator.problems or self._sources.file_locator.problems
        details = "; ".join([*self._failures, *problems])
        if not details:
            details = "no vault or checkpoint file lists it"
        message = f"no intact copy of the snapshot is available for rank {self._rank.rank}: {details}"
        if self._source_failed or problems:
            return VaultError(message)
        return StateError(message)

    def only_manifest(self) -> SnapshotInfo:
        """Return the snapshot's metadata. Raise ``PartMissing`` if the manifests are missing or disagree."""
        variants = self._distinct_manifests()
        if len(variants) != 1:
            raise PartMissing(f"expected one version of the snapshot of rank {self._rank.rank}, found {len(variants)}")
        return variants[0]

    def _retry_unresponsive_peers(self, deadline_s: float) -> bool:
        """Query unresponsive vaults until the deadline, as they may have a missing part. Return whether any reacted."""
        unresponsive = self._sources.locator.unresponsive
        while unresponsive and not self._cancelled and time.monotonic() < deadline_s:
            start_s = time.monotonic()
            self._sources.locator.query(self._sources.locator.query_count)
            if self._sources.locator.unresponsive != unresponsive:
                return True
            time.sleep(max(0.0, start_s + QUERY_INTERVAL_S - time.monotonic()))
        return False

    def cancel(self) -> None:
        """Abort the transfers from other vaults, so that the load ends soon. Thread-safe."""
        self._cancelled = True
        if self._puller is not None:
            self._puller.close()

    def _distinct_manifests(self) -> list[SnapshotInfo]:
        """Return the snapshot's manifests, deduplicated by digests and best first. Normally there is only one."""
        manifests = self._manifests or self._read_manifest()
        ordered = sorted(manifests, key=lambda copy: (copy.place != "memory", -len(copy.has)))
        if self.buffer.copy is not None and self.buffer.copy.key == self._sources.key:
            ordered.insert(0, self.buffer.copy)

        by_parts: dict[tuple[StatePart, StatePart], SnapshotInfo] = {}
        for copy in ordered:
            by_parts.setdefault((copy.shared, copy.own), copy)
        return list(by_parts.values())

    def _read_manifest(self) -> list[SnapshotInfo]:
        """Find the snapshot's manifest in this host's checkpoint directory, or else in that of another host."""
        remote_copies = (copy for _, copy in self._sources.file_locator.files())
        for copy in chain(self._sources.checkpoint_manifests(), remote_copies):
            if copy.key == self._sources.key and copy.rank == self._rank.rank:
                return [copy]
        return []

    def _load_shared_part(self, part: StatePart) -> str:
        """Load the shared part, or reuse a replica's if the buffer has no memory for it. Return the source's name."""
        has_memory = "shared" in self.buffer.next_segments
        lock = nullcontext() if has_memory else self._sources.locks[part.digest]
        with lock:
            if not has_memory and part in self._sources.loaded:
                return "local"
            source = self._load_part("shared", part)
            self._sources.loaded.setdefault(part, self.buffer.segments["shared"])
            return source

    def _load_part(self, name: str, part: StatePart) -> str:
        """Load a part into the buffer, unless it is already there and intact. Return the source's name."""
        buffer = self.buffer
        segment = buffer.segments.get(name)
        if buffer.copy is not None and segment is not None and buffer.copy.part(name) == part:
            with segment.view(0, part.length) as view:
                if compute_digest(view, self._on_progress) == part.digest:
                    return "local"
            self._failures.append(
                f"the {name} part in the buffer of rank {self._rank.rank} is corrupted (digest mismatch)"
            )

        segment = self._prepare_segment(name, part)
        with segment.view(0, part.length) as view, self._sources.locks[part.digest]:
            source = self.load_from_nearest(name, part, view, segment)
            # Index the part right away, so that the other local ranks can copy it from here.
            buffer.locations.append(self._services.part_index.add(part, segment, self._rank.rank))
        return source

    def _prepare_segment(self, name: str, part: StatePart) -> Segment:
        """Return the buffer's segment for a part, ready to be overwritten. Allocate only if no segment fits."""
        buffer = self.buffer
        segment = buffer.segments.get(name)
        self._services.part_index.remove([location for location in buffer.locations if location.segment is segment])
        buffer.locations = [location for location in buffer.locations if location.segment is not segment]
        if segment is not None and segment.capacity >= part.length:
            return segment

        if segment is not None:
            del buffer.segments[name]
            self._services.memory.free(segment)
        if name in buffer.pending_segments and buffer.pending_segments[name].capacity >= part.length:
            buffer.segments[name] = buffer.pending_segments.pop(name)
            return buffer.segments[name]

        purpose = f"restoring the {name} part of rank {self._rank.rank}"
        buffer.segments[name] = self._services.memory.allocate_populated(part.length, purpose, self._on_progress)
        return buffer.segments[name]

    def load_from_nearest(self, name: str, part: StatePart, view: memoryview, segment: Segment) -> str:
        """Load a part from this vault's memory, another vault or a checkpoint, trying them in that order.

        Args:
            name: The name of the part, ``shared`` or ``own``.
            part: The expected digest and length.
            view: The destination.
            segment: The segment behind ``view``, which is excluded as a source.

        Returns:
            The source's name, as in ``FetchedSnapshot.source``.

        Raises:
            PartMissing: If no source delivered the part intact.
        """
        self._transferred_bytes += part.length
        if part.length == 0 or self._load_from_memory(part, view, segment):
            return "local"
        if source := self._load_from_peers(name, part, view):
            return source
        if self._load_from_checkpoint(name, part, view):
            return "durable"
        raise PartMissing(f"no source has the {name} part of the snapshot (digest {part.digest}, {part.length} bytes)")

    def _load_from_memory(self, part: StatePart, view: memoryview, segment: Segment) -> bool:
        """Try to copy a part from another segment of this vault. Corrupted copies are removed from the index."""
        with self._services.part_index.open_part(part.digest, exclude=segment) as location:
            if location is None or location.part != part:
                return False
            with location.segment.view(0, part.length) as source_view:
                if copy_with_digest(source_view, view, self._on_progress) == part.digest:
                    return True

        self._failures.append(
            f"snapshot part {part.digest} of rank {location.rank} in this vault is corrupted (digest mismatch)"
        )
        self._services.part_index.remove([location])
        return self._load_from_memory(part, view, segment)

    def _load_from_peers(self, name: str, part: StatePart, view: memoryview) -> str | None:
        """Try to fetch a part from other vaults.

        Returns:
            ``replica`` for a shared part from another rank's snapshot, ``peer`` for any other success, or None.
        """
        for holder in self._sources.locator.holders(part.digest):
            puller = create_puller(self._services, holder.peer.address, holder.port, holder.further, is_copy=False)
            try:
                self._pull(puller, part, view)
            except VaultError as error:
                self._record_failed_pull(holder.peer, error)
                continue

            if name != "shared" or self._rank.rank in holder.ranks:
                return "peer"
            return "replica"
        return None

    def _pull(self, puller: Puller, part: StatePart, view: memoryview, file: CheckpointFile | None = None) -> None:
        with puller:
            self._puller = puller  # set before checking the flag, so that a concurrent cancel is never missed
            if self._cancelled:
                raise TransferError("the restore was cancelled")
            puller.pull(part, view, on_progress=self._on_progress, file=file)

    def _record_failed_pull(self, peer: VaultPeer, error: VaultError) -> None:
        if not isinstance(error, (PartMissing, DigestMismatch)):
            self._source_failed = True
        self._failures.append(f"{peer.node_id}: {error}")

    def _report_damage(self, damage: Damage) -> None:
        damaged = vault_events.CheckpointDamaged(**asdict(damage))
        self._services.loop.call_soon(partial(self._services.emit, damaged))

    def _load_from_checkpoint(self, name: str, part: StatePart, view: memoryview) -> bool:
        """Try to read a part from any checkpoint file that contains it. Damaged files are reported to the agent."""
        options = self._services.options
        tried = set()
        for copy in self._sources.checkpoint_manifests():
            has_part = copy.part(name) == part and name in copy.has
            if not has_part or options.durable_directory is None or copy in tried:
                continue
            tried.add(copy)

            try:
                layout.read_part(options.durable_directory, options.run_id, copy, name, view, self._on_progress)
            except VaultError as error:
                if is_outage(error):
                    self._source_failed = True
                elif isinstance(error, DamagedFile):
                    self._report_damage(error.damage)
                self._failures.append(str(error))
                continue
            return True
        return not tried and self._load_from_remote_checkpoint(name, part, view)

    def _load_from_remote_checkpoint(self, name: str, part: StatePart, view: memoryview) -> bool:
        """Try to fetch a part from the checkpoint files of other hosts. Damaged files are reported to the agent."""
        options = self._services.options
        for vault, copy in self._sources.file_locator.files():
            if copy.part(name) != part or name not in copy.has:
                continue
            peer = vault.peer
            puller = create_puller(self._services, peer.address, vault.parts_port, vault.further, is_copy=False)
            try:
                self._pull(puller, part, view, CheckpointFile(copy.key, copy.rank))
            except DigestMismatch:
                file_name = layout.remote_file_name(peer.node_id, options.durable_directory or "", options.run_id, copy)
                damage = Damage.from_changed_part(file_name, name, copy.step)
                self._report_damage(damage)
                self._failures.append(str(damage))
            except VaultError as error:
                self._record_failed_pull(peer, error)
            else:
                return True
        return False
