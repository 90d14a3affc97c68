"""Measure how far the newest safe step and the anchor lag behind the training.

    capture 8       8 is safe       capture 16      16 is safe
    ────┼───────────────┼───────────────┼───────────────┼────▶ time
        │                               ├─ safe_after_s ┤
        ├───────────────────── lag_s ───────────────────┤

The lag peaks just before a step becomes safe, because a failure then still rolls back to the previous safe step. All
results are maxima over the last ``WINDOW_S`` seconds. The caller passes timestamps from the vault's clock.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from lmres.gemini.protocol.inventory import SnapshotKey

if TYPE_CHECKING:
    from lmres.gemini.protocol.coordinator import GroupVerdict

WINDOW_S = 60.0
_MAX_PENDING = 64
_MAX_CHECKPOINTS = 64
_MAX_SAMPLES = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredLag:
    """The replication latency of snapshots, and the work that a failure would undo.

    Attributes:
        safe_after_s: The time from a capture until its step is safe.
        lag_s: The training time that a failure would lose.
        lag_steps: The number of steps that a failure would lose.
    """

    safe_after_s: float
    lag_s: float
    lag_steps: int


class LagMeter:
    """Measures the lag of one vault's snapshots during one generation.

    Attributes:
        safe_after_s: How long the newest safe step took to become safe, or None before the first safe step.
        transfer_s: The part of that time after the previous step was safe.
    """

    def __init__(self) -> None:
        self.safe_after_s: float | None = None
        self.transfer_s = 0.0
        self._safe_at_s = -math.inf
        self._pending: dict[int, float] = {}  # the start time of each step's first capture
        self._safe: tuple[int, float] | None = None  # the newest safe step, and the start time of its first capture
        self._samples: deque[tuple[float, MeasuredLag]] = deque(maxlen=_MAX_SAMPLES)

    @property
    def safe_step(self) -> int:
        """The newest safe step, or 0."""
        return 0 if self._safe is None else self._safe[0]

    def record_capture(self, step: int, began_s: float) -> None:
        """Record that a local rank has delivered a snapshot whose capture started at ``began_s``."""
        self._pending[step] = min(began_s, self._pending.get(step, began_s))
        if len(self._pending) > _MAX_PENDING:
            del self._pending[min(self._pending)]

    def record_safe(self, step: int, now_s: float) -> None:
        """Record that a step has become safe. Steps that are already safe or were not captured here are ignored."""
        began_s = self._pending.get(step)
        if began_s is None:
            return
        self._pending = {pending_step: at_s for pending_step, at_s in self._pending.items() if pending_step > step}
        previous_step, previous_s = self._safe or (step, began_s)
        self._safe = (step, began_s)
        self.safe_after_s = now_s - began_s
        self.transfer_s = now_s - max(began_s, self._safe_at_s)
        self._safe_at_s = now_s

        # The vault only sees captured steps, so extrapolate the current step from the speed between two captures.
        lag_s = now_s - previous_s
        if began_s > previous_s:
            lag_steps = int((step - previous_step) * lag_s / (began_s - previous_s))
        else:
            lag_steps = 0
        self._samples.append((now_s, MeasuredLag(safe_after_s=now_s - began_s, lag_s=lag_s, lag_steps=lag_steps)))

        while self._samples:
            oldest_s, _ = self._samples[0]
            if now_s - oldest_s <= WINDOW_S:
                break
            self._samples.popleft()

    def worst(self, now_s: float) -> MeasuredLag | None:
        """Return the recent maxima, or None before the first safe step. ``lag_s`` grows until the next safe step."""
        if self._safe is None:
            return None
        _, captured_s = self._safe
        samples = [sample for _, sample in self._samples]
        return MeasuredLag(
            safe_after_s=round(max(sample.safe_after_s for sample in samples), 3),
            lag_s=round(max(now_s - captured_s, *(sample.lag_s for sample in samples)), 3),
            lag_steps=max(sample.lag_steps for sample in samples),
        )


class CaptureTimes:
    """Remembers when a vault captured the keys that may become the anchor, across generations."""

    def __init__(self) -> None:
        self._captured_s: dict[SnapshotKey, float] = {}
        self._checkpoints: deque[SnapshotKey] = deque(maxlen=_MAX_CHECKPOINTS)

    def record(self, key: SnapshotKey, began_s: float) -> None:
        self._captured_s.setdefault(key, began_s)

    def prune(self, verdict: GroupVerdict) -> None:
        """Forget the keys that are neither in memory nor among the recent checkpoints."""
        for key in (*verdict.persist, *verdict.kept_files):
            if key in self._checkpoints:
                self._checkpoints.remove(key)
            self._checkpoints.append(key)
        for key in self._captured_s.keys() - self._checkpoints:
            if verdict.is_reusable(key):
                del self._captured_s[key]

    def age_s(self, key: SnapshotKey | None, now_s: float) -> float | None:
        """Return the time since the capture of a key, or None if this vault did not capture it."""
        if key is None or key not in self._captured_s:
            return None
        return round(now_s - self._captured_s[key], 1)
