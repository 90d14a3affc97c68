"""Decide at which steps this rank takes a snapshot. ``urgency`` and ``is_forced`` have the reasons.

A snapshot is of use only if all ranks take it. So every reason must name the same step on all ranks.
"""

import os
from collections.abc import Callable
from enum import Enum, auto

from lmres.adapters.runtime import device_waits
from lmres.adapters.snapshots.meter import STEP_OVERHEAD_S, SUBMODULE_CALL_OVERHEAD_S, OverheadMeter
from lmres.adapters.verification import ranks
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.coordinator import GroupSchedule
from lmres.gemini.protocol.interval import BufferShortage, IntervalConfig, IntervalTuner
from lmres.gemini.protocol.messages import CaptureMissed, CaptureOverdue
from lmres.link.settings import ResumeSettings

OVERHEAD_REPORT_INTERVAL_S = 10.0


class Urgency(Enum):
    """How much a snapshot of a step is worth."""

    NONE = auto()
    BEST_EFFORT = auto()
    """It is taken if a buffer is free. Training does not wait."""
    FORCED = auto()
    """Training waits until the vault has it, at most as long as a pause."""


def create_interval_tuner(settings: ResumeSettings) -> IntervalTuner:
    """Return a new pace that follows these settings."""
    rules = IntervalConfig(
        interval_steps=settings.interval_steps,
        overhead_budget=settings.overhead_budget,
        max_interval_s=settings.max_interval_s,
        keep_every=settings.keep_every,
        checkpoint_interval_s=settings.files_s,
        checkpoint_interval_steps=settings.files_steps,
        replay_steps=settings.replay_every,
        run_s=settings.run_s,
        failures=settings.run_failures,
        is_quorum_mode=settings.is_of_replica,
    )
    return IntervalTuner(rules)


class SnapshotSchedule:
    """Knows why a step gets a snapshot, measures what snapshots cost, and asks for an interval.

    ``on_intervals`` gets the steps between two snapshots and between two replays, when the group has agreed on them.
    """

    def __init__(
        self, settings: ResumeSettings, vault: WorkerVault, *, on_intervals: Callable[[int, int], None]
    ) -> None:
        self.tuner = create_interval_tuner(settings)
        self.meter = OverheadMeter(vault, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        self.user_saves = ranks.SaveAnnouncer()
        self._settings = settings
        self._vault = vault
        self._on_intervals = on_intervals
        self._agreed: GroupSchedule | None = None
        self._is_requested = False
        self._requested_step = 0
        self._may_force = True  # not after a wait in vain, until a snapshot is sealed again
        self._steps_since_capture = 0  # since the last capture began
        self._is_measuring = False  # the time before the first capture says nothing about a step
        self._last_step = 0  # the last one whose capture began, or was left out on purpose
        self._holder_pid: int | None = None  # the pid of the vault that has that step, or does not need it
        self._reported_miss = 0
        self._replaced_miss = 0
        self._has_reported_overdue = False
        self._shortage: BufferShortage | None = None
        self._last_report_s = 0.0  # from the last capture to the last report of the pace

    def urgency(self, step: int) -> Urgency:
        """Return whether the boundary after this step gets a snapshot. This runs twice in every step."""
        agreed = self._vault.agreed_steps
        if agreed is not self._agreed:
            self._agreed = agreed
            self.tuner.set_group_interval(agreed.interval)
            if self.tuner.is_adaptive:
                self._on_intervals(self.tuner.interval, agreed.replay_interval)

        if self.is_forced(step):
            if self._may_force:
                return Urgency.FORCED
            return Urgency.BEST_EFFORT
        if self.tuner.is_due(step) or self._is_requested:
            return Urgency.BEST_EFFORT
        if step == self.user_saves.step:  # rank 0 has written the program's own checkpoint
            return Urgency.BEST_EFFORT
        if step == agreed.extra_step:  # some rank has missed a snapshot, or has asked for one
            return Urgency.BEST_EFFORT
        return Urgency.NONE

    def is_forced(self, step: int) -> bool:
        """Return whether exactly this step must have a snapshot."""
        if step == self._settings.differed_at_step:
            return True
        return self.tuner.is_permanent(step)  # a multiple of ``keep_every``

    def request(self) -> None:
        """Want a snapshot at the next boundary that can have one."""
        self._is_requested = True

    # -- what has become of a step

    def on_step(self) -> None:
        self._steps_since_capture += 1
        if (
            self._steps_since_capture == 1 and not self._is_measuring
        ):  # the set-up and the resume say nothing about a step
            self.meter.end_span(steps=1, step_overhead_s=0.0)

    def clear_request(self) -> None:
        """Note that a wanted snapshot is tried now, which fulfils a request."""
        self._is_requested = False

    def record_skipped(self, step: int) -> None:
        """Note that all ranks leave this step out, so that it does not count as missed."""
        self._last_step = step
        self._holder_pid = self._vault.pid

    def record_withdrawn(self, step: int) -> None:
        """Note that a sealed snapshot is of no use after all."""
        if step == self._last_step:
            self._holder_pid = None

    def record_force_failure(self) -> None:
        """Note that a forced snapshot has failed. Training does not wait for the next one."""
        self._may_force = False

    def on_capture_start(self, step: int, module_count: int) -> None:
        """Note that a capture begins, and measure what protection has cost since the last one."""
        self._shortage = None
        patch_overhead_s = self._steps_since_capture * (module_count * SUBMODULE_CALL_OVERHEAD_S + STEP_OVERHEAD_S)
        span = self.meter.end_span(steps=max(1, self._steps_since_capture), step_overhead_s=patch_overhead_s)
        if self._is_measuring:
            self.tuner.add_sample(span)
            if self.tuner.choice.steps > self.tuner.interval:
                self._request_step(step)  # a slower rank hears of the longer interval first, and would skip this step
            self.report_interval()

        self._is_measuring = True
        self._steps_since_capture = 0
        self._last_step = step
        self._holder_pid = None

    def on_sealed(self, *, blocking_s: float, background_s: float) -> None:
        """Note that the vault has a snapshot, for which the program has waited and a thread has worked so long."""
        self._may_force = True
        self._holder_pid = self._vault.pid
        self.meter.capture_s += blocking_s
        self.meter.copy_s += background_s

    # -- requests to the group

    def on_user_save(self, step: int) -> None:
        """Have all ranks take a snapshot soon after the program has saved a checkpoint at this step."""
        if not ranks.is_primary():
            return
        if device_waits.has_device():
            self.request_from_group(step)
        else:  # no rank can finish its next step before this one joins it
            self.user_saves.announce(step + 1)
            self._request_step(step + 1)

    def request_from_group(self, step: int) -> None:
        """Have all ranks take a snapshot shortly after this step, unless one is due by then anyway."""
        extra_step = self.tuner.extra_step(step, self._step_time_s())
        if extra_step is not None and max(self._vault.agreed_steps.extra_step, self._requested_step) <= step:
            self._request_step(extra_step)

    def _request_step(self, step: int) -> None:
        """Ask through the vaults. A rank that hears of it too late reports a miss, and so asks for a later step."""
        if step > self._requested_step:
            self._requested_step = step
            self._vault.report(CaptureMissed(0, extra_step=step))

    def _step_time_s(self) -> float:
        return self.tuner.choice.step_s or self.meter.elapsed_s / max(1, self._steps_since_capture)

    def is_report_due(self) -> bool:
        """Return whether steps have become too slow for the interval, or the cost is stale. Then call ``report_interval``."""
        elapsed_s = self.meter.elapsed_s
        return (
            self.tuner.shorten_if_late(steps=self._steps_since_capture, since_s=elapsed_s)
            or elapsed_s > self._last_report_s + OVERHEAD_REPORT_INTERVAL_S
        )

    def report_interval(self) -> None:
        meter = self.meter
        self._last_report_s = self.meter.elapsed_s
        overhead = self.tuner.overhead(self._last_report_s, meter.capture_s, meter.replay_s)
        self._vault.report_intervals(choice=self.tuner.choice, overhead=overhead)

    def last_missed_step(self, step: int, start_step: int) -> int:
        """Return the last step before this one that all ranks were to capture, if this rank has not, or has
        discarded it, or has a new vault; else 0. No capture may be in progress."""
        extra_step = self._vault.agreed_steps.extra_step
        past_extra_step = extra_step if extra_step < step else 0
        due_step = max(self.tuner.previous_due_step(step), past_extra_step)
        if due_step > max(self._last_step, start_step):
            return due_step
        if self._holder_pid != self._vault.pid:
            return self._last_step
        return 0

    def report_missed(self, missed_step: int, step: int, *, is_deferred: bool, is_suspended: bool = False) -> None:
        """At the boundary of ``step``, have the other ranks drop a ``missed`` one, and ask for an extra step as soon as
        a buffer is free. ``is_put_off``: the state is unfit for a snapshot, which the user learns in another way.
        ``is_suspended``: this rank could not capture an extra step yet."""
        pace = self.tuner
        vault = self._vault
        if self._last_step > 0 and not self._has_reported_overdue:
            self._track_buffer_shortage(step, is_deferred=is_deferred or is_suspended)

        extra_step = pace.extra_step(step, self._step_time_s())
        if extra_step is None or missed_step == self._replaced_miss:
            return
        if vault.has_grant() and not is_suspended:
            self._replaced_miss = missed_step
            vault.report(CaptureMissed(step, extra_step=extra_step))
        elif missed_step != self._reported_miss:
            self._reported_miss = missed_step
            vault.report(CaptureMissed(step))

    def _track_buffer_shortage(self, step: int, *, is_deferred: bool) -> None:
        """Report once that training has gone on for far longer than planned while no buffer was free."""
        if is_deferred or self._vault.has_grant():
            self._shortage = None
            return

        if self._shortage is None:
            self._shortage = BufferShortage(step, self.meter.elapsed_s)
        shortage = self._shortage
        shortage.extend(step, self.meter.elapsed_s)
        if self.tuner.is_overdue(steps=shortage.steps, work_s=shortage.work_s):
            self._has_reported_overdue = True
            self._vault.report(CaptureOverdue(steps=shortage.steps, work_s=shortage.work_s))
