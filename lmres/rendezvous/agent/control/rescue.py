"""Write the vault's snapshots to files when no plan will order it: the store is silent, or this agent exits early."""

from lmres.errors import LmresError
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.vault_controller import STORE_OUTAGE
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.preemption import (
    INTERRUPT_REASON,
)
from lmres.rendezvous.protocol.planner.resume import next_suspect_ranges
from lmres.rendezvous.protocol.records import (
    Evidence,
)


class StateRescue:
    """Saves this node's part of the training state on its own."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._context = parts.context
        self._workers = parts.workers
        self._lifecycle = parts.lifecycle
        self._vault = parts.vault
        self._detectors = parts.detectors
        self.was_unheard = False
        """Whether the run may have decided without this host since it last had a slot."""

    def save(self, plan: Plan | None, *, may_use_fallbacks: bool, cause: str, finished_step: int | None = None) -> None:
        """Write the vault's newest snapshots that are not suspect to files.

        Args:
            plan: The plan under which they were taken. Nothing is written without one.
            may_use_fallbacks: Whether to write elsewhere if the checkpoint directory is missing or fails.
            cause: Why they are written, for the log.
            finished_step: The last step, if the training has finished.
        """
        if self._vault is None or plan is None:
            return
        self._detectors.process_corruption_events()
        agent = self._context.agent
        local_evidence = [
            report for report in self._workers.reports if isinstance(report, Evidence) and report.reaction == "recover"
        ]
        all_evidence = (*agent.group_records.failures(plan.generation), *local_evidence)
        trusted_keys = [evidence.trusted for evidence in all_evidence if evidence.trusted]
        oldest_trusted = min(((step, origin) for step, origin in trusted_keys if step), default=None)
        suspect_ranges = next_suspect_ranges(plan, oldest_trusted)
        self._vault.rescue(
            plan.generation,
            suspect_ranges,
            list_all_ranks=not agent.settings.config.is_large,
            may_use_fallbacks=may_use_fallbacks,
            cause=cause,
            finished_step=finished_step,
        )

    def save_as_precaution(self, *, may_use_fallbacks: bool = False) -> None:
        """Persist the vault's newest snapshots as a precaution, because the store may be lost.

        Args:
            may_use_fallbacks: Whether to write elsewhere if the checkpoint directory is missing or fails.
        """
        plan = self._parts.plan
        if plan is None or plan.action == "stop" or self._parts.pending_exit() or self._lifecycle.leave_request:
            return
        self.save(plan, may_use_fallbacks=may_use_fallbacks, cause=STORE_OUTAGE)

    @property
    def wants_files(self) -> bool:
        """Whether the state is to outlive this agent even without a checkpoint directory."""
        notice = self._lifecycle.preemption_notice
        return notice is None or notice.reason != INTERRUPT_REASON

    def abandoned_plan(self) -> Plan | None:
        """Return the current plan if this agent leaves a run whose state no other agent can be trusted to save."""
        view = self._context.agent.view
        plan = self._parts.plan
        is_in_a_hurry = self._lifecycle.leave_request is not None  # after a second signal
        if self.was_unheard and not is_in_a_hurry and self._holds_newer_state():
            return self._parts.workers_plan
        if plan is None or view.is_over or is_in_a_hurry or not self._parts.has_snapshot(plan):
            return None
        is_alone = all(member.node_id == self._context.me.node_id for member in view.live_members())
        error = self._lifecycle.error
        is_bug = error is not None and not isinstance(error, LmresError)  # it may end all agents at once
        return plan if is_alone or is_bug else None

    def _holds_newer_state(self) -> bool:
        """Return whether the vault has a safe snapshot beyond the step at which the run has gone on or has ended."""
        view = self._context.agent.group_records
        plan = view.newest_plan()
        summary = self._vault.summary if self._vault is not None else None
        stop = view.stop_request()
        if summary is None or (view.finished and not view.finished.exit_code) or (stop is not None and stop.discard):
            return False
        return (summary.safe_step or 0) > (plan.recovery_step if plan is not None else 0)
