"""Read the snapshots of one key from the vaults of a run, and have them keep a step meanwhile (``ReaderHolds``).

Rules:

1. A vault is asked what it has only when it is needed: first the likely holders of a rank, then the others, a few at a
   time, until one has what is wanted. Each answer describes all ranks of that vault.
2. A part is identified by its digest. So any vault serves it that has it in a snapshot of this key: as a copy, or as
   the shared part of a replica.
3. If a holder fails, the next one is tried, and the fallback last. Every wait has a limit.
4. A range is not checked here, and a vault may reuse its memory during a read. ``reading.CheckedReader`` notices that.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing
from dataclasses import KW_ONLY, dataclass, replace
from typing import TypeVar

from lmres.errors import PartMissing, StateError, TransferError, VaultAway, VaultError
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInfo, SnapshotKey, StatePart
from lmres.gemini.protocol.messages import OldGroup, VaultOptions, VaultPeer
from lmres.gemini.reading import CheckpointSource, StepSource
from lmres.gemini.vault.replication.locator import VaultQueryClient
from lmres.gemini.vault.replication.transfer import Puller, PullLimits
from lmres.system.auth import Secret, read_secret

QUERY_TIMEOUT_S = 10.0
_PING_INTERVAL_S = 2.0
_MAX_CONCURRENT_QUERIES = 32
_MAX_PULLERS = 4
"""A vault serves a limited number of connections, so a reader keeps few of them open."""
_MAX_REPORTED_PROBLEMS = 3
_MAX_INDIVIDUAL_RANK_SCANS = 64
"""A worker needs fewer old ranks than this, unless the group has shrunk to a small part."""
_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultContents:
    """What a vault has in memory. ``kept``: see ``messages.Snapshots``. ``problem``: why it has not answered."""

    peer: VaultPeer
    parts_port: int = 0
    copy_address: str | None = None
    copies: tuple[SnapshotInfo, ...] = ()
    kept: tuple[SnapshotKey, ...] = ()
    problem: str = ""


def query_vaults(
    vaults: Sequence[VaultPeer],
    key: SnapshotKey | None,
    *,
    run_id: str,
    secret: Secret | None,
    timeout_s: float = QUERY_TIMEOUT_S,
) -> list[VaultContents]:
    """Return what these vaults have of a key (None: of all keys), in their order."""

    def query(peer: VaultPeer) -> VaultContents:
        try:
            with closing(VaultQueryClient(peer, run_id=run_id, secret=secret, timeout_s=timeout_s)) as connection:
                answer = connection.request(messages.ListSnapshots(key), messages.Snapshots)
        except VaultAway as error:
            return VaultContents(peer=peer, problem=str(error))
        return VaultContents(
            peer=peer,
            parts_port=connection.parts_port,
            copy_address=connection.copy_address,
            copies=answer.copies,
            kept=answer.kept,
        )

    with ThreadPoolExecutor(_MAX_CONCURRENT_QUERIES, "vault-ask") as pool:
        return list(pool.map(query, vaults))


@dataclass(eq=False)
class VaultSource(AbstractContextManager["VaultSource"]):
    """A ``StepSource`` for the memory of these vaults. It is thread-safe, until ``close``.

    ``likely``: returns the ids of the nodes that probably have a rank's snapshot, the best first. ``fallback``: serves
    what no vault has. ``timeout_s``: how long a vault may be silent. ``has_copy_network``: this host has the network
    for copies.

    ``copy`` and ``read`` raise StateError if no source has what is wanted. They raise TransferError if a vault that
    has failed may still have it.
    """

    vaults: Iterable[VaultPeer]
    run_id: str
    key: SnapshotKey
    _: KW_ONLY
    secret: Secret | None = None
    preferred_nodes: Callable[[int], Iterable[str]] = lambda _: ()
    fallback: StepSource | None = None
    timeout_s: float = QUERY_TIMEOUT_S
    has_copy_network: bool = False

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._unqueried_peers = {peer.node_id: peer for peer in self.vaults}
        self._copies: dict[int, SnapshotInfo] = {}
        self._holders: dict[StatePart, list[VaultContents]] = {}
        self._failures: dict[str, str] = {}  # by node id, why its vault is not used any more
        self._pullers: dict[str, Puller] = {}  # the last one was used last

    def snapshot_info(self, rank: int) -> SnapshotInfo:
        """Return the description of this rank's snapshot."""
        snapshot = self._search(rank, lambda: self._copies.get(rank))
        if snapshot is not None:
            return snapshot
        snapshot = self._use_fallback(f"the state of rank {rank}", lambda fallback: fallback.snapshot_info(rank))
        with self._lock:
            return self._copies.setdefault(rank, snapshot)

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Fill ``into`` with the bytes from ``offset`` on of the named part of this rank's snapshot."""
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
        is_in_memory = self._find_holder(self.snapshot_info(rank).part(part)) is not None
        if is_in_memory or self.fallback is None:
            return ""
        return self.fallback.file_path(rank, part)

    def close(self) -> None:
        """Close the connections. A later read opens new ones."""
        with self._lock:
            while self._pullers:
                _, puller = self._pullers.popitem()
                puller.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _search(self, rank: int, find: Callable[[], _Result | None]) -> _Result | None:
        """Ask more vaults until ``find`` returns something, or all have been asked."""
        with self._lock:
            result = find()
            while result is None and self._unqueried_peers:
                batch = self._pop_next_batch(rank)
                answers = query_vaults(
                    batch, self.key, run_id=self.run_id, secret=self.secret, timeout_s=self.timeout_s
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
            node_ids = list(self._unqueried_peers)[:_MAX_CONCURRENT_QUERIES]
        return [self._unqueried_peers.pop(node_id) for node_id in node_ids]

    def _record_contents(self, contents: VaultContents) -> None:
        if contents.problem:
            self._failures[contents.peer.node_id] = contents.problem
        for copy in contents.copies:
            self._copies.setdefault(copy.rank, replace(copy, has=PART_NAMES))
        parts = {part for copy in contents.copies for part in copy.stored_parts()}
        for part in parts:
            self._holders.setdefault(part, []).append(contents)

    def _find_holder(self, part: StatePart) -> VaultContents | None:
        for holder in self._holders.get(part, ()):
            if holder.peer.node_id not in self._failures:
                return holder
        return None

    def _read_from(self, holder: VaultContents, part: StatePart, offset: int, into: memoryview) -> bool:
        """Read a range. Return False if this holder fails; it is then not chosen again."""
        node_id = holder.peer.node_id
        with self._lock:  # a puller is taken out while it is used, so that no other thread closes it
            puller = self._pullers.pop(node_id, None)
        if puller is None:
            puller = Puller(
                holder.peer.address,
                holder.parts_port,
                run_id=self.run_id,
                secret=self.secret,
                limits=PullLimits(idle_s=self.timeout_s, attempts=3),
                copy_address=holder.copy_address if self.has_copy_network else None,
            )

        try:
            puller.read(part, offset, into)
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
        problems = list(self._failures.values())[:_MAX_REPORTED_PROBLEMS]
        is_permanent = not self._failures
        if self.fallback is not None:
            try:
                return operation(self.fallback)
            except VaultError as error:
                problems.append(str(error))
                if not isinstance(error, StateError):
                    is_permanent = False

        message = "; ".join([f"no vault can send {description} at step {self.key.step}", *problems])
        if is_permanent:
            raise StateError(message)
        raise TransferError(message)


def open_reshard_source(
    old_group: OldGroup, key: SnapshotKey, options: VaultOptions, *, reader_rank: int
) -> VaultSource:
    """Return the snapshots of all ranks of a group of another size, from the vaults and else from files.

    ``reader``: the rank of the worker that reads. The source connects to a vault only when it reads.
    """

    def preferred_nodes(rank: int) -> list[str]:
        holders = old_group.holders.get(rank // old_group.local_world_size, ())
        first = reader_rank % max(1, len(holders))  # so that the holders share the load
        return [options.node_id, *holders[first:], *holders[:first]]

    secret = read_secret(options.secret_file)
    fallback = None
    if options.durable_directory is not None:
        fallback = CheckpointSource(
            options.durable_directory, options.run_id, key, max_single_scans=_MAX_INDIVIDUAL_RANK_SCANS
        )
    return VaultSource(
        old_group.vaults,
        options.run_id,
        key,
        secret=secret,
        preferred_nodes=preferred_nodes,
        has_copy_network=options.copy_address is not None,
        fallback=fallback,
    )


class StepHold(AbstractContextManager["StepHold"]):
    """Holds a step (None: the newest that all ranks have in memory) until ``close``. Raises VaultAway.

    ``coordinator``: the vault of slot 0. ``in_memory``: else only its files are held. ``key``: what stays in memory, if
    anything. ``directory``: where the vaults write files.
    """

    def __init__(
        self, coordinator: VaultPeer, step: int | None, *, run_id: str, secret: Secret | None, in_memory: bool = True
    ) -> None:
        self._connection = VaultQueryClient(coordinator, run_id=run_id, secret=secret, timeout_s=QUERY_TIMEOUT_S)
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
        """Ask the coordinator, and return why the hold has ended; "" if it has not."""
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
