"""Read any rank's snapshot from the vaults of a run, for resharding or for an export.

``VaultSource`` reads byte ranges, and ``StepHold`` makes the vaults retain the step while training continues.

1. Vaults are queried lazily: first the likely holders of a rank, then the remaining vaults in batches, until the data
   is found. Each response describes all ranks that the vault holds.
2. Parts are identified by digest. Any vault that has the part in a snapshot of the key can serve it, whether as a peer
   copy or as a replica's shared part.
3. If a holder fails, the next holder is tried, and finally the fallback source. Every wait has a timeout.
4. This module does not check digests, although a vault may overwrite its memory during a read.
   ``reading.CheckedReader`` detects that case.
"""

import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TypeVar

from lmres.errors import PartMissing, StateError, TransferError, VaultAway, VaultError
from lmres.gemini.files.layout import remote_file_name
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInfo, SnapshotKey, StatePart
from lmres.gemini.protocol.messages import OldGroup, VaultOptions, VaultPeer
from lmres.gemini.reading import CheckpointSource, StepSource
from lmres.gemini.vault.link_table import links_to
from lmres.gemini.vault.replication.locator import (
    LIST_TIMEOUT_S,
    MAX_CONCURRENT_QUERIES,
    VaultContents,
    VaultQueryClient,
    query_vaults,
)
from lmres.gemini.vault.replication.transfer import Puller, PullLimits
from lmres.system.auth import Secret, read_secret
from lmres.system.link_choice import HostLinks

_PING_INTERVAL_S = 2.0
_MAX_PULLERS = 4
"""Maximum number of vaults to which a reader keeps idle connections. Vaults accept only a limited number."""
_MAX_REPORTED_PROBLEMS = 3
_MAX_INDIVIDUAL_RANK_SCANS = 64
"""Limit on per-rank scans of a checkpoint. A worker needs fewer old ranks unless the group has shrunk drastically."""
_Result = TypeVar("_Result")


@dataclass(eq=False)
class VaultSource(AbstractContextManager["VaultSource"]):
    """A ``StepSource`` that reads the snapshots of one key from vaults. Thread-safe until ``close``.

    ``snapshot_info`` and ``read`` raise StateError if no source has the data, and TransferError if a source that failed
    may still have it.

    Args:
        vaults: The vaults to search.
        run_id: The run to which the vaults must belong.
        key: The snapshot key to read.
        secret: The shared secret for authentication, if any.
        preferred_nodes: Maps a rank to the ids of the nodes that probably hold its snapshot, best first.
        fallback: The source for data that no vault can provide.
        timeout_s: How long to wait for a vault that sends nothing.
        own_addresses: The further addresses of this host's vault. If None, only the vaults' main addresses are used.
        in_files: Whether to read the checkpoint files on the vaults' hosts instead of their memory.
    """

    vaults: Iterable[VaultPeer]
    run_id: str
    key: SnapshotKey
    _: KW_ONLY
    secret: Secret | None = None
    preferred_nodes: Callable[[int], Iterable[str]] = lambda _: ()
    fallback: StepSource | None = None
    timeout_s: float = LIST_TIMEOUT_S
    own_addresses: messages.PartAddresses | None = None
    in_files: bool = False

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._unqueried_peers = {peer.node_id: peer for peer in self.vaults}
        self._copies: dict[int, SnapshotInfo] = {}
        self._holders: dict[StatePart, list[VaultContents]] = {}
        self._files: dict[tuple[str, StatePart], SnapshotInfo] = {}  # by node id and part, with ``in_files``
        self._failures: dict[str, str] = {}  # node id -> the error that excluded its vault
        self._pullers: dict[str, Puller] = {}  # least recently used first
        self._links: dict[str, HostLinks] = {}

    def _links_to(self, holder: VaultContents) -> HostLinks | None:
        """Return the links to a vault. One measurement serves for all, because each worker may read from each vault."""
        if self.own_addresses is None:
            return None
        with self._lock:
            node_id = holder.peer.node_id
            if node_id not in self._links:
                links = links_to(holder.peer.address, holder.further, self.own_addresses)
                measured = next((other for other in self._links.values() if other.main.bytes_per_s), None)
                if measured is not None:
                    links.assume_like(measured)
                self._links[node_id] = links
            return self._links[node_id]

    def snapshot_info(self, rank: int) -> SnapshotInfo:
        """Return the metadata of a rank's snapshot, from a vault or else from the fallback source."""
        snapshot = self._search(rank, lambda: self._copies.get(rank))
        if snapshot is not None:
            return snapshot
        snapshot = self._use_fallback(f"the state of rank {rank}", lambda fallback: fallback.snapshot_info(rank))
        with self._lock:
            return self._copies.setdefault(rank, snapshot)

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Read a byte range of a rank's snapshot.

        Args:
            rank: The rank that captured the snapshot.
            part: The name of the part, ``shared`` or ``own``.
            offset: The start of the range within the part.
            into: The destination, which is filled completely.
        """
        state_part = self.snapshot_info(rank).part(part)
        if into.nbytes:
            into = into.cast("B")
        description = f"the {part} part of rank {rank}"
        if offset < 0 or offset + into.nbytes > state_part.length:
            raise StateError(
                f"cannot read {into.nbytes} bytes at offset {offset}: {description} has {state_part.length} bytes"
            )
        if not into.nbytes:
            return

        while (holder := self._search(rank, lambda: self._find_holder(state_part))) is not None:
            if self._read_from(holder, state_part, offset, into):
                return

        def read_fallback(fallback: StepSource) -> None:
            if fallback.snapshot_info(rank).part(part) != state_part:
                raise StateError("the checkpoint files differ from the in-memory snapshot of the same step")
            fallback.read(rank, part, offset, into)

        self._use_fallback(description, read_fallback)

    def file_path(self, rank: int, part: str) -> str:
        """Describe the file from which a part is read, or return an empty string if no file is used."""
        state_part = self.snapshot_info(rank).part(part)
        holder = self._find_holder(state_part)
        if holder is None:
            return "" if self.fallback is None else self.fallback.file_path(rank, part)
        copy = self._files.get((holder.peer.node_id, state_part))
        return "" if copy is None else remote_file_name(holder.peer.node_id, "", self.run_id, copy)

    def close(self) -> None:
        """Close the connections. A later read opens new ones."""
        with self._lock:
            while self._pullers:
                _, puller = self._pullers.popitem()
                puller.close()
        if isinstance(self.fallback, CheckpointFiles):
            self.fallback.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _search(self, rank: int, find: Callable[[], _Result | None]) -> _Result | None:
        """Query more vaults, starting with the likely holders of ``rank``, until ``find`` succeeds or none are left."""
        with self._lock:
            result = find()
            while result is None and self._unqueried_peers:
                batch = self._pop_next_batch(rank)
                answers = query_vaults(
                    batch,
                    self.key,
                    run_id=self.run_id,
                    secret=self.secret,
                    timeout_s=self.timeout_s,
                    in_files=self.in_files,
                )
                for contents in answers:
                    self._record_contents(contents)
                result = find()
            return result

    def _pop_next_batch(self, rank: int) -> list[VaultPeer]:
        likely_nodes = [node_id for node_id in self.preferred_nodes(rank) if node_id in self._unqueried_peers]
        if likely_nodes:
            node_ids = likely_nodes[:1]
        else:
            node_ids = list(self._unqueried_peers)[:MAX_CONCURRENT_QUERIES]
        return [self._unqueried_peers.pop(node_id) for node_id in node_ids]

    def _record_contents(self, contents: VaultContents) -> None:
        if contents.problem:
            self._failures[contents.peer.node_id] = contents.problem
        for copy in contents.copies:
            self._copies.setdefault(copy.rank, replace(copy, has=PART_NAMES))
            if self.in_files:
                self._files |= {(contents.peer.node_id, part): copy for part in copy.stored_parts()}
        parts = {part for copy in contents.copies for part in copy.stored_parts()}
        for part in parts:
            self._holders.setdefault(part, []).append(contents)

    def _find_holder(self, part: StatePart) -> VaultContents | None:
        for holder in self._holders.get(part, ()):
            if holder.peer.node_id not in self._failures:
                return holder
        return None

    def _read_from(self, holder: VaultContents, part: StatePart, offset: int, into: memoryview) -> bool:
        """Try to read a byte range of a part from one vault.

        Args:
            holder: The vault to read from.
            part: The digest and length of the part.
            offset: The start of the range within the part.
            into: The destination, which is filled completely.

        Returns:
            Whether the read succeeded. After a failure, the vault is not tried again for this part.
        """
        node_id = holder.peer.node_id
        with self._lock:  # remove the puller from the cache while in use, so that no other thread closes it
            puller = self._pullers.pop(node_id, None)
        if puller is None:
            puller = Puller(
                holder.peer.address,
                holder.parts_port,
                run_id=self.run_id,
                secret=self.secret,
                limits=PullLimits(idle_s=self.timeout_s, attempts=3),
                links=self._links_to(holder),
            )

        copy = self._files.get((node_id, part))
        try:
            puller.read(part, offset, into, file=None if copy is None else messages.CheckpointFile(copy.key, copy.rank))
        except TransferError as error:
            puller.close()
            with self._lock:
                if isinstance(error, PartMissing):
                    self._holders[part] = [other for other in self._holders[part] if other is not holder]
                else:
                    self._failures[node_id] = f"{node_id}: {error}"
            return False

        with self._lock:
            if self._pullers.setdefault(node_id, puller) is not puller:
                puller.close()
            while len(self._pullers) > _MAX_PULLERS:
                least_recently_used = next(iter(self._pullers))
                self._pullers.pop(least_recently_used).close()
        return True

    def _use_fallback(self, description: str, operation: Callable[[StepSource], _Result]) -> _Result:
        """Run ``operation`` on the fallback source, or raise an error that explains why the data is unavailable."""
        problems = list(self._failures.values())[:_MAX_REPORTED_PROBLEMS]
        is_permanent = not self._failures
        if self.fallback is not None:
            try:
                return operation(self.fallback)
            except VaultError as error:
                problems.append(str(error))
                if not isinstance(error, StateError):
                    is_permanent = False

        message = "; ".join([f"no node can send {description} at step {self.key.step}", *problems])
        if is_permanent:
            raise StateError(message)
        raise TransferError(message)


@dataclass(eq=False)
class CheckpointFiles:
    """A ``StepSource`` that reads a checkpoint from this host's directory, and from other hosts what that lacks.

    Attributes:
        local: Reads this host's checkpoint directory.
        remote: Reads the files of other hosts through their vaults.
    """

    local: StepSource
    remote: VaultSource
    _remote_parts: set[tuple[int, str]] = field(default_factory=set)  # by rank and name; "" stands for the manifest

    @property
    def key(self) -> SnapshotKey:
        return self.local.key

    def snapshot_info(self, rank: int) -> SnapshotInfo:
        return self._run(rank, "", lambda source: source.snapshot_info(rank))

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Read a byte range of a part. No digest is checked.

        Args:
            rank: The rank whose snapshot to read.
            part: The name of the part, ``shared`` or ``own``.
            offset: The position of the first byte within the part.
            into: The destination, whose length is the number of bytes to read.
        """
        self._run(rank, part, lambda source: source.read(rank, part, offset, into))

    def file_path(self, rank: int, part: str) -> str:
        return self._run(rank, part, lambda source: source.file_path(rank, part))

    def close(self) -> None:
        self.remote.close()

    def _run(self, rank: int, part: str, operation: Callable[[StepSource], _Result]) -> _Result:
        """Run an operation on the local files, or on the remote ones. A miss is remembered, as it costs a scan."""
        if (rank, part) in self._remote_parts:
            return operation(self.remote)
        try:
            return operation(self.local)
        except StateError as local_error:
            try:
                result = operation(self.remote)
            except StateError:
                raise local_error from None
        self._remote_parts.add((rank, part))
        return result


def open_reshard_source(
    old_group: OldGroup, key: SnapshotKey, options: VaultOptions, *, reader_rank: int
) -> VaultSource:
    """Create a reader for the snapshots of all old ranks after the world size has changed.

    The reader connects to vaults lazily, and falls back to the checkpoint files on this host, and then on others.

    Args:
        old_group: The group that captured the snapshots, with the vaults that hold them.
        key: The snapshot key to read.
        options: The settings of the local vault.
        reader_rank: The rank of the calling worker, which determines the peer to try first.
    """

    def preferred_nodes(rank: int) -> list[str]:
        holders = old_group.holders.get(rank // old_group.local_world_size, ())
        first = reader_rank % max(1, len(holders))  # spread the readers across the holders
        return [options.node_id, *holders[first:], *holders[:first]]

    in_memory = VaultSource(
        old_group.vaults,
        options.run_id,
        key,
        secret=read_secret(options.secret_file),
        preferred_nodes=preferred_nodes,
        own_addresses=options.part_addresses,
    )
    if options.durable_directory is None:
        return in_memory
    local_files = CheckpointSource(
        options.durable_directory, options.run_id, key, max_single_scans=_MAX_INDIVIDUAL_RANK_SCANS
    )
    return replace(in_memory, fallback=CheckpointFiles(local_files, replace(in_memory, in_files=True)))


class StepHold(AbstractContextManager["StepHold"]):
    """Keeps the vaults from overwriting or deleting a step until ``close``. ``ReaderHolds`` is the server side.

    Args:
        coordinator: The coordinator, which is the vault of slot 0.
        step: The step to retain, or None for the newest safe step.
        run_id: The run to which the vault must belong.
        secret: The shared secret for authentication, if any.
        in_memory: Whether to retain the snapshots in memory as well as the checkpoint files.

    Attributes:
        key: The key that is retained in memory, if any.
        directory: The run's checkpoint directory, if any.

    Raises:
        VaultAway: If the coordinator is unreachable or refuses the request.
    """

    def __init__(
        self, coordinator: VaultPeer, step: int | None, *, run_id: str, secret: Secret | None, in_memory: bool = True
    ) -> None:
        self._connection = VaultQueryClient(coordinator, run_id=run_id, secret=secret, timeout_s=LIST_TIMEOUT_S)
        try:
            reply = self._connection.request(messages.HoldStep(step, in_memory), messages.StepHeld)
        except VaultAway:
            self._connection.close()
            raise

        self.key: SnapshotKey | None = reply.key
        self.directory = reply.directory
        self._loss_reason = ""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        threading.Thread(target=self._keep_alive, name="lmres-hold", daemon=True).start()

    def check_lost(self) -> str:
        """Renew the hold by pinging the coordinator. Return why the hold was lost, or an empty string if it was not."""
        with self._lock:
            if not self._loss_reason and not self._closed.is_set():
                try:
                    self._connection.request(messages.Ping(), messages.Ping)
                except VaultAway as error:
                    self._loss_reason = str(error)
            return self._loss_reason

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            self._connection.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _keep_alive(self) -> None:
        while not self._closed.wait(_PING_INTERVAL_S):
            if self.check_lost():
                return
