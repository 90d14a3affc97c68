"""Decide at which steps this rank takes a snapshot. ``urgency`` and ``is_forced`` have the reasons.

A snapshot is of use only if all ranks take it. So every reason must name the same step on all ranks.
"""

import os
from collections.abc import Callable
from enum import Enum, auto

from lmres.adapters.proof import ranks
from lmres.adapters.runtime import device_waits
from lmres.adapters.snapshots.meter import INNER_CALL_S, STEP_S, Meter
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.coordinator import AgreedSteps
from lmres.gemini.protocol.messages import Missed, Overdue
from lmres.gemini.protocol.pace import BufferShortage, CapturePace, PaceRules
from lmres.link.settings import ResumeSettings

STALE_S = 10.0


class Urgency(Enum):
    """How much a snapshot of a step is worth."""

    NONE = auto()
    WANTED = auto()
    """It is taken if a buffer is free. Training does not wait."""
    FORCED = auto()
    """Training waits until the vault has it, at most as long as a pause."""


def pace_of(settings: ResumeSettings) -> CapturePace:
    """Return a new pace that follows these settings."""
    rules = PaceRules(
        interval_steps=settings.interval_steps,
        overhead_budget=settings.overhead_budget,
        max_interval_s=settings.max_interval_s,
        keep_every=settings.keep_every,
        files_s=settings.files_s,
        files_steps=settings.files_steps,
        replay_steps=settings.replay_every,
        run_s=settings.run_s,
        failures=settings.run_failures,
        is_of_replica=settings.is_of_replica,
    )
    return CapturePace(rules)


class SnapshotSchedule:
    """Knows why a step gets a snapshot, measures what snapshots cost, and asks for an interval.

    ``on_intervals`` gets the steps between two snapshots and between two replays, when the group has agreed on them.
    """

    def __init__(
        self, settings: ResumeSettings, vault: WorkerVault, *, on_intervals: Callable[[int, int], None]
    ) -> None:
        self.pace = pace_of(settings)
        self.meter = Meter(vault, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        self.saves = ranks.Saves()
        self._settings = settings
        self._vault = vault
        self._on_intervals = on_intervals
        self._agreed: AgreedSteps | None = None
        self._is_requested = False
        self._requested_step = 0
        self._may_force = True  # not after a wait in vain, until a snapshot is sealed again
        self._steps = 0  # since the last capture began
        self._is_measuring = False  # the time before the first capture says nothing about a step
        self._last_step = 0  # the last one whose capture began, or was left out on purpose
        self._held_by: int | None = None  # the pid of the vault that has that step, or does not need it
        self._reported_miss = 0
        self._replaced_miss = 0
        self._has_reported_overdue = False
        self._shortage: BufferShortage | None = None
        self._told_s = 0.0  # from the last capture to the last report of the pace

    def urgency(self, step: int) -> Urgency:
        """Return whether the boundary after this step gets a snapshot. This runs twice in every step."""
        agreed = self._vault.agreed
        if agreed is not self._agreed:
            self._agreed = agreed
            self.pace.follow(agreed.interval)
            if self.pace.is_measured:
                self._on_intervals(self.pace.interval, agreed.replay_interval)

        if self.is_forced(step):
            if self._may_force:
                return Urgency.FORCED
            return Urgency.WANTED
        if self.pace.is_due(step) or self._is_requested:
            return Urgency.WANTED
        if step == self.saves.step:  # rank 0 has written the program's own checkpoint
            return Urgency.WANTED
        if step == agreed.extra_step:  # some rank has missed a snapshot, or has asked for one
            return Urgency.WANTED
        return Urgency.NONE

    def is_forced(self, step: int) -> bool:
        """Return whether exactly this step must have a snapshot."""
        if step == self._settings.differed_at_step:
            return True
        return self.pace.is_kept(step)  # a multiple of ``keep_every``

    def request(self) -> None:
        """Want a snapshot at the next boundary that can have one."""
        self._is_requested = True

    # -- what has become of a step

    def stepped(self) -> None:
        self._steps += 1
        if self._steps == 1 and not self._is_measuring:  # the set-up and the resume say nothing about a step
            self.meter.cut(steps=1, steps_s=0.0)

    def tried(self) -> None:
        """Note that a wanted snapshot is tried now, which fulfils a request."""
        self._is_requested = False

    def left_out(self, step: int) -> None:
        """Note that all ranks leave this step out, so that it does not count as missed."""
        self._last_step = step
        self._held_by = self._vault.pid

    def withdrawn(self, step: int) -> None:
        """Note that a sealed snapshot is of no use after all."""
        if step == self._last_step:
            self._held_by = None

    def waited_in_vain(self) -> None:
        """Note that a forced snapshot has failed. Training does not wait for the next one."""
        self._may_force = False

    def began(self, step: int, modules: int) -> None:
        """Note that a capture begins, and measure what protection has cost since the last one."""
        self._shortage = None
        patch_overhead_s = self._steps * (modules * INNER_CALL_S + STEP_S)
        span = self.meter.cut(steps=max(1, self._steps), steps_s=patch_overhead_s)
        if self._is_measuring:
            self.pace.passed(span)
            if self.pace.choice.steps > self.pace.interval:
                self._request_step(step)  # a slower rank hears of the longer interval first, and would skip this step
            self.send_pace()

        self._is_measuring = True
        self._steps = 0
        self._last_step = step
        self._held_by = None

    def sealed(self, *, blocking_s: float, beside_s: float) -> None:
        """Note that the vault has a snapshot, for which the program has waited and a thread has worked so long."""
        self._may_force = True
        self._held_by = self._vault.pid
        self.meter.capture_s += blocking_s
        self.meter.copy_s += beside_s

    # -- requests to the group

    def after_own_save(self, step: int) -> None:
        """Have all ranks take a snapshot soon after the program has saved a checkpoint at this step."""
        if not ranks.decides():
            return
        if device_waits.has_device():
            self.request_from_group(step)
        else:  # no rank can finish its next step before this one joins it
            self.saves.announce(step + 1)
            self._request_step(step + 1)

    def request_from_group(self, step: int) -> None:
        """Have all ranks take a snapshot shortly after this step, unless one is due by then anyway."""
        extra_step = self.pace.extra_step(step, self._step_s())
        if extra_step is not None and max(self._vault.agreed.extra_step, self._requested_step) <= step:
            self._request_step(extra_step)

    def _request_step(self, step: int) -> None:
        """Ask through the vaults. A rank that hears of it too late reports a miss, and so asks for a later step."""
        if step > self._requested_step:
            self._requested_step = step
            self._vault.report(Missed(0, extra_step=step))

    def _step_s(self) -> float:
        return self.pace.choice.step_s or self.meter.since_s / max(1, self._steps)

    def has_news(self) -> bool:
        """Return whether steps have become too slow for the interval, or the cost is stale. Then call ``send_pace``."""
        elapsed_s = self.meter.since_s
        return self.pace.is_late(steps=self._steps, since_s=elapsed_s) or elapsed_s > self._told_s + STALE_S

    def send_pace(self) -> None:
        meter = self.meter
        self._told_s = self.meter.since_s
        overhead = self.pace.overhead(self._told_s, meter.capture_s, meter.replay_s)
        self._vault.pace(choice=self.pace.choice, overhead=overhead)

    def missed_before(self, step: int, started_at: int) -> int:
        """Return the last step before this one that all ranks were to capture, if this rank has not, or has
        discarded it, or has a new vault; else 0. No capture may be in progress."""
        extra_step = self._vault.agreed.extra_step
        past_extra_step = extra_step if extra_step < step else 0
        due_step = max(self.pace.due_before(step), past_extra_step)
        if due_step > max(self._last_step, started_at):
            return due_step
        if self._held_by != self._vault.pid:
            return self._last_step
        return 0

    def report_missed(self, missed: int, step: int, *, is_put_off: bool, is_suspended: bool = False) -> None:
        """At the boundary of ``step``, have the other ranks drop a ``missed`` one, and ask for an extra step as soon as
        a buffer is free. ``is_put_off``: the state is unfit for a snapshot, which the user learns in another way.
        ``is_suspended``: this rank could not capture an extra step yet."""
        pace = self.pace
        vault = self._vault
        if self._last_step > 0 and not self._has_reported_overdue:
            self._watch_shortage(step, is_put_off=is_put_off or is_suspended)

        extra_step = pace.extra_step(step, self._step_s())
        if extra_step is None or missed == self._replaced_miss:
            return
        if vault.has_grant() and not is_suspended:
            self._replaced_miss = missed
            vault.report(Missed(step, extra_step=extra_step))
        elif missed != self._reported_miss:
            self._reported_miss = missed
            vault.report(Missed(step))

    def _watch_shortage(self, step: int, *, is_put_off: bool) -> None:
        """Report once that training has gone on for far longer than planned while no buffer was free."""
        if is_put_off or self._vault.has_grant():
            self._shortage = None
            return

        if self._shortage is None:
            self._shortage = BufferShortage(step, self.meter.since_s)
        shortage = self._shortage
        shortage.extend(step, self.meter.since_s)
        if self.pace.is_overdue(steps=shortage.steps, work_s=shortage.work_s):
            self._has_reported_overdue = True
            self._vault.report(Overdue(steps=shortage.steps, work_s=shortage.work_s))
