"""Detect that a node is training without restorable snapshots, before a failure reveals it.

The monitor checks one invariant: **while training advances, the newest safe step must advance too.** It raises an alarm
when several snapshot intervals have passed without a new safe step and training has then continued for a grace period.
Only time in which steps complete is counted, so setup, evaluation, pauses and the resume raise no alarm.

A run without any restorable step gets less time, whatever the size of its state and its interval: the log must say so
within twenty steps or one minute.

The check does not depend on knowing the cause. A known cause only improves the message, or skips the wait if it is
certain that no snapshot will be taken.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from lmres.gemini.protocol.limits import replication_timeout_s
from lmres.rendezvous.protocol.records import VaultSummary
from lmres.system.formatting import format_ranks

MAX_MISSED_INTERVALS = 3
LONG_INTERVAL_S = 120.0
MAX_MISSED_LONG_INTERVALS = 1.25
"""The limit for intervals above ``LONG_INTERVAL_S``, where a missed snapshot is retaken well before the next is due."""
GRACE_MS = 15_000
"""The additional training time before an alarm. It allows for the agent polling its vault only every 5 s."""
MAX_GRACE_MS = 600_000
MAX_COUNTED_STEP_MS = 5_000
"""The most that a single step counts toward the grace period, because its duration may include an evaluation."""
FIRST_SNAPSHOT_STEPS = 16
FIRST_SNAPSHOT_MS = 45_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ProtectionChange:
    """A node's loss or recovery of protection.

    Attributes:
        step: The step at which protection was lost, or the first safe step after it was regained.
    """

    is_protected: bool
    step: int
    reason: str


class ProtectionMonitor:
    """Monitors whether one node keeps producing safe snapshots during one generation.

    Args:
        restored_step: The step from which the generation starts.
        interval_steps: The snapshot interval to assume unless the vault reports a longer interval.
        summary: The vault's latest status, which may be from the previous generation.

    Attributes:
        reason: Why the node is unprotected. Empty while it is protected.
    """

    def __init__(self, *, restored_step: int, interval_steps: int, summary: VaultSummary | None) -> None:
        self.reason = ""
        self._interval_steps = interval_steps
        self._safe_step = summary.safe_step if summary is not None else None
        self._step = restored_step
        self._unprotected_step: int | None = None  # only a later safe step shows that snapshots work again
        self._last_advance_step: int | None = None  # the training step at which the safe step last changed
        self._last_step_ms = 0
        self._overdue_ms = 0
        self._grace_ms = GRACE_MS
        self._captured_steps: dict[int, int] = {}
        self._problem = ""
        self._start_step = -1  # the step before the first one that was seen
        self._start_ms = 0
        self._awaits_first_snapshot = not restored_step
        self._stepped_ranks: set[int] = set()
        self._notice = ""

    def record_first_step(self, rank: int) -> None:
        self._stepped_ranks.add(rank)

    def pop_notice(self) -> str:
        """Return a message about a lack of snapshots that the settings explain, once. Otherwise an empty string."""
        notice, self._notice = self._notice, ""
        return notice

    def record_capture(self, rank: int, step: int) -> None:
        self._captured_steps[rank] = step

    def record_problem(self, problem: str) -> None:
        """Note a problem that may explain a later alarm."""
        self._problem = problem

    def mark_unprotected(self, reason: str, step: int = 0) -> ProtectionChange | None:
        """Mark the node as unprotected and return the change, or None if it was already unprotected."""
        if self.reason:
            return None
        self.reason = reason
        self._unprotected_step = None
        return ProtectionChange(is_protected=False, step=step or self._step, reason=reason)

    def mark_protected(self) -> None:
        """Mark the node as protected again. The caller is responsible for reporting the change."""
        self.reason = ""
        self._last_advance_step = None
        self._overdue_ms = 0

    def check(
        self,
        now_ms: int,
        step: int | None,
        summary: VaultSummary | None,
        local_ranks: Iterable[int],
        *,
        peer_unprotected: bool = False,
    ) -> ProtectionChange | None:
        """Check whether the newest safe step is keeping up with training.

        Args:
            now_ms: The time on the agent's monotonic clock.
            step: The newest completed step, or None before the first step.
            summary: The vault's latest status.
            local_ranks: The ranks that run on this node.
            peer_unprotected: Whether another node has reported that it is unprotected. That stalls the safe step on all
                nodes, so this node raises no alarm.

        Returns:
            The change if the node has just lost or regained protection, otherwise None.
        """
        if self._unprotected_step is None:  # training may have advanced between the last check and losing protection
            self._unprotected_step = max(self._step, step or 0)

        safe_step = summary.safe_step if summary is not None else None
        if safe_step is not None and safe_step != self._safe_step:
            self._safe_step = safe_step
            self._last_advance_step = None
            self._overdue_ms = 0
            self._problem = ""
            if self.reason and safe_step > self._unprotected_step:
                self.reason = ""
                reason = f"the state of step {safe_step} can be restored"
                return ProtectionChange(is_protected=True, step=safe_step, reason=reason)

        if step is None or step <= self._step:
            return None
        if self._start_step < 0:
            self._start_step = step - 1
            self._start_ms = now_ms
        elapsed_ms = now_ms - self._last_step_ms
        self._step = step
        self._last_step_ms = now_ms
        since_step = step if self._last_advance_step is None else self._last_advance_step
        self._last_advance_step = since_step

        interval = self._interval_steps
        allowed_intervals: float = MAX_MISSED_INTERVALS
        if summary is not None:
            interval = max(interval, summary.interval_steps)
            if summary.interval_choice and summary.interval_choice.step_s * interval > LONG_INTERVAL_S:
                allowed_intervals = MAX_MISSED_LONG_INTERVALS
        local_ranks = list(local_ranks)
        if not self.reason and not peer_unprotected and self._is_first_snapshot_late(now_ms, step):
            self._awaits_first_snapshot = False
            without_snapshot = [rank for rank in local_ranks if rank not in self._captured_steps]
            if step - self._start_step <= interval:
                self._notice = f"no snapshot has been taken yet: the interval between snapshots is {interval} steps"
            elif without_snapshot:
                return self.mark_unprotected(self._describe_stall(step, summary, without_snapshot))
        if self.reason or step - since_step <= allowed_intervals * interval:
            return None

        self._overdue_ms += min(elapsed_ms, MAX_COUNTED_STEP_MS)
        if self._overdue_ms < self._grace_ms + 1000 * _replication_allowance_s(summary) or peer_unprotected:
            return None

        self._grace_ms = min(2 * self._grace_ms, MAX_GRACE_MS)  # back off, in case snapshots are merely slow
        stalled_ranks = [rank for rank in local_ranks if self._captured_steps.get(rank, -1) <= since_step + interval]
        return self.mark_unprotected(self._describe_stall(step, summary, stalled_ranks))

    def _is_first_snapshot_late(self, now_ms: int, step: int) -> bool:
        has_trained = step - self._start_step >= FIRST_SNAPSHOT_STEPS and now_ms - self._start_ms >= FIRST_SNAPSHOT_MS
        return self._awaits_first_snapshot and self._safe_step is None and has_trained

    def _describe_stall(self, step: int, summary: VaultSummary | None, stalled_ranks: list[int]) -> str:
        """Explain to the user why the newest restorable step stopped advancing."""
        if summary is None or summary.safe_step is None:
            restorable = "no step can be restored"
        else:
            restorable = f"the newest step that can be restored is {summary.safe_step}"

        if stalled_ranks:
            symptom = f"no recent snapshot completed on {format_ranks(stalled_ranks)}"
            hint = "snapshots may be discarded, for example because the program modifies tensors while they are copied"
        else:
            symptom = "snapshots are not completing on all nodes"
            hint = "another node may not be taking snapshots, peer copies may not be arriving, or replicas may differ"

        without_steps = [rank for rank in stalled_ranks if rank not in self._stepped_ranks]
        if self._stepped_ranks and without_steps:
            cause = (
                f"no optimizer step was seen on {format_ranks(without_steps)}, nor module calls that keep pace with one"
            )
        elif self._problem:
            cause = self._problem
        elif summary is not None and summary.problem:
            cause = summary.problem
        else:
            cause = f"the cause is not known; {hint}"
        return f"training is at step {step}, but {restorable}: {symptom} ({cause})"


def _replication_allowance_s(summary: VaultSummary | None) -> float:
    """Return the extra time that a large snapshot gets: based on its size, or on the network if that is slower."""
    if summary is None:
        return 0
    transfer_s = max(summary.safe_after_s or 0.0, summary.least_copy_s)
    return max(replication_timeout_s(summary.memory_bytes), replication_timeout_s(0, transfer_s))
