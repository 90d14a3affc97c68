"""Take the snapshot of a pause that the agent has requested.

A worker that pauses takes its snapshot at the step boundary, but waits at the next forward pass, so that the snapshot
gets the hash of the next batch (``held_seal``). If the program does not get there in time, a thread reports the pause.
"""

import contextlib
import functools
import threading

from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.snapshots.held_seal import HOLD_S
from lmres.adapters.snapshots.pause import CannotSave
from lmres.adapters.snapshots.vault import POLL_S, VaultDestination
from lmres.adapters.snapshots.writer import CollectFn
from lmres.adapters.steps.guard import Activity, Guard
from lmres.errors import VaultError


class _SnapshotHeld(Exception):
    """Leaves a pause whose snapshot waits for the next batch. The pause continues at the next forward pass."""


class _LateReport:
    """Reports a pause from a thread, in place of a training thread that is still on its way to the forward pass."""

    def __init__(self, step: int, destination: VaultDestination, reporter: Reporter) -> None:
        self.step = step
        self._destination = destination
        self._reporter = reporter
        self._is_cancelled = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lmres-pause", daemon=True)
        self._thread.start()

    def cancel(self) -> None:
        self._is_cancelled.set()
        self._thread.join()  # the thread blocks only on the event

    def _run(self) -> None:
        if self._reporter.extra_steps_before_pause():  # this pause is reported after those steps
            return
        self._is_cancelled.wait(HOLD_S)
        with contextlib.suppress(VaultError):  # the snapshot is lost, and the pause times out
            while not self._is_cancelled.wait(POLL_S) and self._reporter.requested_pause_step() == self.step:
                if self._destination.is_held(self.step):
                    continue
                if self._destination.vault.poll_forced(self.step, lambda: False, wait_for_replication=True):
                    self._reporter.report_paused(self.step)
                    return


class PauseSnapshots:
    """Carries out the agent's pause requests, each with a forced and replicated snapshot.

    Args:
        driver: Takes the snapshots.
        destination: The driver's destination.
        guard: Keeps errors away from the program.
        reporter: Carries the agent's pause requests.
    """

    def __init__(self, driver: SnapshotDriver, destination: VaultDestination, guard: Guard, reporter: Reporter) -> None:
        self._driver = driver
        self._destination = destination
        self._guard = guard
        self._reporter = reporter
        self._late_report: _LateReport | None = None
        """Set while a pause waits for the next forward pass."""
        self._taken_step = -1
        """The last step whose pause had only the replication left to wait for."""

    def pause_if_requested(self, step: int, collect: CollectFn) -> None:
        """Pause at this boundary if the agent asks for that. If snapshots are deferred, the pause fails."""
        if not self._guard.is_protected or not self._destination.pause.is_requested(step):
            return
        save = functools.partial(self._save_for_pause, step, collect)

        def pause() -> None:
            try:
                self._destination.pause.pause(step, save)
            except _SnapshotHeld:
                self._late_report = _LateReport(step, self._destination, self._reporter)

        self.cancel_late_report()
        self._guard.run(pause)

    def finish_pause(self) -> bool:
        """Continue a pause whose snapshot was held, and return whether there was one. Hash the next batch first."""
        if self._late_report is None:
            return False
        step = self._late_report.step
        self.cancel_late_report()
        self._destination.release()
        self._guard.run(lambda: self._destination.pause.pause(step, functools.partial(self._poll_replication, step)))
        return True

    def on_user_save(self) -> None:
        """Keep a pause from being reported while the program writes a checkpoint, which a stop would tear."""
        if self._late_report is not None:
            self._late_report.cancel()

    def cancel_late_report(self) -> None:
        """Give up a pause that waits for the next forward pass, because another forced snapshot begins."""
        if self._late_report is not None:
            self._late_report.cancel()
            self._late_report = None

    def _poll_replication(self, step: int) -> bool:
        """Return whether the sealed snapshot of a pause is replicated. Raise ``CannotSave`` if the vault lacks it."""

        def fail() -> bool:
            raise CannotSave(f"the snapshot of step {step} was lost or withdrawn")

        return self._destination.vault.poll_forced(step, fail, wait_for_replication=True)

    def _save_for_pause(self, step: int, collect: CollectFn) -> bool:
        """Advance the forced snapshot of a pause, and return whether it is sealed and replicated.

        Raises:
            CannotSave: Snapshots are deferred, the state is not finite, the capture failed, or protection has ended.
            _SnapshotHeld: The snapshot is taken, and the program must run to its next forward pass.
        """
        if self._destination.defer_reason:
            raise CannotSave(self._destination.defer_reason)
        if self._destination.nonfinite_step == step:
            raise CannotSave(f"the state of step {step} has infinite or NaN values")
        if self._taken_step != step and self._driver.poll_forced(step, collect, wait_for_replication=False):
            if self._destination.is_held(step):
                raise _SnapshotHeld
            self._taken_step = step
        if self._taken_step == step and self._driver.poll_forced(step, collect, wait_for_replication=True):
            return True
        if Activity.SNAPSHOTS in self._guard.suspended or not self._guard.is_protected:
            raise CannotSave(self._guard.retry.reason or "its state is not protected by snapshots")
        return False
