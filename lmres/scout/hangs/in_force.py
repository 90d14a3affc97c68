"""Describe the hang timeouts that currently apply to a node's workers, and why, for ``lmres status`` and the log.

An agent publishes them with every heartbeat, so a reason is stored as a short code and worded by the reader.
"""

from dataclasses import dataclass
from typing import Literal

from lmres.scout.hangs import timeout
from lmres.scout.hangs.timeout import StallHistory
from lmres.system.formatting import format_duration

TimeoutReason = Literal["default", "policy", "start", "pause", "group", "last_attempt"]


@dataclass(frozen=True, slots=True, kw_only=True)
class HangTimeouts:
    """The hang timeouts of a worker. Both are equal if the policy fixes the timeout, and during the first steps.

    Attributes:
        short_s: The timeout of a worker that looks stuck.
        long_s: The timeout of a worker that shows activity.
        short_reason: What has determined ``short_s``.
        long_reason: What has determined ``long_s``.
        group_s: The timeout that the program has given a process group, if that has determined ``long_s``.
    """

    short_s: float
    long_s: float
    short_reason: TimeoutReason
    long_reason: TimeoutReason
    group_s: float | None = None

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


def automatic_timeouts(history: StallHistory, *, group_timeout_ms: int, is_awaited: bool) -> HangTimeouts:
    """Return the automatic timeouts of a worker that has completed its first steps.

    Args:
        history: The longest gaps in progress so far.
        group_timeout_ms: The longest timeout that the program has given a process group, or 0.
        is_awaited: Whether this attempt awaits a pause that restarts have not removed.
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
    return HangTimeouts(
        short_s=min(short_ms, long_ms) / 1000,
        long_s=long_ms / 1000,
        short_reason=short_reason,
        long_reason=long_reason,
        group_s=group_timeout_ms / 1000 if long_reason == "group" else None,
    )
