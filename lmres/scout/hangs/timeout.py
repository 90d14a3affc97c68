"""Decide when a quiet worker counts as hung.

A worker is quiet while nothing is recorded on its page: no event and no step. (Steps count because a program may train
in a thread whose phases are not recorded.) The policy's ``hang_timeout_s`` sets how long a worker may be quiet:

- **A number** applies as it is, except before the first step after a worker start (imports, compilation, first contact
  of the ranks) and after the last exit handler. There the limit is three times the setting, and at least ten minutes. A
  stopped process compiles nothing, so the setting applies to it at once.
- **``auto``** is ten times the longest pause between two events after the first step in this run, from one minute to
  half an hour. It is at least ten minutes until the third step after a worker start, and later in every phase that is
  not in ``_SHORT``: own code, a forward that is compiled again, or a checkpoint may take long. So may the first batch
  of an epoch. It is two hours before the first forward: a program may prepare its data then, while the other ranks
  wait. The longest pause is kept when workers restart, because the program is the same.
- A worker that is *stuck* has the short limit in any phase: its device stands still, or it stays at a place that each
  step passes (``places``). Pauses at rare places do not raise this limit.

A worker that restores a state runs the set-up and a first step, as earlier workers have. If these ran on the same node,
it has a shorter limit until its first new step is complete (``resume_timeout_ms``). While a loop seeks, it must mark
its progress, unless it waits for a data loader.

Only pauses of the worker's own work count (``teaches``). Waiting for other ranks, writing files or being stopped says
nothing about it. If the workers end during an alarm, the pause that caused the alarm counts too, so that a false alarm
is not repeated.

Time in which the agent itself did not run is not counted: a host that slept is not hung. Times are milliseconds of the
caller's monotonic clock.
"""

from dataclasses import dataclass
from typing import Literal

from lmres.scout.hangs.report import Phase

AUTO_FACTOR = 10
AUTO_LEAST_MS = 60_000
AUTO_MOST_MS = 1_800_000
FIRST_LOOK_MS = 10_000  # the place of a shorter pause is not worth a signal, and counts as usual
SLOW_LEAST_MS = 600_000
"""The least limit for phases that may take long: a start, a checkpoint, the program's own code."""
SET_UP_MS = 7_200_000
START_FACTOR = 3
RESUME_LEAST_MS = 45_000
"""The least limit during a resume with a fixed timeout. Restoring a large state may take half a minute."""
SETTLED_STEPS = 3
"""Before this many steps a program may still compile."""
_SHORT: frozenset[Phase] = frozenset({"backward", "optimizer", "collective", "loader"})
_NOT_ITS_OWN: frozenset[Phase] = frozenset({"collective", "checkpoint_io"})


@dataclass(slots=True)
class History:
    """The longest pauses between two events of a worker in this run: after its first step, during the program's set-up,
    and between the two. ``has_stepped``: a worker has come through to its first step, so the last two are known.
    ``usual_ms``: as ``longest_ms``, but without the pauses at rare places."""

    longest_ms: int = 0
    usual_ms: int = 0
    set_up_ms: int = 0
    first_step_ms: int = 0
    has_stepped: bool = False

    def note_start(self, pause_ms: int, *, phase: Phase, in_loop: bool) -> None:
        """Note a pause before the first step. ``in_loop``: the first forward had begun."""
        if in_loop or phase == "loader":
            self.first_step_ms = max(self.first_step_ms, pause_ms)
        else:
            self.set_up_ms = max(self.set_up_ms, pause_ms)

    def note(self, pause_ms: int, usual_ms: int = 0) -> None:
        self.longest_ms = max(self.longest_ms, pause_ms)
        self.usual_ms = max(self.usual_ms, min(usual_ms, pause_ms))


def teaches(phase: Phase, *, stopped: bool) -> bool:
    """Return whether a pause in this phase shows how long the worker's own work may take. ``stopped``: the worker was
    stopped during the pause."""
    return phase not in _NOT_ITS_OWN and not stopped


def timeout_ms(
    setting_s: float | Literal["auto"],
    history: History,
    *,
    phase: Phase = "user",
    steps: int = SETTLED_STEPS,
    stopped: bool = False,
    first_batch: bool = False,
) -> int:
    """Return how long this worker may be quiet. ``steps``: its completed steps since its workers started."""
    if setting_s == "auto":
        if phase == "start" and steps == 0 and not stopped:
            return SET_UP_MS
        is_short = steps >= SETTLED_STEPS and phase in _SHORT and not first_batch
        return max(auto_ms(history.longest_ms), 0 if is_short else SLOW_LEAST_MS)
    fixed_ms = max(1, round(setting_s * 1000))
    if (steps == 0 or phase == "end") and not stopped:
        return max(SLOW_LEAST_MS, START_FACTOR * fixed_ms)
    return fixed_ms


def resume_timeout_ms(
    setting_s: float | Literal["auto"], history: History, *, phase: Phase, in_loop: bool
) -> int | None:
    """Return how long a worker that restores a state may be quiet before its first new step.

    None if earlier workers say nothing about it: there were none, or it waits for what may be slower this time. That is
    input, files, and during the set-up other ranks, which may be on a node that starts for the first time.
    """
    if not history.has_stepped or phase in ("loader", "checkpoint_io", "end") or (phase != "start" and not in_loop):
        return None
    least_ms = auto_ms(history.longest_ms)
    if setting_s != "auto":
        least_ms = max(round(START_FACTOR * setting_s * 1000), RESUME_LEAST_MS)
    if not in_loop:  # the program may do more than at its first start, such as look for its checkpoint
        return START_FACTOR * max(least_ms, history.set_up_ms)
    return max(least_ms, START_FACTOR * max(history.first_step_ms, history.longest_ms))


def auto_ms(pause_ms: int) -> int:
    return min(max(AUTO_FACTOR * pause_ms, AUTO_LEAST_MS), AUTO_MOST_MS)


@dataclass(slots=True)
class Quiet:
    """Measure how long one worker has been quiet. Call ``saw`` each time its page was read. Time between two reads
    counts for at most ``MAX_TURN_MS``."""

    quiet_ms: int = 0
    _count: int | None = None
    _at_ms: int = 0

    MAX_TURN_MS = 2_000

    def saw(self, count: int, event_ms: int, now_ms: int) -> int:
        """Return the length of the pause that has just ended, or 0. ``count`` changes with every recorded event.
        ``event_ms``: when the newest event was recorded."""
        passed_ms = min(max(0, now_ms - self._at_ms), self.MAX_TURN_MS) if self._count is not None else 0
        first, moved = self._count is None, count != self._count
        self._count, self._at_ms = count, now_ms
        if not moved:
            self.quiet_ms += passed_ms
            return 0
        ended_ms = 0 if first else self.quiet_ms
        # An event recorded long ago, while the page was not read, does not prove a long pause.
        self.quiet_ms = min(max(0, now_ms - event_ms), passed_ms)
        return ended_ms
