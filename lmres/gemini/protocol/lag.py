"""Measure how far the newest safe step is behind the training. Pure.

    capture 8       8 is safe       capture 16      16 is safe
    ────┼───────────────┼───────────────┼───────────────┼────▶ time
        │                               ├─ safe_after_s ┤
        ├───────────────────── lag_s ───────────────────┤

The lag is largest just before a step becomes safe, since a fault then still leads back to the step before. All figures
are the worst ones of the last ``WINDOW_S``. Times are seconds of the vault's own clock.
"""

from collections import deque
from dataclasses import dataclass

WINDOW_S = 60.0
_MAX_PENDING = 64
_MAX_SAMPLES = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredLag:
    """``safe_after_s``: from a capture until its step is safe. ``lag_s``, ``lag_steps``: what a fault would cost."""

    safe_after_s: float
    lag_s: float
    lag_steps: int


class LagMeter:
    """Follows the captures of one vault in one generation. ``safe_after_s``: of the newest safe step."""

    def __init__(self) -> None:
        self.safe_after_s: float | None = None
        self._pending: dict[int, float] = {}  # by step, when its first capture began
        self._safe: tuple[int, float] | None = None  # likewise
        self._samples: deque[tuple[float, MeasuredLag]] = deque(maxlen=_MAX_SAMPLES)

    def record_capture(self, step: int, began_s: float) -> None:
        """Note that a local rank has handed over this step."""
        self._pending[step] = min(began_s, self._pending.get(step, began_s))
        if len(self._pending) > _MAX_PENDING:
            del self._pending[min(self._pending)]

    def record_safe(self, step: int, now_s: float) -> None:
        """Note the newest safe step. One that is known already, or was not captured here, changes nothing."""
        began_s = self._pending.get(step)
        if began_s is None:
            return
        self._pending = {pending_step: at_s for pending_step, at_s in self._pending.items() if pending_step > step}
        previous_step, previous_s = self._safe or (step, began_s)
        self._safe = (step, began_s)
        self.safe_after_s = now_s - began_s

        # The vault sees only captured steps. Those made since the capture follow from the speed between two captures.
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
        """Return the figures, None before a captured step is safe. While no newer one becomes safe, the lag grows."""
        if self._safe is None:
            return None
        _, captured_s = self._safe
        samples = [sample for _, sample in self._samples]
        return MeasuredLag(
            safe_after_s=round(max(sample.safe_after_s for sample in samples), 3),
            lag_s=round(max(now_s - captured_s, *(sample.lag_s for sample in samples)), 3),
            lag_steps=max(sample.lag_steps for sample in samples),
        )
