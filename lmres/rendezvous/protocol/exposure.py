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
MISSED_LONG_INTERVALS, LONG_S = 1.25, 120.0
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
        safe = keeping.safe_step if keeping is not None else None
        if safe is not None and safe != self._safe:
            self._safe = safe
            self._since = None
            self._overdue_ms = 0
            self._problem = ""
            if self.reason and safe > self._off_step:
                self.reason = ""
                reason = f"the state of step {safe} can be restored"
                return ProtectionChange(is_protected=True, step=safe, reason=reason)
        if step is None or step <= self._step:
            return None
        took_ms = now_ms - self._stepped_ms
        self._step = step
        self._stepped_ms = now_ms
        since = step if self._since is None else self._since
        self._since = since
        interval = max(self._interval, keeping.interval_steps if keeping is not None else 0)
        is_long = keeping and keeping.interval_choice and keeping.interval_choice.step_s * interval > LONG_S
        if self.reason or step - since <= (MISSED_LONG_INTERVALS if is_long else MISSED_INTERVALS) * interval:
            return None
        self._overdue_ms += min(took_ms, STEP_MS)
        # A large state adds time: by the memory in the vault, or by the link or its limit if that is slower.
        if keeping:
            link_s = max(keeping.safe_after_s or 0.0, keeping.least_copy_s)
        else:
            link_s = 0
        if keeping:
            copying_s = max(round_limit_s(keeping.memory_bytes), round_limit_s(0, link_s))
        else:
            copying_s = 0
        if self._overdue_ms < self._patience_ms + 1000 * copying_s or is_explained:
            return None
        self._patience_ms = min(2 * self._patience_ms, MAX_PATIENCE_MS)  # captures that are only slow are named rarely
        if safe is None:
            kept = "no step can be restored"
        else:
            kept = f"the newest step that can be restored is {safe}"
        problem = self._problem or (keeping.problem if keeping is not None else "")
        if idle := [rank for rank in own if self._captured.get(rank, -1) <= since + interval]:
            found = f"no capture is completed on {ranks(idle)}"
            guess = "captures may be discarded, for example because the program changes tensors while they are copied"
        else:
            found = "captures do not become complete on all nodes"
            guess = "another node may not capture, copies may not arrive, or replicas may differ"
        problem = problem or f"the cause is not known; {guess}"
        return self.end(f"training is at step {step}, but {kept}: {found} ({problem})")
