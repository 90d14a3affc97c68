"""No plan takes a run that has trained back to step 0 while a state is held. The simulated program has no checkpoint of
its own, so the run ends instead, and its last plan says where the state is."""

from lmres.rendezvous.protocol.plan import Plan
from tests.sim.invariants.nothing_dropped import newest_state
from tests.sim.oracle import Invariant


class NeverStep0(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if not self.world.states.on or previous is None or plan.recovery_step or self.oracle.is_new_job():
            return
        newest = newest_state(self, plan, previous, self.oracle.read(plan).told)
        if newest is not None and plan.action != "stop":
            self.fail(f"{plan.plan_id} goes to step 0, but {newest} is held")
        if (
            "rather than train again" in plan.reason
            and "set aside" not in plan.reason
            and "is not written" not in plan.reason
        ):
            self.fail(f"{plan.plan_id} does not say where {newest} is")
