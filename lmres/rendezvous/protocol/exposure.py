"""Find out, before a failure does, that a node trains without protection.

There is one rule: **while steps advance, the newest restorable step must advance too.** It is broken when several
capture intervals have passed without a new restorable step, and training has then gone on for a while. Only time in
which steps are completed counts. So set-up, evaluations, pauses and the resume raise no alarm.

The rule needs no cause. What is known about the cause only does two things: it words the reason, and it ends the wait
if it is certain that no capture will come.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from lmres.gemini.protocol.limits import round_limit_s
from lmres.rendezvous.protocol.records import VaultSummary
from lmres.scout.consensus import ranks

MISSED_INTERVALS = 3
LONG_S = 120.0
MISSED_LONG_INTERVALS = 1.25
"""In a long interval a missed snapshot is replaced well before the next one."""
PATIENCE_MS = 15_000
"""Training time after the missed intervals. The agent asks its vault only every 5 s."""
MAX_PATIENCE_MS = 600_000
STEP_MS = 5_000
"""The most that one step counts, because its time may include an evaluation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProtectionChange:
    """Protection has ended or is back. ``step``: where it ended, or the first restorable step since."""

    is_protected: bool
    step: int
    reason: str


class Exposure:
    """Follows the protection of one node in one generation. ``reason``: why there is none, empty if there is.

    ``restored_step``: where the generation begins. ``interval_steps``: the capture interval until the vault reports a
    longer one. ``keeping``: the last status of the vault, which may be from the generation before.
    """

    def __init__(self, *, restored_step: int, interval_steps: int, keeping: VaultSummary | None) -> None:
        self.reason = ""
        self._interval = interval_steps
        self._safe = keeping.safe_step if keeping is not None else None
        self._step = restored_step
        self._off_step: int | None = None  # only a later state shows that captures are back
        self._since: int | None = None  # the step at which the restorable step was last seen to move
        self._stepped_ms = 0
        self._overdue_ms = 0
        self._patience_ms = PATIENCE_MS
        self._captured: dict[int, int] = {}
        self._problem = ""

    def captured(self, rank: int, step: int) -> None:
        self._captured[rank] = step

    def suspect(self, problem: str) -> None:
        """Note a problem that may explain a later alarm."""
        self._problem = problem

    def end(self, reason: str, step: int = 0) -> ProtectionChange | None:
        """Note that no capture will come for now. Returns None if the node is known to be unprotected already."""
        if self.reason:
            return None
        self.reason = reason
        self._off_step = None
        return ProtectionChange(is_protected=False, step=step or self._step, reason=reason)

    def resume(self) -> None:
        """Note that captures are back, and that this was reported."""
        self.reason = ""
        self._since = None
        self._overdue_ms = 0

    def look(
        self,
        now_ms: int,
        step: int | None,
        keeping: VaultSummary | None,
        own: Iterable[int],
        *,
        is_explained: bool = False,
    ) -> ProtectionChange | None:
        """Apply the rule. ``step``: the newest completed one, None before the first. ``own``: the ranks of this node.

        ``is_explained``: another node has reported that it is not protected, which holds up all others too.
        """
        if self._off_step is None:  # steps may have been made between the last look and the end of protection
            self._off_step = max(self._step, step or 0)

        safe_step = keeping.safe_step if keeping is not None else None
        if safe_step is not None and safe_step != self._safe:
            self._safe = safe_step
            self._since = None
            self._overdue_ms = 0
            self._problem = ""
            if self.reason and safe_step > self._off_step:
                self.reason = ""
                reason = f"the state of step {safe_step} can be restored"
                return ProtectionChange(is_protected=True, step=safe_step, reason=reason)

        if step is None or step <= self._step:
            return None
        elapsed_ms = now_ms - self._stepped_ms
        self._step = step
        self._stepped_ms = now_ms
        since_step = step if self._since is None else self._since
        self._since = since_step

        interval = self._interval
        allowed_intervals: float = MISSED_INTERVALS
        if keeping is not None:
            interval = max(interval, keeping.interval_steps)
            if keeping.interval_choice and keeping.interval_choice.step_s * interval > LONG_S:
                allowed_intervals = MISSED_LONG_INTERVALS
        if self.reason or step - since_step <= allowed_intervals * interval:
            return None

        self._overdue_ms += min(elapsed_ms, STEP_MS)
        if self._overdue_ms < self._patience_ms + 1000 * _replication_allowance_s(keeping) or is_explained:
            return None

        self._patience_ms = min(2 * self._patience_ms, MAX_PATIENCE_MS)  # captures that are only slow are named rarely
        stalled_ranks = [rank for rank in own if self._captured.get(rank, -1) <= since_step + interval]
        return self.end(self._describe_stall(step, keeping, stalled_ranks))

    def _describe_stall(self, step: int, summary: VaultSummary | None, stalled_ranks: list[int]) -> str:
        """Explain to the user why the newest restorable step stopped advancing."""
        if summary is None or summary.safe_step is None:
            restorable = "no step can be restored"
        else:
            restorable = f"the newest step that can be restored is {summary.safe_step}"

        if stalled_ranks:
            symptom = f"no recent snapshot completed on {ranks(stalled_ranks)}"
            hint = "snapshots may be discarded, for example because the program modifies tensors while they are copied"
        else:
            symptom = "snapshots are not completing on all nodes"
            hint = "another node may not be taking snapshots, peer copies may not be arriving, or replicas may differ"

        if self._problem:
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
    return max(round_limit_s(summary.memory_bytes), round_limit_s(0, transfer_s))
