"""Forecast how long the way back would take now: the steps that it would repeat, times the cost of one.

The cost is measured on a way back of some length, and kept with the state. Until then it is estimated from the
processor time that the program's own code takes in a live step, without forwards, backwards, steps, reads and fetches.
Rank 0 reports the forecast when its last report no longer predicts it, and warns once in a run when it is long.
"""

from __future__ import annotations

import os
import statistics
import time
from collections import deque

from lmres.adapters.resume.interfaces import ForecastEngine
from lmres.adapters.resume.stopwatch import Stopwatch
from lmres.adapters.runtime.log_output import say
from lmres.adapters.runtime.reporter import Reporter

LONG_S = 60.0
SAMPLES = 5
SAMPLE_EVERY = 61
"""A prime, so that the samples do not always meet an evaluation."""
MIN_MEASURED_STEPS = 200
REPORT_EVERY_S = 10.0
TOLERANCE, TOLERANCE_S = 0.25, 1.0
WARNING = (
    "lmres: after a failure, the way back to step {step} would take about {seconds:.0f} s, because it repeats {steps}"
    " steps. To shorten it, set workers.resume: hop, let the program save and load a checkpoint of its own, or start"
    " its loop at LMRES_RESUME_STEP"
)
_MEASURED = "seconds of a skipped step"
_WARNED = "warned of a long way back"


class Forecast:
    """Measures or estimates the cost of a skipped step, and reports what follows from it."""

    def __init__(self, engine: ForecastEngine, report: Reporter) -> None:
        self.due_step = 0
        """``at_boundary`` has nothing to do before this step."""
        self._engine, self._report = engine, report
        self._is_first_rank = os.environ.get("RANK", "0") == "0"
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._stopwatch: Stopwatch | None = None
        self._timed_from = self._skipped = 0
        self._skipped_since_s = 0.0
        self._reported: tuple[int, int, float, bool] | None = None
        self._reported_s = 0.0
        engine.hooks.skipped.append(self._count)
        engine.hooks.ended.insert(0, self._measure)

    def _count(self, step: int) -> None:
        self._skipped += 1
        if self._skipped == 1:
            self._skipped_since_s = time.monotonic()

    def _measure(self) -> None:
        if self._skipped > MIN_MEASURED_STEPS and not self._engine.is_followed:  # a new replica waits for the others
            self._engine.learned[_MEASURED] = (time.monotonic() - self._skipped_since_s) / (self._skipped - 1)

    def at_boundary(self, step: int) -> None:
        """Begin or end the timing of a live step."""
        stopwatch, self._stopwatch = self._stopwatch, None
        if not self._is_first_rank:
            self.due_step = step + (1 << 62)
        elif stopwatch is None:
            self._stopwatch, self._timed_from, self.due_step = Stopwatch(), step, step + 1
        else:
            stopwatch.stop()
            self._samples.append(stopwatch.seconds / (step - self._timed_from))
            if len(self._samples) == SAMPLES:
                self.due_step = step + SAMPLE_EVERY - 1
                self._tell(step)
        self._engine.time_program(self._stopwatch)

    def _tell(self, step: int) -> None:
        engine, now_s = self._engine, time.monotonic()
        step_s = engine.learned.get(_MEASURED) or statistics.median(self._samples)
        steps = 0 if engine.jump else max(0, step - (engine.started_at or 0) - engine.left_out)
        grows, seconds = not (engine.jump or engine.left_out), steps * step_s
        if seconds > LONG_S and not engine.started_at and not engine.learned.get(_WARNED):
            engine.learned[_WARNED] = True
            say(WARNING.format(step=step, seconds=seconds, steps=steps))
        if self._reported is not None:
            then, then_steps, then_step_s, grew = self._reported
            predicted_s = (then_steps + grew * (step - then)) * then_step_s
            is_right = grew == grows and abs(predicted_s - seconds) <= max(TOLERANCE_S, TOLERANCE * seconds)
            if is_right or now_s - self._reported_s < REPORT_EVERY_S:
                return
        self._reported, self._reported_s = (step, steps, step_s, grows), now_s
        self._report.forecast(step, steps, step_s, grows, _MEASURED in engine.learned)
