"""Decide how long a worker may be quiet before it counts as hung.

A worker is *quiet* while nothing is recorded on its progress page: no event and no step. With the default policy,
``hang_timeout_s: auto``, there are two timeouts:

- The **short timeout** applies to the time for which a worker has looked stuck: it is stopped, its device stands still,
  or it shows no sign of work (``activity``). It is ten times the longest such stall that has ended by itself in this
  run, and at least a minute. It does not apply before the third step, when the usual places are still unknown.
- The **long timeout** applies to any quiet worker. It is ten times the longest pause of this run, and at least ten
  minutes. Before the first forward it is two hours, because a program may prepare its data then. So it is in a
  debugger.

Neither grows beyond half an hour. If the policy sets a number instead, that number applies whatever the worker does,
except before the first step and while the interpreter exits. There the timeout is three times the setting, and at least
ten minutes.

A worker that restores a state repeats the setup and a first step. If earlier workers on the same node have shown how
long these take, ``resume_timeout_ms`` takes the place of the short or the fixed timeout until its first new step.

Time in which the agent itself did not run is not counted: a host that slept is not hung. Times are milliseconds of the
caller's monotonic clock.
"""

from dataclasses import dataclass
from typing import Literal

from lmres.scout.hangs.report import Phase

AUTO_FACTOR = 10
AUTO_MIN_MS = 60_000
AUTO_MAX_MS = 1_800_000
FIRST_INSPECTION_MS = 10_000
"""A worker is inspected when it has been quiet for this long, and then twice in each such interval."""
LONG_TIMEOUT_MIN_MS = 600_000
"""The minimum of the long timeout."""
SETUP_TIMEOUT_MS = 7_200_000
START_FACTOR = 3
RESUME_MIN_MS = 45_000
"""The minimum timeout during a resume with a fixed setting. Restoring a large state may take half a minute."""
SETTLED_STEPS = 3
"""The short timeout applies after this many steps of a worker."""
_EXTERNAL_WAIT_PHASES: frozenset[Phase] = frozenset({"collective", "checkpoint_io"})


@dataclass(slots=True)
class StallHistory:
    """The longest pauses of this node's workers. It is kept when they restart, because the program is the same.

    Attributes:
        longest_ms: The longest pause after the first step.
        stall_ms: The longest time for which a worker has looked stuck, and has then continued.
        set_up_ms: The longest pause during the program's setup.
        first_step_ms: The longest pause between the setup and the end of the first step.
        has_stepped: A worker has completed its first step, so the last two are known.
    """

    longest_ms: int = 0
    stall_ms: int = 0
    setup_ms: int = 0
    first_step_ms: int = 0
    has_stepped: bool = False

    def record_startup(self, pause_ms: int, *, phase: Phase, in_loop: bool) -> None:
        """Record a pause before the first step. ``in_loop``: the first forward had begun."""
        if in_loop or phase == "loader":
            self.first_step_ms = max(self.first_step_ms, pause_ms)
        else:
            self.setup_ms = max(self.setup_ms, pause_ms)

    def record(self, pause_ms: int, stall_ms: int = 0) -> None:
        """Record a pause after the first step, and the part of it in which the worker looked stuck."""
        self.longest_ms = max(self.longest_ms, pause_ms)
        self.stall_ms = max(self.stall_ms, min(stall_ms, pause_ms))


def counts_toward_history(phase: Phase, *, stopped: bool) -> bool:
    """Return whether a pause in this phase shows how long the worker's own work may take. ``stopped``: the worker was
    stopped during the pause."""
    return phase not in _EXTERNAL_WAIT_PHASES and not stopped


def short_timeout_ms(history: StallHistory) -> int:
    """Return how long a worker may look stuck."""
    return _scaled_ms(history.stall_ms)


def timeout_ms(
    setting_s: float | Literal["auto"],
    history: StallHistory,
    *,
    phase: Phase = "user",
    steps: int = SETTLED_STEPS,
    stopped: bool = False,
) -> int:
    """Return how long a worker may be quiet, whatever it does: the long timeout, or the fixed one.

    Args:
        setting_s: The policy's ``hang_timeout_s``.
        history: The pauses so far.
        phase: The phase of the worker's main thread.
        steps: The steps that the worker has completed since it started.
        stopped: The process is stopped by a signal, so it is not preparing anything.
    """
    if setting_s == "auto":
        if phase == "start" and steps == 0 and not stopped:
            return SETUP_TIMEOUT_MS
        return max(_scaled_ms(history.longest_ms), LONG_TIMEOUT_MIN_MS)
    fixed_ms = max(1, round(setting_s * 1000))
    if (steps == 0 or phase == "end") and not stopped:
        return max(LONG_TIMEOUT_MIN_MS, START_FACTOR * fixed_ms)
    return fixed_ms


def resume_timeout_ms(
    setting_s: float | Literal["auto"], history: StallHistory, *, phase: Phase, in_loop: bool
) -> int | None:
    """Return the timeout of a worker that restores a state, until its first new step.

    Args:
        setting_s: The policy's ``hang_timeout_s``.
        history: The pauses of the earlier workers.
        phase: The phase of the worker's main thread.
        in_loop: The first forward has begun.

    Returns:
        None if there were no earlier workers, or if this one waits for something that may be slower this time: input,
        files, or during the setup other ranks, which may be on a node that starts for the first time.
    """
    if not history.has_stepped or phase in ("loader", "checkpoint_io", "end"):
        return None
    if phase != "start" and not in_loop:
        return None

    min_timeout_ms = _scaled_ms(history.longest_ms)
    if setting_s != "auto":
        min_timeout_ms = max(round(START_FACTOR * setting_s * 1000), RESUME_MIN_MS)
    if not in_loop:  # the program may do more than at its first start, such as look for its checkpoint
        return START_FACTOR * max(min_timeout_ms, history.setup_ms)
    return max(min_timeout_ms, START_FACTOR * max(history.first_step_ms, history.longest_ms))


def _scaled_ms(pause_ms: int) -> int:
    return min(max(AUTO_FACTOR * pause_ms, AUTO_MIN_MS), AUTO_MAX_MS)


@dataclass(slots=True)
class InactivityTimer:
    """Measure how long one worker has been quiet. Call ``saw`` each time its page was read. Time between two reads
    counts for at most ``MAX_TICK_MS``."""

    quiet_ms: int = 0
    _count: int | None = None
    _last_update_ms: int = 0

    MAX_TICK_MS = 2_000

    def update(self, count: int, event_ms: int, now_ms: int) -> int:
        """Return the length of the pause that has just ended, or 0. ``count`` changes with every recorded event.
        ``event_ms``: when the newest event was recorded."""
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

        # An event recorded long ago, while the page was not read, does not prove a long pause.
        self.quiet_ms = min(max(0, now_ms - event_ms), elapsed_ms)
        return pause_ms
