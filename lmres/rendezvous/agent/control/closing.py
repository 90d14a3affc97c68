"""Leave the run, and shut the components of an agent down in order."""

import contextlib
import logging
import subprocess
from collections.abc import Callable

from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.control.notices import NoticeHandler
from lmres.rendezvous.agent.control.outages import OutageHandler
from lmres.rendezvous.agent.control.rescue import StateRescue
from lmres.rendezvous.agent.control.timeouts import SilenceGuard
from lmres.rendezvous.protocol.planner.preemption import (
    STORE_HOST_LINGER_MS,
    has_stopped_itself,
)

log = logging.getLogger("lmres")

CLOSE_TIMEOUT_S = 8.0
_EARLY_EXIT = "this agent exits before the run has ended"
AT_EXIT = "exit"
"""The ``torch_state`` that is used if the interpreter exits before torch has shut the agent down."""


class AgentCloser:
    """Shuts an agent down. Runs in torch's main thread.

    Args:
        parts: The agent's components.
        rescue: Saves the state without a plan.
        notices: Knows whether the agent must leave.
        silence: Has the timeouts in force, and sends the guardian's heartbeats.
        outages: Has the link to the other hosts.
    """

    def __init__(
        self,
        parts: Components,
        rescue: StateRescue,
        notices: NoticeHandler,
        silence: SilenceGuard,
        outages: OutageHandler,
    ) -> None:
        self._parts = parts
        self._context = parts.context
        self._workers = parts.workers
        self._lifecycle = parts.lifecycle
        self._connection = parts.connection
        self._vault = parts.vault
        self._rescue = rescue
        self._notices = notices
        self._silence = silence
        self._outages = outages

    def close(
        self, torch_state: str, *, finish_workers: Callable[[], None], join_control_thread: Callable[[], None]
    ) -> None:
        """Leave the run and shut down all components. Finishes in bounded time and never raises."""
        parts = self._parts
        view = self._context.agent.view  # The last agent to leave deletes the run's records.
        is_finished = view.finished is not None and view.finished.exit_code == 0 and not has_stopped_itself(view)
        abandoned = self._rescue.abandoned_plan()
        run_cleanup_steps(
            self._stop_store_supervisor,
            finish_workers,
            lambda: self._lifecycle.close(torch_state, is_run_over=self._is_run_over()),
            self._workers.stop,
            join_control_thread,
            lambda: self._rescue.save(abandoned, may_use_fallbacks=self._rescue.wants_files, cause=_EARLY_EXIT),
            lambda: self._workers.join_stop(self._context.policy.workers.stop_grace_s + CLOSE_TIMEOUT_S),
            lambda: self._report_left(torch_state),
            self._workers.close,
            parts.readiness.close,
            parts.code.close,
            parts.detectors.close,
            self._outages.link.close,
            parts.peers.close,
            lambda: self._close_vault(is_finished=is_finished),
            self._context.guardian.close,
            # Keep the heartbeats going until here, or the guardian would kill workers that still have time to save.
            self._silence.stop,
            self._tell_store_of_success,
            parts.store_watch.stop,
            # The store process exits once the last agent has said goodbye.
            lambda: self._connection.store.bye(timeout_ms=1_000),
            self._connection.store.close,
            parts.master_port.release,
            self._reap_server,
        )

    def _tell_store_of_success(self) -> None:
        def may_wait() -> bool:
            return self._lifecycle.preemption_notice is None and self._notices.take() is None

        self._outages.link.deliver_result(self._connection.store, may_wait)

    def _stop_store_supervisor(self) -> None:
        if self._connection.supervisor is not None:
            self._connection.supervisor.stop()

    def _is_run_over(self) -> bool:
        outcome = self._parts.outcome
        return outcome is not None and outcome.end is not None and outcome.end.run_over

    def _close_vault(self, *, is_finished: bool) -> None:
        if self._vault is not None:
            grace_expired = (
                self._lifecycle.preemption_notice is not None and self._lifecycle.preemption_notice.is_expired(now_ms())
            )
            self._vault.close(urgent=grace_expired, is_finished=is_finished)

    def _report_left(self, torch_state: str) -> None:
        agent = self._context.agent
        leave = self._lifecycle.leave_request
        reason = leave.reason if leave is not None else ""
        self._context.events.emit("agent_left", agent.view.generation, address=agent.me.address, reason=reason)
        if torch_state == AT_EXIT:
            torch_agent.ignore_signals()  # A second signal would interrupt the interpreter's shutdown.

    def _reap_server(self) -> None:
        """Wait briefly for the local store process, which exits once the last agent has left.

        If the store would be killed together with this agent, wait longer. Otherwise an agent that has not yet read the
        run's result would request a new job.
        """
        wait_ms = 1_000
        notice = self._lifecycle.preemption_notice
        if self._connection.store_exits_with_agent and self._is_run_over():
            if notice is None:
                wait_ms = STORE_HOST_LINGER_MS
            else:
                wait_ms = min(STORE_HOST_LINGER_MS, notice.deadline_ms - now_ms())
        if self._connection.server is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._connection.server.wait(max(0, wait_ms) / 1000)


def run_cleanup_steps(*steps: Callable[[], object]) -> None:
    """Run shutdown steps in order. If a step raises, log the exception and continue with the next step."""
    for step in steps:
        try:
            step()
        except Exception:
            log.exception("a cleanup step failed while this agent was shutting down; continuing the shutdown")
