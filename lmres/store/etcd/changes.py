"""Serve incremental reads of an area (see ``lmres.store.api``) from an etcd watch instead of a range request.

etcd scans every key in a range before it filters by ``min_mod_revision``, whereas an idle watch costs nothing. However,
a watch lags by an unknown amount, and older etcd versions may report a watch's progress ahead of its events. These
rules make the result equal to that of a filtered range request:

1. A transaction that puts a key in an area also puts the area's *marker* key.
2. A transaction that requests an area's changes reads the marker instead of the range. Watch events arrive in order,
   without gaps, and in whole revisions. The changes are therefore complete once the watch reaches the marker's
   revision.
3. If the watch times out, disconnects or is compacted, the read falls back to a range request at the transaction's
   revision.
4. A watch starts once a range request finds no changes, because during a burst of writes one range request is cheaper
   than an event per key. If the first read of an area is already incremental, the watch starts immediately, to avoid
   scanning all keys.
5. A watch is closed when its area is no longer read. Otherwise etcd would keep sending events that are never consumed.

Other programs do not update the marker. Their writes are returned once the watch delivers them, which may be later than
with a range request.

Source: etcd documentation, "etcd API guarantees" (watch APIs); etcd's issue 15220 for progress notifications.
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
"""An area's watch is closed after this many consecutive reads that only request other areas."""
_PARTIAL_LINE_TIMEOUT_MS = 5


@dataclass(slots=True)
class _AreaState:
    """The read position and the watch of one area.

    Attributes:
        read_revision: The store's revision at the last read of the area.
        unchanged_since: The last read found no change at or after this revision.
        seen_revision: All changes up to this revision have been returned or are buffered in ``events``.
        idle_reads: The number of reads of other areas since the last read of this area.
        watch: The connection of the area's watch, if one is open.
        events: The buffered watch events, oldest first. A deletion has a ``create_revision`` of 0.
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
    """Runs a client's transactions, and serves their incremental area reads from watches where possible.

    Attributes:
        send: Sends a transaction to etcd unmodified.
        read_at: Reads a range as of a given revision.
        open_watch: Opens a watch for changes to an area after a given revision.
        parse_events: Decodes one line of a watch stream into the changed entries.
    """

    send: Callable[[Txn, Deadline], TxnResult]
    read_at: Callable[[Range, int, Deadline], tuple[StoreEntry, ...]]
    open_watch: Callable[[str, int, Deadline], MemberConnection]
    parse_events: Callable[[bytes], tuple[StoreEntry, ...]]
    _areas: dict[str, _AreaState] = field(default_factory=dict)

    def transact(self, txn: Txn, deadline: Deadline) -> TxnResult:
        """Run a transaction like ``Store.transact``. After an error, the caller must call ``close_watches``."""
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

        # Record the reads only once all have succeeded, because the caller receives no results after an error.
        for area_read in area_reads:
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
        """Count an idle read for each area not in ``read_prefixes``, and close its watch after ``MAX_IDLE_READS``."""
        for prefix in self._areas.keys() - read_prefixes:
            area = self._areas[prefix]
            area.idle_reads += 1
            if area.idle_reads >= MAX_IDLE_READS:
                area.close_watch()

    def _start_watch(self, prefix: str, deadline: Deadline) -> None:
        area = self._areas[prefix]
        with contextlib.suppress(StoreError):  # without a watch, the next read uses a range request
            area.watch = self.open_watch(prefix, area.seen_revision, deadline)

    def watches(self) -> list[MemberConnection]:
        """Return the connections of the open watches. Thread-safe."""
        connections = [area.watch for area in list(self._areas.values())]
        return [connection for connection in connections if connection is not None]

    def close_watches(self) -> None:
        for area in self._areas.values():
            area.close_watch()

    def _rewrite_ops(self, ops: tuple[Op, ...]) -> tuple[Op, ...]:
        """Translate one branch of a transaction into the operations to send to etcd.

        The result starts with the marker writes, followed by exactly one operation for each of ``ops``. An area read
        that a watch can serve becomes a read of the area's marker.
        """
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
        """Widen a range request to include any changes that the watch has not yet delivered to the caller."""
        area = self._areas.get(op.prefix)
        if area is None or not area.read_revision:
            return op
        first_unread = area.events[0].mod_revision if area.events else area.seen_revision + 1
        return replace(op, min_mod_revision=min(op.min_mod_revision, first_unread))

    def _read_from_watch(
        self, area: _AreaState, request: Range, marker_revision: int, revision: int, deadline: Deadline
    ) -> tuple[StoreEntry, ...] | None:
        """Compute the result of an incremental read from the area's watch events.

        Args:
            area: The area to read. Its watch must be open.
            request: The caller's read of the area.
            marker_revision: The revision at which the area's marker was last written, or 0 if it does not exist.
            revision: The revision of the transaction. Later changes are not returned.
            deadline: The deadline of the transaction.

        Returns:
            The changed entries in key order, or None if the watch failed and was closed.
        """
        # Leave half of the time for the range request, in case the watch fails.
        half_remaining_ms = int(deadline.remaining_s() * 500)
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
        """Receive events from an area's watch and append them to ``area.events``.

        Args:
            area: The area to receive events for. Its watch must be open.
            marker_revision: Block until the watch has reached this revision.
            revision: Continue up to this revision, but only with events that have already arrived.
            deadline: The deadline for reaching ``marker_revision``.

        Raises:
            StoreError: If the watch fails or times out.
        """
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
            # Skip events that a range request already returned, and old events from a lagging member.
            area.events.extend([event for event in events if event.mod_revision > area.seen_revision])
            area.seen_revision = max([area.seen_revision, *(event.mod_revision for event in events)])


def _watchable_reads(ops: tuple[Op, ...]) -> dict[int, Range]:
    """Return the reads that a watch could serve, keyed by their index in ``ops``.

    Such a read covers a whole watched area and is not followed by a write, so it sees the transaction's final revision.
    """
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
