"""The agent's part in keeping the program's outputs across a restart. ``lmres.link.outputs`` has the overview.

The agent stashes the outputs before it starts a worker, so that a wrapper script cannot destroy them either. The
workers normally put them back. The agent does so if they have failed before that, or are unable to.
"""

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from lmres.gemini.files.layout import run_folder
from lmres.link.environment import CHECKPOINT_VARIABLE
from lmres.link.outputs import record, split_logs, stash
from lmres.link.outputs.put_back import Outcome, Restorer, Rules
from lmres.link.outputs.record import OutputRecord
from lmres.link.settings import ResumeSettings
from lmres.rendezvous.agent.context import AgentContext, start_thread
from lmres.rendezvous.agent.vault_supervisor import durable_directory
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.system.linux import mtime_barrier

log = logging.getLogger("lmres")

RECORD_FILE = ".outputs"
"""The file beside a run's checkpoints through which the record reaches the agents of its next job."""
RECORD_INTERVAL_S = 30.0
LAUNCH_TIMEOUT_S = 120.0
CLOSE_TIMEOUT_S = 8.0
_DISTANT_FUTURE_S = math.pow(2, 40)


class OutputGuard:
    """Stashes the outputs of this node's workers. The work runs in threads, because a disk may not answer."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._run = ""
        self._saved_paths: list[str] = []
        self._stepped_ranks: set[int] = set()
        self._has_launched = False
        self._next_record_s = time.monotonic() + RECORD_INTERVAL_S
        self._work_lock = threading.Lock()

    def begin_generation(self, earlier_workers: Iterable[WorkerProcess]) -> None:
        self._note_saves(earlier_workers)
        self._has_launched = False

    def before_launch(self, command: Sequence[str], env: Mapping[str, str]) -> None:
        """Stash the outputs, if this is the first worker of its generation."""
        if self._has_launched:
            return
        self._has_launched = True
        has_trained = bool(self._stepped_ranks)
        self._stepped_ranks = set()
        if CHECKPOINT_VARIABLE in env:
            settings = ResumeSettings.decode(env[CHECKPOINT_VARIABLE])
            self._run = settings.run_id
            action = "keep the program's outputs across the restart"
            self._work(action, lambda: self._keep(settings, command, has_trained=has_trained), LAUNCH_TIMEOUT_S)
        else:
            self._work("put back the program's outputs", lambda: self._end(has_trained=has_trained), LAUNCH_TIMEOUT_S)

    def on_first_step(self, rank: int) -> None:
        self._stepped_ranks.add(rank)
        if len(self._stepped_ranks) == self._context.local_world_size:
            self._work("remove the links to the program's outputs", lambda: self._end(has_trained=True), None)

    def on_snapshot(self) -> None:
        if self._stepped_ranks and time.monotonic() > self._next_record_s:
            self._next_record_s = time.monotonic() + RECORD_INTERVAL_S
            self._work("record where the program writes", self._leave_record, None)

    def close(self, workers: Iterable[WorkerProcess]) -> None:
        """Put back what a failed setup has destroyed, and remove the stashes. Call it once the workers are gone."""
        self._note_saves(workers)
        has_trained = bool(self._stepped_ranks)

        def end() -> None:
            self._end(has_trained=has_trained)
            if (known := self._read_record()) is not None:
                split_logs.join(known.setup_files)

        self._work("put back the program's outputs", end, CLOSE_TIMEOUT_S)

    def _note_saves(self, workers: Iterable[WorkerProcess]) -> None:
        self._saved_paths = [path for worker in workers for path in list(worker.reported.saved_paths)]

    def _work(self, action: str, body: Callable[[], None], timeout_s: float | None) -> None:
        """Run ``body`` in a thread, after any earlier work, and wait for it unless the timeout is None."""
        if not self._run:
            return

        def run() -> None:
            with self._work_lock:
                body()

        thread = start_thread("lmres-outputs", run, lambda error: log.warning("failed to %s: %s", action, error))
        if timeout_s is not None and thread.is_alive():
            thread.join(timeout_s)
            if thread.is_alive():
                log.warning("the disk has not let this agent %s within %g s; the agent continues", action, timeout_s)

    def _keep(self, settings: ResumeSettings, command: Sequence[str], *, has_trained: bool) -> None:
        context = self._context
        is_resume = bool(settings.resume_step or (settings.is_of_replica and settings.run_s))
        run_files = self._run_files()
        working_dir = os.path.realpath("/proc/self/cwd")
        launched_s = mtime_barrier()
        own = OutputRecord(
            began_s=launched_s,
            loop_began_s=_DISTANT_FUTURE_S,
            launched_s=launched_s,
            working_dirs=(working_dir,),
            excluded=tuple(os.path.realpath(folder) for folder in (context.state_dir, run_files) if folder),
        )
        earlier = self._read_record()
        if is_resume and run_files is not None:
            earlier = record.merged([record.read_file(run_files / RECORD_FILE), earlier])
        if earlier is None and is_resume:
            earlier = record.read_job_files(context.state_dir, None)
        if earlier is None and is_resume:  # a standby knows only the command line
            began_s = min(launched_s - settings.run_s, settings.job_began_s)
            named = record.find_paths(command[1:], working_dir, began_s)
            earlier = OutputRecord(began_s=began_s, loop_began_s=began_s, paths=named)
        known = own if earlier is None else earlier.merge(own)
        record.write_file(record.job_file(context.state_dir, context.start_time_s, "agent"), known)

        if not is_resume:
            self._end(has_trained=has_trained)
            return
        # Each attempt finds the same files. On a shared disk, the first agent sees to that, before any setup runs.
        mark = f"launch-{settings.generation}"
        self._put_back(known, has_trained=has_trained, releases=has_trained, unless_marked=mark)
        stash.keep(self._run, known, mark=mark)
        record.write_file(record.job_file(context.state_dir, context.start_time_s, record.SEARCHED), known)

    def _end(self, *, has_trained: bool) -> None:
        """Put back and remove all stashes, and leave the record for the next job."""
        known = self._read_record()
        if known is None:
            return
        self._put_back(known, has_trained=has_trained, releases=True)
        stash.remove_released(self._run, known)
        if has_trained:
            self._leave_record()

    def _leave_record(self) -> None:
        """Write the record for the next job, once the run has checkpoints."""
        run_files = self._run_files()
        if run_files is not None and not run_files.is_dir():
            return
        self._next_record_s = math.inf
        if run_files is not None and (known := self._read_record()) is not None:
            record.write_file(run_files / RECORD_FILE, replace(known, launched_s=0.0))

    def _put_back(self, known: OutputRecord, *, has_trained: bool, releases: bool, unless_marked: str = "") -> None:
        """Put back the files of the stashes that no worker has released."""
        outcome = Outcome()
        rules = Rules(has_live_writers=has_trained or self._context.is_quorum_mode)
        for each in stash.find(self._run, known):
            with each.locked() as exists:
                if not exists or (unless_marked and each.is_marked(unless_marked)):
                    continue
                Restorer(each, known, rules, outcome).restore_all("agent")
                if releases:
                    each.release()
                else:
                    each.mark(unless_marked)
        for line in outcome.describe():
            log.log(logging.WARNING if outcome.problems else logging.INFO, "%s", line)

    def _read_record(self) -> OutputRecord | None:
        """Return what this node's workers have recorded, with the folders of the checkpoints that they have saved."""
        known = record.read_job_files(self._context.state_dir, self._context.start_time_s)
        if known is None or not self._saved_paths:
            return known
        working_dir = os.path.realpath("/proc/self/cwd")
        unknown = {str(Path(path).parent) for path in self._saved_paths if not known.is_own(os.path.realpath(path))}
        return replace(known, paths=record.find_paths(unknown, working_dir, known.began_s)).merge(known)

    def _run_files(self) -> Path | None:
        """Return the folder of the run's checkpoints, unless there is none or it is in a bucket."""
        directory = durable_directory(self._context.policy)
        if directory is None or "://" in directory:
            return None
        return run_folder(Path(directory), self._run)
