"""One agent's part in leaving the run after a signal: report the signal, save the state, and end at the right time.

``planner.preemption`` describes the whole sequence. An agent without a slot has nothing to save and ends at once. Any
other agent stays until the run's last plan is carried out, a standby has its slot, or its time is over. An agent whose
store ends with it never leaves alone: it asks the run to stop, and stays until the last plan is carried out.
"""

from dataclasses import dataclass, replace

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import writers_by_rank
from lmres.gemini.protocol.limits import write_limit_s
from lmres.rendezvous.protocol.joining import end_of_run
from lmres.rendezvous.protocol.plan import Plan, some_names
from lmres.rendezvous.protocol.planner.preemption import UNHURRIED_MS, last_orders, unsaved
from lmres.rendezvous.protocol.records import Call, Paused, PreemptionNotice, StopRequest
from lmres.rendezvous.protocol.rounds import End, Inputs, Requests, SaveStep
from lmres.rendezvous.protocol.store_cache import StoreCache


@dataclass(slots=True)
class PreemptionState:
    """``save``: the state that this agent's vault must save first. ``reason``: what the agent waits for, or "".

    ``ends_store``: the store ends with this agent. ``dismissal``: why it would have ended otherwise, without a signal.
    """

    cache: StoreCache
    ends_store: bool = False
    dismissal: str = ""
    save: SaveStep | None = None
    reason: str = ""
    _over_ms: int | None = None

    def tell(self, inputs: Inputs, slot: int | None, plan: Plan | None) -> Requests:
        """Publish the signal's notice and the result of saving. ``plan``: the newest plan of this node's group.

        The notice comes before any evidence: the workers may have got the signal too, and then their end is no failure.
        """
        cache = self.cache
        node_id = cache.me.node_id
        notice = inputs.notice
        saved = inputs.saved
        if notice is not None and (slot is not None or self.ends_store):
            record = PreemptionNotice(node_id="", incarnation="", reason=notice.reason, within_ms=notice.within_ms)
            yield from cache.publish(cache.signed(record))

        if self.ends_store and (notice is not None or self.dismissal) and not cache.view.is_over:
            if notice is not None:
                yield from self._request_stop(notice.reason, notice.within_ms)
            else:
                yield from self._request_stop(self.dismissal, UNHURRIED_MS)

        plan = self._part(plan)
        if plan is None or saved is None or node_id not in plan.writers.values():
            return
        if (saved.step, saved.origin) == (plan.recovery_step, plan.recovery_origin):
            yield from cache.publish(cache.signed(replace(saved, generation=plan.generation)))

    def _request_stop(self, exit_reason: str, within_ms: int) -> Requests:
        """Ask the run to stop, because the store will exit together with this agent."""
        node_id = self.cache.me.node_id
        reason = f"the agent that hosts the store is exiting ({node_id}: {exit_reason})"
        request = StopRequest(reason=reason, store_host=node_id, within_ms=within_ms)

        # The operator's request is never replaced.
        existing = self.cache.view.stop_request()
        if existing is None or (existing.store_host == node_id and existing != request):
            yield from self.cache.compare_and_set(request)

    def _part(self, plan: Plan | None) -> Plan | None:
        """Return the plan that may order this node to write. ``plan``: the newest plan of its group."""
        finished = self.cache.view.finished
        if finished is None or finished.files is None or plan is None:
            return plan
        return next((part for part in finished.files.parts if part.group == plan.group), finished.files)

    def follow(self, inputs: Inputs, slot: int | None, call: Call, plan: Plan | None) -> End | None:
        """Return how this agent ends, or None if it must stay. ``call`` names the nodes that may leave a run."""
        view = self.cache.view
        notice = inputs.notice
        self.save = None
        self.reason = ""

        grace_expired = notice is not None and notice.is_over(inputs.now_ms)
        if view.is_over:
            return self._after_the_run(last_orders(view), self._part(plan), inputs, is_late=grace_expired)
        if self.ends_store and not grace_expired:
            return None
        if notice is None:
            return None
        if plan is None or slot is None:
            return _end(notice.reason)
        if grace_expired:
            return _end(f"{notice.reason}; the grace period expired while waiting for the other nodes")
        if self.cache.me.node_id not in call.going:
            return None

        paused = view.current(Paused, plan.generation, self.cache.me.node_id)
        saved = inputs.saved
        if paused is not None and paused.step == call.target and view.config is not None:
            local_world_size = view.config.local_world_size
            ranks = tuple(range(slot * local_world_size, (slot + 1) * local_world_size))
            self.save = SaveStep(step=call.target, origin=plan.origin, ranks=ranks)

        is_saved = saved is not None and saved.step == call.target and saved.origin == plan.origin
        if self.save is None or is_saved:
            return _end(f"{notice.reason}; the other nodes wait for a standby to replace this one")
        self.reason = (
            f"{notice.reason}; waiting until the state of step {call.target} "
            "is saved to a checkpoint or copied to another node"
        )
        return None

    def _after_the_run(self, plan: Plan | None, part: Plan | None, inputs: Inputs, *, is_late: bool) -> End | None:
        view = self.cache.view
        node_id = self.cache.me.node_id
        if self._over_ms is None:
            self._over_ms = inputs.now_ms
        if plan is None:
            return end_of_run(view)

        pending_writers = unsaved(view, plan)
        # An agent that does not decide sees only some leases, and perhaps none of those that still write.
        summaries = self.cache.leases.kept(node.node_id for node in plan.active)
        state_bytes = max((summary.state_bytes for summary in summaries), default=0)
        timeout_ms = max(UNHURRIED_MS, 1000 * write_limit_s(state_bytes))
        if not pending_writers or is_late or inputs.now_ms - self._over_ms >= timeout_ms:
            return end_of_run(view)

        if node_id in pending_writers and part is not None:
            ranks = tuple(sorted(int(rank) for rank, node in part.writers.items() if node == node_id))
            sharing = tuple(rank for rank in ranks if rank in part.sharing)
            writer_by_rank = writers_by_rank(part.sharing, part.shared_by)
            self.save = SaveStep(
                step=part.recovery_step,
                origin=part.recovery_origin,
                ranks=ranks,
                sharing=sharing,
                shared_by=tuple(writer_by_rank[rank] for rank in sharing if rank in writer_by_rank),
                is_finished=bool(part.is_finished),
            )

        stop_reason = (view.finished or plan).reason
        self.reason = f"{stop_reason}; still writing the final checkpoint: {some_names(pending_writers)}"
        return None


def _end(reason: str) -> End:
    return End(exit_code=int(ExitCode.TRAINING_FAILED), reason=reason)
