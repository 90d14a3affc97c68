"""Decide at which steps this rank takes a snapshot for its vault.

``SnapshotSchedule.urgency`` and ``SnapshotSchedule.is_forced`` list the triggers. A snapshot is useful only if all
ranks take it, so every trigger must select the same step on all ranks.
"""

import os
import time
from collections.abc import Callable

from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.device_clock import DeviceClock
from lmres.adapters.runtime.step_hooks import cost
from lmres.adapters.snapshots.destination import Urgency
from lmres.adapters.snapshots.device_meter import DeviceMeter
from lmres.adapters.snapshots.meter import OverheadMeter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Guard
from lmres.adapters.steps.listeners import StepListener
from lmres.adapters.verification import ranks
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.coordinator import GroupSchedule
from lmres.gemini.protocol.interval import BufferShortage, IntervalConfig, IntervalTuner
from lmres.gemini.protocol.messages import CaptureMissed, CaptureOverdue
from lmres.gemini.protocol.replay_pace import ReplayLoad
from lmres.gemini.protocol.slowdown import SlowdownEstimate
from lmres.link.settings import ResumeSettings

OVERHEAD_REPORT_INTERVAL_S = 10.0
EXTRA_SNAPSHOT_SHARE = 0.0025
"""The share of the time that the snapshots after the loop's occasional writes may take."""
EXTRA_SNAPSHOT_RESERVE_S = 1.0
"""How much of that time can be saved up."""


def _create_interval_tuner(settings: ResumeSettings) -> IntervalTuner:
    """Create the tuner that chooses the snapshot interval, configured from the worker's settings."""
    config = IntervalConfig(
        interval_steps=settings.interval_steps,
        overhead_budget=settings.overhead_budget,
        max_interval_s=settings.max_interval_s,
        keep_every=settings.keep_every,
        checkpoint_interval_s=settings.files_s,
        checkpoint_interval_steps=settings.files_steps,
        replay_steps=settings.replay_every,
        run_s=settings.run_s,
        failures=settings.run_failures,
        failure_ages_s=tuple(settings.failure_ages_s),
        is_quorum_mode=settings.is_of_replica,
        slowdown=SlowdownEstimate(*settings.slowdown_s) if settings.slowdown_s else None,
    )
    return IntervalTuner(config)


class SnapshotSchedule:
    """Decides which steps get a snapshot, measures the overhead, and proposes a snapshot interval to the group.

    Args:
        settings: The worker's snapshot and resume settings.
        vault: Carries this rank's requests to the coordinator, and provides the group's agreed schedule.
        replay_load: Returns the measured work of a replay pass, which shares the overhead budget with snapshots.
    """

    def __init__(
        self, settings: ResumeSettings, vault: WorkerVault, *, replay_load: Callable[[], ReplayLoad] = ReplayLoad
    ) -> None:
        self.tuner = _create_interval_tuner(settings)
        self.meter = OverheadMeter(vault, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        self._device_meter: DeviceMeter | None = None  # on a GPU, it replaces the times of ``meter`` for the tuner
        self._last_cost_s = 0.0
        self._extra_step = -1
        self._extras_paid_s = 0.0
        """The monotonic time at which the extra snapshots so far are within their share."""
        self.user_saves = ranks.SaveAnnouncer()
        self._follows_saves = not settings.is_of_replica and ranks.env_rank() != 0
        self.settings = settings
        self.forced_steps = [step for step in (settings.differed_at_step, settings.trial_until_step) if step]
        """The steps that need a snapshot: to compare replicas, to accept an update, or before a rehearsal's fault."""
        self.vault = vault
        self._replay_load = replay_load
        self.agreed: GroupSchedule | None = None
        """The group's schedule, as of the last call of ``urgency``."""
        self._requested_step = 0
        self._steps_since_capture = 0  # counted from the start of the last capture
        self._is_measuring = False  # the time before the first capture is not representative of a step
        self._last_step = 0  # the last step whose capture started or was skipped deliberately
        self._captured_step = 0  # the last step whose capture started
        self._holder_pid: int | None = None  # the vault that holds ``_last_step`` or does not need it
        self._reported_miss = 0
        self._replaced_miss = 0
        self._has_reported_overdue = False
        self._shortage: BufferShortage | None = None
        self._last_report_s = 0.0  # ``meter.elapsed_s`` at the last call of ``report_interval``

    def urgency(self, step: int) -> Urgency:
        """Return the urgency of a snapshot at the boundary after ``step``."""
        agreed = self.vault.agreed_steps
        if agreed is not self.agreed:
            self.agreed = agreed
            self.tuner.set_group_interval(agreed.interval)
            self.tuner.set_group_link(spares_fast_link=agreed.spares_fast_link)

        if self.is_forced(step):
            return Urgency.FORCED
        if self.tuner.is_due(step):
            return Urgency.BEST_EFFORT
        if step == self.user_saves.step:  # rank 0 saved a user checkpoint
            return Urgency.BEST_EFFORT
        if 0 < step == self._step_after_withheld():
            return Urgency.BEST_EFFORT
        if step == agreed.extra_step:  # a rank missed a snapshot or requested an extra snapshot
            return Urgency.BEST_EFFORT
        return Urgency.NONE

    def next_due_step(self, step: int) -> int:
        """Return the first step from ``step`` on that needs a snapshot, unless the group's schedule changes."""
        if self.urgency(step) is not Urgency.NONE:
            return step
        extra_step = self.vault.agreed_steps.extra_step
        single_steps = (self.user_saves.step, extra_step, self._step_after_withheld(), *self.forced_steps)
        return min([self.tuner.next_due_step(step), *(single for single in single_steps if single > step)])

    def is_forced(self, step: int) -> bool:
        """Return whether ``step`` requires a forced snapshot, as a multiple of ``keep_every`` does."""
        return step in self.forced_steps or self.tuner.is_permanent(step)

    def is_withheld(self, step: int) -> bool:
        """Return whether an older snapshot must remain the newest: during the trial of an update, or near a failure."""
        return step < self.settings.trial_until_step or self.settings.withholds(step)

    def _step_after_withheld(self) -> int:
        """Return the step that makes up for withheld snapshots, or 0 if no snapshot is due among those steps."""
        if not self.settings.withheld_steps:
            return 0
        first, last = self.settings.withheld_steps
        return last + 1 if self.tuner.previous_due_step(last + 1) >= first else 0

    # -- step and capture events

    def on_step(self, step: int) -> bool:
        """Account for a completed step. Return whether another rank may have changed what is due."""
        self._steps_since_capture += 1
        self.meter.hook_totals_ns.append(cost.steps_ns)
        if self._steps_since_capture == 1 and not self._is_measuring:
            self.meter.end_span(steps=1)  # exclude the time spent on setup and resume from the measurement
        if self._device_meter is None and device_waits.devices:
            device = min(device_waits.devices, key=str)
            self._device_meter = DeviceMeter(DeviceClock(device), self.tuner, self.vault)
        if self._device_meter is not None:
            if self._device_meter.end_step():
                self._announce_choice(self._captured_step)
        elif self.meter.end_step(self.tuner, self._last_step):
            self.report_interval()
        if self._follows_saves and not device_waits.devices:
            self.user_saves.on_step()
        return self.user_saves.step >= step or self.vault.agreed_steps is not self.agreed

    def record_skipped(self, step: int) -> None:
        """Record that all ranks skip the snapshot of ``step``, so that it does not count as missed."""
        self._last_step = step
        self._holder_pid = self.vault.pid

    def record_withdrawn(self, step: int) -> None:
        """Record that the sealed snapshot of ``step`` was withdrawn. If it was the latest, it counts as missed."""
        if step == self._last_step:
            self._holder_pid = None

    def is_in_vault(self, step: int) -> bool:
        """Return whether ``step`` is the last captured step, and was neither withdrawn nor lost with its vault."""
        return step == self._last_step and self._holder_pid == self.vault.pid

    def on_capture_start(self, step: int) -> None:
        """Record the start of a capture, and pass the overhead since the previous capture to the interval tuner."""
        self._shortage = None
        span = self.meter.end_span(steps=max(1, self._steps_since_capture))
        if self._device_meter is not None:
            self._device_meter.on_capture_start(step, span if self._is_measuring else None)
        elif self._is_measuring:
            self.tuner.add_sample(span)
            self._announce_choice(step)
        if self._is_measuring and not self.tuner.is_steady:  # the hooks also verify the first steps after a resume
            self.meter.hook_totals_ns.clear()

        self._is_measuring = True
        self._steps_since_capture = 0
        self._captured_step = step
        self._last_step = step
        self._holder_pid = None

    def _announce_choice(self, captured_step: int) -> None:
        if self.tuner.choice.steps > self.tuner.interval:
            # A slower rank could receive the longer interval before it reaches this step, and would skip the step.
            self._request_step(captured_step)
        self.report_interval()

    def on_sealed(self, *, blocking_s: float, background_s: float) -> None:
        """Record a sealed snapshot and its cost.

        Args:
            blocking_s: How long the capture blocked the program.
            background_s: The CPU time of the copy thread.
        """
        self._holder_pid = self.vault.pid
        self._last_cost_s = blocking_s
        self.meter.capture_s += blocking_s
        self.meter.copy_s += background_s
        if self._device_meter is not None:
            self._device_meter.on_sealed(blocking_s=blocking_s, now_s=time.monotonic())

    def on_replay_begin(self) -> None:
        if self._device_meter is not None:
            self._device_meter.begin_replay()

    def on_replay_end(self, seconds: float, is_calibration: bool) -> None:
        self.meter.add_replay(seconds, is_calibration)
        if self._device_meter is not None:
            self._device_meter.end_replay(is_calibration=is_calibration)

    # -- requests to the group

    def on_user_save(self, step: int) -> None:
        """Have all ranks take a snapshot soon after the program has saved a checkpoint at this step."""
        if not ranks.is_primary():
            return
        if device_waits.has_device():
            self.request_from_group(step)
        else:  # on the CPU, no rank can finish the next step without rank 0, so the announcement arrives in time
            self.user_saves.announce(step + 1)
            self._request_step(step + 1)

    def affords_extra_snapshot(self, step: int) -> bool:
        """Return whether a snapshot after a write in this step is within the budget, and charge it."""
        now_s = time.monotonic()
        paid_s = max(now_s, self._extras_paid_s)
        if step == self._extra_step or (paid_s - now_s) * EXTRA_SNAPSHOT_SHARE > EXTRA_SNAPSHOT_RESERVE_S:
            return False
        self._extra_step = step
        self._extras_paid_s = paid_s + max(self._last_cost_s, self.tuner.choice.cost_s) / EXTRA_SNAPSHOT_SHARE
        return True

    def request_from_group(self, step: int) -> None:
        """Have all ranks take a snapshot shortly after this step, unless one is due by then anyway."""
        extra_step = self.tuner.extra_step(step, self._step_time_s())
        if extra_step is not None and max(self.vault.agreed_steps.extra_step, self._requested_step) <= step:
            self._request_step(extra_step)

    def _request_step(self, step: int) -> None:
        """Ask all ranks, through the vaults, to capture ``step``.

        A rank that receives the request too late reports a missed snapshot, which requests a later step.
        """
        if step > self._requested_step:
            self._requested_step = step
            self.vault.report(CaptureMissed(0, extra_step=step))

    def _step_time_s(self) -> float:
        return self.tuner.choice.step_s or self.meter.elapsed_s / max(1, self._steps_since_capture)

    def is_report_due(self) -> bool:
        """Return whether ``report_interval`` should be called.

        A report is due if the reported overhead is stale, or if this call shortens the interval because steps have
        slowed down.
        """
        elapsed_s = self.meter.elapsed_s
        if self._device_meter is None:
            steps = self._steps_since_capture
            since_s = elapsed_s
        else:
            steps, since_s = self._device_meter.since_capture
        return (
            self.tuner.shorten_if_late(steps=steps, since_s=since_s)
            or elapsed_s > self._last_report_s + OVERHEAD_REPORT_INTERVAL_S
        )

    def report_interval(self) -> None:
        """Send this rank's preferred intervals and its measured overhead to the vault."""
        self.tuner.set_replay_load(self._replay_load())
        meter = self.meter
        self._last_report_s = self.meter.elapsed_s
        overhead = self.tuner.overhead(self._last_report_s, meter.capture_s, meter.replay_s - meter.calibration_s)
        self.vault.report_intervals(
            choice=self.tuner.choice, overhead=overhead, startup_cost_s=self.tuner.startup_cost_s
        )

    def last_missed_step(self, step: int, start_step: int) -> int:
        """Return the last scheduled snapshot step if this rank's vault lacks that snapshot, and 0 otherwise.

        The capture may not have happened, it may have been discarded, or the vault may have been replaced. Do not call
        this while a capture is in progress.

        Args:
            step: The current step. Only earlier steps are considered.
            start_step: The step at which this process started training.
        """
        extra_step = self.vault.agreed_steps.extra_step
        past_extra_step = extra_step if extra_step < step else 0
        due_step = max(self.tuner.previous_due_step(step), past_extra_step)
        if due_step < self.settings.trial_until_step < step:
            due_step = self.settings.trial_until_step
        if due_step < self._step_after_withheld() < step:
            due_step = self._step_after_withheld()
        if due_step > max(self._last_step, start_step) and not self.settings.withholds(due_step):
            return due_step
        if self._holder_pid != self.vault.pid:
            return self._last_step
        return 0

    def report_missed(self, missed_step: int, step: int, *, is_deferred: bool, is_suspended: bool = False) -> None:
        """Tell the group to drop a snapshot that this rank missed, and request a replacement once a buffer is free.

        Args:
            missed_step: The step whose snapshot is missing.
            step: The step that has just completed.
            is_deferred: Whether the program's state currently prevents snapshots. The user is told about that
                separately, so it does not count as a buffer shortage.
            is_suspended: Whether this rank is in a backoff and could not capture a replacement yet.
        """
        tuner = self.tuner
        vault = self.vault
        if self._last_step > 0 and not self._has_reported_overdue:
            self._track_buffer_shortage(step, is_deferred=is_deferred or is_suspended)

        step_s = self._step_time_s()
        if missed_step == self._replaced_miss or not tuner.outlasts_a_message(step_s):
            return
        extra_step = tuner.extra_step(step, step_s)
        if extra_step is not None and vault.has_grant() and not is_suspended:
            self._replaced_miss = missed_step
            vault.report(CaptureMissed(step, extra_step=extra_step))
        elif missed_step != self._reported_miss:
            self._reported_miss = missed_step
            vault.report(CaptureMissed(step))

    def _track_buffer_shortage(self, step: int, *, is_deferred: bool) -> None:
        """Track how long no buffer has been free, and report once if that far exceeds the snapshot interval."""
        if is_deferred or self.vault.has_grant():
            self._shortage = None
            return

        if self._shortage is None:
            self._shortage = BufferShortage(step, self.meter.elapsed_s)
        shortage = self._shortage
        shortage.extend(step, self.meter.elapsed_s)
        if self.tuner.is_overdue(steps=shortage.steps, work_s=shortage.work_s):
            self._has_reported_overdue = True
            self.vault.report(CaptureOverdue(steps=shortage.steps, work_s=shortage.work_s))


class StepTiming(StepListener):
    """Times each step for the schedule, and wakes the listeners if the group wants something new.

    Args:
        engine: Has the listeners to wake.
        guard: Keeps errors away from the program.
        schedule: Is told of each step.
    """

    is_always_due = True

    def __init__(self, engine: StepEngine, guard: Guard, schedule: SnapshotSchedule) -> None:
        self._engine = engine
        self._guard = guard
        self._schedule = schedule

    def on_step(self, step: int) -> None:
        try:
            if self._schedule.on_step(step):
                self._engine.listeners.wake()
        except Exception as error:
            self._guard.handle_error(error)
