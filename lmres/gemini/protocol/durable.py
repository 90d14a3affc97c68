"""Decide for the coordinator which keys are persisted, by which ranks, and which checkpoints are deleted.

1. The first safe key at or after each multiple of the checkpoint interval is due. It is scheduled once no vault is
   writing, provided that it is still the safe key. Otherwise, vaults of different speeds would write different keys and
   complete none. When the time-based interval expires on the coordinator's clock, the safe key is due as soon as all
   vaults have sent its digests. A multiple of ``keep_every`` is scheduled immediately, and a busy vault keeps it in
   memory until it can write it.
2. A shared part is written by the lowest rank that has it (``inventory.shared_part_writers``). Each vault is told only
   about its local ranks, so the size of a verdict does not grow with the group.
3. A checkpoint is complete when all vaults have written it, and only then counts for ``Retention.recent``. A vault
   deletes older checkpoints unless ``Retention.should_keep`` retains them. In both cases it stops reporting them.
4. A checkpoint that a vault failed to write is deleted once its key is no longer the safe key, so that partial
   checkpoints do not fill the storage.
5. Write failures are announced once, and again only after a checkpoint has succeeded. Vaults tell a new coordinator
   whether the announcement was already made.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from lmres.gemini.protocol.inventory import SnapshotKey, shared_part_writers
from lmres.gemini.protocol.retention import Retention

SharedPartWriters: TypeAlias = tuple[tuple[SnapshotKey, tuple[tuple[int, int], ...]], ...]
"""For each key, the ``(rank, writer)`` pairs of one vault's ranks whose shared part another rank writes."""
_MAX_ABANDONED = 4


def is_due(key: SnapshotKey, previous: SnapshotKey | None, interval: int | None) -> bool:
    """Return whether a multiple of the checkpoint interval lies after the previous safe key, up to ``key``."""
    if interval is None:
        return False
    previous_step = 0 if previous is None else previous.step
    return key.step // interval > previous_step // interval


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteStatus:
    """The status of a vault's checkpoint writes, as reported to the coordinator.

    Attributes:
        is_busy: Whether the vault is writing a checkpoint.
        shared: For the keys that may be scheduled, the digest of each rank's shared part.
        failed: The newest key of this generation that the vault failed to write.
        problem: The reason for that failure.
        is_announced: Whether a coordinator has already announced that writes are failing.
        certified: The vault's newest checkpoint that replay has certified, in any generation or job.
    """

    is_busy: bool = False
    shared: Mapping[SnapshotKey, Mapping[int, str]] = field(default_factory=dict)
    failed: SnapshotKey | None = None
    problem: str = ""
    is_announced: bool = False
    certified: SnapshotKey | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteHealthChange:
    """A notice that checkpoint writes have started to fail, or work again.

    Attributes:
        newest_checkpoint: The key of the newest complete checkpoint.
        node_id: The node on which a write failed.
        problem: The reason for the failure, or an empty string if writes work again.
    """

    newest_checkpoint: SnapshotKey | None
    node_id: str = ""
    problem: str = ""


@dataclass(slots=True)
class CheckpointScheduler:
    """Schedules checkpoint writes and deletions from the vaults' reports.

    Attributes:
        persist: The last two keys that were scheduled for writing.
        newest_checkpoint: The newest key that all vaults have written.
        is_failing: Whether a later write has failed.
        is_write_due: Whether a checkpoint is wanted as soon as possible. ``schedule_write`` resets it.
        requested_step: The operator wants a checkpoint of this step or a later one. 0 without a request.
        certified: The newest ``WriteStatus.certified`` of any vault.
        retained: The complete checkpoints that are not scheduled for deletion.
        due_key: The key that is due according to the step-based interval.
        health_changes: The changes that have not been announced yet.
    """

    retention: Retention
    persist: tuple[SnapshotKey, ...] = ()
    newest_checkpoint: SnapshotKey | None = None
    is_failing: bool = False
    is_write_due: bool = False
    requested_step: int = 0
    certified: SnapshotKey | None = None
    retained: frozenset[SnapshotKey] = frozenset()
    due_key: SnapshotKey | None = None
    health_changes: list[WriteHealthChange] = field(default_factory=list)
    _stored_keys: dict[str, frozenset[SnapshotKey]] = field(default_factory=dict)
    # The recent checkpoints, newest first. Empty until there are ``retention.newest`` of them.
    _kept: list[SnapshotKey] = field(default_factory=list)
    _writer_nodes: set[str] = field(default_factory=set)
    _busy_nodes: set[str] = field(default_factory=set)
    _shared_digests: dict[SnapshotKey, dict[str, Mapping[int, str]]] = field(default_factory=dict)
    _sharing: dict[SnapshotKey, dict[str, tuple[tuple[int, int], ...]]] = field(default_factory=dict)
    # The first node that failed to write each key, and the reason.
    _failures: dict[SnapshotKey, tuple[str, str]] = field(default_factory=dict)
    _abandoned: tuple[SnapshotKey, ...] = ()
    # Failures up to this key have been handled.
    _settled: SnapshotKey = SnapshotKey(-1, -1)  # noqa: RUF009

    def add_report(self, node_id: str, durable: frozenset[SnapshotKey], status: WriteStatus | None) -> None:
        """Record which checkpoints a vault has written, and the status of its writes."""
        # Forget old checkpoints once the vault has deleted them, so that the set stays bounded.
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
        """Update the retained checkpoints, and schedule a write if one is due. All members must have reported.

        Args:
            members: The node ids of the group's vaults.
            safe: The current safe key.
            last_finite: The last key with finite parameters, which is scheduled immediately, or None.
            kept: The keys whose checkpoints are retained regardless of their age.
        """
        complete_keys = frozenset.intersection(*(self._stored_keys.get(member, frozenset()) for member in members))
        newest = self.retention.recent(complete_keys)
        self.retained = complete_keys & {*newest, *kept}
        self._kept = newest if len(newest) == self.retention.newest else []
        self.newest_checkpoint = newest[0] if newest and self._writer_nodes else None
        self._update_health(complete_keys)
        if safe is None:
            return

        if 0 < self.requested_step <= safe.step:
            self.requested_step = 0
            self.is_write_due |= safe not in complete_keys and (safe not in self.persist or safe in self._failures)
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
        """Return the ranks of a vault that omit their shared part from the scheduled checkpoints."""
        return tuple((key, ranks[node_id]) for key, ranks in self._sharing.items() if ranks.get(node_id))

    def failed(self) -> tuple[SnapshotKey, ...]:
        """Return the keys of the latest checkpoints that some vault failed to write, and that are given up."""
        return self._abandoned

    def deletable(self) -> tuple[SnapshotKey, ...]:
        """Return the keys of failed checkpoints, and of outdated checkpoints that some vault still reports."""
        keys = set(self._abandoned) - set(self._kept)
        if self._kept:
            oldest_kept = self._kept[-1]
            stored_keys = frozenset().union(*self._stored_keys.values())
            keys |= {key for key in stored_keys if key < oldest_kept}
        return tuple(sorted(keys))

    def schedule_write(self, key: SnapshotKey) -> None:
        """Schedule a key for writing even if vaults are busy, and assign the writers of its shared parts."""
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
        """Queue a ``WriteHealthChange`` if writes have started to fail or have recovered."""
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
