"""Answer an ``Update`` request with this node's ``CodeStaged`` report.

The files are copied in a separate thread, so that a slow file system cannot delay the agent's heartbeats.
"""

import functools
from collections.abc import Callable
from dataclasses import replace

from lmres.rendezvous.agent.code.keeper import CodeKeeper
from lmres.rendezvous.agent.context import AgentContext, start_thread
from lmres.rendezvous.agent.trial_monitor import TrialMonitor
from lmres.rendezvous.protocol.control_cycle import CycleOutcome
from lmres.rendezvous.protocol.levels import MAX_REASON_CHARS
from lmres.rendezvous.protocol.planner import updates
from lmres.rendezvous.protocol.records import CodeStaged, Update


class UpdateStager:
    """Stages each requested code version once, if this node has a slot.

    Args:
        context: The agent's shared state.
        keeper: Copies and compiles the files, and refuses new arguments from an untrusted store.
        timings: Provides the slowest start and step of the local workers.
        on_error: Receives the exception that terminated the staging thread.
    """

    def __init__(
        self,
        context: AgentContext,
        keeper: CodeKeeper,
        timings: TrialMonitor,
        on_error: Callable[[BaseException], None],
    ) -> None:
        self._context = context
        self._keeper = keeper
        self._timings = timings
        self._on_error = on_error
        self._request: Update | None = None
        self.report: CodeStaged | None = None
        """The answer to the latest request, once the files are staged."""

    def on_cycle(self, outcome: CycleOutcome) -> None:
        """Begin to stage a new request. Starting workers first complete a step, which shows what files they read."""
        view = self._context.agent.view
        request = updates.pending_update(view)
        if request is None or request == self._request or outcome.plan is None or outcome.slot is None:
            return
        is_starting = not self._timings.has_stepped(outcome.plan.generation)
        is_returning_replica = self._context.is_quorum_mode and outcome.plan.generation > 1
        may_stay_idle = view.awaited_update() is not None or is_returning_replica
        if is_starting and not may_stay_idle:
            return
        self._request = request
        start_thread("lmres-stage", functools.partial(self._stage, request), self._on_error)

    def _stage(self, request: Update) -> None:
        report = CodeStaged(
            generation=request.generation,
            node_id="",
            incarnation="",
            number=request.number,
            problem=updates.arguments_problem(request.arguments or ()),
            longest_start_ms=self._timings.longest_start_ms,
            longest_step_ms=self._timings.longest_step_ms,
        )
        # A waiting run never returns to its failed code, so it can be updated even if it keeps no copies.
        reads_disk = self._context.policy.workers.code == "disk" and request.arguments is None
        is_waiting = self._context.agent.view.awaited_update() is not None
        if not report.problem and not (reads_disk and is_waiting):
            staged = self._keeper.stage(request)
            problem = staged.problem[:MAX_REASON_CHARS]
            report = replace(report, changes_digest=staged.changes_digest, changed=staged.changed, problem=problem)
        if request is self._request:
            self.report = report
            self._context.wake()
