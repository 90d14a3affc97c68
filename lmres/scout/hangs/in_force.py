"""Describe the hang timeouts that currently apply to a node's workers, and why, for ``lmres status`` and the log.

An agent publishes them with every heartbeat, so a reason is stored as a short code and worded by the reader.
"""

from dataclasses import dataclass
from typing import Literal

from lmres.scout.hangs import timeout
from lmres.scout.hangs.standstill import Standstill
from lmres.scout.hangs.timeout import StallHistory
from lmres.scout.waits import WaitReason
from lmres.system.formatting import format_duration

TimeoutReason = Literal["default", "policy", "start", "pause", "group", "last_attempt"]


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlyWait:
    """How long one kind of standstill must last before an early restart.

    Attributes:
        reason: What has determined ``wait_s``.
        longest_pause_s: The longest such standstill that has ended by itself.
    """

    wait_s: float
    reason: WaitReason
    longest_pause_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlyWaits:
    """The waits before an early restart, and the cost of a recovery to which they are proportional."""

    deadlock: EarlyWait
    blocked: EarlyWait
    recovery_s: float

    @property
    def are_raised(self) -> bool:
        return (self.deadlock.reason, self.blocked.reason) != ("floor", "floor")

    def describe(self) -> str:
        return f"if deadlocked or stopped, {self._explain(self.deadlock)}; if blocked, {self._explain(self.blocked)}"

    def _explain(self, wait: EarlyWait) -> str:
        explanation = {
            "floor": "the default",
            "recovery": f"a recovery costs {format_duration(self.recovery_s)}",
            "pause": f"such a pause of {format_duration(wait.longest_pause_s)} has ended by itself",
            "ceiling": "the hang timeout",
        }[wait.reason]
        return f"{format_duration(wait.wait_s)} ({explanation})"


@dataclass(frozen=True, slots=True, kw_only=True)
class HangTimeouts:
    """The hang timeouts of a worker. Both are equal if the policy fixes the timeout, and during the first steps.

    Attributes:
        short_s: The timeout of a worker that looks stuck.
        long_s: The timeout of a worker that shows activity.
        short_reason: What has determined ``short_s``.
        long_reason: What has determined ``long_s``.
        group_s: The timeout that the program has given a process group, if that has determined ``long_s``.
        early: The waits before an early restart, or None if the run makes none at present.
        longest_pause_s: The longest time without progress that has ended by itself, except in collectives and saves.
    """

    short_s: float
    long_s: float
    short_reason: TimeoutReason
    long_reason: TimeoutReason
    group_s: float | None = None
    early: EarlyWaits | None = None
    longest_pause_s: float | None = None

    def describe(self) -> str:
        long_text = self._explain(self.long_s, self.long_reason)
        if self.long_reason in ("policy", "start"):
            return long_text
        return f"if stuck, {self._explain(self.short_s, self.short_reason)}; if working, {long_text}"

    def _explain(self, seconds: float, reason: TimeoutReason) -> str:
        explanation = {
            "default": "the default",
            "policy": "set by detection.hang_timeout_s",
            "start": "until the first steps are complete",
            "pause": "raised by an earlier pause that ended by itself",
            "group": "the program's timeout for a process group",
            "last_attempt": "restarts have not removed the last pause",
        }[reason]
        if reason == "group" and self.group_s is not None and self.group_s > seconds:
            explanation = f"the limit for the program's process group timeout of {format_duration(self.group_s)}"
        return f"{format_duration(seconds)} ({explanation})"


def single_timeout(timeout_ms: int, reason: TimeoutReason) -> HangTimeouts:
    """Return a timeout that applies whether or not the worker shows activity."""
    return HangTimeouts(short_s=timeout_ms / 1000, long_s=timeout_ms / 1000, short_reason=reason, long_reason=reason)


def automatic_timeouts(
    history: StallHistory, *, group_timeout_ms: int, is_awaited: bool, recovery_ms: int | None = None
) -> HangTimeouts:
    """Return the automatic timeouts of a worker that has completed its first steps.

    Args:
        history: The longest gaps in progress so far.
        group_timeout_ms: The longest timeout that the program has given a process group, or 0.
        is_awaited: Whether this attempt awaits a pause that restarts have not removed.
        recovery_ms: The cost of a recovery, or None if the run must not restart early.
    """
    short_ms = timeout.short_timeout_ms(history, is_awaited=is_awaited)
    long_ms = timeout.timeout_ms("auto", history, group_timeout_ms=group_timeout_ms)
    short_reason: TimeoutReason = "pause" if short_ms > timeout.AUTO_MIN_MS else "default"
    long_reason: TimeoutReason = "pause" if long_ms > timeout.LONG_TIMEOUT_MIN_MS else "default"
    if is_awaited:
        long_ms = max(long_ms, timeout.AWAITED_MAX_MS)
        short_reason = "last_attempt"
        long_reason = "last_attempt"
    elif long_ms > timeout.timeout_ms("auto", history):
        long_reason = "group"

    early = None
    if recovery_ms is not None and not is_awaited:

        def describe(kind: Standstill, pause_ms: int) -> EarlyWait:
            wait_ms, reason = timeout.early_wait(kind, history, recovery_ms=recovery_ms, long_ms=long_ms)
            return EarlyWait(wait_s=wait_ms / 1000, reason=reason, longest_pause_s=pause_ms / 1000)

        early = EarlyWaits(
            deadlock=describe("deadlock", history.deadlock_ms),
            blocked=describe("blocked", history.blocked_ms),
            recovery_s=recovery_ms / 1000,
        )
    return HangTimeouts(
        short_s=min(short_ms, long_ms) / 1000,
        long_s=long_ms / 1000,
        short_reason=short_reason,
        long_reason=long_reason,
        group_s=group_timeout_ms / 1000 if long_reason == "group" else None,
        early=early,
        longest_pause_s=history.longest_ms / 1000,
    )
