"""Read and change the records of a run from outside.

An observer never creates a store and never keeps one alive: its connection declares the role "observer" when it opens.

If there is no store, no such run, or a foreign service at the endpoint, the error is ``NoSuchRun``.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from urllib.parse import unquote

from lmres.errors import (
    ExitCode,
    LmresError,
    RecordError,
    StoreLost,
    StoreProtocolError,
    StoreRefused,
    StoreUnavailable,
)
from lmres.observer.live import HeartbeatTracker
from lmres.observer.run import LeaseEntry, RunSnapshot
from lmres.observer.status import LATE_HEARTBEAT_INTERVALS, LeaseAge, RunStatus, build_status, heartbeat_interval_s
from lmres.policy.messages import format_value
from lmres.rendezvous.options import encode_run_id, parse_store
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Lease, RemovedKeys, RunConfig, RunKeys
from lmres.rendezvous.protocol.store_cache import REPORT_PAGE_SIZE
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.address import StoreAddress
from lmres.store.api import ROOT, Compare, Get, Put, Range, Store, StoreEntry, Txn, TxnResult
from lmres.store.open import open_store
from lmres.system.formatting import join_truncated

TIMEOUT_MS = 5_000
MAX_ATTEMPTS = 8

MIN_WATCH_S = 0.5
MAX_WATCH_S = 5.0


class NoSuchRun(LmresError):
    """The run is not there: no store, a store without this run, or another service at the endpoint."""

    exit_code = ExitCode.NO_SUCH_RUN


class NoAnswer(NoSuchRun):
    """The store did not answer in time. A write may or may not have happened."""


class NothingListens(NoAnswer):
    """No process listens at the store's endpoint."""


@dataclass(frozen=True, slots=True)
class RunAddress:
    """Where a run is, as it is given to torchrun: endpoint, run id and ``--rdzv-conf``, of which only the keys about
    the store matter. Raises ConfigError if one is wrong."""

    endpoint: str
    run_id: str
    conf: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _ = self.store

    @property
    def keys(self) -> RunKeys:
        return RunKeys(run=encode_run_id(self.run_id))

    @property
    def store(self) -> StoreAddress:
        return parse_store(self.endpoint, self.run_id, self.conf)

    @property
    def store_host(self) -> str | None:
        """The one host of the store, None for etcd."""
        store = self.store
        if store.type == "tcp":
            return store.endpoints[0][0]
        return None


class Observer:
    """Reads a run and writes the records of an operator. For one thread. Each request takes at most ``TIMEOUT_MS``."""

    def __init__(self, run: RunAddress, store: Store | None = None) -> None:
        """``store`` replaces the run's store, for tests."""
        self.run = run
        self.keys = run.keys
        self._revision = 0
        client_id = f"observer-{uuid.uuid4().hex[:16]}"
        self._store = store or open_store(run.store, client_id=client_id, role="observer")

    def __enter__(self) -> Observer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._store.close()

    def read(self) -> RunSnapshot:
        """Read all records of the run. Raises NoSuchRun."""
        result = self._transact(Txn(success=self._change_ranges(after=0)))
        control, registrations, *_ = result.reads
        if not control and not registrations:
            other_runs: set[str] = set()
            with suppress(LmresError):
                (entries,) = self._transact(Txn(success=(Range(prefix=f"{ROOT}/"),))).reads
                for entry in entries:
                    encoded_id, _, _ = entry.key[len(ROOT) + 1 :].partition("/")
                    other_runs.add(encoded_id)

            message = f"no run {format_value(self.run.run_id)} in the store at {format_value(self.run.endpoint)} (check --rdzv-id)"
            if other_runs:
                message += f"; available runs: {join_truncated(sorted(map(unquote, other_runs)), 20)}"
            raise NoSuchRun(message)

        empty = RunSnapshot(view=StoreView(keys=self.keys), leases={}, store_host=self.run.store_host)
        return self._apply_changes(empty, result)

    def read_changes(self, before: RunSnapshot) -> RunSnapshot:
        """Bring a snapshot up to date. The store sends only the records that have changed since. Raises NoSuchRun."""
        view = before.view
        # A later run with the same id has another configuration. Deletions show only if all records are read.
        guard_keys = (self.keys.key(RunConfig), self.keys.key(RemovedKeys))
        unchanged = tuple(map(view.compare_unchanged, guard_keys))
        result = self._transact(Txn(compares=unchanged, success=self._change_ranges(after=view.revision)))
        if not result.succeeded or result.revision < view.revision:
            return self.read()
        return self._apply_changes(before, result)

    def _change_ranges(self, *, after: int) -> tuple[Range, ...]:
        """Return the reads of all that has changed after a revision. Of the reports they bring only one page."""
        keys = self.keys
        min_revision = after + 1 if after else 0
        unpaged = (Range(prefix=prefix, min_mod_revision=min_revision) for prefix in (keys.ctl, keys.reg, keys.leases))
        reports_page = Range(prefix=keys.reports, min_mod_revision=after + 1, limit=REPORT_PAGE_SIZE)
        return (*unpaged, reports_page)

    def _apply_changes(self, snapshot: RunSnapshot, result: TxnResult) -> RunSnapshot:
        """Take in the answer to ``_change_ranges``, and read the further pages of reports."""
        control, registrations, leases, page = result.reads
        entries = [*control, *registrations, *page]
        while len(page) >= REPORT_PAGE_SIZE:
            *_, next_page = self._change_ranges(after=max(entry.mod_revision for entry in page))
            (page,) = self._transact(Txn(success=(next_page,))).reads
            entries += page
        snapshot.view.apply(entries, result.revision)
        return replace(snapshot, leases={**snapshot.leases, **self._decode_leases(leases)})

    def wait(self, prefixes: tuple[str, ...], timeout_ms: int) -> bool:
        """Wait for a change of a record with one of these prefixes, since the last read. Return whether there was one
        in time. Raises NoSuchRun."""
        with self._translate_errors():
            return self._store.wait(prefixes, after_revision=self._revision, timeout_ms=timeout_ms)

    def get(self, key: str) -> StoreEntry | None:
        (entries,) = self._transact(Txn(success=(Get(key=key),))).reads
        return entries[0] if entries else None

    def replace(self, entry: StoreEntry, value: str) -> bool:
        """Write a record, unless it was changed since it was read. Return whether it was written."""
        compare = Compare(key=entry.key, mod_revision=entry.mod_revision)
        put = Put(key=entry.key, value=value)
        return self._transact(Txn(compares=(compare,), success=(put,))).succeeded

    def read_leases(self) -> dict[str, LeaseEntry]:
        """Read only the leases, by node id."""
        (entries,) = self._transact(Txn(success=(Range(prefix=self.keys.leases),))).reads
        return self._decode_leases(entries)

    def status(self) -> RunStatus:
        """Watch the heartbeats of the live nodes, then read all records."""
        snapshot = self.read()
        view = snapshot.view
        live_nodes = [member.node_id for member in view.live_members()]
        if view.is_over or not live_nodes:
            return build_status(snapshot, {})
        heartbeats = watch_heartbeats(self.read_leases, nodes=live_nodes, interval_s=heartbeat_interval_s(view))
        return build_status(self.read(), heartbeats)

    def update(self, change: Callable[[StoreView], tuple[object, tuple[str, ...]] | None]) -> tuple[RunSnapshot, bool]:
        """Read the records, let ``change`` compute what to write, and write it. Retry if another writer was faster.

        ``change`` returns a record, and the other keys that must not have changed since the read. It returns None if
        nothing has to be written. It is called again after a write with an unknown outcome.
        Returns the records, the change included, and whether this call wrote it. Raises NoSuchRun.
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
                written = True  # unknown: if the next read shows the change, it was most likely ours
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
        with self._translate_errors():
            result = self._store.transact(txn, timeout_ms=TIMEOUT_MS)
        self._revision = result.revision
        return result

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Turn the errors of a store into NoSuchRun."""
        prefix = f"no store at {format_value(self.run.endpoint)}"
        try:
            yield
        except StoreRefused as error:
            raise NothingListens(
                f"{prefix}: connection refused; the run is over, has not started, or uses another endpoint "
                "(for a run that is over, use lmres incidents --events)"
            ) from error
        except StoreUnavailable as error:
            raise NoAnswer(f"{prefix}: {error}") from error
        except StoreLost as error:
            raise NoSuchRun(f"the store at {format_value(self.run.endpoint)} is no longer running: {error}") from error
        except StoreProtocolError as error:
            raise NoSuchRun(f"{prefix}: {error}") from error


def watch_heartbeats(
    read: Callable[[], dict[str, LeaseEntry]], nodes: Collection[str], interval_s: float
) -> dict[str, LeaseAge]:
    """Measure the age of each node's heartbeat by watching the leases, until every node has sent one."""
    heartbeats = HeartbeatTracker()
    now_s = time.monotonic()
    heartbeats.observe(read(), now_s)

    deadline_s = now_s + min(MAX_WATCH_S, max(MIN_WATCH_S, LATE_HEARTBEAT_INTERVALS * interval_s))
    poll_interval_s = min(0.5, max(0.02, interval_s / 5))
    while not all(age.moved for age in heartbeats.ages(nodes, now_s).values()) and now_s < deadline_s:
        time.sleep(poll_interval_s)
        leases = read()
        now_s = time.monotonic()
        heartbeats.observe(leases, now_s, time.time())
    return heartbeats.ages(nodes, now_s)
