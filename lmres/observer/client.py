"""Store client for reading and modifying a run's records from outside the run.

The connection is opened with the role "observer", so it never starts a store and never keeps one alive. Requests raise
``NoSuchRun`` if the endpoint has no store, belongs to another service, or does not know the run.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from urllib.parse import unquote

import msgspec
from msgspec import structs

from lmres.errors import (
    ExitCode,
    LmresError,
    RecordError,
    StoreLost,
    StoreProtocolError,
    StoreRefused,
    StoreSecretMismatch,
    StoreUnavailable,
)
from lmres.observer.code import PinnedFiles
from lmres.observer.live import HeartbeatTracker
from lmres.observer.run import TERMINAL_STATES, LeaseEntry, RunSnapshot, run_state
from lmres.observer.status import LATE_HEARTBEAT_INTERVALS, LeaseAge, RunStatus, build_status, heartbeat_interval_s
from lmres.policy.messages import format_value
from lmres.rendezvous.agent.code.summary import read_summary
from lmres.rendezvous.agent.secret import FoundSecret, ObserverStore, find_secret
from lmres.rendezvous.options import encode_run_id, parse_store
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Lease, RemovedKeys, RunConfig, RunKeys
from lmres.rendezvous.protocol.view import REPORT_PAGE_SIZE, StoreView
from lmres.store.address import StoreAddress
from lmres.store.api import ROOT, Compare, Get, Put, Range, Store, StoreEntry, Txn, TxnResult
from lmres.store.backends.table import type_of
from lmres.system.formatting import join_truncated

TIMEOUT_MS = 5_000
MAX_ATTEMPTS = 8

MIN_WATCH_S = 0.5
MAX_WATCH_S = 5.0


class NoSuchRun(LmresError):
    """The run was not found: the endpoint has no store, belongs to another service, or does not know the run."""

    exit_code = ExitCode.NO_SUCH_RUN


class NoAnswer(NoSuchRun):
    """The store did not respond in time. If the request was a write, it may or may not have been applied."""


class NothingListens(NoAnswer):
    """No process listens at the store's endpoint."""


@dataclass(frozen=True, slots=True)
class RunAddress:
    """Identifies a run by the rendezvous options that were passed to torchrun.

    Attributes:
        endpoint: The value of ``--rdzv-endpoint``.
        run_id: The value of ``--rdzv-id``.
        conf: The entries of ``--rdzv-conf``. Only the store settings are used.
        secret_dirs: Where to look for the run's automatic secret, if its agent on this host has another home.

    Raises:
        ConfigError: If a value is invalid.
    """

    endpoint: str
    run_id: str
    conf: Mapping[str, str] = field(default_factory=dict)
    secret_dirs: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _ = self.store

    @property
    def keys(self) -> RunKeys:
        return RunKeys(run=encode_run_id(self.run_id))

    @property
    def store(self) -> StoreAddress:
        return structs.replace(parse_store(self.endpoint, self.run_id, self.conf), secret_dirs=self.secret_dirs)

    @property
    def store_host(self) -> str | None:
        """The host that runs the only copy of the store, or None if no agent does."""
        store = self.store
        if type_of(store).is_hosted_by_one_agent:
            return store.endpoints[0][0]
        return None


class Observer:
    """A connection to a run's store, used to read the run's records and to write operator requests.

    Not thread-safe. Each store transaction times out after ``TIMEOUT_MS``.

    Args:
        run: The run to observe.
        store: A store to use instead of connecting to the run's store, for tests.
    """

    def __init__(self, run: RunAddress, store: Store | None = None) -> None:
        self.run = run
        self.keys = run.keys
        self._revision = 0
        client_id = f"observer-{uuid.uuid4().hex[:16]}"
        self._store = store or ObserverStore(run.store, client_id)

    def __enter__(self) -> Observer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._store.close()

    def read(self) -> RunSnapshot:
        """Read all records of the run. Raises ``NoSuchRun`` if the store is unreachable or lacks the run."""
        result = self._transact(Txn(success=self._change_ranges(after=0)))
        control, registrations, *_ = result.reads
        if not control and not registrations:
            other_runs: set[str] = set()
            with suppress(LmresError):
                (entries,) = self._transact(Txn(success=(Range(prefix=f"{ROOT}/"),))).reads
                for entry in entries:
                    encoded_id, _, _ = entry.key[len(ROOT) + 1 :].partition("/")
                    other_runs.add(encoded_id)

            message = (
                f"no run {format_value(self.run.run_id)} in the store at {format_value(self.run.endpoint)} "
                "(check --rdzv-id)"
            )
            if other_runs:
                message += f"; available runs: {join_truncated(sorted(map(unquote, other_runs)), 20)}"
            raise NoSuchRun(message)

        empty = RunSnapshot(view=StoreView(keys=self.keys), leases={}, store_host=self.run.store_host)
        return self._apply_changes(empty, result)

    def read_changes(self, before: RunSnapshot) -> RunSnapshot:
        """Return the current records, fetching only those that changed since ``before`` was read.

        ``before.view`` is updated in place, unless a full read is necessary.

        Raises:
            NoSuchRun: If the store is unreachable or no longer has the run.
        """
        view = before.view
        # Two changes require a full read: a new run has reused the id (its RunConfig differs), or keys were deleted (an
        # incremental read does not show deletions).
        guard_keys = (self.keys.key(RunConfig), self.keys.key(RemovedKeys))
        unchanged = tuple(map(view.compare_unchanged, guard_keys))
        result = self._transact(Txn(compares=unchanged, success=self._change_ranges(after=view.revision)))
        if not result.succeeded or result.revision < view.revision:
            return self.read()
        return self._apply_changes(before, result)

    def _change_ranges(self, *, after: int) -> tuple[Range, ...]:
        """Build the range reads for all records modified after a revision. Reports are limited to one page."""
        keys = self.keys
        min_revision = after + 1 if after else 0
        unpaged = (Range(prefix=prefix, min_mod_revision=min_revision) for prefix in (keys.ctl, keys.reg, keys.leases))
        reports_page = Range(prefix=keys.reports, min_mod_revision=after + 1, limit=REPORT_PAGE_SIZE)
        return (*unpaged, reports_page)

    def _apply_changes(self, snapshot: RunSnapshot, result: TxnResult) -> RunSnapshot:
        """Apply the result of the ``_change_ranges`` reads to ``snapshot``, fetching any remaining pages of reports."""
        control, registrations, leases, page = result.reads
        entries = [*control, *registrations, *page]
        while len(page) >= REPORT_PAGE_SIZE:
            *_, next_page = self._change_ranges(after=max(entry.mod_revision for entry in page))
            (page,) = self._transact(Txn(success=(next_page,))).reads
            entries += page
        snapshot.view.apply(entries, result.revision)
        return replace(snapshot, leases={**snapshot.leases, **self._decode_leases(leases)})

    def wait(self, prefixes: tuple[str, ...], timeout_ms: int) -> bool:
        """Block until a record under one of the key prefixes has changed since the last read.

        Returns:
            Whether a record changed before the timeout.

        Raises:
            NoSuchRun: If the store is unreachable.
        """
        with _translate_errors(self.run):
            return self._store.wait(prefixes, after_revision=self._revision, timeout_ms=timeout_ms)

    def get(self, key: str) -> StoreEntry | None:
        (entries,) = self._transact(Txn(success=(Get(key=key),))).reads
        return entries[0] if entries else None

    def replace(self, entry: StoreEntry, value: str) -> bool:
        """Set the entry's key to ``value`` if it is unchanged since ``entry`` was read. Return whether it was set."""
        compare = Compare(key=entry.key, mod_revision=entry.mod_revision)
        put = Put(key=entry.key, value=value)
        return self._transact(Txn(compares=(compare,), success=(put,))).succeeded

    def read_leases(self) -> dict[str, LeaseEntry]:
        """Read only the leases, by node id."""
        (entries,) = self._transact(Txn(success=(Range(prefix=self.keys.leases),))).reads
        return self._decode_leases(entries)

    def read_pinned_files(self) -> PinnedFiles | None:
        """Return how the running code differs from the disk, or None if no agent has reported any pinned files."""
        with _translate_errors(self.run):
            summary = read_summary(self._store, self.keys.base, timeout_ms=TIMEOUT_MS)
        if summary is None:
            return None
        return msgspec.convert(summary, PinnedFiles, from_attributes=True)

    def status(self) -> RunStatus:
        """Return the status of the run, after polling for up to ``MAX_WATCH_S`` to measure the heartbeat ages."""
        snapshot = self.read()
        view = snapshot.view
        live_nodes = [member.node_id for member in view.live_members()]
        if not live_nodes or run_state(view).name in TERMINAL_STATES:
            return build_status(snapshot, {})
        heartbeats = watch_heartbeats(self.read_leases, nodes=live_nodes, interval_s=heartbeat_interval_s(view))
        return build_status(self.read(), heartbeats, self.read_pinned_files())

    def update(self, change: Callable[[StoreView], tuple[object, tuple[str, ...]] | None]) -> tuple[RunSnapshot, bool]:
        """Perform a read-modify-write of one record, retrying if a concurrent writer interferes.

        Args:
            change: Given the current records, returns the record to write and any other keys that must stay unchanged
                until the write, or None if no write is needed. It is called on every attempt, including after a write
                whose outcome is unknown.

        Returns:
            The records including the change, and whether this call wrote it.

        Raises:
            NoSuchRun: If the run cannot be read, or the write fails ``MAX_ATTEMPTS`` times.
        """
        written = False
        for _ in range(MAX_ATTEMPTS):
            snapshot = self.read()
            write = change(snapshot.view)
            if write is None:
                return snapshot, written

            record, guard_keys = write
            put = Put(key=self.keys.record_key(record), value=encode(record))
            compares = tuple(map(snapshot.view.compare_unchanged, (put.key, *guard_keys)))
            try:
                result = self._transact(Txn(compares=compares, success=(put,)))
            except NoAnswer:
                # The outcome is unknown. If the next read shows the change, assume that this write made it.
                written = True
                continue

            written = False
            if result.succeeded:
                revision = result.revision
                entry = StoreEntry(key=put.key, value=put.value, create_revision=revision, mod_revision=revision)
                snapshot.view.apply((entry,), revision)
                return snapshot, True

        raise NoAnswer(
            f"failed to write the request for run {format_value(self.run.run_id)} to the store "
            f"in {MAX_ATTEMPTS} attempts; try again"
        )

    def _decode_leases(self, entries: tuple[StoreEntry, ...]) -> dict[str, LeaseEntry]:
        leases = {}
        for entry in entries:
            lease = None
            with suppress(RecordError):
                lease = decode(Lease, entry.value)
            node_id = entry.key[len(self.keys.leases) :]
            leases[node_id] = LeaseEntry(lease=lease, revision=entry.mod_revision)
        return leases

    def _transact(self, txn: Txn) -> TxnResult:
        with _translate_errors(self.run):
            result = self._store.transact(txn, timeout_ms=TIMEOUT_MS)
        self._revision = result.revision
        return result


@contextmanager
def _translate_errors(run: RunAddress) -> Iterator[None]:
    """Re-raise store errors as ``NoSuchRun`` or one of its subclasses."""
    prefix = f"no store at {format_value(run.endpoint)}"
    try:
        yield
    except StoreRefused as error:
        raise NothingListens(
            f"{prefix}: connection refused; the run is over, has not started, or uses another endpoint "
            "(for a run that is over, use lmres incidents --checkpoints DIR, or --events)"
        ) from error
    except StoreUnavailable as error:
        raise NoAnswer(f"{prefix}: {error}") from error
    except StoreLost as error:
        raise NoSuchRun(f"the store at {format_value(run.endpoint)} is no longer running: {error}") from error
    except StoreSecretMismatch as error:
        raise NoSuchRun(f"access to the store at {format_value(run.endpoint)} is denied: {error}") from error
    except StoreProtocolError as error:
        raise NoSuchRun(f"{prefix}: {error}") from error


def secret_of(run: RunAddress) -> FoundSecret:
    """Return a run's secret. Raises ``NoSuchRun`` if the secret cannot be found."""
    with _translate_errors(run):
        return find_secret(run.store)


def watch_heartbeats(
    read: Callable[[], dict[str, LeaseEntry]], nodes: Collection[str], interval_s: float
) -> dict[str, LeaseAge]:
    """Measure heartbeat ages by polling the leases until every node has sent a heartbeat, or a timeout expires.

    Args:
        read: Reads the current leases, by node id.
        nodes: The ids of the nodes to watch.
        interval_s: The run's heartbeat interval, which determines the polling rate and the timeout.
    """
    heartbeats = HeartbeatTracker()
    now_s = time.monotonic()
    heartbeats.observe(read(), now_s)

    start_s = now_s
    watch_s = min(MAX_WATCH_S, max(MIN_WATCH_S, LATE_HEARTBEAT_INTERVALS * interval_s))
    poll_interval_s = min(0.5, max(0.02, interval_s / 5))
    while not all(moved := [age.moved for age in heartbeats.ages(nodes, now_s).values()]):
        if now_s - start_s >= (watch_s if any(moved) else MAX_WATCH_S):  # the whole job may be dead
            break
        time.sleep(poll_interval_s)
        leases = read()
        now_s = time.monotonic()
        heartbeats.observe(leases, now_s, time.time())
    return heartbeats.ages(nodes, now_s)
