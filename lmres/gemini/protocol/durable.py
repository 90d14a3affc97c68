"""The coordinator's decisions about files: which keys are written, by which ranks, and which are removed. Pure.

1. The first safe key at or after each multiple of the interval is due. It is ordered when no vault writes any more, if
   it is still the safe key then. Else vaults that differ in speed would write different keys, and complete none.
   When the coordinator's clock says that it is time, the safe key is due as soon as all vaults have sent its digests.
   A multiple of ``keep_every`` is ordered at once. A vault that still writes keeps it in memory until then.
2. A shared part is written by the lowest rank that has it (``inventory.shared_part_writers``). Each vault is told only about
   its own ranks, so a verdict does not grow with the group.
3. A key is in files when all vaults have written it. Only such keys count for ``Retention.recent``. A vault
   removes the older ones, unless ``Retention.should_keep`` keeps them. Either way it no longer reports them.
4. A key that a vault could not write is removed once it is not the safe key, so that it does not fill the store.
5. Failures are announced once, and again only after a key has come into files. Vaults tell a new coordinator of that.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from lmres.gemini.protocol.inventory import SnapshotKey, shared_part_writers
from lmres.gemini.protocol.retention import Retention

SharedPartWriters: TypeAlias = tuple[tuple[SnapshotKey, tuple[tuple[int, int], ...]], ...]
"""For each key, the ranks of one vault whose shared part is written by another rank, each with that rank."""
_MAX_ABANDONED = 4


def is_due(key: SnapshotKey, previous: SnapshotKey | None, interval: int | None) -> bool:
    """Return whether this key is to be written if it is the next safe one after ``before``."""
    if interval is None:
        return False
    previous_step = 0 if previous is None else previous.step
    return key.step // interval > previous_step // interval


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteStatus:
    """What a vault that has a directory reports about its writing.

    - ``shared``: for the keys that may be ordered, the digest of each rank's shared part.
    - ``failed``: the newest key of this generation that it could not write. ``problem``: why.
    - ``is_announced``: a coordinator has said that writes fail.
    - ``certified``: the newest of its keys in files that replay has certified, in any generation or job.
    """

    is_busy: bool = False
    shared: Mapping[SnapshotKey, Mapping[int, str]] = field(default_factory=dict)
    failed: SnapshotKey | None = None
    problem: str = ""
    is_announced: bool = False
    certified: SnapshotKey | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteHealthChange:
    """Writes have begun to fail on this node, or work again if there is no ``problem``.

    ``newest_checkpoint``: the newest key that is complete in files.
    """

    newest_checkpoint: SnapshotKey | None
    node_id: str = ""
    problem: str = ""


@dataclass(slots=True)
class CheckpointScheduler:
    """Orders writes and removals for the coordinator, from the reports of the vaults.

    ``persist``, ``newest_checkpoint``, ``is_failing``: see ``coordinator.GroupVerdict``. ``news``: not announced yet.
    ``is_write_due``: a key is wanted now; the next order resets it. ``due``: the key that is due by steps.
    ``certified``: the newest one of all ``WriteStatus``. ``staying``: the keys in files that no verdict has had removed.
    """

    retention: Retention
    persist: tuple[SnapshotKey, ...] = ()
    newest_checkpoint: SnapshotKey | None = None
    is_failing: bool = False
    is_write_due: bool = False
    certified: SnapshotKey | None = None
    retained: frozenset[SnapshotKey] = frozenset()
    due_key: SnapshotKey | None = None
    health_changes: list[WriteHealthChange] = field(default_factory=list)
    _stored_keys: dict[str, frozenset[SnapshotKey]] = field(default_factory=dict)
    _kept: list[SnapshotKey] = field(default_factory=list)  # newest first; empty while there are too few
    _writer_nodes: set[str] = field(default_factory=set)
    _busy_nodes: set[str] = field(default_factory=set)
    _shared_digests: dict[SnapshotKey, dict[str, Mapping[int, str]]] = field(default_factory=dict)
    _sharing: dict[SnapshotKey, dict[str, tuple[tuple[int, int], ...]]] = field(default_factory=dict)
    _failures: dict[SnapshotKey, tuple[str, str]] = field(default_factory=dict)  # with the first node and its problem
    _abandoned: tuple[SnapshotKey, ...] = ()
    _settled: SnapshotKey = SnapshotKey(-1, -1)  # noqa: RUF009  # failures up to this key are dealt with

    def add_report(self, node_id: str, durable: frozenset[SnapshotKey], status: WriteStatus | None) -> None:
        # What is older than the kept files is forgotten once the vault has deleted it. Else it would pile up.
        oldest = min(self._kept, default=SnapshotKey(-1, -1))
        previous_keys = self._stored_keys.get(node_id, ())
        still_stored = {key for key in previous_keys if key >= oldest and key not in self._abandoned}
        self._stored_keys[node_id] = durable | still_stored
        if status is None:
            return

        if node_id not in self._writer_nodes:
            self._writer_nodes.add(node_id)
            if status.is_announced:
                self.is_failing = True
        if status.is_busy:
            self._busy_nodes.add(node_id)
        else:
            self._busy_nodes.discard(node_id)

        self.certified = max(filter(None, (self.certified, status.certified)), default=None)
        for key, digests in status.shared.items():
            self._shared_digests.setdefault(key, {})[node_id] = digests
        if status.failed is not None and status.failed > self._settled:
            self._failures.setdefault(status.failed, (node_id, status.problem))

    def decide(
        self,
        members: Collection[str],
        safe: SnapshotKey | None,
        last_finite: SnapshotKey | None,
        kept: Collection[SnapshotKey],
    ) -> None:
        """Decide, after all members have reported. ``last_finite`` is ordered at once. ``kept``: old keys that stay."""
        complete_keys = frozenset.intersection(*(self._stored_keys.get(member, frozenset()) for member in members))
        newest = self.retention.recent(complete_keys)
        self.retained = complete_keys & {*newest, *kept}
        self._kept = newest if len(newest) == self.retention.newest else []
        self.newest_checkpoint = newest[0] if newest and self._writer_nodes else None
        self._update_health(complete_keys)
        if safe is None:
            return

        if self._busy_nodes.isdisjoint(members):
            for key in sorted(key for key in self._failures if key < safe):
                del self._failures[key]
                self._abandoned = (*self._abandoned, key)[-_MAX_ABANDONED:]
                self._settled = max(self._settled, key)
            if self.due_key == safe or (
                self.is_write_due and self._shared_digests.get(safe, {}).keys() >= set(members)
            ):
                self.schedule_write(safe)
        if last_finite is not None:
            self.schedule_write(last_finite)
        self._shared_digests = {key: digests for key, digests in self._shared_digests.items() if key >= safe}

    def sharing(self, node_id: str) -> SharedPartWriters:
        return tuple((key, ranks[node_id]) for key, ranks in self._sharing.items() if ranks.get(node_id))

    def deletable(self) -> tuple[SnapshotKey, ...]:
        """Return the keys older than the kept ones that are still in files somewhere, and those that have failed."""
        keys = set(self._abandoned) - set(self._kept)
        if self._kept:
            oldest_kept = self._kept[-1]
            stored_keys = frozenset().union(*self._stored_keys.values())
            keys |= {key for key in stored_keys if key < oldest_kept}
        return tuple(sorted(keys))

    def schedule_write(self, key: SnapshotKey) -> None:
        """Have this key written, also if vaults are busy."""
        if key in self.persist:
            return
        self.persist = (*self.persist[-1:], key)
        self.is_write_due = False

        by_node = self._shared_digests.get(key, {})
        digest_by_rank = {rank: digest for digests in by_node.values() for rank, digest in digests.items()}
        sharing = shared_part_writers(digest_by_rank)
        self._sharing = {other: ranks for other, ranks in self._sharing.items() if other in self.persist}
        self._sharing[key] = {
            node_id: tuple((rank, sharing[rank]) for rank in sorted(ranks) if rank in sharing)
            for node_id, ranks in by_node.items()
        }

    def _update_health(self, complete_keys: frozenset[SnapshotKey]) -> None:
        last_written = max(complete_keys.intersection(self.persist), default=None)
        self._failures = {key: failure for key, failure in self._failures.items() if key not in complete_keys}
        last_failed = max((key for key in self._failures if last_written is None or key > last_written), default=None)
        if last_failed is not None and not self.is_failing:
            node_id, problem = self._failures[last_failed]
            self.is_failing = True
            self.health_changes.append(
                WriteHealthChange(newest_checkpoint=self.newest_checkpoint, node_id=node_id, problem=problem)
            )
        elif last_failed is None and self.is_failing and last_written is not None and last_written > self._settled:
            self.is_failing = False
            self.health_changes.append(WriteHealthChange(newest_checkpoint=last_written))
