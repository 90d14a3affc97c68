"""Follow the loss from step to step: detect spikes (``scout.spikes``), and send the values to the agent.

Only one rank of the run does that. Every rank reports a loss that stays non-finite without damage to the model.
"""

import math
import time
from dataclasses import dataclass

from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.proof import ranks
from lmres.adapters.runtime.reporter import Reporter
from lmres.link.messages import BadNumbers, Losses, Trouble
from lmres.link.settings import ResumeSettings
from lmres.scout import spikes

IDLE_STEPS = 100
"""This many steps in a row without a finite loss are reported, although they have damaged nothing."""
MAX_LOSSES = 256
LOSSES_EVERY_S = 1.0
_MAX_REPORTED_UPDATE = 1e18
JUDGE = "the level of the loss"
"""The key of the spike detector's state in ``ProgramEngine.learned``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepNumbers:
    """What was measured in one step.

    Attributes:
        step: The number of the step.
        loss: The sum of its losses, None if it had none.
        update: How far a sample of the parameters has moved. NaN if the sample is not finite.
        rate: The learning rate, 0 if it is not known.
    """

    step: int
    loss: float | None
    update: float
    rate: float


class LossWatch:
    """Follows the losses of one worker. ``found``: a spike for which the worker must stop."""

    def __init__(self, engine: ProgramEngine, settings: ResumeSettings, report: Reporter) -> None:
        self.found: BadNumbers | None = None
        self._engine = engine
        self._settings = settings
        self._report = report
        self._judge: spikes.SpikeJudge | None = None
        self._knows_judging_rank = False
        self._judged_from = 0
        self._bad_steps = 0
        self._has_warned = False
        self._unsent: list[float | None] = []
        self._sent_s = 0.0

    @property
    def is_calm(self) -> bool:
        """Whether no spike may have begun."""
        return self._judge is None or not self._judge.episode

    def note_second_update(self, step: int) -> None:
        """Suspend the detection of spikes: if models play against each other, no loss has to fall."""
        self._judged_from = step + spikes.PATIENCE

    def count_bad_steps(self, numbers: StepNumbers, *, is_new: bool, warns: bool) -> None:
        """Count the steps in a row whose loss is not finite. ``is_new``: this is the first update of the step."""
        if numbers.loss is None or math.isfinite(numbers.loss):
            self._bad_steps = 0
        elif is_new:
            self._bad_steps += 1
        if self._bad_steps == IDLE_STEPS and warns:
            first_bad_step = numbers.step - IDLE_STEPS + 1
            detail = f"the loss has been NaN or infinite since step {first_bad_step}, so the model is not learning"
            self._warn_once(Trouble(kind="nonfinite", since=first_bad_step - 1, step=first_bad_step), detail)

    def add(self, numbers: StepNumbers, *, has_blown_up: bool) -> None:
        """Judge a step, and now and then send the losses. ``has_blown_up``: its update was the first with NaN."""
        detector = self._judge_for(numbers)
        if detector is None:
            return

        step = numbers.step
        update = numbers.update
        skipped_steps = self._engine.skips
        loss = math.nan if numbers.loss is None else numbers.loss
        self._unsent.append(loss if math.isfinite(loss) else None)

        if math.isfinite(loss + update) and step >= self._judged_from and step not in skipped_steps:
            self._answer(detector, detector.add(step, loss, update, numbers.rate))
        elif self._settings.on_spike == "skip" and has_blown_up:
            self._answer(detector, detector.blown_up(step))
        if update > 0 and step in skipped_steps and step - 1 in skipped_steps:
            detail = f"step {step} was to be skipped, but the program modified parameters outside a torch optimizer"
            self._warn_once(Trouble(kind="spike", since=step - 1, step=step, until=step), detail)

        is_due = len(self._unsent) >= MAX_LOSSES or time.monotonic() > self._sent_s + LOSSES_EVERY_S
        if is_due or self.found or has_blown_up:
            update_size = min(update, _MAX_REPORTED_UPDATE) if math.isfinite(update) else None
            self._report.send(Losses(step, tuple(self._unsent), update_size))
            self._unsent = []
            self._sent_s = time.monotonic()

    def _judge_for(self, numbers: StepNumbers) -> spikes.SpikeJudge | None:
        """Return the spike detector, if this rank runs it. That is decided after the first step with a loss."""
        if numbers.loss is not None and not self._knows_judging_rank:
            self._knows_judging_rank = True
            if ranks.judges_loss():
                self._judge = spikes.SpikeJudge(**self._engine.learned.get(JUDGE, {}))
                self._engine.learned[JUDGE] = vars(self._judge)
        return self._judge

    def _warn_once(self, trouble: Trouble, detail: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._report.send(BadNumbers(trouble, f"{detail}. Training continues"))

    def _answer(self, judge: spikes.SpikeJudge, high: spikes.HighLoss | None) -> None:
        if high is None:
            return

        last_good_step = max(1, high.step - spikes.MARGIN - 1)
        trouble = Trouble(kind=high.kind, since=last_good_step, step=high.step, until=high.until + spikes.MARGIN)
        detail = (
            f"the loss rose above its usual level of {high.level:.4g} in step {high.step} and is now {high.loss:.4g}"
        )
        rollback_failed = self._settings.careful_until == high.step <= self._settings.resume_step
        if high.kind == "spike" and self._settings.on_spike == "skip" and not rollback_failed:
            self.found = BadNumbers(trouble, detail, waits=True)
        elif judge.is_news(high):
            if high.kind == "shift":
                detail += ". It jumped once and has been falling since, which suggests a change in the data"
            last_bad_step = trouble.until if high.kind == "spike" else "the last step of the bad data"
            advice = (
                "To undo it: lmres rollback STEP --skip N,"
                f" with a STEP up to {last_good_step} and STEP + N = {last_bad_step}"
            )
            self._report.send(BadNumbers(trouble, f"{detail}. Training continues. {advice}"))
