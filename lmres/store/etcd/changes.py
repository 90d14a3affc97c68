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
    MARKER_AREA,
    Get,
    Op,
    Put,
    Range,
    StoreEntry,
    Txn,
    TxnResult,
    area_of,
    is_watched_area,
    watched_areas_written,
)
from lmres.store.etcd.http import MemberConnection
from lmres.system.sockets import Deadline

WATCH_TIMEOUT_MS = 250
"""How long a read waits for its watch. etcd serves a new watch within 100 ms."""
MAX_IDLE_READS = 4
"""A watch ends after so many reads in a row of other areas only."""
_PARTIAL_LINE_TIMEOUT_MS = 5


@dataclass(slots=True)
class _AreaState:
    """``read``: the revision of the last read. ``seen``: all changes up to this revision are returned or in ``events``.

    ``quiet``: that read has found no change from this revision on. An event is an entry; that of a deleted key has
    the creation revision 0. ``unasked``: the reads of other areas since then.
    """

    read_revision: int = 0
    unchanged_since: int = 0
    seen_revision: int = 0
    idle_reads: int = 0
    watch: MemberConnection | None = None
    events: deque[StoreEntry] = field(default_factory=deque)

    def close_watch(self) -> None:
        if self.watch is not None:
            self.watch.close()
        self.watch = None


@dataclass(slots=True)
class _AreaRead:
    """The changes that one transaction read from an area, through a range request or from the area's watch."""

    request: Range
    area: _AreaState
    entries: tuple[StoreEntry, ...]
    used_range: bool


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
    parse_events: Callable[[bytes], tuple[StoreEntry, ...]]
    _areas: dict[str, _AreaState] = field(default_factory=dict)

    def transact(self, txn: Txn, deadline: Deadline) -> TxnResult:
        """See ``Store``. After an error, call ``close_watches``."""
        self._watch_new_areas(txn.success, deadline)

        success = self._rewrite_ops(txn.success)
        failure = self._rewrite_ops(txn.failure)
        result = self.send(replace(txn, success=success, failure=failure), deadline)
        if result.succeeded:
            requested_ops = txn.success
            sent_ops = success
        else:
            requested_ops = txn.failure
            sent_ops = failure

        area_requests = _watchable_reads(requested_ops)
        marker_count = len(sent_ops) - len(requested_ops)
        sent_reads = [(index, op) for index, op in enumerate(sent_ops[marker_count:]) if isinstance(op, (Range, Get))]
        reads = []
        area_reads = []
        for (index, op), entries in zip(sent_reads, result.reads, strict=True):
            if index in area_requests:
                area_read = self._read_area(area_requests[index], op, entries, result.revision, deadline)
                area_reads.append(area_read)
                reads.append(area_read.entries)
            elif isinstance(op, Get):
                reads.append(entries)
            else:
                reads.append(_without_markers(entries))

        for area_read in area_reads:  # only now, because the caller gets nothing after an error
            self._record_read(area_read, result.revision, deadline)
        if area_reads:
            self._close_idle_watches({request.prefix for request in area_requests.values()})
        return replace(result, reads=tuple(reads))

    def _watch_new_areas(self, ops: tuple[Op, ...], deadline: Deadline) -> None:
        """Start a watch for each area whose first read asks only for changes."""
        known_revision = max((area.read_revision for area in self._areas.values()), default=0)  # this revision exists
        for request in _watchable_reads(ops).values():
            after_revision = request.min_mod_revision - 1
            if request.prefix not in self._areas and 0 < after_revision <= known_revision:
                self._areas[request.prefix] = _AreaState(
                    read_revision=after_revision, unchanged_since=after_revision + 1, seen_revision=after_revision
                )
                self._start_watch(request.prefix, deadline)

    def _read_area(
        self, request: Range, sent_op: Range | Get, entries: tuple[StoreEntry, ...], revision: int, deadline: Deadline
    ) -> _AreaRead:
        """Get the changes of an area from the reply, from its watch, or with another range request.

        Args:
            request: The caller's read of the area.
            sent_op: What was sent in its place: a range, or a read of the area's marker.
            entries: The result of ``sent_op``.
            revision: The revision of the transaction.
            deadline: The deadline of the transaction.
        """
        area = self._areas.setdefault(request.prefix, _AreaState())
        if isinstance(sent_op, Range):
            return _AreaRead(request, area, entries, used_range=True)

        marker_revision = entries[0].mod_revision if entries else 0
        changes = self._read_from_watch(area, request, marker_revision, revision, deadline)
        if changes is not None:
            return _AreaRead(request, area, changes, used_range=False)

        changes = self.read_at(self._fallback_range(request), revision, deadline)
        return _AreaRead(request, area, changes, used_range=True)

    def _record_read(self, area_read: _AreaRead, revision: int, deadline: Deadline) -> None:
        """Advance an area to the revision of a read, and start its watch if the read found no change."""
        area = area_read.area
        request = area_read.request
        area.read_revision = revision
        area.idle_reads = 0
        if area_read.used_range:
            area.seen_revision = max(area.seen_revision, revision)
        while area.events and area.events[0].mod_revision <= revision:
            area.events.popleft()

        area.unchanged_since = request.min_mod_revision
        if area_read.entries:
            last_change = max(entry.mod_revision for entry in area_read.entries)
            area.unchanged_since = max(area.unchanged_since, last_change + 1)
        elif area.watch is None and request.min_mod_revision > 1:
            self._start_watch(request.prefix, deadline)

    def _close_idle_watches(self, read_prefixes: set[str]) -> None:
        """Count a read of these areas, and close the watches of areas that too many reads in a row left out."""
        for prefix in self._areas.keys() - read_prefixes:
            area = self._areas[prefix]
            area.idle_reads += 1
            if area.idle_reads >= MAX_IDLE_READS:
                area.close_watch()

    def _start_watch(self, prefix: str, deadline: Deadline) -> None:
        area = self._areas[prefix]
        with contextlib.suppress(StoreError):  # the next read is a range then
            area.watch = self.open_watch(prefix, area.seen_revision, deadline)

    def watches(self) -> list[MemberConnection]:
        """Return the open connections. Any thread may call this."""
        connections = [area.watch for area in list(self._areas.values())]
        return [connection for connection in connections if connection is not None]

    def close_watches(self) -> None:
        for area in self._areas.values():
            area.close_watch()

    def _rewrite_ops(self, ops: tuple[Op, ...]) -> tuple[Op, ...]:
        """Return the markers that these operations must put, and then one operation for each of them."""
        rewritten_ops = list(ops)
        for index, op in _watchable_reads(ops).items():
            area = self._areas.get(op.prefix)
            can_use_watch = area is not None and area.watch is not None and op.min_mod_revision >= area.unchanged_since
            if can_use_watch:
                rewritten_ops[index] = Get(key=_marker_key(op.prefix))
            else:
                rewritten_ops[index] = self._fallback_range(op)

        marker_puts = [Put(key=_marker_key(prefix), value="") for prefix in watched_areas_written(ops)]
        return (*marker_puts, *rewritten_ops)

    def _fallback_range(self, op: Range) -> Range:
        """Return the range that misses nothing that the watch still owes."""
        area = self._areas.get(op.prefix)
        if area is None or not area.read_revision:
            return op
        first_unread = area.events[0].mod_revision if area.events else area.seen_revision + 1
        return replace(op, min_mod_revision=min(op.min_mod_revision, first_unread))

    def _read_from_watch(
        self, area: _AreaState, request: Range, marker_revision: int, revision: int, deadline: Deadline
    ) -> tuple[StoreEntry, ...] | None:
        """Return the changes up to ``revision``, or None if the watch has failed. ``written``: that of the marker."""
        half_remaining_ms = int(
            deadline.remaining_s() * 500
        )  # the other half is for the range request if the watch fails
        try:
            self._receive_events(area, marker_revision, revision, Deadline(min(WATCH_TIMEOUT_MS, half_remaining_ms)))
        except StoreError:
            area.close_watch()
            return None

        newest_by_key = {event.key: event for event in area.events if event.mod_revision <= revision}
        skipped_revisions = range(area.read_revision + 1, request.min_mod_revision)
        changes = []
        for _, event in sorted(newest_by_key.items()):
            is_deletion = event.create_revision == 0
            if not is_deletion and event.mod_revision not in skipped_revisions:
                changes.append(event)
        return tuple(changes)

    def _receive_events(self, area: _AreaState, marker_revision: int, revision: int, deadline: Deadline) -> None:
        """Take in the events up to ``written``, and those up to ``revision`` that have arrived. Raises StoreError."""
        assert area.watch is not None
        while area.seen_revision < marker_revision or (area.seen_revision < revision and area.watch.has_pending_data()):
            if area.seen_revision < marker_revision:
                line = area.watch.next_line(deadline)
                if line is None:
                    raise StoreUnavailable("timed out waiting for etcd watch events")
            else:
                line = area.watch.next_line(Deadline(_PARTIAL_LINE_TIMEOUT_MS))
                if line is None:
                    return

            events = self.parse_events(line)
            # A range may have brought them already, and a member that is behind may send older ones.
            area.events.extend([event for event in events if event.mod_revision > area.seen_revision])
            area.seen_revision = max([area.seen_revision, *(event.mod_revision for event in events)])


def _watchable_reads(ops: tuple[Op, ...]) -> dict[int, Range]:
    """Return, by position, the reads of whole areas that see the transaction's revision, because no write follows."""
    reads_by_area: dict[str, tuple[int, Range]] = {}
    for index, op in reversed(list(enumerate(ops))):
        if not isinstance(op, (Range, Get)):
            break
        if isinstance(op, Range) and is_watched_area(op.prefix):
            reads_by_area[op.prefix] = index, op
    return dict(reads_by_area.values())


def _marker_key(area: str) -> str:
    run_prefix, _, area_name = area[:-1].rpartition("/")
    return f"{run_prefix}/{MARKER_AREA}/{area_name}"


def _without_markers(entries: tuple[StoreEntry, ...]) -> tuple[StoreEntry, ...]:
    folder = f"/{MARKER_AREA}/"
    # The substring test avoids the slower area lookup for most keys.
    return tuple(entry for entry in entries if not (folder in entry.key and area_of(entry.key).endswith(folder)))
