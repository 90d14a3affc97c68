"""Report to the agent what happens to the training state."""

import os
import time

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link import messages
from lmres.link.modules import pack
from lmres.link.page import BEYOND_AT, PAUSE, PAUSE_AT
from lmres.system.log_output import say
from lmres.system.words import counted

CAPTURED_EVERY_S = 1.0
CAPTURED_AT_ONCE = 3


class Reporter:
    """What the snapshots and the resume need of the agent. ``lmres.link.messages`` explains the values.

    The first few snapshots are reported at once, later ones about once a second.
    """

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._count = 0
        self._last_s = 0.0
        self._nonfinite_reported = False

    def captured(self, step: int, size: int, blocking_ms: float) -> None:
        self._count += 1
        now_s = time.monotonic()
        if self._count > CAPTURED_AT_ONCE and now_s - self._last_s < CAPTURED_EVERY_S:
            return
        self._last_s = now_s
        self._session.send(messages.SnapshotTaken(step, size, round(blocking_ms, 3)))

    def loaded(self, size: int) -> None:
        self._session.send(messages.StateLoaded(size))

    def seeks(self) -> None:
        self._session.send(messages.Seeks())

    def restored(self, step: int, source: str, size: int, duration_ms: float) -> None:
        self._session.send(messages.StateRestored(step, source, size, round(duration_ms, 3)))

    def returned(self, level: str, step: int, reason: str, verified: str) -> None:
        self._session.send(messages.LevelReached(level, step, reason, verified))

    def proved(self, way: str, step: int) -> None:
        self._session.send(messages.ProofEnded(way, step))

    def unsought(self, reason: str) -> None:
        self._session.send(messages.CannotSeek(reason))

    def began(self, step: int, *, loaded: bool) -> None:
        self._session.send(messages.ProgramBegan(step, loaded))

    def loop_ended(self, step: int, *, is_stopped: bool) -> None:
        self._session.send(messages.LoopEnded(step, is_stopped))

    def saves(self, path: str) -> None:
        self._session.send(messages.ProgramSaves(path))

    def loads(self, path: str, written_s: float) -> None:
        self._session.send(messages.ProgramLoads(path, written_s))

    def nonfinite(self, step: int) -> None:
        """Report once that parameters are not finite: they do not recover by themselves."""
        if not self._nonfinite_reported:
            self._nonfinite_reported = True
            self._session.send(messages.NotFinite(step))

    def send(self, message: messages.Losses | messages.BadNumbers | messages.NotFinite) -> None:
        self._session.send(message)

    def end_for(self, found: messages.BadNumbers) -> None:
        """Report this, and end the process once the agent has a plan. One that has crashed ends by itself."""
        self._session.send(found)
        if not self._session.crashing:
            self._session.note_crash()
            self._session.hold()
            os._exit(1)

    def off(self, reason: str, *, is_final: bool = True) -> None:
        self._session.send(messages.ProtectionLost(reason, is_final=is_final))

    def armed(self, adapter: str, parts: list[str], remark: str) -> None:
        """Report that the state is captured. ``remark``: what the user should know about it, printed by rank 0."""
        self._session.send(messages.ProtectionStatus(True, adapter, tuple(parts), remark or "capturing"))
        if remark and os.environ.get("RANK", "0") == "0":
            say(f"lmres: {remark}")

    def pause_at(self) -> int:
        """Return the step after which the agent asks the worker to pause; 0 for none."""
        return int(PAUSE.unpack_from(self._session.page, PAUSE_AT)[0])

    def beyond(self) -> int:
        """Return the steps that the worker makes between saving that step and its pause."""
        return int(PAUSE.unpack_from(self._session.page, BEYOND_AT)[0])

    def paused(self, step: int, *, not_before: int = 0, problem: str = "") -> None:
        self._session.send(messages.PauseAnswer(step, not_before, problem))

    def goes_on(self, step: int) -> None:
        self._session.send(messages.PauseLeft(step))

    def alive(self) -> None:
        self._session.mark_progress()

    def replays(self, covered: int, modules: int, reason: str) -> None:
        """Report how many modules can be replayed, and why the rest cannot."""
        if covered:
            part = f"replay: {covered} of {counted(modules, 'module')}"
            default_reason = "all modules that were called"
        else:
            part = "replay"
            default_reason = "the model has no module that can be replayed"
        self._session.send(messages.ProtectionStatus(covered > 0, "pytorch", (part,), reason or default_reason))

    def compared(self, reason: str, *, armed: bool) -> None:
        """Report that this rank is compared with other replicas, or why it is not."""
        self._session.send(messages.ProtectionStatus(armed, "corruption", ("corruption",), reason))

    def differs(self, found: messages.Difference) -> None:
        self._session.send(found)


def report_modules(session: WorkerSession) -> None:
    """Report what the program has imported. Takes some milliseconds, and never raises."""
    try:
        names = [*session.import_order.report(), *session.named_modules]
        session.send(messages.Modules(pack(names)))
    except Exception as error:
        say(f"lmres: failed to report the imported modules to the agent; restarts may be slower: {error!r}")
