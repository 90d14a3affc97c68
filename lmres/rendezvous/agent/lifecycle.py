"""Track an agent's state within its process, and the reason to exit: a signal, a request to leave, or an error."""

import contextlib
import queue
import time
from dataclasses import replace
from enum import Enum, auto

from lmres.errors import ExitCode, LmresError
from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.protocol.control_cycle import AgentExit, LeaveRun
from lmres.rendezvous.protocol.planner.preemption import Notice, notice_after_signal

MIN_CYCLE_INTERVAL_S = 0.005


class AgentState(Enum):
    """The agent's lifecycle state, which only torch's main thread changes. ``../README.md`` lists the transitions."""

    CONNECTING = auto()
    """Waiting for the store. No thread could act on a deferred signal yet, so a signal ends the agent immediately."""
    STARTING = auto()
    """The ``ControlLoop`` is being constructed."""
    RUNNING = auto()
    """Control cycles are running, and torch polls the workers."""
    WAITING = auto()
    """Control cycles are running, and torch waits for a new worker group."""
    CLOSING = auto()
    """The agent is leaving the run and shutting down its components."""


class Lifecycle:
    """Holds an agent's state and shutdown requests, and provides the control thread's interruptible sleep.

    No method takes a lock, because some are called from a signal handler.

    Args:
        leave_within_s: The grace period between a termination signal and the agent's exit.
    """

    def __init__(self, leave_within_s: float) -> None:
        self.state = AgentState.CONNECTING
        self.preemption_notice: Notice | None = None
        """The termination signal that this agent has received, if any."""
        self.leave_request: LeaveRun | None = None
        """If set, the next control cycle leaves the run and is the last cycle."""
        self.error: BaseException | None = None
        """The first exception that terminated a background thread."""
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
        """Sleep until the timeout or a call to ``wake``. Wake-ups in quick succession are coalesced."""
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=max(MIN_CYCLE_INTERVAL_S, seconds))
            time.sleep(MIN_CYCLE_INTERVAL_S)
            while True:
                self._wakeups.get_nowait()

    def on_signal(self, name: str) -> bool:
        """Record a termination signal.

        Returns:
            True if the agent will save the training state and then exit by itself, False if it must exit now.
        """
        if self.state is AgentState.CONNECTING:
            return False
        notice = notice_after_signal(self.preemption_notice, name, now_ms(), self._leave_within_ms)
        if notice is not None:
            self.preemption_notice = notice
        elif self.leave_request is None:
            self.leave_request = LeaveRun(reason=f"{name} received again", planned=True)
        self.wake()
        return notice is not None

    def extend_notice(self, within_ms: int) -> Notice:
        """Let the agent stay for at least this time after the signal that it has received, and return the notice."""
        notice = self.preemption_notice
        assert notice is not None
        self.preemption_notice = replace(notice, within_ms=max(notice.within_ms, within_ms))
        return self.preemption_notice

    def close(self, torch_state: str, *, is_run_over: bool) -> None:
        """Enter ``CLOSING``, and make the next control cycle leave the run."""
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
        """Record a thread's fatal error. Only the first error is kept."""
        if self.error is None:
            self.error = error

    def exit_for_error(self) -> AgentExit | None:
        """Return the exit code and reason for the recorded error, or None if no thread has failed."""
        if self.error is None:
            return None
        if (notice := self.preemption_notice) is not None:
            return AgentExit(exit_code=int(notice.exit_code), reason=f"{notice.reason}; {self.error}")
        if isinstance(self.error, LmresError):
            return AgentExit(exit_code=int(self.error.exit_code), reason=str(self.error))
        reason = f"a thread of lmres failed and this agent cannot continue: {self.error!r}; submit the job again"
        return AgentExit(exit_code=int(ExitCode.INFRASTRUCTURE_LOST), reason=reason)
