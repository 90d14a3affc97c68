"""Protect the training state: attach to the vault as soon as torch is imported, before the program's code runs.

If this fails in a worker that starts at step 0, the program runs without protection. A worker that must continue from a
later step would silently start again at step 0. So it reports the reason instead, and waits for the plan like a crashed
worker.
"""

from __future__ import annotations

import os
import time

from lmres.adapters.bootstrap import crash
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.log_output import say
from lmres.adapters.runtime.steps import StepCounter

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from typing import Any, NoReturn

VARIABLE = "LMRES_CHECKPOINT"
CAPTURED_EVERY_S = 1.0
CAPTURED_AT_ONCE = 3
RESTORE_S = 600.0


def attach(text: str, session: WorkerSession, counter: StepCounter) -> None:
    """Attach to the vault. ``text``: the value of ``VARIABLE``. Does not raise."""
    from lmres.adapters.resume import settings as records

    reporter = Reporter(session)
    resume_step = 0
    try:
        settings = records.decode(text)
        resume_step = settings.resume_step
        _build(settings, session, counter, reporter)
    except Exception as error:
        if resume_step:
            end_worker(session, f"lmres.errors.{_error_name(error)}", str(error) or repr(error))
        reporter.off(str(error) or repr(error))


def _error_name(error: BaseException) -> str:
    name = type(error).__name__
    return name if name in ("ResumeError", "StateError") else "VaultError"


def _build(settings: Any, session: WorkerSession, counter: StepCounter, reporter: Reporter) -> None:
    from lmres.adapters.bootstrap.assemble import build

    vault, restored = open_vault(settings, int(os.environ["RANK"]))
    attachment = build(settings, vault, restored, reporter, counter.reached)
    attachment.engine.on_failure = lambda error: end_worker(session, f"lmres.errors.{type(error).__name__}", str(error))
    session.attachment = attachment
    counter.follow(settings.resume_step)
    if settings.hands_off:
        attachment.engine.on_aside = lambda: _stop_protection(counter, reporter)


def open_vault(settings: Any, rank: int) -> tuple[Any, Any]:
    """Return the connection to the vault, and the state that this worker start restores, None if there is none. Raises
    VaultError and StateError."""
    from lmres.errors import StateError
    from lmres.gemini.client.worker import WorkerVault

    vault = WorkerVault.connect(settings.vault, rank=rank, generation=settings.generation, run_id=settings.run_id)
    restored = vault.await_restore(RESTORE_S) if settings.resume_step else None
    if settings.resume_step and (restored is None or restored.step != settings.resume_step):
        available = f"step {restored.step}" if restored is not None else "no state"
        raise StateError(f"the vault has {available} for rank {rank}, but the plan needs step {settings.resume_step}")
    return vault, restored


def _stop_protection(counter: StepCounter, reporter: Reporter) -> None:
    counter.count()
    reporter.off("the same failure occurred repeatedly, so the program runs without protection until its next restart")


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

    def returned(self, level: str, step: int, reason: str) -> None:
        """Report the level that the way back has reached, once a new step is made. ``reason``: what differs."""
        self._send({"kind": "returned", "level": level, "step": step, "reason": reason[:2000]})

    def began(self, step: int, *, loaded: bool, reason: str) -> None:
        """Report where the program begins by itself. ``reason``: why it has no state, if the worker knows that."""
        self._send({"kind": "began", "step": step, "loaded": loaded, "reason": reason})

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
        parts = [f"replay: {covered} of {modules} modules"] if covered else ["replay"]
        detail = reason[:2000] or "all modules that were called"
        self._send({"kind": "protection", "armed": covered > 0, "adapter": "pytorch", "parts": parts, "reason": detail})

    def _send(self, message: dict[str, Any]) -> None:
        import json

        self._session.send(json.dumps(message).encode())


def end_worker(session: WorkerSession, type_name: str, message: str) -> NoReturn:
    """End this process like a crashed worker: report the error, wait for the plan, exit with code 1."""
    say(f"lmres: {message}")
    session.crashing = True
    session.send(crash.report(session.step, time.monotonic_ns() // 1_000_000, type_name, message, ""))
    crash.hold(session)
    os._exit(1)
