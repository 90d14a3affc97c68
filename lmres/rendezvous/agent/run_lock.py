"""Keep a second job from writing the checkpoints of a run that another job is training.

Each agent holds a shared lock on ``DIRECTORY/RUN/.job``. The file lists the names of the job, which are the aliases of
its store's endpoint. An agent that finds other names there waits, even if it sees no lock. It is refused if that job
keeps running, and replaces the file if the job shows no sign of life (``lmres.system.file_pulse``). A job that was only
suspended finds the new file when it continues, and stops.

A refused job must leave the folder as it found it. So a second line keeps what a killed job had left in the file, and
the last agent puts that back. If locks hold only within a host, every host has a last agent, and the others undo that.

A bucket has no locks, so ``BucketRunLock`` uses heartbeat objects instead.
"""

import contextlib
import logging
import os
import time
from collections.abc import Callable
from concurrent.futures import wait
from pathlib import Path

from lmres.errors import ConfigError, StoreUnavailable
from lmres.gemini.files import mount
from lmres.gemini.files.job_lock import BucketJobLock
from lmres.gemini.files.layout import JOB_LOCK_NAME, run_folder
from lmres.gemini.files.storage_path import Url
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.records import RunKeys
from lmres.store.api import Compare, Get, Put, Store, Txn
from lmres.system.addresses import current_addresses, default_node_id, is_loopback_host
from lmres.system.daemon_threads import call_with_timeout, run_in_daemon_thread
from lmres.system.file_locks import try_lock
from lmres.system.file_pulse import POLL_S, STALE_AFTER_S, Pulse, PulseWatch, has_pulse

log = logging.getLogger("lmres")

HANDOVER_S = 10.0
"""How long the previous job of a run may take to exit."""
_STORE_TIMEOUT_MS = 5_000
_RELEASE_TIMEOUT_S = 2.0


def agree_on_job_names(store: Store, options: AgentOptions) -> frozenset[str]:
    """Return the aliases of the endpoint as the job's first agent knows it, since hosts may reach it differently.

    A store that replaces a lost one has the same endpoint, so its agents still belong to the same job.
    """
    host, port = options.store.endpoints[0]
    aliases = {alias for alias in (host, *current_addresses(host)) if not is_loopback_host(alias)}
    names = " ".join(f"{alias}:{port}" for alias in sorted(aliases or {default_node_id()}))
    key = f"{RunKeys(run=options.run_key).base}job/names"
    txn = Txn(
        compares=(Compare(key=key, mod_revision=0),), success=(Put(key=key, value=names),), failure=(Get(key=key),)
    )
    with contextlib.suppress(StoreUnavailable):  # the hosts' own names nearly always agree too
        result = store.transact(txn, timeout_ms=_STORE_TIMEOUT_MS)
        if not result.succeeded:
            names = result.reads[0][0].value
    return frozenset(names.split())


class RunLock:
    """One agent's share of its job's lock on a run. A directory that hangs or has no locks never stops the agent.

    Args:
        directory: The checkpoint directory.
        options: The agent's launch options.
        names: The result of ``agree_on_job_names``.
        on_lost: Called in a background thread if another job has taken the run over.
    """

    def __init__(
        self, directory: Path, options: AgentOptions, names: frozenset[str], on_lost: Callable[[ConfigError], None]
    ) -> None:
        self._path = run_folder(directory, options.run_id) / JOB_LOCK_NAME
        self._options = options
        self._names = names
        self._on_lost = on_lost
        self._fd: int | None = None
        self._earlier_names = ""
        self._pulse: Pulse | None = None

    def acquire(self) -> None:
        """Lock the run for this job. Raises ConfigError if another job is training it."""
        try:
            call_with_timeout(HANDOVER_S + 2 * STALE_AFTER_S, self._acquire)
        except OSError as error:  # the vault reports a directory that cannot hold checkpoints
            log.debug("cannot lock %s, so a second job of this run would not be noticed: %s", self._path, error)

    def release(self) -> None:
        """Give up this agent's share. The job's last agent deletes or restores the file."""
        if self._pulse is not None:
            self._pulse.stop()
            self._pulse = None
            wait([run_in_daemon_thread(self._release)], _RELEASE_TIMEOUT_S)

    def _acquire(self) -> None:
        refuse_at_s = time.monotonic() + HANDOVER_S
        watch = PulseWatch(self._path)
        while not self._try_lock():
            if watch.has_changed() and time.monotonic() > refuse_at_s and (others := self._other_job()):
                raise _refusal(self._options.run_id, others)
            if watch.is_stale:
                log.info("taking over the lock %s, whose job has shown no sign of life", self._path)
                self._path.unlink(missing_ok=True)  # a new file has no locks
            time.sleep(POLL_S)
        self._pulse = Pulse(self._path, self._options.max_nodes, self._is_held)

    def _try_lock(self) -> bool:
        mount.make_folder(self._path.parent)
        with contextlib.ExitStack() as on_failure, contextlib.suppress(FileNotFoundError):
            fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mount.mode_for(self._path, 0o666))
            on_failure.callback(os.close, fd)
            if try_lock(fd) and self._names.isdisjoint(self._read()[0].split()):
                if self._other_job() and has_pulse(self._path):
                    return False
                self._write_names(fd)
            if try_lock(fd, shared=True) and not self._names.isdisjoint(self._read()[0].split()):
                on_failure.pop_all()
                self._fd = fd
                _, self._earlier_names = self._read()
        return self._fd is not None

    def _write_names(self, fd: int) -> None:
        found, earlier_names = self._read()
        is_own = not self._names.isdisjoint(found.split())  # an agent on another host has been faster
        _overwrite(fd, f"{' '.join(sorted(self._names))}\n{earlier_names if is_own else found}")

    def _read(self) -> tuple[str, str]:
        """Return the names of the job that has locked the file last, and those of the job before it."""
        names, _, earlier_names = self._path.read_text(errors="replace").partition("\n")
        return names, earlier_names

    def _other_job(self) -> str:
        """Return a name of the job in the file, or an empty string if that is this job or the file is unreadable."""
        try:
            names = self._read()[0].split()
        except OSError:
            return ""
        return names[-1] if names and self._names.isdisjoint(names) else ""

    def _is_held(self) -> bool:
        with contextlib.suppress(OSError):  # the directory may return
            if self._pulse is not None and (not self._path.exists() or self._read() == (self._earlier_names, "")):
                fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mount.mode_for(self._path, 0o666))
                with open(fd, "rb"):
                    self._write_names(fd)
        if other_job := self._other_job():
            self._on_lost(_takeover(self._path.parent, other_job))
        return not other_job

    def _release(self) -> None:
        assert self._fd is not None
        with contextlib.suppress(OSError), open(self._fd, "rb"):
            if try_lock(self._fd) and not self._other_job():
                _, found = self._read()
                if found:
                    _overwrite(self._fd, f"{found}\n")
                else:
                    self._path.unlink()
        with contextlib.suppress(OSError):  # it holds checkpoints, or another agent's lock
            self._path.parent.rmdir()


class BucketRunLock:
    """Like ``RunLock``, for a checkpoint directory at a URL.

    Args:
        directory: The checkpoint directory.
        run_id: The run's id.
        names: The result of ``agree_on_job_names``.
        node_id: The id of this agent.
        on_lost: Called in a background thread if another job has taken the run over.
    """

    def __init__(
        self, directory: Url, run_id: str, names: frozenset[str], node_id: str, on_lost: Callable[[ConfigError], None]
    ) -> None:
        self._folder = run_folder(directory, run_id)
        self._run_id = run_id
        self._lock = BucketJobLock(self._folder, names, node_id, lambda job: on_lost(_takeover(self._folder, job)))

    def acquire(self) -> None:
        """Lock the run for this job. Raises ConfigError if another job is training it."""
        try:
            other_job = call_with_timeout(HANDOVER_S + 2 * STALE_AFTER_S, lambda: self._lock.acquire(HANDOVER_S))
        except OSError as error:  # the vault reports a bucket that cannot hold checkpoints
            log.debug("cannot lock %s, so a second job of this run would not be noticed: %s", self._folder, error)
            return
        if other_job:
            raise _refusal(self._run_id, other_job)

    def release(self) -> None:
        self._lock.release(_RELEASE_TIMEOUT_S)


def _refusal(run_id: str, other_job: str) -> ConfigError:
    return ConfigError(
        f"another job is training with the id {run_id!r} in this checkpoint directory, with its store at {other_job}. "
        "Use a different id, or wait for that job to finish"
    )


def _takeover(folder: Path | Url, other_job: str) -> ConfigError:
    return ConfigError(
        f"another job, with its store at {other_job}, has taken over this run in {folder}, while this job was "
        "suspended or cut off from that directory"
    )


def _overwrite(fd: int, text: str) -> None:
    os.ftruncate(fd, 0)
    os.pwrite(fd, text.encode(), 0)
    mount.sync(fd)
