"""Two jobs never write one run, and a dead job's lock keeps no job out."""

import fcntl
import queue

import pytest

from lmres.errors import ConfigError
from lmres.gemini.files.layout import JOB_LOCK_NAME, run_folder
from lmres.rendezvous.agent import run_lock
from lmres.rendezvous.agent.run_lock import RunLock, agree_on_job_names
from lmres.rendezvous.options import parse_options
from lmres.system import file_pulse
from tests.support.memory_store import MemoryStore

pytestmark = pytest.mark.default


def options_of(endpoint):
    return parse_options(endpoint=endpoint, run_id="run", min_nodes=1, max_nodes=2, local_addr=None, config={})


@pytest.fixture
def lock_of(tmp_path, monkeypatch):
    monkeypatch.setattr(file_pulse, "_MIN_INTERVAL_S", 0.01)
    monkeypatch.setattr(run_lock, "HANDOVER_S", 0.0)
    locks = []

    def make(*names, on_lost=pytest.fail):
        locks.append(RunLock(tmp_path, options_of("10.0.0.1:1"), frozenset(names), on_lost))
        return locks[-1]

    yield make
    for lock in locks:
        lock.release()


def test_the_agents_of_one_job_share_the_lock_and_the_last_removes_it(lock_of, tmp_path):
    first, second = lock_of("a:1", "10.0.0.1:1"), lock_of("a:1", "10.0.0.2:1")
    first.acquire()
    second.acquire()
    first.release()
    with pytest.raises(ConfigError, match=r"another job is training with the id 'run'.* at a:1"):
        lock_of("b:1").acquire()
    second.release()
    assert list(tmp_path.iterdir()) == []
    lock_of("b:1").acquire()


def test_a_lock_without_a_sign_of_life_is_taken_over_and_its_job_stops_if_it_wakes(lock_of, tmp_path, monkeypatch):
    errors = queue.SimpleQueue()
    suspended = lock_of("a:1", on_lost=errors.put)
    with monkeypatch.context() as patch:
        patch.setattr(file_pulse, "STALE_AFTER_S", 0.5)
        patch.setattr(file_pulse.os, "utime", lambda _: None)
        suspended.acquire()
        lock_of("b:1").acquire()
    assert "has taken over this run" in str(errors.get(timeout=20))
    suspended.release()
    with (run_folder(tmp_path, "run") / JOB_LOCK_NAME).open() as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_hosts_that_reach_the_store_at_different_addresses_are_one_job():
    store = MemoryStore()
    assert [agree_on_job_names(store, options_of(each)) for each in ("10.0.0.1:1", "10.1.0.1:1")] == [
        {"10.0.0.1:1"}
    ] * 2
    assert agree_on_job_names(MemoryStore(), options_of("localhost:1")).isdisjoint({"localhost:1", "127.0.0.1:1"})
