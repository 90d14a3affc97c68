"""Periodically inspect a worker that makes no progress, to tell whether it is busy or stuck."""

from collections.abc import Collection

from lmres.rendezvous.workers.stacks import StackReader
from lmres.rendezvous.workers.threads import sample_worker
from lmres.scout.hangs import timeout
from lmres.scout.hangs.activity import Activity, WorkerSample, detect_activity, is_working_natively, waits_in_collective
from lmres.scout.hangs.thread_stacks import ThreadStack, WorkerStacks

_NO_STACKS = WorkerStacks(main=ThreadStack(frames=()), uses_gpu=True)


class StallInspector:
    """Inspects a worker during one stall, and accumulates the findings. Times are relative to the stall's start.

    Attributes:
        activity: The sign of activity in the latest inspection, if any.
        last_activity: The most recent sign of activity during this stall, if any.
        last_activity_ms: When ``last_activity`` was observed, or 0.
        is_stuck: Whether the last two inspections agree that the worker appears stuck.
        is_stack_unchanged: Whether the main thread had the same stack in the last two inspections.
        waits_for_ranks: Whether any inspection found the main thread in a collective. This stays set, because the
            latest inspection may catch the thread leaving the collective just before the stall ends.
    """

    def __init__(self) -> None:
        self.activity: Activity | None = None
        self.last_activity: Activity | None = None
        self.last_activity_ms = 0
        self.is_stuck = False
        self.is_stack_unchanged = False
        self.waits_for_ranks = False
        self._sample: WorkerSample | None = None
        self._sample_without_stacks: WorkerSample | None = None
        self._due_ms = timeout.FIRST_INSPECTION_MS

    @property
    def frames(self) -> tuple[str, ...]:
        """The main thread's stack from the latest successful inspection."""
        if self._sample is None:
            return ()
        return self._sample.main.frames

    def update(
        self,
        pid: int,
        reader: StackReader | None,
        *,
        quiet_ms: int,
        phase: str,
        usual_places: Collection[int] | None,
        long_timeout_ms: int,
        may_be_launching: bool = False,
    ) -> None:
        """Inspect the worker if an inspection is due.

        Args:
            pid: The pid of the training process.
            reader: Reads the process's stacks, or None if they are unavailable.
            quiet_ms: The duration of the stall so far.
            phase: The current phase of the main thread.
            usual_places: Checksums of the code locations that normal steps visit. If None, every location is usual.
            long_timeout_ms: The hang timeout for a worker that shows activity.
            may_be_launching: Whether a worker that does not answer may be blocked in a kernel launch.
        """
        if quiet_ms < self._due_ms:
            return
        self._due_ms = quiet_ms + timeout.FIRST_INSPECTION_MS // 2

        sample = None
        if reader is not None:
            stacks = reader.inspect()
            if stacks is not None:
                sample = sample_worker(pid, stacks, quiet_ms)
        if sample is None:
            # The progress page suffices to detect a wait in a collective. Other activity will show in the next sample's
            # counters, so a worker that is merely slow to respond does not restart the short timeout.
            if phase == "collective":
                self.waits_for_ranks = True
                self.is_stuck = True
                self.activity = None
            elif may_be_launching:
                self._inspect_launch(pid, quiet_ms)
            else:
                self.is_stuck = False
                self.activity = Activity.NOT_INSPECTED
            return

        self._sample_without_stacks = None
        previous_sample = self._sample or sample
        self.activity = detect_activity(
            previous_sample, sample, phase=phase, usual_places=usual_places, long_timeout_ms=long_timeout_ms
        )
        self.waits_for_ranks |= waits_in_collective(sample, phase)
        self.is_stuck = self.activity is None and self._sample is not None
        self.is_stack_unchanged = sample.main.frames == self.frames
        self._sample = sample
        if self.activity is not None:
            self.last_activity = self.activity
            self.last_activity_ms = quiet_ms

    def _inspect_launch(self, pid: int, quiet_ms: int) -> None:
        """Tell a blocked kernel launch from native code that works, using only the kernel's counters."""
        before = self._sample_without_stacks
        after = sample_worker(pid, _NO_STACKS, quiet_ms)
        self._sample_without_stacks = after
        self.is_stuck = False
        self.activity = Activity.NOT_INSPECTED
        if before is None or after is None:
            return
        if is_working_natively(before, after):
            self.last_activity = self.activity
            self.last_activity_ms = quiet_ms
        else:
            self.is_stuck = True
            self.activity = None
