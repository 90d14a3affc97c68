"""Periodically inspect a worker that makes no progress, to tell whether it is busy or stuck."""

from collections.abc import Collection

from lmres.rendezvous.workers.stacks import StackReader
from lmres.rendezvous.workers.threads import sample_worker
from lmres.scout.hangs import timeout
from lmres.scout.hangs.activity import Activity, WorkerSample, detect_activity, is_working_natively, waits_in_collective
from lmres.scout.hangs.standstill import Standstill, detect_standstill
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
        standstill: The kind of standstill that the last two inspections show, if any.
        moved_ms: When the worker was last seen not to be at that standstill, or 0.
        standstills_ms: For how long each kind of standstill was seen at most.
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
        self.standstill: Standstill | None = None
        self.moved_ms = 0
        self.standstills_ms: dict[Standstill, int] = {}
        self._inspected_ms: int | None = None

    def due_ms(self, *, is_idle: bool) -> int:
        """Return when the next inspection is due. A worker that uses no CPU is inspected sooner, at no cost to it."""
        last_ms = self._inspected_ms
        usual_ms = max(timeout.FIRST_INSPECTION_MS, (last_ms or 0) + timeout.FIRST_INSPECTION_MS // 2)
        if not is_idle:
            return usual_ms
        idle_ms = (last_ms or 0) - self.moved_ms
        return min(usual_ms, max(last_ms or 0, self.moved_ms) + max(timeout.IDLE_INSPECTION_MS, idle_ms // 2))

    def record_movement(self, quiet_ms: int) -> None:
        """Record that the worker is not at a standstill, or could not be observed."""
        self.standstill = None
        self.moved_ms = quiet_ms

    def record_standstill(self, kind: Standstill, quiet_ms: int) -> None:
        """Record that the worker is at a standstill. One of another kind begins anew."""
        if self.standstill not in (None, kind):
            self.moved_ms = quiet_ms
        self.standstill = kind
        self.standstills_ms[kind] = max(self.standstills_ms.get(kind, 0), quiet_ms - self.moved_ms)

    @property
    def loader_pids(self) -> list[int]:
        """The workers of a data loader for which the main thread waited in the latest successful inspection."""
        return [] if self._sample is None else [worker.thread_id for worker in self._sample.loader_workers]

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
        is_idle: bool = False,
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
            is_idle: Whether the worker could be at a standstill, judging by its CPU time, its phase and its GPU.
        """
        if not is_idle:
            self.record_movement(quiet_ms)
        if quiet_ms < self.due_ms(is_idle=is_idle):
            if self.standstill is not None:
                self.record_standstill(self.standstill, quiet_ms)
            return
        self._inspected_ms = quiet_ms

        sample = None
        if reader is not None:
            stacks = reader.inspect()
            if stacks is not None:
                sample = sample_worker(pid, stacks, quiet_ms)
        if sample is None:
            self.record_movement(quiet_ms)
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
        if is_idle and usual_places is not None and self._sample is not None:
            kind = detect_standstill(
                self._sample, sample, phase=phase, usual_places=usual_places, long_timeout_ms=long_timeout_ms
            )
            if kind is None:
                self.record_movement(quiet_ms)
            else:
                self.record_standstill(kind, quiet_ms)
        if not self.waits_for_ranks and waits_in_collective(sample, phase):
            self.waits_for_ranks = True
            self.last_activity = None  # its own work is done, and must not excuse the rank that it waits for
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
