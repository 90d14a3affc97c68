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
        me = self.cache.me.node_id
        notice = inputs.notice
        saved = inputs.saved
        if notice is not None and (slot is not None or self.ends_store):
            record = PreemptionNotice(node_id="", incarnation="", reason=notice.reason, within_ms=notice.within_ms)
            yield from cache.publish(cache.signed(record))
        if self.ends_store and (notice is not None or self.dismissal) and not cache.view.is_over:
            why, within_ms = (notice.reason, notice.within_ms) if notice is not None else (self.dismissal, UNHURRIED_MS)
            reason = f"the store ends with its host ({me}: {why})"
            wanted = StopRequest(reason=reason, store_host=me, within_ms=within_ms)
            known = cache.view.stop_request()
            if known is None or (known.store_host == me and known != wanted):  # the operator's is never replaced
                yield from cache.compare_and_set(wanted)
        plan = self._part(plan)
        if plan is None or saved is None or me not in plan.writers.values():
            return
        if (saved.step, saved.origin) == (plan.recovery_step, plan.recovery_origin):
            yield from cache.publish(cache.signed(replace(saved, generation=plan.generation)))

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
        is_late = notice is not None and notice.is_over(inputs.now_ms)
        if view.is_over:
            return self._after_the_run(last_orders(view), self._part(plan), inputs, is_late=is_late)
        if self.ends_store and not is_late:
            return None
        if notice is None or plan is None or slot is None:
            return None if notice is None else _end(notice.reason)
        if is_late:
            return _end(f"{notice.reason}; no time is left to wait for the others")
        if self.cache.me.node_id not in call.going:
            return None
        paused = view.current(Paused, plan.generation, self.cache.me.node_id)
        saved = inputs.saved
        if paused is not None and paused.step == call.target and view.config is not None:
            size = view.config.local_world_size
            ranks = tuple(range(slot * size, (slot + 1) * size))
            self.save = SaveStep(step=call.target, origin=plan.origin, ranks=ranks)
        if self.save is None or (saved is not None and (saved.step, saved.origin) == (call.target, plan.origin)):
            return _end(f"{notice.reason}; the others wait for a standby")
        self.reason = f"{notice.reason}; waiting until the state of step {call.target} is in files or on another node"
        return None

    def _after_the_run(self, plan: Plan | None, part: Plan | None, inputs: Inputs, *, is_late: bool) -> End | None:
        view = self.cache.view
        me = self.cache.me.node_id
        left = unsaved(view, plan) if plan is not None else ()
        if self._over_ms is None:
            self._over_ms = inputs.now_ms
        # An agent that does not decide sees only some leases, and perhaps none of those that still write.
        active = (node.node_id for node in plan.active) if plan is not None else ()
        size = max((kept.state_bytes for kept in self.cache.leases.kept(active)), default=0)
        limit_ms = max(UNHURRIED_MS, 1000 * write_limit_s(size))
        if plan is None or not left or is_late or inputs.now_ms - self._over_ms >= limit_ms:
            return end_of_run(view)
        if me in left and part is not None:
            ranks = tuple(sorted(int(rank) for rank, node in part.writers.items() if node == me))
            sharing = tuple(rank for rank in ranks if rank in part.sharing)
            named = writers_by_rank(part.sharing, part.shared_by)
            self.save = SaveStep(
                step=part.recovery_step,
                origin=part.recovery_origin,
                ranks=ranks,
                sharing=sharing,
                shared_by=tuple(named[rank] for rank in sharing if rank in named),
                is_finished=bool(part.is_finished),
            )
        self.reason = f"{(view.finished or plan).reason}; still writing: {some_names(left)}"
        return None


def _end(reason: str) -> End:
    return End(exit_code=int(ExitCode.TRAINING_FAILED), reason=reason)
