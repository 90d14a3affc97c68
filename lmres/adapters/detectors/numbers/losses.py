"""Track the loss across steps, detect spikes (``scout.spikes``), and send the values to the agent.

Only one rank of the run detects spikes and sends losses. Every rank warns about a loss that stays non-finite without
damaging the model.
"""

import math
import time
from dataclasses import dataclass

from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.notes import LossHistory
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.verification import ranks
from lmres.link.messages import Losses, NumericalFault, NumericalFaultDetected
from lmres.link.settings import ResumeSettings
from lmres.scout import spikes
from lmres.system.advice import option_names

NONFINITE_WARN_STEPS = 100
"""The number of consecutive non-finite losses that triggers a warning even if the model is intact."""
MAX_BUFFERED_LOSSES = 256
SEND_INTERVAL_S = 1.0
_MAX_REPORTED_UPDATE = 1e18


@dataclass(slots=True, kw_only=True)
class StepMetrics:
    """The measurements of one training step.

    Attributes:
        step: The number of the step.
        loss: The sum of the step's losses, or None if it had no loss.
        update_size: The RMS change of a sample of the parameters, or NaN if the sample is not finite.
        learning_rate: The learning rate, or 0 if it is unknown.
    """

    step: int
    loss: float | None
    update_size: float
    learning_rate: float


def _last_good_step(spike_step: int) -> int:
    return max(1, spike_step - spikes.MARGIN_STEPS - 1)


class LossMonitor:
    """Monitors the losses of one worker for spikes and for streaks of non-finite values.

    Attributes:
        fault: The loss spike for which the worker must exit, or None.
    """

    def __init__(self, engine: StepEngine, settings: ResumeSettings, reporter: Reporter) -> None:
        self.fault: NumericalFaultDetected | None = None
        self._engine = engine
        self._settings = settings
        self._reporter = reporter
        self._detector: spikes.SpikeDetector | None = None
        self._is_detector_rank_known = False
        self._detect_from_step = 0
        self._nonfinite_streak = 0
        self._has_warned = False
        self._unsent_losses: list[float | None] = []
        self._last_sent_s = 0.0

    @property
    def is_loss_stable(self) -> bool:
        """Whether the loss shows no sign of a spike."""
        return self._detector is None or not self._detector.episode_losses

    @property
    def step_before_spike(self) -> int:
        """The newest step to which the latest advice to undo a spike refers, or 0. Later jobs inherit it."""
        reported_step, _ = (0, 0.0) if self._detector is None else self._detector.last_reported
        return _last_good_step(reported_step) if reported_step else 0

    def reset_level(self) -> None:
        if self._detector is not None:
            self._detector.reset_level()
            self._update_notes(self._detector)

    def on_second_update(self, step: int) -> None:
        """Suspend spike detection after a second update in one step, since adversarial losses need not decrease."""
        self._detect_from_step = step + spikes.CONFIRM_STEPS

    def count_nonfinite_steps(self, metrics: StepMetrics, *, is_new_step: bool, warn: bool) -> None:
        """Count consecutive steps with a non-finite loss.

        Args:
            metrics: The measurements of the latest update.
            is_new_step: Whether this is the first update of the training step.
            warn: Whether to warn when the count reaches ``NONFINITE_WARN_STEPS``.
        """
        if metrics.loss is None or math.isfinite(metrics.loss):
            self._nonfinite_streak = 0
        elif is_new_step:
            self._nonfinite_streak += 1
        if self._nonfinite_streak == NONFINITE_WARN_STEPS and warn:
            first_bad_step = metrics.step - NONFINITE_WARN_STEPS + 1
            detail = f"the loss has been NaN or infinite since step {first_bad_step}, so the model is not learning"
            self._warn_once(NumericalFault(kind="nonfinite", since=first_bad_step - 1, step=first_bad_step), detail)

    def record_step(self, metrics: StepMetrics, *, became_nonfinite: bool) -> None:
        """Check a step for a loss spike, and periodically send the buffered losses to the agent.

        Args:
            metrics: The measurements of the step.
            became_nonfinite: Whether this step's update was the first to produce non-finite values.
        """
        detector = self._get_detector(metrics)
        if detector is None:
            return

        step = metrics.step
        update = metrics.update_size
        skipped_steps = self._engine.skips
        loss = math.nan if metrics.loss is None else metrics.loss
        self._unsent_losses.append(loss if math.isfinite(loss) else None)

        if math.isfinite(loss + update) and step >= self._detect_from_step and step not in skipped_steps:
            self._handle_anomaly(detector, detector.add(step, loss, update, metrics.learning_rate))
        elif self._settings.on_spike == "skip" and became_nonfinite:
            self._handle_anomaly(detector, detector.spike_before_nan(step))
        self._update_notes(detector)
        if update > 0 and step in skipped_steps and step - 1 in skipped_steps:
            detail = f"step {step} was to be skipped, but the program modified parameters outside a torch optimizer"
            self._warn_once(NumericalFault(kind="spike", since=step - 1, step=step, until=step), detail)

        is_due = (
            len(self._unsent_losses) >= MAX_BUFFERED_LOSSES or time.monotonic() > self._last_sent_s + SEND_INTERVAL_S
        )
        if is_due or self.fault or became_nonfinite:
            update_size = min(update, _MAX_REPORTED_UPDATE) if math.isfinite(update) else None
            self._reporter.send(Losses(step, tuple(self._unsent_losses), update_size))
            self._unsent_losses = []
            self._last_sent_s = time.monotonic()

    def _get_detector(self, metrics: StepMetrics) -> spikes.SpikeDetector | None:
        """Return the spike detector, or None if this rank does not run it. The rank is chosen at the first loss."""
        if metrics.loss is not None and not self._is_detector_rank_known:
            self._is_detector_rank_known = True
            if ranks.is_loss_rank():
                history = self._engine.notes.loss_history
                self._detector = spikes.SpikeDetector(**history._asdict()) if history else spikes.SpikeDetector()
        return self._detector

    def _update_notes(self, detector: spikes.SpikeDetector) -> None:
        self._engine.notes.loss_history = LossHistory(**vars(detector))

    def _warn_once(self, fault: NumericalFault, detail: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._reporter.send(NumericalFaultDetected(fault, f"{detail}. Training continues"))

    def _handle_anomaly(self, detector: spikes.SpikeDetector, anomaly: spikes.LossAnomaly | None) -> None:
        """Set ``fault`` for a spike that the policy skips, or report the anomaly with advice for a manual rollback."""
        if anomaly is None:
            return

        last_good_step = _last_good_step(anomaly.step)
        fault = NumericalFault(
            kind=anomaly.kind, since=last_good_step, step=anomaly.step, until=anomaly.until + spikes.MARGIN_STEPS
        )
        detail = (
            f"the loss rose above its usual level of {anomaly.level:.4g} in step {anomaly.step}"
            f" and is now {anomaly.loss:.4g}"
        )
        rollback_failed = self._settings.careful_until == anomaly.step <= self._settings.resume_step
        if anomaly.kind == "spike" and self._settings.on_spike == "skip" and not rollback_failed:
            self.fault = NumericalFaultDetected(fault, detail, waits=True)
        elif detector.should_report(anomaly):
            if anomaly.kind == "shift":
                detail += ". It jumped once and has been falling since, which suggests a change in the data"
            advice = f"{self._advice_to_undo(fault)}. {self._describe_kept_state()}"
            self._reporter.send(NumericalFaultDetected(fault, f"{detail}. Training continues. {advice}"))

    def _describe_kept_state(self) -> str:
        if self._settings.files_s or self._settings.files_steps:
            return "The newest checkpoint up to that step is kept"
        return f"Without periodic checkpoints, no state from before it is kept (set {option_names().checkpoints})"

    def _advice_to_undo(self, fault: NumericalFault) -> str:
        if self._engine.is_followed:  # quorum mode cannot roll back a running job, or skip updates
            return (
                "To undo it, stop the job, run 'lmres rollback STEP --checkpoints DIR' with a STEP up to"
                f" {fault.since}, and start the job again without the bad data"
            )
        last_bad_step = fault.until if fault.kind == "spike" else "the last step of the bad data"
        return (
            f"To undo it: lmres rollback STEP --skip N, with a STEP up to {fault.since} and STEP + N = {last_bad_step}"
        )
