"""One agent's part in leaving the run after a signal: report the signal, save the state, and end at the right time.

``planner.preemption`` describes the whole sequence. An agent without a slot has nothing to save and ends at once. Any
other agent stays until the run's last plan is carried out, a standby has its slot, or its time is over. An agent whose
store ends with it never leaves alone: it asks the run to stop, and stays until the last plan is carried out.
"""

from dataclasses import dataclass, replace

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import writers_by_rank
from lmres.gemini.protocol.limits import write_timeout_s
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleInputs, SaveStep, StoreRequests
from lmres.rendezvous.protocol.joining import exit_for_ended_run
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner.preemption import EXTENDED_GRACE_MS, final_checkpoint_plan
from lmres.rendezvous.protocol.planner.preemption import pending_writers as unsaved
from lmres.rendezvous.protocol.records import DeciderRequest, Paused, PreemptionNotice, StopRequest
from lmres.rendezvous.protocol.store_cache import StoreCache


@dataclass(slots=True)
class PreemptionState:
    """``save``: the state that this agent's vault must save first. ``reason``: what the agent waits for, or "".

    ``store_exits_with_agent``: the store ends with this agent. ``dismissal``: why it would have ended otherwise, without a signal.
    """

    cache: StoreCache
    store_exits_with_agent: bool = False
    dismissal_reason: str = ""
    save_command: SaveStep | None = None
    reason: str = ""
    _run_ended_ms: int | None = None

    def publish(self, inputs: CycleInputs, slot: int | None, plan: Plan | None) -> StoreRequests:
        """Publish the signal's notice and the result of saving. ``plan``: the newest plan of this node's group.

        The notice comes before any evidence: the workers may have got the signal too, and then their end is no failure.
        """
        cache = self.cache
        node_id = cache.me.node_id
        notice = inputs.notice
        saved = inputs.saved
        if notice is not None and (slot is not None or self.store_exits_with_agent):
            record = PreemptionNotice(node_id="", incarnation="", reason=notice.reason, within_ms=notice.within_ms)
            yield from cache.publish(cache.with_identity(record))

        if self.store_exits_with_agent and (notice is not None or self.dismissal_reason) and not cache.view.is_over:
            if notice is not None:
                yield from self._request_stop(notice.reason, notice.within_ms)
            else:
                yield from self._request_stop(self.dismissal_reason, EXTENDED_GRACE_MS)

        plan = self._save_plan(plan)
        if plan is None or saved is None or node_id not in plan.writers.values():
            return
        if (saved.step, saved.origin) == (plan.recovery_step, plan.recovery_origin):
            yield from cache.publish(cache.with_identity(replace(saved, generation=plan.generation)))

    def _request_stop(self, exit_reason: str, within_ms: int) -> StoreRequests:
        """Ask the run to stop, because the store will exit together with this agent."""
        node_id = self.cache.me.node_id
        reason = f"the agent that hosts the store is exiting ({node_id}: {exit_reason})"
        request = StopRequest(reason=reason, store_host=node_id, within_ms=within_ms)

        # The operator's request is never replaced.
        existing = self.cache.view.stop_request()
        if existing is None or (existing.store_host == node_id and existing != request):
            yield from self.cache.compare_and_set(request)

    def _save_plan(self, plan: Plan | None) -> Plan | None:
        """Return the plan that may order this node to write. ``plan``: the newest plan of its group."""
        finished = self.cache.view.finished
        if finished is None or finished.files is None or plan is None:
            return plan
        return next((part for part in finished.files.parts if part.group == plan.group), finished.files)

    def check_exit(
        self, inputs: CycleInputs, slot: int | None, request: DeciderRequest, plan: Plan | None
    ) -> AgentExit | None:
        """Return how this agent ends, or None if it must stay. ``call`` names the nodes that may leave a run."""
        view = self.cache.view
        notice = inputs.notice
        self.save_command = None
        self.reason = ""

        grace_expired = notice is not None and notice.is_expired(inputs.now_ms)
        if view.is_over:
            return self._await_final_checkpoint(
                final_checkpoint_plan(view), self._save_plan(plan), inputs, grace_expired=grace_expired
            )
        if self.store_exits_with_agent and not grace_expired:
            return None
        if notice is None:
            return None
        if plan is None or slot is None:
            return _preempted_exit(notice.reason)
        if grace_expired:
            return _preempted_exit(f"{notice.reason}; the grace period expired while waiting for the other nodes")
        if self.cache.me.node_id not in request.going:
            return None

        paused = view.get_current(Paused, plan.generation, self.cache.me.node_id)
        saved = inputs.saved
        if paused is not None and paused.step == request.target and view.config is not None:
            local_world_size = view.config.local_world_size
            ranks = tuple(range(slot * local_world_size, (slot + 1) * local_world_size))
            self.save_command = SaveStep(step=request.target, origin=plan.origin, ranks=ranks)

        is_saved = saved is not None and saved.step == request.target and saved.origin == plan.origin
        if self.save_command is None or is_saved:
            return _preempted_exit(f"{notice.reason}; the other nodes wait for a standby to replace this one")
        self.reason = (
            f"{notice.reason}; waiting until the state of step {request.target} "
            "is saved to a checkpoint or copied to another node"
        )
        return None

    def _await_final_checkpoint(
        self, plan: Plan | None, group_plan: Plan | None, inputs: CycleInputs, *, grace_expired: bool
    ) -> AgentExit | None:
        view = self.cache.view
        node_id = self.cache.me.node_id
        if self._run_ended_ms is None:
            self._run_ended_ms = inputs.now_ms
        if plan is None:
            return exit_for_ended_run(view)

        pending_writers = unsaved(view, plan)
        # An agent that does not decide sees only some leases, and perhaps none of those that still write.
        summaries = self.cache.leases.vault_summaries(node.node_id for node in plan.active)
        state_bytes = max((summary.state_bytes for summary in summaries), default=0)
        timeout_ms = max(EXTENDED_GRACE_MS, 1000 * write_timeout_s(state_bytes))
        if not pending_writers or grace_expired or inputs.now_ms - self._run_ended_ms >= timeout_ms:
            return exit_for_ended_run(view)

        if node_id in pending_writers and group_plan is not None:
            ranks = tuple(sorted(int(rank) for rank, node in group_plan.writers.items() if node == node_id))
            sharing = tuple(rank for rank in ranks if rank in group_plan.sharing)
            writer_by_rank = writers_by_rank(group_plan.sharing, group_plan.shared_by)
            self.save_command = SaveStep(
                step=group_plan.recovery_step,
                origin=group_plan.recovery_origin,
                ranks=ranks,
                sharing=sharing,
                shared_by=tuple(writer_by_rank[rank] for rank in sharing if rank in writer_by_rank),
                is_finished=bool(group_plan.is_finished),
            )

        stop_reason = (view.finished or plan).reason
        self.reason = f"{stop_reason}; still writing the final checkpoint: {format_names(pending_writers)}"
        return None


def _preempted_exit(reason: str) -> AgentExit:
    return AgentExit(exit_code=int(ExitCode.TRAINING_FAILED), reason=reason)
