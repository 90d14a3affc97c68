"""Decide when bad numbers have damaged the training, and hand the worker over to the agents then.

A loss or a sampled parameter that is not finite raises only a *suspicion*. The program may deal with it: skip the
batch, or load a checkpoint. All parameters are checked if the suspicion lasts or the program ends, and before each
save. Only one that is still not finite is damage. So is an optimizer's state that has once been finite, and NaN in
the running variance of a normalization.

The steps up to a trouble are repeated *carefully*: everything is checked after each, which gives the exact step.

One rank judges the level of the loss (``scout.spikes``), and sends the losses to its agent.
"""

import functools
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

from lmres.adapters.capture.collect import MASKS
from lmres.adapters.capture.copy import CopyResult
from lmres.adapters.numbers.readings import Readings
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.proof import ranks
from lmres.adapters.runtime.reporter import Reporter
from lmres.link.messages import BadNumbers, Losses, Trouble
from lmres.link.settings import ResumeSettings
from lmres.scout import consensus, spikes

PATIENCE_STEPS, PATIENCE_S, LEAST_STEPS = 25, 60.0, 2
"""A program has so many steps to mend its parameters. After that time, the least number will do."""
HUGE, DOUBTED_STEPS = 100, 8
"""After an update so many times larger than any before, NaN may follow. No snapshot is kept for so many steps."""
IDLE_STEPS = 100
"""So many steps in a row without a finite loss are reported, although they have damaged nothing."""
MAX_LOSSES, LOSSES_EVERY_S = 256, 1.0
JUDGE = "the level of the loss"
"""A key of ``learned``."""


@dataclass(slots=True)
class _Suspicion:
    """``since``: a step before any damage. ``step``: the first with parameters known not to be finite, else 0.
    ``backward``: the complete steps at the last backward before it. ``is_sure``: only a snapshot has shown it."""

    since: int
    backward: int
    began: int
    began_s: float = field(default_factory=time.monotonic)
    step: int = 0
    is_sure: bool = False


class NumberWatch:
    """The numbers of one worker. ``found``: why it must end, which the owner carries out."""

    def __init__(self, engine: ProgramEngine, settings: ResumeSettings, report: Reporter) -> None:
        self.found: BadNumbers | None = None
        self.acts = settings.on_nonfinite != "report"
        """Whether parameters that are not finite end this worker."""
        self.readings = Readings(engine.objects)
        self._engine, self._settings, self._report = engine, settings, report
        self._careful = range(settings.resume_step + 1, settings.careful_until + 1)
        self._suspicion: _Suspicion | None = None
        self._loss: float | None = None  # the sum since the last update
        self._has_backward = self._has_loss = self._has_bad_loss = self._has_asked = self._began_infinite = False
        self.has_begun = self._has_warned = self._has_bad_sample = False
        self._judged_from = 0
        self._backward = self._updates = self._checked = self._bad_steps = 0
        self._finite_at = settings.resume_step  # the last step with a snapshot
        self._was_all_finite = settings.resume_step > 0
        self._top_update, self._doubted = 0.0, range(0)
        self._judge: spikes.SpikeJudge | None = None
        self._losses: list[float | None] = []
        self._sent_s = 0.0

    @property
    def is_calm(self) -> bool:
        """Whether no spike may have begun."""
        return self._judge is None or not self._judge.episode

    @property
    def is_overdue(self) -> bool:
        """Whether the program has had its time to deal with a suspicion. It may skip all its steps meanwhile."""
        if (suspicion := self._suspicion) is None:
            return False
        steps = self._engine.steps - suspicion.began
        is_long = time.monotonic() - suspicion.began_s > PATIENCE_S
        return steps >= PATIENCE_STEPS or (is_long and (steps >= LEAST_STEPS or not self._has_backward))

    @property
    def has_just_begun(self) -> bool:
        """Whether the program may only now be reacting to a suspicion."""
        return self._suspicion is not None and self._engine.steps - self._suspicion.began < LEAST_STEPS

    def begin(self) -> None:
        """Learn, before the first update, whether the program has values that are not finite on purpose."""
        self.has_begun = True
        if self.acts and self.readings.first_not_finite(states=True):
            MASKS.update(self.readings.masks())
            self._was_all_finite, self._began_infinite = False, bool(self.readings.first_not_finite(states=False))

    def at_backward(self, tensors: Sequence[torch.Tensor]) -> None:
        steps, self._has_backward = self._engine.steps, True
        for tensor in tensors:
            if isinstance(tensor, torch.Tensor) and tensor.numel() == 1 and tensor.is_floating_point():
                if not self._has_loss:
                    self._has_loss = True
                    ranks.note_loss()
                self.readings.read_loss(tensor, functools.partial(self._saw_loss, steps))
        if self._is_careful(steps + 1):  # so the other ranks know before their update where it began
            self.readings.poll(waits=True)

    def updated(self, step: int, optimizer: torch.optim.Optimizer | None, *, is_new: bool) -> None:
        """Handle the end of an optimizer's step. ``is_new``: no other optimizer has made this step before."""
        made = step - (optimizer is None)  # without an optimizer, the update follows only now
        if is_new or self._has_backward:
            if not is_new:  # of models that play against each other, no loss has to fall
                self._judged_from = step + spikes.PATIENCE
            rate = optimizer.param_groups[0].get("lr") if optimizer is not None and optimizer.param_groups else None
            rate = float(rate) if isinstance(rate, (int, float)) else 0.0
            self.readings.read_update(functools.partial(self._saw_update, step, made, rate, is_new))
        self._has_backward = False
        if self._is_careful(made):
            self.readings.poll(waits=True)
            self._suspicion = _Suspicion(made - 1, self._backward - (step - made), step, step=made)
            self.check()

    def before_save(self) -> None:
        """NaN may be outside the sample and not have reached the loss yet, as in a rare row of an embedding."""
        if self.acts and self.has_begun and self._checked < self._engine.steps:
            self._checked = self._engine.steps
            self.readings.poll(waits=True)
            self._suspect(self._finite_at)
        self.check()

    def check(self, *, waits: bool = True) -> None:
        """End a suspicion: the parameters are finite, or the training is damaged."""
        self.readings.poll(waits=waits)
        suspicion, self._suspicion = self._suspicion, None
        if suspicion is None:
            return
        name = self.readings.first_not_finite(states=self._was_all_finite) or self.readings.first_ruined_variance()
        if not name:
            self._was_all_finite &= not suspicion.is_sure  # the next snapshot tells
            return
        if self._began_infinite and not self._has_bad_loss:
            self.acts = False  # the program has had infinite values from its start, and trains with them
            return
        step, named = suspicion.step or self._engine.steps, ranks.with_bad_loss(suspicion.backward)
        cause = f"the loss was not finite on {consensus.ranks(named)}, and " if named else ""
        whose = "" if named else f" on rank {ranks.own()}"
        detail = f"{'in' if suspicion.step else 'by'} step {step} {cause}{name} became NaN or infinite{whose}"
        self.found = BadNumbers(Trouble(kind="nonfinite", since=suspicion.since, step=step), detail, named, True)

    def is_finite(self, copied: CopyResult) -> bool:
        """Return whether everything in a snapshot is finite that has to be."""
        self.readings.poll()
        self._was_all_finite |= copied.all_finite
        is_damaged = self._has_bad_sample or (self._was_all_finite and not copied.all_finite)
        return copied.finite and not (self.acts and is_damaged)

    def accepts(self, step: int, *, finite: bool) -> bool:
        """Learn from the snapshot of a step, and return whether the run could go on from it."""
        if not finite and self.acts:
            suspicion = self._suspect(self._finite_at)
            if not suspicion.step:
                suspicion.step, suspicion.is_sure = step, True
        elif finite and self._suspicion is not None and 0 < self._suspicion.step < step:
            self._suspicion = None
        is_good = finite and not (self.acts and step in self._doubted)
        self._finite_at = step if is_good else self._finite_at
        return is_good

    def _is_careful(self, step: int) -> bool:
        """The step after one that is left out may well have the same cause."""
        skips = self._engine.skips
        return self.acts and (step in self._careful or (step - 1 in skips and step not in skips))

    def _suspect(self, since: int) -> _Suspicion:
        if self._suspicion is None:
            self._suspicion = _Suspicion(max(0, since), self._backward, self._engine.steps)
        return self._suspicion

    def _saw_loss(self, steps: int, loss: float) -> None:
        self._backward, self._loss = steps, loss + (self._loss or 0.0)
        self._has_bad_loss = not math.isfinite(self._loss)
        if self._has_bad_loss and self._suspicion is None and self.acts:
            ranks.note_bad_loss(steps)
            self._suspect(steps - 1)  # the update before may have caused it

    def _saw_update(self, step: int, made: int, rate: float, is_new: bool, update: float) -> None:
        loss, self._loss = self._loss, None
        is_finite = loss is not None and math.isfinite(loss) and math.isfinite(update)
        self._has_bad_sample = math.isnan(update)
        self._bad_steps = self._bad_steps + is_new if loss is not None and not math.isfinite(loss) else 0
        if self._bad_steps == IDLE_STEPS and self.acts:
            detail = f"the loss has not been finite since step {step - IDLE_STEPS + 1}, and the program learns nothing"
            self._warn(Trouble(kind="nonfinite", since=step - IDLE_STEPS, step=step - IDLE_STEPS + 1), detail)
        if self._has_bad_sample and self.acts:
            suspicion = self._suspect(step - 2)  # an optimizer may update copies of the parameters
            suspicion.step = suspicion.step or made
        elif is_finite and self._suspicion is not None and not self._suspicion.is_sure:
            self._suspicion = None
        if update > HUGE * self._top_update > 0 and self._updates > DOUBTED_STEPS:
            self._doubted = range(step, step + DOUBTED_STEPS)
        self._top_update, self._updates = max(self._top_update, update), self._updates + 1
        if loss is not None and not self._has_asked:
            self._has_asked = True
            if ranks.judges_loss():
                self._judge = spikes.SpikeJudge(**self._engine.learned.get(JUDGE, {}))
                self._engine.learned[JUDGE] = vars(self._judge)
        if self._judge is not None and is_new:
            self._follow(self._judge, step, math.nan if loss is None else loss, update, rate)

    def _follow(self, judge: spikes.SpikeJudge, step: int, loss: float, update: float, rate: float) -> None:
        """Judge a step, and now and then send the losses."""
        self._losses.append(loss if math.isfinite(loss) else None)
        if math.isfinite(loss + update) and step >= self._judged_from and step not in self._engine.skips:
            self._answer(judge, judge.add(step, loss, update, rate))
        elif self._settings.on_spike == "skip" and self._suspicion is not None and self._suspicion.step == step:
            self._answer(judge, judge.blown_up(step))
        if update > 0 and step in self._engine.skips and step - 1 in self._engine.skips:
            detail = f"step {step} is left out, but the program has changed parameters outside an optimizer of torch"
            self._warn(Trouble(kind="spike", since=step - 1, step=step, until=step), detail)
        is_due = len(self._losses) >= MAX_LOSSES or time.monotonic() > self._sent_s + LOSSES_EVERY_S
        if is_due or self.found or (self._suspicion is not None and self._suspicion.step == step):
            self._report.send(Losses(step, tuple(self._losses), min(update, 1e18) if math.isfinite(update) else None))
            self._losses, self._sent_s = [], time.monotonic()

    def _warn(self, trouble: Trouble, detail: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._report.send(BadNumbers(trouble, f"{detail}. Training goes on"))

    def _answer(self, judge: spikes.SpikeJudge, high: spikes.HighLoss | None) -> None:
        if high is None:
            return
        since = max(1, high.step - spikes.MARGIN - 1)
        trouble = Trouble(kind=high.kind, since=since, step=high.step, until=high.until + spikes.MARGIN)
        detail = f"the loss has left its level of {high.level:.4g} in step {high.step}, and is at {high.loss:.4g}"
        could_not_go_back = self._settings.careful_until == high.step <= self._settings.resume_step
        if high.kind == "spike" and self._settings.on_spike == "skip" and not could_not_go_back:
            self.found = BadNumbers(trouble, detail, (), True)
        elif judge.is_news(high):
            detail += ". It has jumped once and falls since, as after a change of the data" * (high.kind == "shift")
            end = trouble.until if high.kind == "spike" else "the last step of the bad data"
            advice = f"To undo it: lmres rollback STEP --skip N, with a STEP up to {since} and STEP + N = {end}"
            self._report.send(BadNumbers(trouble, f"{detail}. Training goes on. {advice}"))
