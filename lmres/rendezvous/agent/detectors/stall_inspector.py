"""Inspect a quiet worker at intervals, to find out for how long it has shown no sign of work."""

from collections.abc import Collection

from lmres.rendezvous.workers.stacks import StackReader
from lmres.rendezvous.workers.threads import sample_worker
from lmres.scout.hangs import timeout
from lmres.scout.hangs.activity import Activity, WorkerSample, detect_activity, waits_in_collective


class StallInspector:
    """What the inspections of one pause have shown. Times are counted from the start of the pause.

    Attributes:
        activity: The sign of work in the newest inspection. None if there was none.
        last_activity: The newest sign of work in this pause.
        worked_until_ms: When the newest sign of work was seen, or 0.
        is_stuck: The two newest inspections agree that the worker looks stuck.
        stays_in_place: The two newest inspections have found the main thread on the same line.
        waits_for_ranks: An inspection has found the main thread in a collective. The newest one may have caught it
            leaving, just before its next event ends the pause.
    """

    def __init__(self) -> None:
        self.activity: Activity | None = None
        self.last_activity: Activity | None = None
        self.last_activity_ms = 0
        self.is_stuck = False
        self.is_stack_unchanged = False
        self.waits_for_ranks = False
        self._sample: WorkerSample | None = None
        self._due_ms = timeout.FIRST_INSPECTION_MS

    @property
    def frames(self) -> tuple[str, ...]:
        """The main thread's stack in the newest inspection that the worker has answered."""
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
    ) -> None:
        """Inspect the worker if that is due.

        Args:
            pid: The process that trains.
            reader: Reads its stacks. None if it offers none.
            quiet_ms: The length of the pause so far.
            phase: The phase of its main thread.
            usual_places: The checksums of the places that its steps visit. None: every place counts as usual.
            long_timeout_ms: The timeout of a worker that shows signs of work.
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
            # The progress page alone shows a wait in a collective. Any other work in this time will show in the
            # counters of the next sample, so a worker that is only slow to answer does not restart the short timeout.
            if phase == "collective":
                self.waits_for_ranks = True
                self.is_stuck = True
                self.activity = None
            else:
                self.is_stuck = False
                self.activity = Activity.NOT_INSPECTED
            return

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
