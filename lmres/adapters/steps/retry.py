"""Suspend snapshots after a transient failure, and retry with exponential backoff."""

import time
from collections.abc import Callable
from typing import Protocol

from lmres.adapters.steps.limits import TookTooLong
from lmres.errors import CaptureError, LmresError, UnsupportedState, VaultError
from lmres.system.torch_support import explain_error

INITIAL_BACKOFF_S = 2.0
MAX_DOUBLINGS = 7


class ProtectionReporter(Protocol):
    """Tells the user that snapshots have stopped, like ``Reporter``."""

    def report_protection_off(self, reason: str, *, is_final: bool = True) -> None: ...


def is_permanent(error: Exception) -> bool:
    """Return whether every later capture would fail with this error too. Callers must handle ``VaultAway`` first."""
    return isinstance(error, (UnsupportedState, VaultError))


def failure_reason(error: Exception) -> str:
    if isinstance(error, LmresError):
        return str(error)
    return f"failed to capture a snapshot: {explain_error(error)}"


class CaptureRetry:
    """Tracks the backoff after failed captures.

    Only the first of consecutive failures is reported. The agent reports the recovery.

    Attributes:
        reason: Why the last attempt failed. Empty once a snapshot has succeeded again.
        is_suspended: Whether a backoff is running, during which no periodic snapshot is taken.
    """

    def __init__(self, reporter: ProtectionReporter, clock: Callable[[], float] = time.monotonic) -> None:
        self.reason = ""
        self.is_suspended = False
        self._reporter = reporter
        self._clock = clock
        self._failures = 0
        self._retry_at_s = 0.0

    def record_failure(self, error: Exception) -> None:
        if not self.reason:
            is_from_state = isinstance(error, CaptureError) and error.__cause__ is None
            outlook = "Snapshots continue only if that changes" if is_from_state else "Snapshots will be retried"
            self._reporter.report_protection_off(f"{failure_reason(error)}. {outlook}", is_final=False)
        self.reason = failure_reason(error)

        # An attempt that times out blocks the training, so such attempts must be rarer.
        first_delay_s = error.seconds if isinstance(error, TookTooLong) else INITIAL_BACKOFF_S
        delay_s = first_delay_s * 2 ** min(self._failures, MAX_DOUBLINGS)
        self._retry_at_s = self._clock() + delay_s
        self._failures += 1
        self.is_suspended = True

    def resume_if_due(self) -> bool:
        """Lift the suspension if the backoff has expired, and return whether this call lifted it."""
        is_due = self.is_suspended and self._clock() >= self._retry_at_s
        if is_due:
            self.is_suspended = False
        return is_due

    def record_success(self) -> None:
        if not self.is_suspended:
            self.reason = ""
            self._failures = 0
