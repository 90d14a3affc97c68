"""Compute how long a worker may go without progress before it counts as hung.

A worker is *quiet* while it records no event and no step on its progress page, and such a period is a *gap*. The
default policy, ``hang_timeout_s: auto``, uses two timeouts:

- The **short timeout** limits how long a worker may look stuck: its process is stopped, its GPU is stalled, or it shows
  no activity (see ``activity``). It is ten times the longest such stall that has resolved itself in this run, and at
  least one minute. It does not apply before the third step, while the usual call sites are still unknown.
- The **long timeout** applies to any quiet worker. It is ten times the longest gap in this run, and at least ten
  minutes. It is two hours before the first forward pass, when a program may be preparing its data, and in a debugger.

Only a gap after which training has continued raises a timeout, so a hang never delays the detection of the next one.
Neither timeout scales beyond 30 minutes, but the long one adopts a longer timeout that the program has given a process
group, up to two hours. If the policy sets a number instead, that fixed timeout applies regardless of activity. Before
the first step and during interpreter exit, it is tripled and raised to at least ten minutes.

Both are ceilings for a worker at a *standstill* (see ``standstill``), if a restart would continue from a snapshot. Such
an *early* restart waits in proportion to its cost (``early_wait``). It might be a mistake, so it counts against
nobody, and a run makes only one for each line of the program.

A pause that restarts do not remove may be part of the program. The planner's ``awaits_work_until_step`` selects an
attempt that *awaits* it. The short timeout is then at least ten minutes, and the long one counts from the worker's last
sign of activity, for up to a day. If the pause ends, the long timeout is from then on at least twice its length.

A resuming worker repeats the setup and a first step. If their durations are known from earlier workers on the same
node, ``resume_timeout_ms`` replaces the short or fixed timeout until the first new step.

Time during which the agent itself was not running does not count, so a suspended host does not look hung. All times are
in milliseconds on the caller's monotonic clock.
"""

from dataclasses import dataclass, fields
from typing import Literal

from lmres.scout.hangs.report import Phase
from lmres.scout.hangs.standstill import WAIT_RULES, Standstill
from lmres.scout.waits import WaitReason

AUTO_FACTOR = 10
AUTO_MIN_MS = 60_000
AUTO_MAX_MS = 1_800_000
FIRST_INSPECTION_MS = 10_000
"""Time without progress until a worker's threads are first sampled. Later samples follow at half this interval."""
IDLE_INSPECTION_MS = 1_000
"""The same for a worker that uses no CPU, and could be restarted early. Its samples then become less frequent."""
LONG_TIMEOUT_MIN_MS = 600_000
"""The minimum of the long timeout."""
SETUP_TIMEOUT_MS = 7_200_000
GROUP_TIMEOUT_MAX_MS = 7_200_000
"""The most that is adopted from a process group's timeout. Programs use values of several years to disable it."""
AWAITED_MAX_MS = 86_400_000
"""How long an awaited pause may last. An infinite loop shows activity too."""
START_FACTOR = 3
AWAITED_FACTOR = 2
RESUME_MIN_MS = 45_000
"""The minimum timeout during a resume with a fixed setting. Restoring a large state may take half a minute."""
SETTLED_STEPS = 3
"""The short timeout applies after this many steps of a worker."""
_EXTERNAL_WAIT_PHASES: frozenset[Phase] = frozenset({"collective", "checkpoint_io"})


@dataclass(slots=True)
class StallHistory:
    """The longest gaps in the progress of this node's workers, from which the automatic timeouts are derived.

    The history survives worker restarts, because the program stays the same.

    Attributes:
        longest_ms: The longest gap after the first step.
        stall_ms: The longest time for which a worker looked stuck and then continued.
        deadlock_ms: The longest standstill of this kind that has ended by itself.
        blocked_ms: The same for the other kind.
        awaited_ms: The longest gap after the setup that was awaited and has ended.
        setup_ms: The longest gap during the program's setup.
        first_step_ms: The longest gap between the setup and the end of the first step.
        has_stepped: Whether a worker has completed its first step, so that ``setup_ms`` and ``first_step_ms`` are
            known.
    """

    longest_ms: int = 0
    stall_ms: int = 0
    deadlock_ms: int = 0
    blocked_ms: int = 0
    awaited_ms: int = 0
    setup_ms: int = 0
    first_step_ms: int = 0
    has_stepped: bool = False

    def record_startup(self, gap_ms: int, *, phase: Phase, in_loop: bool) -> None:
        """Record a gap in progress that occurred during the setup or the first step.

        Args:
            gap_ms: The length of the gap.
            phase: The worker's phase during the gap.
            in_loop: Whether the first forward pass had begun.
        """
        if in_loop or phase == "loader":
            self.first_step_ms = max(self.first_step_ms, gap_ms)
        else:
            self.setup_ms = max(self.setup_ms, gap_ms)

    def record(self, gap_ms: int, stall_ms: int = 0) -> None:
        """Record a gap in progress after the first step, during which the worker looked stuck for ``stall_ms``."""
        self.longest_ms = max(self.longest_ms, gap_ms)
        self.stall_ms = max(self.stall_ms, min(stall_ms, gap_ms))

    def record_standstill(self, kind: Standstill, duration_ms: int) -> None:
        """Record a standstill that has ended by itself."""
        if kind == "deadlock":
            self.deadlock_ms = max(self.deadlock_ms, duration_ms)
        else:
            self.blocked_ms = max(self.blocked_ms, duration_ms)

    def merge(self, other: "StallHistory") -> None:
        """Add the gaps of another history."""
        for field in fields(self):
            setattr(self, field.name, max(getattr(self, field.name), getattr(other, field.name)))


def counts_toward_history(phase: Phase, *, stopped: bool) -> bool:
    """Return whether a gap in progress reflects the worker's own work, and so should extend the timeouts.

    Args:
        phase: The worker's phase during the gap. Collectives and checkpoint I/O do not count.
        stopped: Whether the process was stopped during the gap.
    """
    return phase not in _EXTERNAL_WAIT_PHASES and not stopped


def short_timeout_ms(history: StallHistory, *, is_awaited: bool = False) -> int:
    """Return the hang timeout for a worker that looks stuck, scaled from the longest stall so far."""
    return max(_scaled_ms(history.stall_ms), LONG_TIMEOUT_MIN_MS if is_awaited else 0)


def early_wait(kind: Standstill, history: StallHistory, *, recovery_ms: int, long_ms: int) -> tuple[int, WaitReason]:
    """Return for how many milliseconds a standstill must last before an early restart, and what has determined that.

    Args:
        kind: The kind of the standstill.
        history: The longest gaps in progress so far.
        recovery_ms: The cost of a recovery in this run.
        long_ms: The long timeout.
    """
    pause_ms = history.deadlock_ms if kind == "deadlock" else history.blocked_ms
    ceiling_ms = short_timeout_ms(history) if kind == "deadlock" else long_ms
    return WAIT_RULES[kind].wait(recovery_ms=recovery_ms, longest_pause_ms=pause_ms, ceiling_ms=ceiling_ms)


def awaited_timeout_ms(long_ms: int, active_ms: int) -> int:
    """Return the long timeout in an awaited pause, given the time of the last activity since the pause began."""
    return max(long_ms, min(active_ms + long_ms, AWAITED_MAX_MS))


def timeout_ms(
    setting_s: float | Literal["auto"],
    history: StallHistory,
    *,
    phase: Phase = "user",
    steps: int = SETTLED_STEPS,
    stopped: bool = False,
    in_loop: bool = True,
    group_timeout_ms: int = 0,
    computed_ms: int = 0,
) -> int:
    """Return how long a worker may go without progress even if it shows activity: the long or the fixed timeout.

    Args:
        setting_s: The policy's ``hang_timeout_s``.
        history: The longest gaps in progress so far.
        phase: The phase of the worker's main thread.
        steps: The number of steps that the worker has completed since it started.
        stopped: Whether the process is stopped by a signal, in which case it gets no extra time to start or exit.
        in_loop: Whether the first forward pass has begun.
        group_timeout_ms: The longest timeout that the program has given a process group, or 0.
        computed_ms: Until when in this gap the main thread was seen computing. A load in the setup gets that time in
            addition, because it may be unpickling what it has read.
    """
    if setting_s == "auto":
        learned_ms = max(_scaled_ms(history.longest_ms), AWAITED_FACTOR * history.awaited_ms)
        long_ms = max(learned_ms, LONG_TIMEOUT_MIN_MS, min(group_timeout_ms, GROUP_TIMEOUT_MAX_MS))
        is_setting_up = phase == "start" or (phase in ("loader", "checkpoint_io") and not in_loop)
        if not is_setting_up or steps > 0 or stopped:
            return long_ms
        if phase == "loader" and history.has_stepped:  # an earlier worker has shown how long the first batch takes
            return max(long_ms, START_FACTOR * history.first_step_ms)
        if phase == "checkpoint_io":
            return long_ms + min(computed_ms, SETUP_TIMEOUT_MS)
        return max(long_ms, SETUP_TIMEOUT_MS)
    fixed_ms = max(1, round(setting_s * 1000))
    if (steps == 0 or phase == "end") and not stopped:
        return max(LONG_TIMEOUT_MIN_MS, START_FACTOR * fixed_ms)
    return fixed_ms


def resume_timeout_ms(
    setting_s: float | Literal["auto"], history: StallHistory, *, phase: Phase, in_loop: bool
) -> int | None:
    """Return the hang timeout of a resuming worker, which applies until its first new step.

    Args:
        setting_s: The policy's ``hang_timeout_s``.
        history: The longest gaps in the progress of earlier workers.
        phase: The phase of the worker's main thread.
        in_loop: Whether the first forward pass has begun.

    Returns:
        The timeout, or None if no earlier worker completed a step, or if the current wait may be slower this time. That
        applies to input, to files, and during setup to other ranks, whose node may be starting for the first time.
    """
    if not history.has_stepped or phase in ("loader", "checkpoint_io", "end"):
        return None
    if phase != "start" and not in_loop:
        return None

    min_timeout_ms = _scaled_ms(history.longest_ms)
    if setting_s != "auto":
        min_timeout_ms = max(round(START_FACTOR * setting_s * 1000), RESUME_MIN_MS)
    if not in_loop:  # setup may take longer than on the first start, for example to look for a checkpoint
        return START_FACTOR * max(min_timeout_ms, history.setup_ms)
    return max(min_timeout_ms, START_FACTOR * max(history.first_step_ms, history.longest_ms))


def _scaled_ms(gap_ms: int) -> int:
    return min(max(AUTO_FACTOR * gap_ms, AUTO_MIN_MS), AUTO_MAX_MS)


@dataclass(slots=True)
class InactivityTimer:
    """Measures how long a worker has gone without progress. Call ``update`` after each read of its progress page.

    The time between two reads counts for at most ``MAX_TICK_MS``, so that a suspended agent does not report a hang.
    """

    quiet_ms: int = 0
    _count: int | None = None
    _last_update_ms: int = 0

    MAX_TICK_MS = 2_000

    def update(self, count: int, event_ms: int, now_ms: int) -> int:
        """Advance or reset the timer, and return the length of the gap in progress that just ended, or 0.

        Args:
            count: A counter that changes with every progress event.
            event_ms: The time of the newest event.
            now_ms: The current time.
        """
        if self._count is None:
            elapsed_ms = 0
            pause_ms = 0
        else:
            elapsed_ms = min(max(0, now_ms - self._last_update_ms), self.MAX_TICK_MS)
            pause_ms = self.quiet_ms

        has_progressed = count != self._count
        self._count = count
        self._last_update_ms = now_ms
        if not has_progressed:
            self.quiet_ms += elapsed_ms
            return 0

        # An old event from a time when the page was not being read does not prove a long gap.
        self.quiet_ms = min(max(0, now_ms - event_ms), elapsed_ms)
        return pause_ms
