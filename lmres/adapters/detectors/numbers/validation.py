"""Decide whether a snapshot is numerically sound, so that the run never restores a damaged state."""

import math
from enum import Enum, auto

from lmres.adapters.capture.copy import CopyResult
from lmres.adapters.detectors.numbers.damage import NonFiniteDetector
from lmres.adapters.detectors.numbers.inspection import PARAMETER, VARIANCE, TensorInspector
from lmres.adapters.detectors.numbers.readings import AsyncMetricReader

OUTLIER_UPDATE_FACTOR = 100
SUSPECT_STEPS = 8
"""The number of steps for which snapshots are rejected after an outlier update, because NaN may follow.

An outlier is more than ``OUTLIER_UPDATE_FACTOR`` times as large as any earlier update.
"""


class SnapshotVerdict(Enum):
    """The result of a snapshot's numerical validation. Only ``GOOD`` snapshots are sealed."""

    GOOD = auto()
    RETAKE = auto()
    """The snapshot is not finite, but the live model's values have just been accepted. The next snapshot will pass."""
    SUSPECT = auto()
    """The snapshot is finite, but closely follows an unusually large update that may lead to NaN."""
    BAD_BUFFERS = auto()
    """Only running variances are damaged. These may legitimately differ between replicas."""
    NOT_FINITE = auto()


class SnapshotValidator:
    """Rejects snapshots that have harmful non-finite values, or that closely follow an unusually large update.

    Args:
        readings: Delivers the losses and update sizes. It is polled before each verdict.
        inspector: Knows which non-finite values the program uses on purpose.
        damage: Inspects the live model if a snapshot is suspect, and is told the result of each validation.
        report_only: Whether the policy only reports non-finite values. Then only the parameters are validated.
    """

    def __init__(
        self, readings: AsyncMetricReader, inspector: TensorInspector, damage: NonFiniteDetector, *, report_only: bool
    ) -> None:
        self._readings = readings
        self._inspector = inspector
        self._damage = damage
        self._report_only = report_only
        self._last_verdict = SnapshotVerdict.GOOD
        self._checks_state = not report_only
        """Whether a snapshot is suspect if something other than its parameters is not finite."""
        self._has_bad_sample = False
        """Whether the values that were sampled after the last update were not finite."""
        self._largest_update = 0.0
        self._update_count = 0
        self._suspect_steps = range(0)
        """The steps that follow the most recent unusually large update."""

    def record_update(self, step: int, update_size: float) -> None:
        """Record the size of a step's parameter update, which is NaN if the sampled values are not finite."""
        self._has_bad_sample = math.isnan(update_size)
        is_outlier = update_size > OUTLIER_UPDATE_FACTOR * self._largest_update > 0
        if is_outlier and self._update_count > SUSPECT_STEPS:
            self._suspect_steps = range(step, step + SUSPECT_STEPS)
        self._largest_update = max(self._largest_update, update_size)
        self._update_count += 1

    def clear_bad_sample(self) -> None:
        """Ignore the last non-finite sample, because the model is no longer suspected of damage."""
        self._has_bad_sample = False

    def validate(self, step: int, copy_result: CopyResult, *, is_forced: bool) -> SnapshotVerdict:
        """Decide whether training could safely resume from a snapshot, and update the damage detector.

        Args:
            step: The step of the snapshot.
            copy_result: The result of the copy, including its finiteness checks.
            is_forced: Whether the snapshot is forced. A forced snapshot is never rejected as ``SUSPECT``.
        """
        self._readings.poll()
        verdict = self._validate_values(step, copy_result, is_forced=is_forced)
        self._last_verdict = verdict
        if verdict is not SnapshotVerdict.GOOD:
            return verdict

        self._damage.record_finite_snapshot(step)
        if step in self._suspect_steps and not self._report_only and not is_forced:
            return SnapshotVerdict.SUSPECT
        self._damage.last_finite_step = step
        return SnapshotVerdict.GOOD

    def _validate_values(self, step: int, copy_result: CopyResult, *, is_forced: bool) -> SnapshotVerdict:
        """Check a snapshot for harmful non-finite values, scanning the live model if there is any sign of them."""
        damage = self._damage
        if copy_result.all_finite and not self._report_only:
            self._checks_state = True
        has_bad_state = self._checks_state and not copy_result.all_finite
        has_bad_sample = self._has_bad_sample and not self._report_only
        may_hide_damage = self._inspector.has_accepted and damage.is_suspected
        if copy_result.finite and not (has_bad_state or has_bad_sample or may_hide_damage):
            return SnapshotVerdict.GOOD

        findings = damage.review(is_urgent=is_forced)
        roles = {finding.role for finding in findings}
        if self._report_only:
            roles &= {PARAMETER}
        if not has_bad_sample:  # the next forward pass may have changed the variances since the copy
            roles.discard(VARIANCE)
        if roles:
            damage.record_nonfinite(damage.last_finite_step, step)
            if roles == {VARIANCE}:
                return SnapshotVerdict.BAD_BUFFERS
            return SnapshotVerdict.NOT_FINITE

        # Retake only once. A second occurrence means that the program overwrites these values before each use.
        if not copy_result.finite and self._last_verdict is not SnapshotVerdict.RETAKE:
            return SnapshotVerdict.RETAKE
        if has_bad_state:
            self._checks_state = False  # the non-finite state is accepted or belongs to no parameter
        return SnapshotVerdict.GOOD
