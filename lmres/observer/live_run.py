"""Monitor a run continuously for ``lmres top`` and ``lmres dashboard``.

A background thread reads the changed records once per second, and immediately after a new plan. All viewers share the
resulting view, so additional viewers add no load on the store.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from lmres.observer.archive import RunHistory, history_of_live_run, read_history
from lmres.observer.client import NoAnswer, NoSuchRun, NothingListens, Observer, RunAddress
from lmres.observer.code import PinnedFiles
from lmres.observer.incidents import Incident, incidents_of_run, on_displayed_clock
from lmres.observer.jobs import earlier_incidents, with_earlier_charts, with_lost_steps, with_recorded_incidents
from lmres.observer.live import HeartbeatTracker, LiveView, StepRateMeter, live_view, stale_view
from lmres.observer.run import TERMINAL_STATES, RunSnapshot
from lmres.observer.status import RunStatus, build_status
from lmres.rendezvous.protocol.records import RunConfig

POLL_INTERVAL_S = 1.0
MIN_POLL_INTERVAL_S = 0.05
FILES_INTERVAL_S = 5.0
"""How often to ask which files differ from the running code, which may read all of them."""


class LiveRun:
    """A context manager that polls a run in the background, and follows it into later jobs.

    Entering the context raises ``NoSuchRun`` if the run cannot be read. The attributes are replaced but never mutated,
    so any thread may read them.

    Args:
        run: The run to watch.
        with_earlier_jobs: Whether the charts and the incidents include the jobs in the run's history.
        locate: Returns the run's present address while its store is gone. By default, the address stays the same.

    Attributes:
        view: The most recent view of the run.
        incidents: The incidents of the run, oldest first.
    """

    view: LiveView

    def __init__(
        self,
        run: RunAddress,
        *,
        with_earlier_jobs: bool = False,
        locate: Callable[[RunAddress], RunAddress] = lambda run: run,
    ) -> None:
        self.run = run
        self._locate = locate
        self._with_earlier_jobs = with_earlier_jobs
        self._config: RunConfig | None = None
        self._history = RunHistory()
        self.incidents: tuple[Incident, ...] = ()
        self._observer = Observer(run)
        self._snapshot: RunSnapshot | None = None
        self._heartbeats = HeartbeatTracker()
        self._step_rate = StepRateMeter()
        self._pinned: PinnedFiles | None = None
        self._pinned_due_s = 0.0
        self._incidents_version = 0
        self._last_read_s = 0.0
        self._gone_since_s: float | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._poll_loop, name="lmres-live", daemon=True)

    def __enter__(self) -> LiveRun:
        self.view = self._read(all_records=True)
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._closed.set()
        self._observer.close()  # Aborts any request that the polling thread is blocked on.
        self._thread.join(POLL_INTERVAL_S)

    def _poll_loop(self) -> None:
        while not self._closed.wait(MIN_POLL_INTERVAL_S):
            try:
                has_new_plan = self._snapshot is None or self._observer.wait(
                    (self._observer.keys.ctl,), round(POLL_INTERVAL_S * 1000)
                )
                self.view = self._read(all_records=has_new_plan)
            except NoSuchRun as error:
                self._on_read_error(error)
                self._closed.wait(POLL_INTERVAL_S)
            except Exception as error:
                problem = f"stopped monitoring the run after an internal error: {error!r}"
                self.view = replace(self.view, state="no_answer", health="warning", problem=problem, ended=True)
                raise  # Let the thread print the traceback.

    def _on_read_error(self, error: NoSuchRun) -> None:
        now_s = time.monotonic()
        self._snapshot = None
        is_gone = not isinstance(error, NoAnswer) or isinstance(error, NothingListens)
        if is_gone:
            self._observer.close()  # A connection is bound to its store, and the next job has another one.
            self.run = self._locate(self.run)
            self._observer = Observer(self.run)
            if not self.view.ended:
                self._show_recorded_end()
            self._gone_since_s = self._gone_since_s or now_s
            gone_s = now_s - self._gone_since_s
        else:
            self._gone_since_s = None
            gone_s = 0.0

        silent_s = now_s - self._last_read_s
        self.view = stale_view(self.view, str(error), silent_s=silent_s, gone_s=gone_s)

    def _show_recorded_end(self) -> None:
        """Take the job's end from its record, because the agents may delete the store's records between two reads."""
        for job in history_of_live_run(self._config, self.run.run_id).jobs:
            if self._config is not None and job.token == self._config.token and job.status.state in TERMINAL_STATES:
                self.view = self._build_view(job.status, job.incidents, None)

    def _read(self, *, all_records: bool) -> LiveView:
        """Read the store, update ``incidents`` and return the new view. Raises ``NoSuchRun`` if the read fails."""
        previous = self._snapshot
        self._snapshot = None  # If this read fails, the next one must be a full read.
        if previous is None or all_records:
            snapshot = self._observer.read()
        else:
            snapshot = self._observer.read_changes(previous)
        self._snapshot = snapshot
        if time.monotonic() >= self._pinned_due_s:
            self._pinned = self._observer.read_pinned_files()
            self._pinned_due_s = time.monotonic() + FILES_INTERVAL_S

        self._last_read_s = time.monotonic()
        self._gone_since_s = None
        self._heartbeats.observe(snapshot.leases, self._last_read_s, time.time())
        live_nodes = [member.node_id for member in snapshot.view.live_members()]
        ages = self._heartbeats.ages(live_nodes, self._last_read_s)
        status = build_status(snapshot, ages, self._pinned)
        incidents = on_displayed_clock(incidents_of_run(snapshot.view), status.clocks)
        if snapshot.view.config != self._config:  # a new job
            self._config = snapshot.view.config
            self._step_rate = StepRateMeter()
            self._history = history_of_live_run(self._config, self.run.run_id)

        speed = self._step_rate.observe(status.generation, status.step, self._last_read_s)
        return self._build_view(status, incidents, speed if status.state == "running" else None)

    def _build_view(self, status: RunStatus, incidents: Sequence[Incident], speed: float | None) -> LiveView:
        token = self._config.token if self._config is not None else ""
        jobs = self._history.jobs
        if not self._with_earlier_jobs:
            status = with_lost_steps(status, [job for job in jobs if job.token != token])
            jobs = ()
        incidents = tuple(with_recorded_incidents(incidents, jobs, token, status))
        status = with_earlier_charts(status, [job for job in jobs if job.token != token])
        status = replace(status, unreadable=(*status.unreadable, *self._history.unreadable))
        if incidents != self.incidents:
            self.incidents = incidents
            self._incidents_version += 1
        return live_view(self.run.run_id, self.run.endpoint, status, speed, self._incidents_version)


class RecordedRun:
    """The history in a checkpoint directory, with the attributes of ``LiveRun``. See ``read_history``."""

    def __init__(self, directory: str, run_id: str | None) -> None:
        history = read_history(directory, run_id)
        *earlier, newest = history.jobs
        status = with_earlier_charts(newest.recorded_status, earlier)
        status = replace(status, unreadable=(*status.unreadable, *history.unreadable))
        self.incidents = (*earlier_incidents(earlier, newest.status), *newest.incidents)
        self.view = live_view(newest.run_id, newest.endpoint, status, None, incidents_version=0)
