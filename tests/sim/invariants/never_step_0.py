"""No plan begins at step 0 while a trusted state is held, not even a new job's first. The simulated program has no
checkpoint of its own, so the run ends instead, and its last plan says where the state is. An elastic run whose state
cannot be resharded first waits for the saved number of nodes."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.fallback import is_reshard_refusal
from tests.sim.invariants.no_false_loss import DRIFT
from tests.sim.invariants.nothing_dropped import is_all_suspect, newest_state
from tests.sim.oracle import Invariant


class NeverStep0(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if not self.world.states.on or plan.recovery_step:
            return
        newest = newest_state(self, plan, previous, self.oracle.read(plan).told)
        if newest is not None and plan.action != "stop" and not is_all_suspect(plan):
            self.fail(f"{plan.plan_id} goes to step 0, but {newest} is held")
        if (
            "rather than train again" in plan.reason
            and "set aside" not in plan.reason
            and "is not written" not in plan.reason
        ):
            self.fail(f"{plan.plan_id} does not say where {newest} is")
        if newest is not None and previous is not None and self._is_hasty(plan, previous, newest.origin):
            self.fail(f"{plan.plan_id} ends the run without waiting for the nodes that {newest} needs")

    def _is_hasty(self, plan: Plan, previous: Plan, origin: int) -> bool:
        scenario, oracle = self.world.scenario, self.oracle
        is_too_small = len(previous.active) < self.world.states.sizes[origin] <= scenario.max_nodes
        if scenario.elastic is None or not is_reshard_refusal(plan.cause) or not is_too_small:
            return False
        waited_ms = self.world.now_ms - oracle.plan_ms[(oracle.run_number, previous.generation)]
        return "rather than train again" in plan.reason and waited_ms < scenario.join_timeout_ms * DRIFT
