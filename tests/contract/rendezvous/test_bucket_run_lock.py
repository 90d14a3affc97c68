"""Two jobs never write one run at a URL either."""

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lmres.errors import ConfigError
from lmres.export.rollback import _without_job
from lmres.gemini.files import job_lock
from lmres.gemini.files.job_lock import BucketJobLock, JobWatch
from lmres.gemini.files.layout import run_folder
from lmres.gemini.files.storage_path import Url
from lmres.rendezvous.agent import run_lock
from lmres.rendezvous.agent.run_lock import BucketRunLock
from tests.support.s3_server import fixture_server  # noqa: F401
from tests.support.waiting import until

MakeLock = Callable[..., BucketRunLock]


@pytest.fixture(params=["s3", "other"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> Url:
    return Url(request.getfixturevalue("server").directory() if request.param == "s3" else f"local://{tmp_path}")


@pytest.fixture
def lock_of(directory: Url, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeLock]:
    monkeypatch.setattr(job_lock, "INTERVAL_S", 0.02)
    monkeypatch.setattr(job_lock, "POLL_S", 0.05)
    monkeypatch.setattr(run_lock, "HANDOVER_S", 0.0)
    with contextlib.ExitStack() as stack:

        def make(node_id: str, *names: str, on_lost: Callable[[ConfigError], object] = pytest.fail) -> BucketRunLock:
            lock = BucketRunLock(directory, "run", frozenset(names), node_id, on_lost)
            stack.callback(lock.release)
            return lock

        yield make


def test_a_job_has_the_run_until_its_last_agent_leaves(lock_of: MakeLock, directory: Url) -> None:
    first, second = lock_of("x", "a:1", "10.0.0.1:1"), lock_of("y/z", "a:1", "fd00::2:1")
    first.acquire()
    second.acquire()
    first.release()
    with pytest.raises(ConfigError, match="another job is training"):
        lock_of("x", "b:1").acquire()
    with pytest.raises(ConfigError, match="a job is training"), _without_job(directory, {"run"}):
        pytest.fail("a rollback would change the files of a running job")

    second.release()
    until(lambda: not JobWatch(run_folder(directory, "run")).heartbeats(), "no heartbeat object")
    lock_of("x", "b:1").acquire()


def test_a_silent_job_is_taken_over_and_stops_if_it_wakes(lock_of: MakeLock, monkeypatch: pytest.MonkeyPatch) -> None:
    errors: queue.SimpleQueue[ConfigError] = queue.SimpleQueue()
    woken = threading.Event()
    run = BucketJobLock._run
    with monkeypatch.context() as patch:
        patch.setattr(BucketJobLock, "_run", lambda self: woken.wait(60) and run(self))
        lock_of("x", "a:1", on_lost=errors.put).acquire()
    with monkeypatch.context() as patch:
        patch.setattr(job_lock, "STALE_AFTER_S", 0.2)
        lock_of("y", "b:1").acquire()

    woken.set()
    assert "at b:1, has taken over" in str(errors.get(timeout=60))
    with pytest.raises(ConfigError, match="at b:1"):
        lock_of("z", "a:1").acquire()


def test_one_of_two_jobs_that_start_at_once_is_refused(lock_of: MakeLock, monkeypatch: pytest.MonkeyPatch) -> None:
    barrier = threading.Barrier(2, timeout=60)
    arrived = set()
    write = BucketJobLock._write

    def write_together(self: BucketJobLock) -> None:
        if self not in arrived:
            arrived.add(self)
            barrier.wait()
        write(self)

    monkeypatch.setattr(BucketJobLock, "_write", write_together)
    with ThreadPoolExecutor(2) as pool:
        attempts = [pool.submit(lock_of("x", name).acquire) for name in ("a:1", "b:1")]
    assert {type(attempt.exception()) for attempt in attempts} == {type(None), ConfigError}
