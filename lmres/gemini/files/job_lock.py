"""Keep two jobs from writing the checkpoints of one run at a URL, where there are no file locks.

Each agent rewrites a heartbeat object of its own, ``RUN/.jobs/JOB/AGENT``. A job takes the run by writing its objects
and then finding none of another job, so of two jobs that start at once, at least one withdraws. Objects that stay
unchanged are those of a dead job, and are deleted. A job that was only suspended notices that when it continues.

This needs only that a listing shows all completed writes, which S3, Google Cloud Storage and Azure guarantee.
"""

import contextlib
import hashlib
import os
import random
import threading
import time
from collections.abc import Callable, Collection

from lmres.gemini.files.bucket.storage import Bucket, get_client
from lmres.gemini.files.layout import JOBS_NAME
from lmres.gemini.files.storage_path import Url

INTERVAL_S = 3.0
"""The time between two heartbeats of an agent."""
STALE_AFTER_S = 10.0
"""A job counts as dead if none of its objects changes for this long."""
POLL_S = 1.0
_jitter = random.SystemRandom()


class JobWatch:
    """Observes the heartbeats of the other jobs of a run. Its methods raise the errors of ``Bucket``.

    Args:
        run: The run's folder.
        names: The names of the observer's own job, if it has one. A job that shares a name is the same job.
    """

    def __init__(self, run: Url, names: Collection[str] = ()) -> None:
        self._folder = run / JOBS_NAME
        self._names = frozenset(names)

    def heartbeats(self) -> dict[Url, object]:
        """Return the heartbeat objects of the other jobs, each with a value that changes when it is rewritten."""
        bucket = Bucket(self._folder)
        client = get_client(self._folder.root, os.getpid())
        found: dict[Url, object] = {}
        for job in bucket.list(self._folder):
            if self._names.isdisjoint(job.name.split(",")):
                for name, entry in client.list(job).items():
                    with contextlib.suppress(FileNotFoundError):  # its agent has just exited
                        found[job / name] = entry.version or bucket.read_small(job / name)
        return found

    def find_live_job(self, after_s: float = 0.0) -> str:
        """Wait until the other jobs have exited, or delete their objects if these stay unchanged.

        Args:
            after_s: A heartbeat before this monotonic time only extends the wait.

        Returns:
            A name of a job that keeps running, or an empty string if there is none.
        """
        previous = self.heartbeats()
        changed_at_s = time.monotonic()
        while previous:
            time.sleep(POLL_S)
            current = self.heartbeats()
            if changed := [path for path, version in current.items() if previous.get(path, version) != version]:
                changed_at_s = time.monotonic()
                if changed_at_s > after_s:
                    return _job_name(changed[0])
            elif current.keys() - previous.keys():  # a job that is starting
                changed_at_s = time.monotonic()
            elif time.monotonic() - changed_at_s > STALE_AFTER_S:
                for path in current:
                    _remove(path)
                break
            previous = current
        return ""


class BucketJobLock:
    """One agent's share of its job's lock on a run at a URL.

    Args:
        run: The run's folder.
        names: The names of the job.
        node_id: The id of the agent. Its next incarnation takes over the object.
        on_lost: Called in a background thread with a name of the job that has taken the run over.
    """

    def __init__(self, run: Url, names: Collection[str], node_id: str, on_lost: Callable[[str], None]) -> None:
        self._path = run / JOBS_NAME / ",".join(sorted(names)) / hashlib.sha256(node_id.encode()).hexdigest()[:16]
        self._others = JobWatch(run, names)
        self._on_lost = on_lost
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def acquire(self, handover_s: float) -> str:
        """Take the lock, and return an empty string. Otherwise return a name of the job that has it.

        Args:
            handover_s: How long a running job may take to exit.

        Raises:
            OSError: If the storage fails.
        """
        refuse_at_s = time.monotonic() + handover_s
        while not (other_job := self._others.find_live_job(refuse_at_s)):
            self._write()
            if not self._others.heartbeats():
                self._thread = threading.Thread(target=self._run, name="lmres-pulse", daemon=True)
                self._thread.start()
                break
            _remove(self._path)
            time.sleep(_jitter.uniform(0, POLL_S))
        return other_job

    def release(self, timeout_s: float) -> None:
        """Delete this agent's object. If that takes too long, the next job deletes it."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            with contextlib.suppress(OSError):  # the vault reports an outage, and the storage may return
                if other_job := self._find_successor():
                    self._on_lost(other_job)
                    return
                self._write()
        with contextlib.suppress(OSError):
            _remove(self._path)

    def _find_successor(self) -> str:
        """Return a name of the job that has deleted this agent's object, if any."""
        try:
            Bucket(self._path).look(self._path)
        except FileNotFoundError:
            return next(map(_job_name, self._others.heartbeats()), "")
        return ""

    def _write(self) -> None:
        Bucket(self._path).put(self._path, os.urandom(8).hex().encode())


def _job_name(heartbeat: Url) -> str:
    return heartbeat.parent.name.rpartition(",")[2]


def _remove(heartbeat: Url) -> None:
    """Delete a heartbeat object, and its folders if the storage has real ones and they are empty."""
    client = get_client(heartbeat.root, os.getpid())
    client.remove(heartbeat)
    for folder in (heartbeat.parent, heartbeat.parent.parent):
        client.remove_empty(folder)
