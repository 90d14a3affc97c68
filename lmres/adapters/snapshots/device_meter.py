"""Give the interval tuner the times of steps, captures and replays as the GPU experiences them.

The host's times say little if it runs ahead: most steps take it a millisecond, and the step that reads the loss takes
as long as all of them. The tuner therefore learns of each step only when the GPU has finished it.

* A snapshot loads the step after its capture, in which the GPU copies it, and the steps from its seal until it is safe.
  The host seals it at its first step after the copy. The steps that the GPU runs until then are left out.
* A capture may wait for room in the launch queue, which delays nothing. Each capture is therefore charged the time of
  the quickest one. If it delays the GPU by more, that shows as a slowdown of its step.
"""

import math
from dataclasses import dataclass, replace
from enum import Enum, auto

from lmres.adapters.runtime.device_clock import DeviceClock
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.interval import CostSample, IntervalTuner


@dataclass(slots=True)
class _Snapshot:
    """A snapshot whose capture has begun.

    Attributes:
        ended_period: The host's measurements since the previous capture, or None for the first capture.
        sealed_s: When the snapshot was sealed, on the host's monotonic clock.
        safe_s: When it became safe, on the same clock.
    """

    step: int
    ended_period: CostSample | None
    sealed_s: float = math.inf
    safe_s: float = math.inf


class _Replay(Enum):
    BEGIN = auto()
    END = auto()
    END_OF_CALIBRATION = auto()


@dataclass(slots=True)
class _Period:
    """What the GPU has done since it reached a capture. All times are device times."""

    snapshot: _Snapshot | None = None
    start_s: float = 0.0
    steps: int = 0
    replay_s: float = 0.0
    calibration_s: float = 0.0


class DeviceMeter:
    """Times the steps of a worker on its GPU, and passes them to the tuner.

    Args:
        clock: The clock of the GPU that runs the steps. The tag of a step's end is the newest snapshot at that time.
        tuner: Receives the periods between captures, and the steps.
        vault: Tells when a snapshot has become safe.
    """

    def __init__(
        self, clock: DeviceClock[_Snapshot | _Replay | None], tuner: IntervalTuner, vault: WorkerVault
    ) -> None:
        self._clock = clock
        self._tuner = tuner
        self._vault = vault
        self._newest: _Snapshot | None = None
        self._least_blocking_s = math.inf
        self._period = _Period()
        self._step_start_s = 0.0
        self._step_replay_s = 0.0
        self._step_calibration_s = 0.0
        self._replay_start_s = 0.0

    @property
    def since_capture(self) -> tuple[int, float]:
        """The steps and the seconds that the GPU has run since the newest capture. Both are 0 until it is there."""
        period = self._period
        if period.snapshot is not self._newest:
            return 0, 0.0
        return period.steps, self._step_start_s - period.start_s

    def on_capture_start(self, step: int, ended_period: CostSample | None) -> None:
        self._newest = _Snapshot(step, ended_period)

    def on_sealed(self, *, blocking_s: float, now_s: float) -> None:
        self._least_blocking_s = min(self._least_blocking_s, blocking_s)
        if self._newest is not None:
            self._newest.sealed_s = now_s

    def begin_replay(self) -> None:
        self._clock.mark(_Replay.BEGIN)

    def end_replay(self, *, is_calibration: bool) -> None:
        self._clock.mark(_Replay.END_OF_CALIBRATION if is_calibration else _Replay.END)

    def end_step(self) -> bool:
        """Mark the end of a step, and pass on the steps that the GPU has finished. Return whether the tuner chose."""
        self._clock.mark(self._newest)
        has_chosen = False
        for tag, at_s in self._clock.take_reached():
            if tag is _Replay.BEGIN:
                self._replay_start_s = at_s
            elif isinstance(tag, _Replay):
                self._add_replay(at_s - self._replay_start_s, is_calibration=tag is _Replay.END_OF_CALIBRATION)
            else:
                if tag is not None and tag is not self._period.snapshot:
                    has_chosen |= self._begin_period(tag)
                has_chosen |= self._add_step(at_s)
        return has_chosen

    @property
    def _capture_s(self) -> float:
        return 0.0 if math.isinf(self._least_blocking_s) else self._least_blocking_s

    def _add_replay(self, replay_s: float, *, is_calibration: bool) -> None:
        self._step_replay_s += replay_s
        if is_calibration:
            self._step_calibration_s += replay_s

    def _begin_period(self, snapshot: _Snapshot) -> bool:
        """End the period before this snapshot. Return whether the tuner has received it."""
        ended = self._period
        self._period = _Period(snapshot, start_s=self._step_start_s)
        if snapshot.ended_period is None or ended.snapshot is None:
            return False
        wall_s = max(self._step_start_s - ended.start_s, 1e-6)
        sample = replace(
            snapshot.ended_period,
            steps=ended.steps,
            wall_s=wall_s,
            patches_s=min(snapshot.ended_period.patches_s, wall_s),
            capture_s=min(self._capture_s, wall_s),
            replay_s=ended.replay_s,
            calibration_s=ended.calibration_s,
        )
        self._tuner.add_sample(sample)
        return True

    def _add_step(self, end_s: float) -> bool:
        """Account for a step that the GPU has finished. Return whether it has completed a comparison."""
        period = self._period
        step_s = end_s - self._step_start_s - self._step_replay_s
        period.steps += 1
        period.replay_s += self._step_replay_s
        period.calibration_s += self._step_calibration_s
        self._step_start_s = end_s
        self._step_replay_s = 0.0
        self._step_calibration_s = 0.0

        snapshot = period.snapshot
        if snapshot is None or not self._tuner.needs_step:
            return False
        if math.isinf(snapshot.safe_s) and self._vault.safe.step >= snapshot.step:
            snapshot.safe_s = self._vault.safe_at_s
        host_end_s = end_s + self._clock.host_offset_s
        if period.steps == 1:
            step_s -= self._capture_s
        elif host_end_s + step_s < snapshot.sealed_s:  # the further step allows for the error of the offset
            return False
        return self._tuner.add_step(step_s, is_safe=host_end_s >= snapshot.safe_s)
