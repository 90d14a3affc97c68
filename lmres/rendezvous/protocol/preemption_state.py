"""One agent's side of a preemption: announce the signal, save the training state, and exit at the right time.

``planner/preemption.py`` describes the whole sequence. An agent without a slot has nothing to save and exits
immediately. Any other agent stays until the run's final plan is executed, a standby has taken its slot, or its grace
period expires. If the store exits with the agent, the agent never leaves alone: it asks the whole run to stop, and
stays until the final plan is executed.
"""

from dataclasses import dataclass, replace

from lmres.gemini.protocol.inventory import writers_by_rank
from lmres.gemini.protocol.limits import write_timeout_s
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleInputs, SaveStep, StoreRequests
from lmres.rendezvous.protocol.joining import exit_for_ended_run
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner.preemption import (
    EXTENDED_GRACE_MS,
    Notice,
    final_checkpoint_plan,
    pending_writers,
    summarize_saves,
)
from lmres.rendezvous.protocol.records import DeciderRequest, Paused, PreemptionNotice, SaveSummary, StopRequest
from lmres.rendezvous.protocol.store_cache import StoreCache


@dataclass(slots=True)
class PreemptionState:
    """Decides what an agent must save and when it may exit, after a preemption or at the end of the run.

    Attributes:
        store_exits_with_agent: Whether the store exits when this agent does.
        dismissal_reason: Why this agent would have exited, without any signal, if it did not host the store.
        save_command: The snapshot that the local vault must save before the agent exits.
        reason: What the agent is waiting for before it exits, or an empty string.
    """

    cache: StoreCache
    store_exits_with_agent: bool = False
    dismissal_reason: str = ""
    save_command: SaveStep | None = None
    reason: str = ""
    _run_ended_ms: int | None = None

    def publish(self, inputs: CycleInputs, slot: int | None, plan: Plan | None) -> StoreRequests:
        """Publish the preemption notice, the stop request and the ``SaveResult``, where applicable.

        Call this before publishing evidence. The workers may have received the signal too, in which case their exit is
        not a failure.

        Args:
            inputs: The current cycle's inputs.
            slot: This node's slot, if any.
            plan: The newest plan of this node's group.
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

    def summarize_final_checkpoint(self) -> StoreRequests:
        """As a decider, publish the ``SaveSummary`` once no writer is pending, so that the other agents can exit."""
        cache = self.cache
        view = cache.view
        if not view.is_over or view.get(SaveSummary) is not None or cache.decider_index() is None:
            return
        plan = final_checkpoint_plan(view)
        if plan is not None and plan.writers and not pending_writers(view, plan):
            yield from cache.compare_and_set(summarize_saves(view, plan))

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
        """Return the plan that assigns this group's checkpoint writers: from ``Finished.files``, or else ``plan``."""
        finished = self.cache.view.finished
        if finished is None or finished.files is None or plan is None:
            return plan
        return next((part for part in finished.files.parts if part.group == plan.group), finished.files)

    def check_exit(
        self, inputs: CycleInputs, slot: int | None, request: DeciderRequest, plan: Plan | None
    ) -> AgentExit | None:
        """Decide whether this agent exits now, and update ``save_command`` and ``reason``.

        Args:
            inputs: The current cycle's inputs.
            slot: This node's slot, if any.
            request: The deciders' request, which names the preempted nodes that may exit.
            plan: The newest plan of this node's group.

        Returns:
            How the agent exits, or None if it must stay.
        """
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
            return _preempted_exit(notice)
        if grace_expired:
            return _preempted_exit(notice, "; the grace period expired while waiting for the other nodes")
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
            return _preempted_exit(notice, "; this node leaves the run, which has no standby to replace it")
        self.reason = (
            f"{notice.reason}; waiting until the state of step {request.target} "
            "is saved to a checkpoint or copied to another node"
        )
        return None

    def _await_final_checkpoint(
        self, plan: Plan | None, group_plan: Plan | None, inputs: CycleInputs, *, grace_expired: bool
    ) -> AgentExit | None:
        """Delay the exit from an ended run until the final checkpoint is written or the wait times out.

        Sets ``save_command`` if this node still has ranks to write.

        Args:
            plan: The run-wide plan that assigns the writers of the final checkpoint, if any.
            group_plan: The corresponding plan of this node's group.
            inputs: The current cycle's inputs.
            grace_expired: Whether this agent's grace period has expired.

        Returns:
            How the agent exits, or None if it must keep waiting.
        """
        view = self.cache.view
        node_id = self.cache.me.node_id
        if self._run_ended_ms is None:
            self._run_ended_ms = inputs.now_ms
        if plan is None:
            return exit_for_ended_run(view)

        unfinished_writers = pending_writers(view, plan)
        # An agent that is not a decider sees only some leases, which may not include any pending writer's.
        summaries = self.cache.leases.vault_summaries(node.node_id for node in plan.active)
        state_bytes = max((summary.state_bytes for summary in summaries), default=0)
        timeout_ms = max(EXTENDED_GRACE_MS, 1000 * write_timeout_s(state_bytes))
        if not unfinished_writers or grace_expired or inputs.now_ms - self._run_ended_ms >= timeout_ms:
            return exit_for_ended_run(view)

        if node_id in unfinished_writers and group_plan is not None:
            ranks = tuple(sorted(int(rank) for rank, node in group_plan.writers.items() if node == node_id))
            sharing = tuple(rank for rank in ranks if rank in group_plan.sharing)
            writer_by_rank = writers_by_rank(group_plan.sharing, group_plan.shared_by)
            self.save_command = SaveStep(
                step=group_plan.recovery_step,
                origin=group_plan.recovery_origin,
                ranks=ranks,
                sharing=sharing,
                shared_by=tuple(writer_by_rank[rank] for rank in sharing if rank in writer_by_rank),
                is_finished=group_plan.is_finished,
                is_final=True,
            )

        stop_reason = (view.finished or plan).reason
        self.reason = f"{stop_reason}; still writing the final checkpoint: {format_names(unfinished_writers)}"
        return None


def _preempted_exit(notice: Notice, details: str = "") -> AgentExit:
    return AgentExit(exit_code=int(notice.exit_code), reason=notice.reason + details)
