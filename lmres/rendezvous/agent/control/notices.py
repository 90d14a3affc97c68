"""Act on the notice that this agent must leave, as after a signal."""

import logging
import math

from lmres.policy.schema import Recovery
from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.vault_supervisor import durable_directory
from lmres.rendezvous.protocol.planner.preemption import (
    WRITE_SHARE,
    Notice,
)

log = logging.getLogger("lmres")


class NoticeHandler:
    """Shares the time until the agent's exit between the workers and the saving of the state."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._context = parts.context
        self._workers = parts.workers
        self._lifecycle = parts.lifecycle
        self._reporter = parts.reporter

    def take(self) -> Notice | None:
        """Return the preemption notice, if any. The first time, announce it and limit the time to stop the workers."""
        notice = self._lifecycle.preemption_notice
        if notice is not None and self._reporter.is_first_time(notice):
            write_deadline_ms = notice.at_ms + WRITE_SHARE * notice.within_ms
            self._workers.limit_stop_time((write_deadline_ms - now_ms()) / 1000)
            log.warning(
                "%s: this agent exits within %d s, after saving the training state if the policy asks for it; send "
                "another signal to exit immediately",
                notice.reason,
                notice.within_ms // 1000,
            )
        return notice

    def leave_time_to_handlers(self, notice: Notice, *, has_snapshot: bool) -> None:
        """If the next job may need the program's own checkpoint, give its handlers the time that torchrun would."""
        is_state_kept = has_snapshot and (
            durable_directory(self._context.policy) or not self._context.agent.view.is_over
        )
        if not is_state_kept and self._reporter.is_first_time((notice, "handlers")):
            if (
                self._workers.has_default_grace
                and self._context.policy.recovery.leave_within_s == Recovery().leave_within_s
            ):
                within_ms = math.ceil(1000 * torch_agent.DEFAULT_SHUTDOWN_TIMEOUT_S / WRITE_SHARE)
                notice = self._lifecycle.extend_notice(within_ms)
            remaining_s = (notice.at_ms + WRITE_SHARE * notice.within_ms - now_ms()) / 1000
            self._workers.extend_grace(min(remaining_s, torch_agent.DEFAULT_SHUTDOWN_TIMEOUT_S))
