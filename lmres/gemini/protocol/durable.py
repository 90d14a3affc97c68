"""The coordinator's decisions about files: which keys are written, by which ranks, and which are removed. Pure.

1. The first safe key at or after each multiple of the interval is due. It is ordered when no vault writes any more, if
   it is still the safe key then. Else vaults that differ in speed would write different keys, and complete none.
   When the coordinator's clock says that it is time, the safe key is due as soon as all vaults have sent its digests.
   A multiple of ``keep_every`` is ordered at once. A vault that still writes keeps it in memory until then.
2. A shared part is written by the lowest rank that has it (``inventory.sharing_ranks``). Each vault is told only about
   its own ranks, so a verdict does not grow with the group.
3. A key is in files when all vaults have written it. Only such keys count for ``Retention.recent``. A vault
   removes the older ones, unless ``Retention.stays`` keeps them. Either way it no longer reports them.
4. A key that a vault could not write is removed once it is not the safe key, so that it does not fill the store.
5. Failures are announced once, and again only after a key has come into files. Vaults tell a new coordinator of that.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from lmres.gemini.protocol.inventory import Key, sharing_ranks
from lmres.gemini.protocol.retention import Retention

Sharing: TypeAlias = tuple[tuple[Key, tuple[tuple[int, int], ...]], ...]
"""For each key, the ranks of one vault whose shared part is written by another rank, each with that rank."""
_MAX_ABANDONED = 4


def is_due(key: Key, before: Key | None, interval: int | None) -> bool:
    """Return whether this key is to be written if it is the next safe one after ``before``."""
    if interval is None:
        return False
    previous_step = 0 if before is None else before.step
    return key.step // interval > previous_step // interval


@dataclass(frozen=True, slots=True, kw_only=True)
class Writing:
    """What a vault that has a directory reports about its writing.

    - ``shared``: for the keys that may be ordered, the digest of each rank's shared part.
    - ``failed``: the newest key of this generation that it could not write. ``problem``: why.
    - ``is_announced``: a coordinator has said that writes fail.
    - ``certified``: the newest of its keys in files that replay has certified, in any generation or job.
    """

    is_busy: bool = False
    shared: Mapping[Key, Mapping[int, str]] = field(default_factory=dict)
    failed: Key | None = None
    problem: str = ""
    is_announced: bool = False
    certified: Key | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FilesNews:
    """Writes have begun to fail on this node, or work again if there is no ``problem``.

    ``in_files``: the newest key that is complete in files.
    """

    in_files: Key | None
    node_id: str = ""
    problem: str = ""


@dataclass(slots=True)
class FileOrders:
    """Orders writes and removals for the coordinator, from the reports of the vaults.

    ``persist``, ``in_files``, ``is_failing``: see ``coordinator.GroupVerdict``. ``news``: not announced yet.
    ``is_time``: a key is wanted now; the next order resets it. ``due``: the key that is due by steps.
    ``certified``: the newest one of all ``Writing``. ``staying``: the keys in files that no verdict has had removed.
    """

    retention: Retention
    persist: tuple[Key, ...] = ()
    in_files: Key | None = None
    is_failing: bool = False
    is_time: bool = False
    certified: Key | None = None
    staying: frozenset[Key] = frozenset()
    due: Key | None = None
    news: list[FilesNews] = field(default_factory=list)
    _durable: dict[str, frozenset[Key]] = field(default_factory=dict)
    _kept: list[Key] = field(default_factory=list)  # newest first; empty while there are too few
    _writers: set[str] = field(default_factory=set)
    _busy: set[str] = field(default_factory=set)
    _shared: dict[Key, dict[str, Mapping[int, str]]] = field(default_factory=dict)
    _sharing: dict[Key, dict[str, tuple[tuple[int, int], ...]]] = field(default_factory=dict)
    _failed: dict[Key, tuple[str, str]] = field(default_factory=dict)  # with the first node and its problem
    _abandoned: tuple[Key, ...] = ()
    _settled: Key = Key(-1, -1)  # noqa: RUF009  # failures up to this key are dealt with

    def take(self, node_id: str, durable: frozenset[Key], writing: Writing | None) -> None:
        # What is older than the kept files is forgotten once the vault has deleted it. Else it would pile up.
        oldest = min(self._kept, default=Key(-1, -1))
        previous_keys = self._durable.get(node_id, ())
        still_stored = {key for key in previous_keys if key >= oldest and key not in self._abandoned}
        self._durable[node_id] = durable | still_stored
        if writing is None:
            return

        if node_id not in self._writers:
            self._writers.add(node_id)
            if writing.is_announced:
                self.is_failing = True
        if writing.is_busy:
            self._busy.add(node_id)
        else:
            self._busy.discard(node_id)

        self.certified = max(filter(None, (self.certified, writing.certified)), default=None)
        for key, digests in writing.shared.items():
            self._shared.setdefault(key, {})[node_id] = digests
        if writing.failed is not None and writing.failed > self._settled:
            self._failed.setdefault(writing.failed, (node_id, writing.problem))

    def judge(self, members: Collection[str], safe: Key | None, last_finite: Key | None, kept: Collection[Key]) -> None:
        """Decide, after all members have reported. ``last_finite`` is ordered at once. ``kept``: old keys that stay."""
        complete_keys = frozenset.intersection(*(self._durable.get(member, frozenset()) for member in members))
        newest = self.retention.recent(complete_keys)
        self.staying = complete_keys & {*newest, *kept}
        self._kept = newest if len(newest) == self.retention.newest else []
        self.in_files = newest[0] if newest and self._writers else None
        self._announce(complete_keys)
        if safe is None:
            return

        if self._busy.isdisjoint(members):
            for key in sorted(key for key in self._failed if key < safe):
                del self._failed[key]
                self._abandoned = (*self._abandoned, key)[-_MAX_ABANDONED:]
                self._settled = max(self._settled, key)
            if self.due == safe or (self.is_time and self._shared.get(safe, {}).keys() >= set(members)):
                self.order(safe)
        if last_finite is not None:
            self.order(last_finite)
        self._shared = {key: digests for key, digests in self._shared.items() if key >= safe}

    def sharing(self, node_id: str) -> Sharing:
        return tuple((key, ranks[node_id]) for key, ranks in self._sharing.items() if ranks.get(node_id))

    def deletable(self) -> tuple[Key, ...]:
        """Return the keys older than the kept ones that are still in files somewhere, and those that have failed."""
        keys = set(self._abandoned) - set(self._kept)
        if self._kept:
            oldest_kept = self._kept[-1]
            stored_keys = frozenset().union(*self._durable.values())
            keys |= {key for key in stored_keys if key < oldest_kept}
        return tuple(sorted(keys))

    def order(self, key: Key) -> None:
        """Have this key written, also if vaults are busy."""
        if key in self.persist:
            return
        self.persist = (*self.persist[-1:], key)
        self.is_time = False

        by_node = self._shared.get(key, {})
        digest_by_rank = {rank: digest for digests in by_node.values() for rank, digest in digests.items()}
        sharing = sharing_ranks(digest_by_rank)
        self._sharing = {other: ranks for other, ranks in self._sharing.items() if other in self.persist}
        self._sharing[key] = {
            node_id: tuple((rank, sharing[rank]) for rank in sorted(ranks) if rank in sharing)
            for node_id, ranks in by_node.items()
        }

    def _announce(self, everywhere: frozenset[Key]) -> None:
        last_written = max(everywhere.intersection(self.persist), default=None)
        self._failed = {key: failure for key, failure in self._failed.items() if key not in everywhere}
        last_failed = max((key for key in self._failed if last_written is None or key > last_written), default=None)
        if last_failed is not None and not self.is_failing:
            node_id, problem = self._failed[last_failed]
            self.is_failing = True
            self.news.append(FilesNews(in_files=self.in_files, node_id=node_id, problem=problem))
        elif last_failed is None and self.is_failing and last_written is not None and last_written > self._settled:
            self.is_failing = False
            self.news.append(FilesNews(in_files=last_written))
