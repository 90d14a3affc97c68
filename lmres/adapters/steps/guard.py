"""Run the work of lmres so that no error reaches the program.

If the vault is unavailable, the current snapshot is lost. A failed capture or measurement is retried with a backoff. An
error in bookkeeping that later snapshots depend on ends protection.
"""

from collections.abc import Callable
from enum import Enum, auto

from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.steps.retry import CaptureRetry, ProtectionReporter, failure_reason, is_permanent
from lmres.errors import VaultAway


class Activity(Enum):
    """Work whose failure does not invalidate later snapshots. A failed activity is suspended until the backoff ends."""

    SNAPSHOTS = auto()
    STEP_HASHES = auto()
    NUMERICS = auto()


class Guard:
    """Runs internal code, and decides what its errors cost.

    Attributes:
        retry: The backoff after a failed activity.
        suspended: The activities that have failed since the backoff last ended.
        on_error: Called with each error before it is handled, to abandon the pending capture.
    """

    def __init__(self, reporter: ProtectionReporter) -> None:
        self.retry = CaptureRetry(reporter)
        self.suspended: set[Activity] = set()
        self.on_error: Callable[[Exception], None] = lambda _: None
        self._reporter = reporter
        self._has_given_up = False

    @property
    def is_protected(self) -> bool:
        return not self._has_given_up

    def give_up(self, reason: str) -> None:
        """End protection and report the reason."""
        self._has_given_up = True
        self._reporter.report_protection_off(reason)

    def _call(self, work: Callable[[], object]) -> object:
        return work()

    def run(self, work: Callable[[], object], activity: Activity | None = None) -> object:
        """Run ``work``, and handle its errors.

        Args:
            work: The function to run.
            activity: The activity to suspend after a transient error. If None, any error other than an unavailable
                vault ends protection.

        Returns:
            The result of ``work``, or None if it failed or the activity is suspended.
        """
        if self.suspended and activity in self.suspended:
            return None
        try:
            return self._call(work)
        except Exception as error:
            self.handle_error(error, activity)
        return None

    def handle_error(self, error: Exception, activity: Activity | None = None) -> None:
        """React to an error like ``run``. Code that runs in every step catches its own errors, which is cheaper."""
        if isinstance(error, VaultAway):  # this capture is lost; later captures go to the replacement vault
            self.on_error(error)
            return
        reraise_if_from_signal(error)
        self.on_error(error)
        if activity is None or is_permanent(error):
            self.give_up(failure_reason(error))
        else:
            self.suspended.add(activity)
            self.retry.record_failure(error)

    def resume_if_due(self) -> bool:
        """Lift all suspensions if the backoff has expired, and return whether this call lifted them."""
        is_due = self.retry.resume_if_due()
        if is_due:
            self.suspended.clear()
        return is_due
