"""What the agent remembers of the messages of one worker."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from lmres.errors import ExitCode
from lmres.link import messages

MAX_SAVES = 8
MAX_FACTS, FACT_CHARS = 16, 200
"""Facts are part of each heartbeat, so they are few and short."""


@dataclass(slots=True)
class Reported:
    """What one process of a worker has reported about itself. The thread of the monitor writes it."""

    attached: bool = False
    """The bootstrap runs in it."""
    stepped: bool = False
    """It has completed a new step."""
    seeks: bool = False
    """It restores a state, and its set-up has ended."""
    restore_bytes: int = 0
    unwatched: str | None = None
    """Why its progress can not be recorded, empty if it can. None until the program has imported torch."""
    stacks: tuple[int, int] | None = None
    """The signal that makes it write its stacks, and the descriptor that it writes them to."""
    unprotected: bool = False
    """It takes no snapshots."""
    kept_open: frozenset[int] | None = None
    """Checksums of the files that it keeps open for writing. None before its first step."""
    saves: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_SAVES))
    """The paths of the program's last own checkpoints."""
    loads: str = ""
    """The last such path that its set-up has begun to load."""
    facts: dict[str, str] = field(default_factory=dict)
    """For ``lmres status``. It is replaced and never changed, because another thread reads it."""
    signal: str = ""
    """The last one that it has received, unless its training has reached its end since."""
    loop_end: messages.LoopEnded | None = None
    failed: bool = False
    """Its fault is known, so its exit is no second one."""
    holding: bool = False
    """It has printed its traceback and waits for its end."""
    is_left_out: bool = False
    """A rank of its node has taken their replica out of the training, so it will end by itself."""
    has_exited: bool = False
    """Its exit was noticed, so all of its messages are read."""

    def note(self, message: messages.LinkMessage) -> None:
        match message:
            case messages.Attached():
                self.attached = True
            case messages.FirstStep():
                self.stepped, self.loads = True, ""
            case messages.Seeks():
                self.seeks, self.loads = True, ""
            case messages.StateLoaded():
                self.restore_bytes = message.bytes
            case messages.WatchStatus():
                self.unwatched = "" if message.armed else message.reason[:500] or "unknown"
                if message.signal and message.stacks_fd >= 0:
                    self.stacks = message.signal, message.stacks_fd
            case messages.ProtectionLost():
                self.unprotected = True
            case messages.KeptOpen():
                self.kept_open = message.checksums
            case messages.ProgramSaves():
                self.saves.append(message.path)
            case messages.ProgramLoads():
                self.loads = message.path
            case messages.WorkerFact():
                facts = self.facts | {message.name[:FACT_CHARS]: message.value[:FACT_CHARS]}
                self.facts = dict([(name, value) for name, value in facts.items() if value][:MAX_FACTS])
            case messages.GotSignal():
                self.signal = message.name
            case messages.SignalsSurvived():
                self.signal = ""
            case messages.LoopEnded():
                self.loop_end = message
            case messages.Crashed(is_early=False):
                self.failed = True
            case messages.Holding():
                self.holding = True

    def note_fault(self) -> None:
        """Note that a fault of this process is reported, so that its exit is no second one."""
        self.failed = True

    def note_left_out(self) -> None:
        self.is_left_out = True

    def note_exit(self, status: int) -> None:
        self.has_exited = True
        self.failed |= self.is_left_out and status == ExitCode.INFRASTRUCTURE_LOST
