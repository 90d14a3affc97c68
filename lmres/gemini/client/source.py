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
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.protocol.messages import OldGroup, VaultOptions, VaultPeer
from lmres.gemini.reading import FilesSource, StepSource
from lmres.gemini.vault.replication.locator import VaultVisit
from lmres.gemini.vault.replication.transfer import Puller, PullLimits
from lmres.system.auth import Secret, read_secret

ASK_S = 10.0
_PING_S = 2.0
_AT_ONCE = 32
_MAX_PULLERS = 4
"""A vault serves a limited number of connections, so a reader keeps few of them open."""
_MAX_SHOWN = 3
_RANKS_READ = 64
"""A worker needs fewer old ranks than this, unless the group has shrunk to a small part."""
_Found = TypeVar("_Found")


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultContents:
    """What a vault has in memory. ``kept``: see ``messages.Snapshots``. ``problem``: why it has not answered."""

    peer: VaultPeer
    parts_port: int = 0
    copy_address: str | None = None
    copies: tuple[Copy, ...] = ()
    kept: tuple[Key, ...] = ()
    problem: str = ""


def ask_vaults(
    vaults: Sequence[VaultPeer], key: Key | None, *, run_id: str, secret: Secret | None, timeout_s: float = ASK_S
) -> list[VaultContents]:
    """Return what these vaults have of a key (None: of all keys), in their order."""

    def query(peer: VaultPeer) -> VaultContents:
        try:
            with closing(VaultVisit(peer, run_id=run_id, secret=secret, timeout_s=timeout_s)) as connection:
                answer = connection.ask(messages.WhichSnapshots(key), messages.Snapshots)
        except VaultAway as error:
            return VaultContents(peer=peer, problem=str(error))
        return VaultContents(
            peer=peer,
            parts_port=connection.parts_port,
            copy_address=connection.copy_address,
            copies=answer.copies,
            kept=answer.kept,
        )

    with ThreadPoolExecutor(_AT_ONCE, "vault-ask") as pool:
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
    key: Key
    _: KW_ONLY
    secret: Secret | None = None
    likely: Callable[[int], Iterable[str]] = lambda _: ()
    fallback: StepSource | None = None
    timeout_s: float = ASK_S
    has_copy_network: bool = False

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._unasked = {peer.node_id: peer for peer in self.vaults}
        self._copies: dict[int, Copy] = {}
        self._holders: dict[StatePart, list[VaultContents]] = {}
        self._failed: dict[str, str] = {}  # by node id, why its vault is not used any more
        self._pullers: dict[str, Puller] = {}  # the last one was used last

    def copy(self, rank: int) -> Copy:
        """Return the description of this rank's snapshot."""
        snapshot = self._search(rank, lambda: self._copies.get(rank))
        if snapshot is not None:
            return snapshot
        snapshot = self._fall_back(f"the state of rank {rank}", lambda fallback: fallback.copy(rank))
        with self._lock:
            return self._copies.setdefault(rank, snapshot)

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        """Fill ``into`` with the bytes from ``offset`` on of the named part of this rank's snapshot."""
        state_part = self.copy(rank).part(part)
        if into.nbytes:
            into = into.cast("B")
        description = f"the {part} part of rank {rank}"
        if offset < 0 or offset + into.nbytes > state_part.length:
            raise StateError(
                f"cannot read {into.nbytes} bytes at offset {offset}: {description} has {state_part.length} bytes"
            )
        if not into.nbytes:
            return

        while (holder := self._search(rank, lambda: self._holder_of(state_part))) is not None:
            if self._read_from(holder, state_part, offset, into):
                return

        def read_fallback(fallback: StepSource) -> None:
            if fallback.copy(rank).part(part) != state_part:
                raise StateError("the checkpoint files differ from the in-memory snapshot of the same step")
            fallback.read(rank, part, offset, into)

        self._fall_back(description, read_fallback)

    def file_of(self, rank: int, part: str) -> str:
        is_in_memory = self._holder_of(self.copy(rank).part(part)) is not None
        if is_in_memory or self.fallback is None:
            return ""
        return self.fallback.file_of(rank, part)

    def close(self) -> None:
        """Close the connections. A later read opens new ones."""
        with self._lock:
            while self._pullers:
                _, puller = self._pullers.popitem()
                puller.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _search(self, rank: int, find: Callable[[], _Found | None]) -> _Found | None:
        """Ask more vaults until ``find`` returns something, or all have been asked."""
        with self._lock:
            result = find()
            while result is None and self._unasked:
                batch = self._pop_next_batch(rank)
                answers = ask_vaults(batch, self.key, run_id=self.run_id, secret=self.secret, timeout_s=self.timeout_s)
                for contents in answers:
                    self._record_contents(contents)
                result = find()
            return result

    def _pop_next_batch(self, rank: int) -> list[VaultPeer]:
        likely_nodes = [node_id for node_id in self.likely(rank) if node_id in self._unasked]
        if likely_nodes:
            node_ids = likely_nodes[:1]
        else:
            node_ids = list(self._unasked)[:_AT_ONCE]
        return [self._unasked.pop(node_id) for node_id in node_ids]

    def _record_contents(self, contents: VaultContents) -> None:
        if contents.problem:
            self._failed[contents.peer.node_id] = contents.problem
        for copy in contents.copies:
            self._copies.setdefault(copy.rank, replace(copy, has=PART_NAMES))
        parts = {part for copy in contents.copies for part in copy.held()}
        for part in parts:
            self._holders.setdefault(part, []).append(contents)

    def _holder_of(self, part: StatePart) -> VaultContents | None:
        for holder in self._holders.get(part, ()):
            if holder.peer.node_id not in self._failed:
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
                    self._failed[node_id] = f"{node_id}: {error}"
            return False

        with self._lock:
            if self._pullers.setdefault(node_id, puller) is not puller:
                puller.close()
            while len(self._pullers) > _MAX_PULLERS:
                least_recently_used = next(iter(self._pullers))
                self._pullers.pop(least_recently_used).close()
        return True

    def _fall_back(self, what: str, use: Callable[[StepSource], _Found]) -> _Found:
        problems = list(self._failed.values())[:_MAX_SHOWN]
        is_permanent = not self._failed
        if self.fallback is not None:
            try:
                return use(self.fallback)
            except VaultError as error:
                problems.append(str(error))
                if not isinstance(error, StateError):
                    is_permanent = False

        message = "; ".join([f"no vault can send {what} at step {self.key.step}", *problems])
        if is_permanent:
            raise StateError(message)
        raise TransferError(message)


def old_ranks(old: OldGroup, key: Key, options: VaultOptions, *, reader: int) -> VaultSource:
    """Return the snapshots of all ranks of a group of another size, from the vaults and else from files.

    ``reader``: the rank of the worker that reads. The source connects to a vault only when it reads.
    """

    def preferred_nodes(rank: int) -> list[str]:
        holders = old.holders.get(rank // old.local_world_size, ())
        first = reader % max(1, len(holders))  # so that the holders share the load
        return [options.node_id, *holders[first:], *holders[:first]]

    secret = read_secret(options.secret_file)
    fallback = None
    if options.durable_directory is not None:
        fallback = FilesSource(options.durable_directory, options.run_id, key, one_by_one=_RANKS_READ)
    return VaultSource(
        old.vaults,
        options.run_id,
        key,
        secret=secret,
        likely=preferred_nodes,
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
        self._visit = VaultVisit(coordinator, run_id=run_id, secret=secret, timeout_s=ASK_S)
        try:
            reply = self._visit.ask(messages.HoldStep(step, in_memory), messages.StepHeld)
        except VaultAway:
            self._visit.close()
            raise

        self.key: Key | None = reply.key
        self.directory = reply.directory
        self._lost = ""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        threading.Thread(target=self._renew, name="lmres-hold", daemon=True).start()

    def why_lost(self) -> str:
        """Ask the coordinator, and return why the hold has ended; "" if it has not."""
        with self._lock:
            if not self._lost and not self._closed.is_set():
                try:
                    self._visit.ask(messages.Ping(), messages.Ping)
                except VaultAway as error:
                    self._lost = str(error)
            return self._lost

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            self._visit.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _renew(self) -> None:
        while not self._closed.wait(_PING_S):
            if self.why_lost():
                return
