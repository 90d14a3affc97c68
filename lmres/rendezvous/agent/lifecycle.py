"""Where an agent is in its life, and why it must end: a signal, its own wish to leave, or an error."""

import contextlib
import queue
import time
from enum import Enum, auto

from lmres.errors import ExitCode, LmresError
from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.protocol.control_cycle import AgentExit, LeaveRun
from lmres.rendezvous.protocol.planner.preemption import Notice, notice_after_signal

MIN_CYCLE_INTERVAL_S = 0.005


class AgentState(Enum):
    """What torch's main thread does with the agent. The README has the transitions."""

    CONNECTING = auto()
    """It waits for the store. Nothing would act on a signal later, so a signal ends the agent at once."""
    STARTING = auto()
    """It builds the ``ControlLoop``."""
    RUNNING = auto()
    """The rounds run, and torch polls its workers."""
    WAITING = auto()
    """The rounds run, and torch waits for a new group."""
    CLOSING = auto()
    """The agent leaves the run, and ends its parts."""


class Lifecycle:
    """The state of one agent, and the alarm clock of its control thread. No method takes a lock, because a signal
    handler calls some. ``leave_within_s``: the time that the agent has after a signal."""

    def __init__(self, leave_within_s: float) -> None:
        self.state = AgentState.CONNECTING
        self.preemption_notice: Notice | None = None
        """The signal that has told this agent to end."""
        self.leave_request: LeaveRun | None = None
        """With it, the next round is the last."""
        self.error: BaseException | None = None
        """The first one that has ended a thread."""
        self._leave_within_ms = round(leave_within_s * 1000)
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()

    @property
    def has_loop(self) -> bool:
        """Whether the ``ControlLoop`` exists."""
        return self.state not in (AgentState.CONNECTING, AgentState.STARTING)

    def enter(self, state: AgentState) -> None:
        self.state = state

    def wake(self) -> None:
        """Wake the control thread."""
        self._wakeups.put(None)

    def sleep(self, seconds: float) -> None:
        """Sleep for this time, or until woken. Several wake-ups in a short time count as one."""
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=max(MIN_CYCLE_INTERVAL_S, seconds))
            time.sleep(MIN_CYCLE_INTERVAL_S)
            while True:
                self._wakeups.get_nowait()

    def on_signal(self, name: str) -> bool:
        """Return True if this agent saves its state first and then ends by itself, False if it must end now."""
        if self.state is AgentState.CONNECTING:
            return False
        notice = notice_after_signal(self.preemption_notice, name, now_ms(), self._leave_within_ms)
        if notice is not None:
            self.preemption_notice = notice
        elif self.leave_request is None:
            self.leave_request = LeaveRun(reason=f"{name} received again", planned=True)
        self.wake()
        return notice is not None

    def close(self, torch_state: str, *, is_run_over: bool) -> None:
        """Let the next round leave the run."""
        if self.leave_request is None:
            if self.preemption_notice is not None and self.preemption_notice.reason:
                self.leave_request = LeaveRun(reason=self.preemption_notice.reason, planned=True)
            elif is_run_over:
                self.leave_request = LeaveRun(reason="the run is over", planned=True)
            else:
                self.leave_request = LeaveRun(reason=f"the agent exited ({torch_state})", planned=False)
        self.state = AgentState.CLOSING
        self.wake()

    def fail(self, error: BaseException) -> None:
        if self.error is None:
            self.error = error

    def exit_for_error(self) -> AgentExit | None:
        """Return how an error ends this agent; None if there is none."""
        if self.error is None:
            return None
        if self.preemption_notice is not None:
            return AgentExit(
                exit_code=int(ExitCode.TRAINING_FAILED), reason=f"{self.preemption_notice.reason}; {self.error}"
            )
        if isinstance(self.error, LmresError):
            return AgentExit(exit_code=int(self.error.exit_code), reason=str(self.error))
        reason = f"a thread of lmres failed and this agent cannot continue: {self.error!r}; submit the job again"
        return AgentExit(exit_code=int(ExitCode.INFRASTRUCTURE_LOST), reason=reason)
