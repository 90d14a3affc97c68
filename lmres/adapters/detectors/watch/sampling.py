"""Decide in which steps a worker records each collective and each wait.

Recording costs 0.1 to 0.3 ms for each collective, and a large job has thousands of them in a step. A healthy run
therefore goes through three stages:

1. The first ``COUNTED_STEPS`` steps are recorded, because a faulty program mostly hangs there. Afterwards, hangs are
   localized from torch's flight recorder (``recorder_reader``).
2. Stragglers can only be found in *timed* steps, in which all waits are recorded. A *survey* times enough steps for a
   verdict. If steps are short, it times only a burst of them in each second. The first survey begins at the first step.
3. No collective is recorded, until steps become slower. Every rank waits for a straggler, so all ranks notice that at
   the same step, and each begins another survey. It ends after one burst if the steps are no longer slow.

Surveys may take ``SURVEY_SHARE`` of the overhead budget. Beyond that, a survey waits until the slowdown has cost as
much as the earlier surveys have overspent. A *regular* survey finds a straggler that has caused no sudden slowdown. Its
period is a power of two, so ranks that choose different periods still meet at the multiples of the longest.

Collectives are counted in all steps if the policy says so, if the flight recorder does not see them, or if other code
needs the counts.
"""

import math
import os
import statistics
import time

from lmres.adapters.detectors.watch.call_site_profiler import CallSiteProfiler
from lmres.adapters.detectors.watch.collectives import CollectiveRecorder
from lmres.adapters.detectors.watch.recorder_reader import RecorderReader
from lmres.adapters.detectors.watch.worker_watch import WorkerWatch, sequence_number
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime import cuda_graphs, step_hooks
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.step_hooks import CHECKPOINT_IO, COLLECTIVE, LOADER, cost
from lmres.link import page as layout
from lmres.link.settings import WatchSettings
from lmres.scout.straggler import MIN_DELAY_US, WINDOW_MS, WINDOW_STEPS
from lmres.system.log_output import write_log_line

COUNTED_STEPS = 30
BURST_STEPS = WINDOW_STEPS + 2
"""The steps of one window of the straggler detector. A GPU does not measure the first and the last step of a burst."""
MAX_WINDOW_NS = 3_000_000_000
"""The time that a window of fast steps may take, until the timings of all ranks have reached the detector."""
SLOWDOWN = 1.1
SLOW_STEPS = 3
"""The number of consecutive slow steps that begins a survey. A single one may contain an evaluation or a save."""
MAX_SLOW_STEPS = 48
CALM_STEPS = 500
"""Each survey doubles the number of slow steps that the next one needs, unless this many steps lie between them."""
SURVEY_SHARE = 0.25
REGULAR_SHARE = 0.1
"""The share of the overhead budget that regular surveys may take."""
MIN_REGULAR_PERIOD_NS = 600_000_000_000
NO_INSPECTOR_REASON = "the program uses the signal with which the agent asks for torch's flight recorder"


class UsualDuration:
    """Notices when durations rise above their usual level, which it learns from the first ones.

    Args:
        run: How many consecutive durations must be long.
        block: The number of durations from which the level is learned. A later block can only lower it.
    """

    def __init__(self, *, run: int, block: int) -> None:
        self.run = run
        self._long_count = 0
        self._block: list[float] = []
        self._block_size = block
        self.usual_ns = math.inf
        self.limit_ns = math.inf

    def excess_ns(self, duration_ns: float) -> float:
        """Record a duration. Return by how much it exceeds the level if the durations have risen, and otherwise 0."""
        self._long_count = self._long_count + 1 if duration_ns > self.limit_ns else 0
        self._block.append(duration_ns)
        if len(self._block) == self._block_size:
            usual_ns = statistics.median(self._block)
            if usual_ns * SLOWDOWN < self.usual_ns:
                self.usual_ns = usual_ns
                self.limit_ns = max(SLOWDOWN * usual_ns, usual_ns + 1000 * MIN_DELAY_US, sorted(self._block)[-2])
            self._block = []
        return duration_ns - self.usual_ns if self._long_count >= self.run else 0

    def forget(self) -> None:
        """Learn the level anew from the next durations."""
        self._block = []
        self._long_count = 0
        self.usual_ns = math.inf
        self.limit_ns = math.inf


class StepSampler:
    """Installs and removes the hooks for collectives between steps, and publishes the times of the timed steps.

    Args:
        watch: The worker's watch.
        collectives: The hooks, which must be installed.
        session: The worker's connection to its agent.
        settings: The agent's settings for this worker.
    """

    def __init__(
        self, watch: WorkerWatch, collectives: CollectiveRecorder, session: WorkerSession, settings: WatchSettings
    ) -> None:
        self.reader = RecorderReader(watch, collectives, session)
        self.has_inspector = False
        """Whether the agent can ask for the flight recorder."""
        self._watch = watch
        self._collectives = collectives
        self._session = session
        self._settings = settings
        self._call_sites = CallSiteProfiler(session.send)
        self._is_counting = True
        self._counted_steps_left: float = math.inf if settings.counts_always else COUNTED_STEPS
        self._totals = [0] * 5
        self._previous: tuple[int, ...] = ()
        """The time, the three waiting times and the cost of recording, at the end of the previous step."""

        self._step_times = UsualDuration(run=SLOW_STEPS, block=WINDOW_STEPS)
        self._round_times = UsualDuration(run=1, block=2)
        self._calm_steps = 0
        self._round_steps = 0
        self._round_ns = 0
        self._launches = 0
        self._credit_ns = 0.0
        self._has_reported_budget = False
        self._survey_steps_left = 0
        self._survey_end_ns = 0
        self._is_regular_survey = True
        self._survey_cost_ns = 0
        self._regular_period = 0
        self._unconfirmed: tuple[float, int, int] | None = None
        """Until a burst has confirmed a slowdown: the exceeded limit, and the rest of the previous survey, if any."""
        self._burst_steps_left = 0
        self._next_burst_ns = 0
        cuda_graphs.before_recording.append(self._record_this_step)

    def on_step(self, step: int) -> None:
        """Account for the step that has just ended, and decide whether to record the collectives of the next one."""
        watch = self._watch
        if time.monotonic() >= self._call_sites.due_s:
            self._call_sites.on_step_end()
        if not watch.enabled:
            return

        try:
            now_ns = time.monotonic_ns()
            self.reader.step_ends.append((time.clock_gettime_ns(time.CLOCK_REALTIME), step))
            times = watch.phase_times_ns
            current = (now_ns, times[COLLECTIVE], times[LOADER], times[CHECKPOINT_IO], cost.collectives_ns)
            previous, self._previous = self._previous, current
            if not previous:
                self._begin_survey(now_ns)
            else:
                self._account(*map(int.__sub__, current, previous))
            if self._regular_period and step % self._regular_period == 0:
                self._is_regular_survey = True
                self._begin_survey(now_ns)
            if watch.is_detailed or (self._survey_end_ns and now_ns >= self._next_burst_ns):
                self._choose_hooks(step, now_ns)
            elif not self._is_counting:
                self.reader.follow_new_groups()
        except Exception as error:
            watch.handle_error(error)

    def _account(self, step_ns: int, waited_ns: int, loader_ns: int, io_ns: int, recording_ns: int) -> None:
        """Publish the times of a step if it was timed, and begin a survey if steps have become slower.

        Ranks that communicate only every few steps wait for a straggler only then. For them, the mean step of each
        *round* between two such steps is compared as well.
        """
        has_peers = bool(self._collectives.uses)
        if self._watch.is_detailed or not has_peers:
            self._totals = list(map(int.__add__, self._totals, (1, step_ns, waited_ns, loader_ns, io_ns)))
            layout.HOST_TIMES.pack_into(self._session.page, layout.HOST_TIMES_OFFSET, *self._totals)
        if not has_peers:
            return

        self._survey_cost_ns += recording_ns
        if not (self._is_regular_survey or self._is_counting):
            allowance_ns = SURVEY_SHARE * self._settings.overhead_budget * step_ns
            self._credit_ns = min(0.0, self._credit_ns + allowance_ns) - recording_ns
        if self._watch.is_detailed or not self._survey_end_ns:  # within a survey, compare only the steps of its bursts
            limit_ns = self._step_times.limit_ns
            unconfirmed = (limit_ns, self._survey_steps_left, self._survey_end_ns)
            if (excess_ns := self._step_times.excess_ns(step_ns - recording_ns)) and self._try_survey(excess_ns):
                self._unconfirmed = unconfirmed
                self._step_times.run = min(MAX_SLOW_STEPS, 2 * self._step_times.run)
                self._calm_steps = 0
        self._calm_steps += 1
        if self._calm_steps == CALM_STEPS:
            self._step_times.run = SLOW_STEPS

        launches = sum(map(sequence_number, self.reader.training_backends))
        self._round_steps += 1
        self._round_ns += step_ns - recording_ns
        is_round_over = waited_ns if self._settings.is_of_replica else launches != self._launches
        if is_round_over:
            steps = self._round_steps
            mean_ns = self._round_ns / self._round_steps
            if steps > 1 and (excess_ns := self._round_times.excess_ns(mean_ns)):
                self._try_survey(steps * excess_ns)
            self._launches = launches
            self._round_steps = 0
            self._round_ns = 0

    def _try_survey(self, excess_ns: float) -> bool:
        """Begin a survey if the budget allows it after a slowdown has cost ``excess_ns``. Return whether it does."""
        self._credit_ns += excess_ns
        if self._credit_ns >= 0:
            self._is_regular_survey = False
            self._begin_survey(self._previous[0])
            return True
        if not self._has_reported_budget:
            self._has_reported_budget = True
            _log_once_per_run(
                "timing the ranks after each slowdown would exceed checkpoint.overhead_budget, so they are timed less"
                " often. A straggler is still found, but later"
            )
        return False

    def _begin_survey(self, now_ns: int) -> None:
        windows = self._settings.straggler_windows + 1
        self._survey_steps_left = (windows + 1) * WINDOW_STEPS
        self._survey_end_ns = now_ns + windows * MAX_WINDOW_NS
        self._next_burst_ns = 0
        self._survey_cost_ns = 0
        self._unconfirmed = None
        self._step_times.forget()
        self._round_times.forget()

    def _choose_hooks(self, step: int, now_ns: int) -> None:
        watch = self._watch
        if self._is_counting:
            self._counted_steps_left -= 1
            if self._counted_steps_left <= 0 and step >= self._settings.counts_until_step:
                self._end_counting()

        if watch.is_detailed:
            self._survey_steps_left -= 1
            self._burst_steps_left -= 1
        if self._unconfirmed is not None and self._step_times.usual_ns < math.inf:
            if self._step_times.usual_ns <= self._unconfirmed[0]:
                _, self._survey_steps_left, self._survey_end_ns = self._unconfirmed
            self._unconfirmed = None
        if self._burst_steps_left <= 0:
            if not self._collectives.uses or (self._survey_steps_left <= 0 and now_ns >= self._survey_end_ns):
                if self._survey_end_ns and (self._is_regular_survey or not self._regular_period):
                    self._regular_period = regular_period(
                        self._survey_cost_ns, self._step_times.usual_ns, self._settings.overhead_budget
                    )
                self._survey_end_ns = 0
                self._is_regular_survey = False
            elif self._survey_end_ns and now_ns >= self._next_burst_ns:
                self._burst_steps_left = BURST_STEPS
                self._next_burst_ns = now_ns + 1_000_000 * WINDOW_MS

        is_detailed = self._is_counting or self._burst_steps_left > 0
        if is_detailed and not watch.is_detailed:
            self._collectives.install()
        elif watch.is_detailed and not is_detailed:
            self.reader.follow_groups()
            self._collectives.remove()

    def _end_counting(self) -> None:
        """Hand over to the flight recorder, or else count in all further steps."""
        problem = self.reader.problem() if self.has_inspector or not self._collectives.uses else NO_INSPECTOR_REASON
        if problem:
            _log_once_per_run(f"each collective is recorded in Python, which takes 0.1 to 0.3 ms, because {problem}")
        is_needed = any(needs_counts() for needs_counts in step_hooks.count_users)
        if problem or is_needed or self._collectives.graphed.has_collectives:
            self._counted_steps_left = math.inf
            return
        self._is_counting = False
        self.reader.follow_groups()
        self.reader.start()

    def _record_this_step(self) -> None:
        """Install the hooks until the next step ends, for example to see the collectives that enter a CUDA graph."""
        if self._watch.enabled and not self._watch.is_detailed:
            self._collectives.install()

    def on_group_destroyed(self, group: object) -> None:
        """Release the backends. The next step is recorded, to find those that remain or replace them."""
        self.reader.release_groups(group)
        self._record_this_step()


def regular_period(survey_cost_ns: int, step_ns: float, budget: float) -> int:
    """Return the number of steps between two regular surveys, or 0 if the duration of a step is not known."""
    if not 0 < step_ns < math.inf:
        return 0
    period_ns = max(MIN_REGULAR_PERIOD_NS, survey_cost_ns / (REGULAR_SHARE * budget))
    return 1 << math.ceil(math.log2(max(CALM_STEPS, period_ns / step_ns)))


def _log_once_per_run(text: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        write_log_line(f"lmres: {text}", level="info")


skip_compilation(StepSampler.on_step.__code__, recursive=True)
