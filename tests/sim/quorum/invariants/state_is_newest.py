"""A group is offered the newest state of its own vaults, unless it has an empty slot: then it starts no workers."""

from lmres.rendezvous.protocol.plan import Plan
from tests.sim.invariants import state_is_newest


class StateIsNewest(state_is_newest.StateIsNewest):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is not None and not all(node.node_id for node in previous.active):
            self.world.states.newest_safe = None  # the vaults have dropped it for that plan
        if all(node.node_id for node in plan.active):
            super().planned(plan, previous)
