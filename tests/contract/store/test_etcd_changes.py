"""The changes of an area come from a watch, and are exactly those of a range, whatever happens to the watch."""

import random
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lmres.drill.cluster import wait_until
from lmres.errors import StoreUnavailable
from lmres.store.address import EtcdAccess
from lmres.store.api import Compare, Delete, Op, Put, Range, Store, StoreEntry, Txn
from lmres.store.etcd import changes
from lmres.store.etcd.http import MemberConnection
from lmres.store.sealed import UNTRUSTED_VALUE
from lmres.system.auth import Secret
from lmres.system.sockets import Deadline
from tests.contract.store.etcd_members import EtcdMember, client_of, running_etcd
from tests.contract.store.store_servers import LONG_MS

AREA = "/lmres/r/reg/"


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[EtcdMember]]:
    with running_etcd(tmp_path_factory.mktemp("etcd"), members=3) as started:
        yield started


@pytest.fixture
def ranges(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The requests with a filtered range. On a busy machine a watch may be late, so it gets all the time."""
    sent: list[bytes] = []
    post = MemberConnection.post

    def noting(self: MemberConnection, path: str, body: bytes, *more: Any, **named: Any) -> bytes:
        if b"min_mod_revision" in body:
            sent.append(body)
        return post(self, path, body, *more, **named)

    monkeypatch.setattr(MemberConnection, "post", noting)
    monkeypatch.setattr(changes, "WATCH_TIMEOUT_MS", LONG_MS)
    return sent


class Reader:
    """Follows the area as an agent does, and has a watch when it is made."""

    def __init__(self, store: Store) -> None:
        self.store, self.revision = store, 0
        self.read(Put(key="/lmres/r/lease/a", value=""))
        self.read()

    def read(self, *writes: Op, timeout_ms: int = LONG_MS) -> dict[str, str]:
        txn = Txn(success=(*writes, Range(prefix=AREA, min_mod_revision=self.revision + 1)))
        result = self.store.transact(txn, timeout_ms=timeout_ms)
        self.revision = result.revision
        return {entry.key.removeprefix(AREA): entry.value for entry in result.reads[0]}


@pytest.fixture
def pair(members: list[EtcdMember], ranges: list[bytes], tmp_path: Path) -> Iterator[tuple[Reader, Store]]:
    """A reader, and a writer at another member."""
    reading, writing = (client_of(member.port, prefix=f"/{tmp_path.name}") for member in members[:2])
    reader = Reader(reading)
    ranges.clear()
    yield reader, writing
    reading.close()
    writing.close()


def write(store: Store, **values: str) -> int:
    puts = tuple(Put(key=AREA + name, value=value) for name, value in values.items())
    return store.transact(Txn(success=puts), timeout_ms=LONG_MS).revision


def post(member: EtcdMember, path: str, **message: object) -> None:
    """Send a request as another program does."""
    connection = MemberConnection("127.0.0.1", member.port, EtcdAccess())
    connection.open(Deadline(LONG_MS), threading.Event())
    connection.post(f"/v3/kv/{path}", msgspec.json.encode(message), Deadline(LONG_MS))
    connection.close()


def test_each_read_has_all_earlier_writes_and_etcd_reads_no_range(pair, ranges) -> None:
    reader, writer = pair
    for number in map(str, range(20)):
        write(writer, a="old", b=number)
        write(writer, a=number)
        assert reader.read(Put(key=AREA + "own", value=number)) == {"a": number, "b": number, "own": number}
        assert reader.read() == {}
    assert ranges == []


def test_a_first_read_of_only_the_changes_of_an_area_needs_no_range(pair, ranges) -> None:
    reader, writer = pair
    other = "/lmres/r/ctl/"
    writes = (writer.transact(Txn(success=(Put(key=other + n, value=""),)), timeout_ms=LONG_MS) for n in "abc")
    first, *_ = (result.revision for result in writes)
    reader.read()
    result = reader.store.transact(Txn(success=(Range(prefix=other, min_mod_revision=first + 1),)), timeout_ms=LONG_MS)
    assert [entry.key for entry in result.reads[0]] == [other + "b", other + "c"] and ranges == []


def test_a_reader_of_pages_may_go_on_after_the_last_change_that_it_got(pair, ranges) -> None:
    reader, writer = pair
    revision = write(writer, a="1")
    assert reader.read(Put(key="/lmres/r/lease/a", value="")) == {"a": "1"}
    reader.revision = revision
    write(writer, b="1")
    assert reader.read() == {"b": "1"} and ranges == []


def test_the_watch_of_an_area_ends_when_only_other_areas_are_read(pair, ranges) -> None:
    reader, writer = pair
    for _ in range(changes.MAX_IDLE_READS):
        reader.store.transact(Txn(success=(Range(prefix="/lmres/r/ctl/"),)), timeout_ms=LONG_MS)
    assert reader.store._change_reader.watches() == []
    write(writer, a="1")
    assert reader.read() == {"a": "1"}


def test_a_read_is_the_area_at_its_revision_while_others_write(pair) -> None:
    reader, writer = pair
    over, rng = threading.Event(), random.Random(0)

    def keep_writing() -> None:
        while not over.is_set():
            write(writer, **{rng.choice("abcdef"): str(rng.random())})

    thread = threading.Thread(target=keep_writing)
    thread.start()
    try:
        for _ in range(60):
            # The second prefix is no area, so etcd itself filters it.
            reads = tuple(Range(prefix=p, min_mod_revision=reader.revision + 1) for p in (AREA, AREA[:-1]))
            beat = Put(key="/lmres/r/lease/a", value="")
            failing = Txn(compares=(Compare(key="none", mod_revision=1),), failure=(beat, *reads))
            result = reader.store.transact(failing, timeout_ms=LONG_MS)
            assert result.reads[0] == result.reads[1]
            reader.revision = result.revision
    finally:
        over.set()
        thread.join()


def test_deleted_keys_and_markers_are_not_read_and_an_older_revision_can_be_asked_again(pair) -> None:
    reader, writer = pair
    before = reader.revision
    write(writer, a="1", b="1")
    assert reader.read(Delete(key=AREA + "a"), Put(key=AREA + "c", value="1")) == {"b": "1", "c": "1"}
    reader.revision = before
    assert reader.read() == {"b": "1", "c": "1"}
    everything: tuple[StoreEntry, ...] = writer.transact(Txn(success=(Range(prefix=""),)), timeout_ms=LONG_MS).reads[0]
    assert [entry.key for entry in everything] == ["/lmres/r/lease/a", AREA + "b", AREA + "c"]


@pytest.mark.parametrize("fate", ["lost", "silent"])
def test_a_range_takes_the_place_of_a_failed_watch(pair, ranges, monkeypatch: pytest.MonkeyPatch, fate: str) -> None:
    reader, writer = pair
    (watch,) = reader.store._change_reader.watches()
    if fate == "lost":
        watch.abort()
    else:
        monkeypatch.setattr(watch, "next_line", lambda deadline: None)
    write(writer, a="1")
    assert reader.read() == {"a": "1"}
    assert reader.read() == {}
    assert len(ranges) == 2, "one in place of the watch, and one that finds the area quiet"
    write(writer, a="2")
    assert reader.read() == {"a": "2"}
    assert len(ranges) == 2


def test_a_watch_that_begins_before_a_compaction_misses_nothing(members, ranges, monkeypatch) -> None:
    reading, writer = (client_of(member.port, prefix="/compacted") for member in members[:2])
    start = reading._start_watch

    def late(*arguments: Any) -> MemberConnection:
        write(writer, a="1")
        post(members[0], "compaction", revision=write(writer, b="1"))
        return start(*arguments)

    monkeypatch.setattr(reading, "_start_watch", late)
    assert Reader(reading).read() == {"a": "1", "b": "1"}
    assert b'"revision"' in ranges[-1]
    reading.close()
    writer.close()


@pytest.mark.parametrize("has_watch", [True, False])
def test_what_other_programs_write_is_read_and_is_not_trusted(members, ranges, tmp_path: Path, has_watch: bool) -> None:
    client = client_of(members[0].port, prefix=f"/{tmp_path.name}", secret=Secret(b"of this run"))
    reader = Reader(client)
    assert reader.read(Put(key=AREA + "own", value="1")) == {"own": "1"}
    (watch,) = client._change_reader.watches()
    if not has_watch:
        watch.has_pending_data = lambda: False  # type: ignore[method-assign]
    post(members[0], "put", key=f"/{tmp_path.name}{AREA}a".encode(), value=b"{}")
    if not has_watch:
        assert reader.read() == {}
        client._change_reader.close_watches()
    found: dict[str, str] = {}
    wait_until("the foreign record is read", lambda: found.update(reader.read()) or bool(found))
    assert found == {"a": UNTRUSTED_VALUE}
    client.close()


def test_nothing_is_missed_when_the_member_of_the_watch_hangs(members, tmp_path: Path) -> None:
    reading = client_of(*(member.port for member in members), prefix=f"/{tmp_path.name}")
    reader = Reader(reading)
    (hung,) = (member for member in members if member.port == reading.endpoint[1])
    writer = client_of(*(member.port for member in members if member is not hung), prefix=f"/{tmp_path.name}")
    found: dict[str, str] = {}

    def write_and_read() -> bool:
        try:
            writer.transact(Txn(success=(Put(key=AREA + "a", value="1"),)), timeout_ms=1_000)
            found.update(reader.read(timeout_ms=1_000))
        except StoreUnavailable:
            return False
        return True

    hung.signal(signal.SIGSTOP)
    try:
        wait_until("the other members answer", write_and_read, 60)
    finally:
        hung.signal(signal.SIGCONT)
        reading.close()
        writer.close()
    assert found == {"a": "1"}
