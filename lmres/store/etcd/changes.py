"""Read the changes of an area (``lmres.store.api``) from a watch, with the result that a filtered range would have.

etcd reads every key of a range before it applies ``min_mod_revision``. A watch costs nothing while nothing changes. But
it is late by an unknown time, and older versions of etcd may report its progress ahead of its events. So:

1. A transaction that puts a key into an area also puts the area's *marker*.
2. A transaction that asks for the changes reads the marker in place of the range. Events arrive in order, without gaps
   and in whole revisions. So the changes are complete once the watch has brought the marker's revision.
3. If the watch is late, lost or compacted, a range at the revision of the transaction takes its place.
4. A watch begins when a range has found no change. During a burst, one range is cheaper than an event for each key.
   A first read that asks only for changes begins with the watch, because its range would go through all keys.
5. A watch ends when its area is no longer asked for. Otherwise etcd would send events that are never read.

Other programs put no marker. What they write is returned as soon as the watch has brought it, also if that is later
than a range would have.

Source: etcd documentation, "etcd API guarantees" (watch APIs); etcd's issue 15220 for the progress.
"""

import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from lmres.errors import StoreError, StoreUnavailable
from lmres.store.api import (
    MARKERS,
    Get,
    Op,
    Put,
    Range,
    StoreEntry,
    Txn,
    TxnResult,
    area_of,
    followed_areas,
    is_followed,
)
from lmres.store.etcd.http import MemberConnection
from lmres.system.sockets import Deadline

LATE_MS = 250
"""How long a read waits for its watch. etcd serves a new watch within 100 ms."""
MAX_UNASKED = 4
"""A watch ends after so many reads in a row of other areas only."""
_LINE_MS = 5


@dataclass(slots=True)
class _Area:
    """``read``: the revision of the last read. ``seen``: all changes up to this revision are returned or in ``events``.

    ``quiet``: that read has found no change from this revision on. An event is an entry; that of a deleted key has
    the creation revision 0. ``unasked``: the reads of other areas since then.
    """

    read: int = 0
    quiet: int = 0
    seen: int = 0
    unasked: int = 0
    watch: MemberConnection | None = None
    events: deque[StoreEntry] = field(default_factory=deque)

    def end_watch(self) -> None:
        if self.watch is not None:
            self.watch.close()
        self.watch = None


@dataclass(slots=True, kw_only=True)
class ChangeReader:
    """Runs the transactions of one client.

    Attributes:
        send: Runs a transaction in etcd as it is.
        read_at: Reads a range as it was at a revision.
        open_watch: Starts the watch of an area after a revision.
        events_in: Returns the changes in a line of a watch.
    """

    send: Callable[[Txn, Deadline], TxnResult]
    read_at: Callable[[Range, int, Deadline], tuple[StoreEntry, ...]]
    open_watch: Callable[[str, int, Deadline], MemberConnection]
    events_in: Callable[[bytes], tuple[StoreEntry, ...]]
    _areas: dict[str, _Area] = field(default_factory=dict)

    def transact(self, txn: Txn, deadline: Deadline) -> TxnResult:
        """See ``Store``. After an error, call ``end_watches``."""
        known = max((area.read for area in self._areas.values()), default=0)  # this revision exists
        for first in _followed(txn.success).values():
            after = first.min_mod_revision - 1
            if first.prefix not in self._areas and 0 < after <= known:
                self._areas[first.prefix] = _Area(read=after, quiet=after + 1, seen=after)
                self._watch(first.prefix, deadline)
        success = self._rewritten(txn.success)
        failure = self._rewritten(txn.failure)
        result = self.send(replace(txn, success=success, failure=failure), deadline)
        asked, sent = (txn.success, success) if result.succeeded else (txn.failure, failure)
        followed = _followed(asked)
        revision = result.revision
        unmarked = enumerate(sent[len(sent) - len(asked) :])
        ran = [(followed.get(index), op) for index, op in unmarked if isinstance(op, (Range, Get))]
        reads = []
        done = []
        for (wanted, op), entries in zip(ran, result.reads, strict=True):
            if wanted is None:
                reads.append(entries if isinstance(op, Get) else _without_markers(entries))
                continue
            area = self._areas.setdefault(wanted.prefix, _Area())
            found: tuple[StoreEntry, ...] | None = entries
            if isinstance(op, Get):
                found = self._from_watch(area, wanted, entries[0].mod_revision if entries else 0, revision, deadline)
            reads.append(self.read_at(self._ranged(wanted), revision, deadline) if found is None else found)
            done.append((wanted, area, isinstance(op, Range) or found is None, reads[-1]))
        for wanted, area, by_range, changed in done:  # only now, because the caller gets nothing after an error
            area.read = revision
            area.unasked = 0
            if by_range:
                area.seen = max(area.seen, revision)
            while area.events and area.events[0].mod_revision <= revision:
                area.events.popleft()
            area.quiet = max([wanted.min_mod_revision, *(entry.mod_revision + 1 for entry in changed)])
            if not changed and area.watch is None and wanted.min_mod_revision > 1:
                self._watch(wanted.prefix, deadline)
        if done:
            for prefix in self._areas.keys() - {wanted.prefix for wanted in followed.values()}:
                self._areas[prefix].unasked += 1
                if self._areas[prefix].unasked >= MAX_UNASKED:
                    self._areas[prefix].end_watch()
        return replace(result, reads=tuple(reads))

    def _watch(self, prefix: str, deadline: Deadline) -> None:
        with contextlib.suppress(StoreError):  # the next read is a range then
            self._areas[prefix].watch = self.open_watch(prefix, self._areas[prefix].seen, deadline)

    def watches(self) -> list[MemberConnection]:
        """Return the open connections. Any thread may call this."""
        return [watch for area in list(self._areas.values()) if (watch := area.watch) is not None]

    def end_watches(self) -> None:
        for area in self._areas.values():
            area.end_watch()

    def _rewritten(self, ops: tuple[Op, ...]) -> tuple[Op, ...]:
        """Return the markers that these operations must put, and then one operation for each of them."""
        sent = list(ops)
        for index, op in _followed(ops).items():
            area = self._areas.get(op.prefix)
            has_watch = area is not None and area.watch is not None and op.min_mod_revision >= area.quiet
            sent[index] = Get(key=_marker_of(op.prefix)) if has_watch else self._ranged(op)
        return (*(Put(key=_marker_of(area), value="") for area in followed_areas(ops)), *sent)

    def _ranged(self, op: Range) -> Range:
        """Return the range that misses nothing that the watch still owes."""
        area = self._areas.get(op.prefix)
        if area is None or not area.read:
            return op
        first_unread = area.events[0].mod_revision if area.events else area.seen + 1
        return replace(op, min_mod_revision=min(op.min_mod_revision, first_unread))

    def _from_watch(
        self, area: _Area, wanted: Range, written: int, revision: int, deadline: Deadline
    ) -> tuple[StoreEntry, ...] | None:
        """Return the changes up to ``revision``, or None if the watch has failed. ``written``: that of the marker."""
        try:
            self._receive(area, written, revision, Deadline(min(LATE_MS, int(deadline.left_s() * 500))))
        except StoreError:
            area.end_watch()
            return None
        newest = {event.key: event for event in area.events if event.mod_revision <= revision}
        skipped = range(area.read + 1, wanted.min_mod_revision)
        return tuple(e for _, e in sorted(newest.items()) if e.create_revision and e.mod_revision not in skipped)

    def _receive(self, area: _Area, written: int, revision: int, deadline: Deadline) -> None:
        """Take in the events up to ``written``, and those up to ``revision`` that have arrived. Raises StoreError."""
        assert area.watch is not None
        while area.seen < written or (area.seen < revision and area.watch.has_news()):
            line = area.watch.next_line(deadline if area.seen < written else Deadline(_LINE_MS))
            if line is None and area.seen < written:
                raise StoreUnavailable("the watch is late")
            if line is None:
                return
            events = self.events_in(line)
            # A range may have brought them already, and a member that is behind may send older ones.
            area.events.extend([event for event in events if event.mod_revision > area.seen])
            area.seen = max([area.seen, *(event.mod_revision for event in events)])


def _followed(ops: tuple[Op, ...]) -> dict[int, Range]:
    """Return, by position, the reads of whole areas that see the transaction's revision, because no write follows."""
    found: dict[str, tuple[int, Range]] = {}
    for index, op in reversed(list(enumerate(ops))):
        if not isinstance(op, (Range, Get)):
            break
        if isinstance(op, Range) and is_followed(op.prefix):
            found[op.prefix] = index, op
    return dict(found.values())


def _marker_of(area: str) -> str:
    run, _, name = area[:-1].rpartition("/")
    return f"{run}/{MARKERS}/{name}"


def _without_markers(entries: tuple[StoreEntry, ...]) -> tuple[StoreEntry, ...]:
    return tuple(e for e in entries if f"/{MARKERS}/" not in e.key or not area_of(e.key).endswith(f"/{MARKERS}/"))
