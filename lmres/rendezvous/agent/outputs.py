"""The agent's part in keeping the program's outputs across a restart. ``lmres.outputs`` has the overview.

A setup may destroy the files of another rank, so the agents pass their workers' journals on: through the store to the
other hosts, and beside the checkpoints to the next job. An entry script that is not Python runs before anything can be
observed, so the agent makes the links for it. It also empties the stash of a worker that has died in its setup.
"""

import contextlib
import functools
import json
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from lmres.errors import StoreUnavailable
from lmres.gemini.files.layout import run_folder
from lmres.link.environment import CHECKPOINT_VARIABLE
from lmres.link.settings import ResumeSettings
from lmres.outputs import guard, open_files, split_logs
from lmres.outputs.journal import Journal, find_entry, node_file
from lmres.outputs.put_back import Rules, put_back
from lmres.outputs.stash import Stash
from lmres.rendezvous.agent.context import AgentContext, start_thread
from lmres.rendezvous.agent.vault_supervisor import durable_directory
from lmres.store.api import MAX_TXN_OPS, Get, Put, Range, Store, Txn
from lmres.system.atomic_files import write_atomically

log = logging.getLogger("lmres")

JOURNAL_PREFIX = ".outputs-"
"""Followed by a rank, this names a file beside a run's checkpoints."""
MAX_EXCHANGING_RANKS = 256
"""In a larger run, only the host of rank 0 gets all journals. Any other gets that of rank 0, and its own."""
PUBLISH_INTERVAL_S = 0.05
"""Shorter than any restart, so that the next setups on other hosts get the journals of the last snapshot."""
LAUNCH_TIMEOUT_S = 120.0
CLOSE_TIMEOUT_S = 8.0
_STORE_TIMEOUT_MS = 2_000


class OutputGuard:
    """Looks after the outputs of this node's workers. The work runs in threads, because a disk may not answer."""

    def __init__(self, context: AgentContext, store: Store) -> None:
        self._context = context
        self._store = store
        self._prefix = context.agent.keys.outputs
        self._start_folder = os.path.realpath("/proc/self/cwd")
        self._run = ""
        self._ranks = range(0)
        self._texts: dict[int, str] = {}
        """The newest known journal of each rank."""
        self._in_store: dict[int, str] = {}
        self._in_files: dict[int, str] = {}
        self._has_launched = False
        self._ranks_in_setup: set[int] = set()
        self._has_new_snapshot = False
        self._is_closed = False
        self._publisher: threading.Thread | None = None
        self._work_lock = threading.Lock()

    def begin_generation(self) -> None:
        self._has_launched = False

    def before_launch(self, command: Sequence[str], env: Mapping[str, str], *, is_wrapped: bool) -> None:
        """Prepare the setups, if this is the first worker of its generation."""
        if self._has_launched:
            return
        self._has_launched = True
        is_resume = False
        if CHECKPOINT_VARIABLE in env:
            settings = ResumeSettings.decode(env[CHECKPOINT_VARIABLE])
            self._run = settings.run_id
            is_resume = bool(settings.resume_step or (settings.is_of_replica and settings.run_s))
        is_unobserved = is_wrapped or not Path(command[0]).name.startswith("python")

        def prepare() -> None:
            self._put_back()
            self._read_own()
            first_rank = int(env["RANK"]) - int(env["LOCAL_RANK"])
            self._ranks = range(first_rank, first_rank + self._context.local_world_size)
            if is_resume:
                self._collect(int(env["WORLD_SIZE"]))
                self._ranks_in_setup = set(self._ranks)
                if is_unobserved:
                    self._link_in_advance()

        self._work("keep the program's outputs across the restart", prepare, LAUNCH_TIMEOUT_S)

    def on_first_step(self, rank: int) -> None:
        self._ranks_in_setup.discard(rank)

    def on_snapshot(self) -> None:
        """Pass the journals on, now and whenever they change. Workers do not report every snapshot."""

        def publish() -> None:
            while not self._is_closed:
                with self._work_lock:
                    is_due, self._has_new_snapshot = self._has_new_snapshot, False
                    if not self._is_closed and (self._read_own() or is_due):
                        self._publish()
                time.sleep(PUBLISH_INTERVAL_S)

        self._has_new_snapshot = True
        if self._publisher is None or not self._publisher.is_alive():
            on_error = functools.partial(_log_failure, "record the program's outputs")
            self._publisher = start_thread("lmres-outputs", publish, on_error)

    def close(self) -> None:
        """Put back what a failed setup has destroyed, and leave the journals. Call it once the workers are gone."""

        def end() -> None:
            self._put_back()
            self._read_own()
            self._write_files()
            split_logs.join(_consoles(self._journals()))

        self._is_closed = True
        self._work("put back the program's outputs", end, CLOSE_TIMEOUT_S)
        self._store.close()

    def _work(self, action: str, body: Callable[[], None], timeout_s: float) -> None:
        """Run ``body`` in a thread, after any earlier work, and wait for it."""
        if not self._run:
            return

        def run() -> None:
            with self._work_lock:
                body()

        thread = start_thread("lmres-outputs", run, functools.partial(_log_failure, action))
        if thread.is_alive():
            thread.join(timeout_s)
        if thread.is_alive():
            log.warning("the disk has not let this agent %s within %g s; the agent continues", action, timeout_s)

    # -- passing the journals on ---------------------------------------------------------------------------------------

    def _node_file(self, name: str) -> Path:
        return node_file(self._context.state_dir, self._context.start_time_s, name)

    def _read_own(self) -> bool:
        """Read the journals of this node's ranks, and return whether one has changed."""
        earlier = [self._texts.get(rank) for rank in self._ranks]
        for rank in self._ranks:
            with contextlib.suppress(FileNotFoundError):  # it has taken no snapshot
                self._texts[rank] = self._node_file(f"{rank}.journal").read_text()
        return earlier != [self._texts.get(rank) for rank in self._ranks]

    def _unwritten(self, written: Mapping[int, str]) -> dict[int, str]:
        return {rank: text for rank in self._ranks if (text := self._texts.get(rank)) not in (None, written.get(rank))}

    def _publish(self) -> None:
        self._write_files()
        changed = list(self._unwritten(self._in_store).items())[:MAX_TXN_OPS]
        if changed:
            puts = tuple(Put(key=f"{self._prefix}{rank}", value=text) for rank, text in changed)
            with contextlib.suppress(StoreUnavailable):  # the next snapshot tries again
                self._store.transact(Txn(success=puts), timeout_ms=_STORE_TIMEOUT_MS)
                self._in_store.update(changed)

    def _write_files(self) -> None:
        if (folder := self._run_files()) is not None and (changed := self._unwritten(self._in_files)):
            with contextlib.suppress(FileNotFoundError):  # the run has no checkpoints yet
                for rank, text in changed.items():
                    write_atomically(folder / f"{JOURNAL_PREFIX}{rank}", text.encode())
                    self._in_files[rank] = text

    def _collect(self, world_size: int) -> None:
        """Get the journals of other hosts and of earlier jobs, and leave them for the workers."""
        gets_all = 0 in self._ranks or world_size <= MAX_EXCHANGING_RANKS
        wanted = range(world_size) if gets_all else (0, *self._ranks)
        gets = [Get(key=f"{self._prefix}{rank}") for rank in wanted][:MAX_TXN_OPS]
        with contextlib.suppress(StoreUnavailable):  # each rank still has its own journal, in its snapshot
            txn = Txn(success=(Range(prefix=self._prefix),) if gets_all else tuple(gets))
            reads = self._store.transact(txn, timeout_ms=_STORE_TIMEOUT_MS).reads
            self._in_store = {int(entry.key.rpartition("/")[2]): entry.value for read in reads for entry in read}
            self._texts |= self._in_store
        if not self._texts and (folder := self._run_files()) is not None:
            for rank in wanted:
                with contextlib.suppress(FileNotFoundError):
                    self._texts[rank] = (folder / f"{JOURNAL_PREFIX}{rank}").read_text()
        self._read_own()
        write_atomically(self._node_file("all"), json.dumps(self._texts).encode())

    def _journals(self) -> list[Journal]:
        return [Journal.decode(text, self._start_folder) for text in self._texts.values()]

    def _run_files(self) -> Path | None:
        """Return the folder of the run's checkpoints, unless there is none or it is in a bucket."""
        directory = durable_directory(self._context.policy)
        if directory is None or "://" in directory:
            return None
        return run_folder(Path(directory), self._run)

    # -- the stashes ---------------------------------------------------------------------------------------------------

    def _link_in_advance(self) -> None:
        """Protect the outputs from an entry script. A shell truncates its log in place, so that has to leave."""
        stash = Stash(self._run, self._ranks[0], self._start_folder)
        journals = self._journals()
        own_journals = [Journal.decode(self._texts.get(rank, ""), self._start_folder) for rank in self._ranks]
        in_use = open_files.open_for_writing("self")
        for path in _consoles(own_journals):
            if path not in in_use and Path(path).is_file():
                stash.add(path, "moved", os.rename)
        guard.link_in_advance(stash, journals, lambda: None, may_move=not self._context.is_quorum_mode)

    def _put_back(self) -> None:
        """Empty the stashes of the workers that have not finished their setup."""
        ranks, self._ranks_in_setup = self._ranks_in_setup, set()
        journals = self._journals() if ranks else []
        find = functools.partial(find_entry, journals)
        for rank in sorted(ranks):
            stash = Stash(self._run, rank, self._start_folder)
            stash.find(path for journal in journals for path in journal.entries)
            guard.after_command(stash, find)
            outcome = put_back(stash, find, Rules(), lambda: None)
            for line in outcome.describe():
                log.log(logging.WARNING if outcome.problems else logging.INFO, "%s", line)


def _consoles(journals: Sequence[Journal]) -> list[str]:
    return [path for journal in journals for path, entry in journal.entries.items() if entry.origin == "console"]


def _log_failure(action: str, error: BaseException) -> None:
    log.warning("failed to %s: %s", action, error)
