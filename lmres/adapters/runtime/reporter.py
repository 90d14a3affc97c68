"""Report to the agent what happens to the training state."""

from __future__ import annotations

import json
import os
import time
from typing import Any

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.system.log_output import say
from lmres.system.words import counted

CAPTURED_EVERY_S = 1.0
CAPTURED_AT_ONCE = 3


class Reporter:
    """The connection to the agent. The first few captures are reported at once, later ones about once a second."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._count = 0
        self._last_s = 0.0
        self._nonfinite_reported = False

    def captured(self, step: int, size: int, blocking_ms: float) -> None:
        self._count += 1
        now = time.monotonic()
        if self._count > CAPTURED_AT_ONCE and now - self._last_s < CAPTURED_EVERY_S:
            return
        self._last_s = now
        self._send({"kind": "captured", "step": step, "bytes": size, "blocking_ms": round(blocking_ms, 3)})

    def loaded(self, size: int) -> None:
        """Report the size of the state that will be copied into the program, which takes time without progress."""
        self._send({"kind": "loaded", "bytes": size})

    def seeks(self) -> None:
        """Report that the set-up has ended, so that an error from now on is one of the resume."""
        self._send({"kind": "seeks"})

    def restored(self, step: int, source: str, size: int, duration_ms: float) -> None:
        self._send(
            {
                "kind": "restored",
                "step": step,
                "source": source,
                "bytes": size,
                "duration_ms": round(duration_ms, 3),
                "monotonic_ms": time.monotonic_ns() // 1_000_000,
            }
        )

    def returned(self, level: str, step: int, reason: str, verified: str) -> None:
        """Report the level that the resume has reached, once a new step is made. ``reason``: what differs.
        ``verified``: what was equal to the step from before the restart."""
        self._send({"kind": "returned", "level": level, "step": step, "reason": reason[:2000], "verified": verified})

    def proved(self, way: str, step: int) -> None:
        """Report that no step is left to compare. ``way``: that of this resume if repeated steps have proved it, now or
        earlier in the run; else empty."""
        self._send({"kind": "proved", "way": way, "step": step})

    def unsought(self, reason: str) -> None:
        """Report why a resume would reach only the level ``state``; an empty text if there is no reason any more."""
        self._send({"kind": "unsought", "reason": reason[:2000]})

    def began(self, step: int, *, loaded: bool) -> None:
        """Report where the program begins by itself."""
        self._send({"kind": "began", "step": step, "loaded": loaded})

    def loop_ended(self, step: int, *, is_stopped: bool) -> None:
        """Report that the program has left its training loop, and that the state at that moment is captured.
        ``is_stopped``: it has stopped itself by a clock, and has not finished."""
        self._send({"kind": "loop_ended", "step": step, "is_stopped": is_stopped})

    def saves(self, path: str) -> None:
        self._send({"kind": "saves", "path": path})

    def loads(self, path: str, written_s: float) -> None:
        """Report what the set-up begins to load. ``written_s``: when this job wrote it, in Unix seconds; else 0."""
        self._send({"kind": "loads", "path": path, "written_s": written_s})

    def nonfinite(self, step: int) -> None:
        """Report once that parameters are not finite: they do not recover by themselves."""
        if not self._nonfinite_reported:
            self._nonfinite_reported = True
            self._send({"kind": "nonfinite", "step": step})

    def off(self, reason: str) -> None:
        self._send({"kind": "protection", "armed": False, "reason": reason[:2000]})

    def armed(self, adapter: str, parts: list[str], remark: str) -> None:
        """Report that the state is captured. ``remark``: what the user should know about it, printed by rank 0."""
        reason = {"reason": remark} if remark else {}
        self._send({"kind": "protection", "armed": True, "adapter": adapter, "parts": parts, **reason})
        if remark and os.environ.get("RANK") == "0":
            say(f"lmres: {remark}")

    def pause_at(self) -> int:
        return self._session.pause_at

    def beyond(self) -> int:
        return self._session.beyond

    def paused(self, step: int, *, not_before: int = 0, problem: str = "") -> None:
        """Report that this step is saved, or else the first step that can be saved, or why none can."""
        self._send({"kind": "paused", "step": step, "not_before": not_before, "problem": problem})

    def goes_on(self, step: int) -> None:
        """Report that this worker has left the step after its time limit, without permission."""
        self._send({"kind": "goes_on", "step": step})

    def alive(self) -> None:
        self._session.mark_progress()

    def replays(self, covered: int, modules: int, reason: str) -> None:
        """Report how many modules can be replayed, and why the rest cannot."""
        parts = [f"replay: {covered} of {counted(modules, 'module')}"] if covered else ["replay"]
        detail = reason[:2000] or "all modules that were called"
        self._send({"kind": "protection", "armed": covered > 0, "adapter": "pytorch", "parts": parts, "reason": detail})

    def compared(self, reason: str, *, armed: bool) -> None:
        """Report that this rank is compared with other replicas, or why it is not."""
        what = {"adapter": "corruption", "parts": ["corruption"]}
        self._send({"kind": "protection", "armed": armed, **what, "reason": reason[:2000]})

    def differs(self, **found: Any) -> None:
        """Report a difference between replicas. ``planner.corruption.Difference`` describes the values."""
        self._send({"kind": "differs", **found})

    def _send(self, message: dict[str, Any]) -> None:
        self._session.send(json.dumps(message).encode())
