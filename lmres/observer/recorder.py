"""Record a job's status and incidents in its checkpoint directory (``archive``). This runs inside each agent.

Only the first decider writes, from a background thread with its own connection to the store. If its host is lost, the
next decider continues the record. A job that has not completed a step writes nothing, because a refused job must leave
the directory as it found it.
"""

import logging
import threading
import time
from collections.abc import Mapping

from lmres.errors import LmresError
from lmres.observer.archive import JobFile
from lmres.observer.client import Observer, RunAddress
from lmres.observer.incidents import incidents_of_run, on_displayed_clock, removed_incident_count
from lmres.observer.jobs import JobRecord
from lmres.observer.run import RunSnapshot
from lmres.observer.status import build_status
from lmres.rendezvous.protocol.plan import Plan
from lmres.store.api import Store

log = logging.getLogger("lmres")

FIRST_DELAY_S = 1.0
MAX_DELAY_S = 60.0
"""After an event, the record is written in ``FIRST_DELAY_S``, and then at growing intervals of up to this length."""
_EVENTS = frozenset({"fault_detected", "plan_committed", "training_resumed", "recovery_completed", "resume_degraded"})


class HistoryRecorder:
    """Implements ``lmres.rendezvous.agent.context.HistorySink``.

    Args:
        run: The address of the agent's run.
        directory: The checkpoint directory.
        store: A connection to the run's store, which ``finish`` closes.
    """

    def __init__(self, run: RunAddress, directory: str, store: Store) -> None:
        self._directory = directory
        self._observer = Observer(run, store)
        self._snapshot: RunSnapshot | None = None
        self._files: dict[str, JobFile] = {}
        self._changed = threading.Condition()
        self._is_writer = False
        self._is_finishing = False
        self._delay_s = FIRST_DELAY_S
        self._due_s = 0.0
        self._has_read_last = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lmres-history", daemon=True)

    def add_event(self, event: Mapping[str, object]) -> None:
        if event["event"] in _EVENTS:
            with self._changed:
                self._delay_s = FIRST_DELAY_S
                self._due_s = min(self._due_s, time.monotonic() + FIRST_DELAY_S)
                self._changed.notify()

    def set_writer(self, is_writer: bool) -> None:
        if is_writer == self._is_writer:
            return
        with self._changed:
            self._is_writer = is_writer
            self._delay_s = FIRST_DELAY_S
            self._due_s = time.monotonic() + FIRST_DELAY_S
            self._changed.notify()
        if self._thread.ident is None:
            try:
                self._thread.start()
            except RuntimeError as error:  # The system's thread limit is reached.
                log.warning("the history of this job is not recorded: %s", error)

    def finish(self, timeout_s: float) -> None:
        with self._changed:
            self._is_finishing = True
            self._changed.notify()
        if self._thread.is_alive():
            self._has_read_last.wait(timeout_s)
        self._observer.close()  # The agent may now wait for its store, which runs until the last connection closes.

    def close(self, timeout_s: float) -> None:
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            with self._changed:
                while not self._is_finishing and not (self._is_writer and time.monotonic() >= self._due_s):
                    self._changed.wait(self._due_s - time.monotonic() if self._is_writer else None)
                is_last = self._is_finishing
                self._delay_s = min(3 * self._delay_s, MAX_DELAY_S)
                self._due_s = time.monotonic() + self._delay_s

            try:
                snapshot = self._read(is_last=is_last)
                if snapshot is not None:
                    self._write(snapshot)
            except (OSError, LmresError) as error:  # The agent reports a lost store, and the vault a bad directory.
                log.debug("failed to record the history of this job in %s: %s", self._directory, error)

    def _read(self, *, is_last: bool) -> RunSnapshot | None:
        previous, self._snapshot = self._snapshot, None  # If this read fails, the next one must be a full read.
        try:
            if self._is_writer:
                self._snapshot = self._observer.read() if previous is None else self._observer.read_changes(previous)
        finally:
            if is_last:
                self._has_read_last.set()
        return self._snapshot

    def _write(self, snapshot: RunSnapshot) -> None:
        view = snapshot.view
        first_plan = view.get(Plan, 1)
        if view.config is None or first_plan is None:
            return
        token = view.config.token
        run = self._observer.run
        if token not in self._files:
            steps = [entry.lease.step or 0 for entry in snapshot.leases.values() if entry.lease is not None]
            steps += [plan.steps_made for plan in view.plans_after(0)]
            if max(steps) <= first_plan.recovery_step:
                return
            name = f"{run.run_id}.0" if first_plan.generations else run.run_id
            self._files[token] = JobFile(self._directory, name, started=first_plan.time or 0.0, token=token)

        status = build_status(snapshot, {})
        record = JobRecord(
            run_id=run.run_id,
            token=token,
            endpoint=run.endpoint,
            store_type=run.store.type,
            status=status,
            incidents=tuple(on_displayed_clock(incidents_of_run(view), status.clocks)),
            removed=removed_incident_count(view),
        )
        self._files[token].write(record)
