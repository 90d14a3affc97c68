"""Bundles of compiled code travel through the store to a standby: once, whole, and within a limit."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from lmres.drill.cluster import wait_until
from lmres.link.files import LOCAL_BUNDLES_DIR, RECEIVED_BUNDLES_DIR
from lmres.rendezvous.agent import compiler_caches
from lmres.rendezvous.agent.compiler_caches import CompilerCaches
from lmres.rendezvous.protocol.records import RunConfig, RunKeys
from lmres.store.api import Put, Range, Txn
from tests.support.memory_store import MemoryStore

pytestmark = pytest.mark.default

KEYS = RunKeys(run="run")
Host = Callable[..., CompilerCaches]


@pytest.fixture
def store() -> MemoryStore:
    found = MemoryStore()
    found.transact(Txn(success=(Put(key=KEYS.key(RunConfig), value="{}"),)), timeout_ms=1000)
    return found


@pytest.fixture
def host(tmp_path: Path, store: MemoryStore) -> Iterator[Host]:
    """Start a host, and wait until it has offered these bundles."""
    started = []

    def start(name: str, **bundles: bytes) -> CompilerCaches:
        context: Any = SimpleNamespace(
            state_dir=tmp_path / name,
            agent=SimpleNamespace(keys=KEYS),
            me=SimpleNamespace(node_id=name),
            events=SimpleNamespace(emit=lambda *args, **fields: None),
        )
        started.append(caches := CompilerCaches(context, store.clone(), is_trusted=lambda: True))
        for bundle, data in bundles.items():
            (tmp_path / name / LOCAL_BUNDLES_DIR / f"{bundle}.zip").write_bytes(data)
        caches.publish()
        wait_until("the offers", lambda: not any((tmp_path / name / LOCAL_BUNDLES_DIR).iterdir()), 30)
        return caches

    yield start
    for each in started:
        each.close()


def received(caches: CompilerCaches, folder: Path, count: int) -> dict[str, bytes]:
    caches.fetch(1)
    wait_until("the bundles", lambda: len(list((folder / RECEIVED_BUNDLES_DIR).glob("*.zip"))) >= count, 30)
    return {each.stem: each.read_bytes() for each in (folder / RECEIVED_BUNDLES_DIR).iterdir()}


def test_a_standby_gets_the_bundles_of_all_stages_and_each_is_written_once(
    host: Host, store: MemoryStore, tmp_path: Path
) -> None:
    large, everything = os.urandom(2 << 20), Txn(success=(Range(prefix=KEYS.base),))
    host("a", first=large)
    written = store.transact(everything, timeout_ms=1000)
    host("b", first=large)
    assert store.transact(everything, timeout_ms=1000) == written
    host("c", second=b"another stage")
    assert received(host("s"), tmp_path / "s", 2) == {"first": large, "second": b"another stage"}


def test_a_bundle_without_room_is_named_and_left_out(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(compiler_caches, "MAX_CHARS", 1000)
    monkeypatch.setattr(compiler_caches.log, "propagate", True)
    host("a", large=os.urandom(1000), small=b"fits")
    assert received(host("s"), tmp_path / "s", 1) == {"small": b"fits"}
    assert "a standby must recompile" in caplog.text
