"""The agent's part in keeping the program's outputs across a restart. ``lmres.outputs`` has the overview.

A setup may destroy the files of another rank, so the agents pass their workers' journals on (``run_notes``). An entry
script that is not Python runs before anything can be observed, so the agent makes the links for it. It also empties the
stash of a worker that has died in its setup.
"""

import functools
import logging
import os
import threading
from collections.abc import Callable, Container, Mapping, Sequence
from pathlib import Path

from lmres.link.environment import CHECKPOINT_VARIABLE
from lmres.link.settings import ResumeSettings
from lmres.outputs import guard, open_files, split_logs
from lmres.outputs.journal import Journal, find_entry
from lmres.outputs.put_back import Rules, put_back
from lmres.outputs.stash import Stash
from lmres.rendezvous.agent.context import AgentContext, start_thread
from lmres.rendezvous.agent.run_notes import RunNotes
from lmres.store.api import Store

log = logging.getLogger("lmres")

LAUNCH_TIMEOUT_S = 120.0
CLOSE_TIMEOUT_S = 8.0


class OutputGuard:
    """Looks after the outputs of this node's workers. The work runs in threads, because a disk may not answer."""

    def __init__(self, context: AgentContext, store: Store) -> None:
        self._context = context
        self._store = store
        self._notes = RunNotes(context, store)
        self._start_folder = os.path.realpath("/proc/self/cwd")
        self._run = ""
        self._ranks = range(0)
        self._has_launched = False
        self._ranks_in_setup: set[int] = set()
        self._may_have_new_settings = False
        self._is_due = threading.Event()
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
        if CHECKPOINT_VARIABLE not in env:
            return
        settings = ResumeSettings.decode(env[CHECKPOINT_VARIABLE])
        self._run = settings.run_key
        is_unobserved = is_wrapped or not Path(command[0]).name.startswith("python")

        def prepare() -> None:
            self._put_back()
            first_rank = int(env.get("RANK", "0")) - int(env.get("LOCAL_RANK", "0"))  # a lone program gets none
            self._ranks = range(first_rank, first_rank + self._context.local_world_size)
            self._notes.assign(self._ranks, settings.run_folder)
            if settings.resume_step or (settings.is_of_replica and settings.run_s):
                self._notes.collect(int(env.get("WORLD_SIZE", "1")), is_new_job=settings.is_new_job)
                self._ranks_in_setup = set(self._ranks)
                self._may_have_new_settings = settings.is_new_job or settings.is_update
                if is_unobserved:
                    self._link_in_advance()

        self._work("keep the program's outputs across the restart", prepare, LAUNCH_TIMEOUT_S)

    def on_first_step(self, rank: int) -> None:
        self._ranks_in_setup.discard(rank)

    def publish_soon(self) -> None:
        """Pass the changed notes on. Each snapshot is an occasion to repeat what has failed before."""

        def publish() -> None:
            while self._is_due.wait() and not self._is_closed:
                self._is_due.clear()
                with self._work_lock:
                    if not self._is_closed:
                        self._notes.read_own()
                        self._notes.publish()

        self._is_due.set()
        if self._publisher is None or not self._publisher.is_alive():
            on_error = functools.partial(_log_failure, "record the program's outputs")
            self._publisher = start_thread("lmres-outputs", publish, on_error)

    def close(self) -> None:
        """Put back what a failed setup has destroyed, and leave the journals. Call it once the workers are gone."""

        def end() -> None:
            self._put_back()
            self._notes.read_own()
            split_logs.join(_consoles(self._journals()))
            self._notes.write_files(is_last=True)

        self._is_closed = True
        self._is_due.set()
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

    def _journals(self, ranks: Container[str] | None = None) -> list[Journal]:
        texts = self._notes.texts.items()
        wanted = (text for name, text in texts if name.isdecimal() and (ranks is None or name in ranks))
        return [Journal.decode(text, self._start_folder) for text in wanted]

    # -- the stashes ---------------------------------------------------------------------------------------------------

    def _link_in_advance(self) -> None:
        """Protect the outputs from an entry script. A shell truncates its log in place, so that has to leave."""
        stash = Stash(self._run, self._ranks[0], self._start_folder)
        journals = self._journals()
        own_journals = self._journals(set(map(str, self._ranks)))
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
            outcome = put_back(stash, find, Rules(is_undecided=self._may_have_new_settings), lambda: None)
            for line in outcome.describe():
                log.log(logging.WARNING if outcome.problems else logging.INFO, "%s", line)


def _consoles(journals: Sequence[Journal]) -> list[str]:
    return [path for journal in journals for path, entry in journal.entries.items() if entry.origin == "console"]


def _log_failure(action: str, error: BaseException) -> None:
    log.warning("failed to %s: %s", action, error)
