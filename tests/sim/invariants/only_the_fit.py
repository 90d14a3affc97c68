"""No node gets a slot that has reported its host as unfit, as far as the deciding agent knew.

The first plan may use unfit nodes, if no fit one is left over.
"""

from lmres.rendezvous.protocol.plan import Plan
from tests.sim.oracle import Invariant


class OnlyTheFit(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if plan.action == "stop":
            return
        unfit = self.oracle.read(plan).unfit
        if previous is None and all(self.oracle.member(n).incarnation in unfit for n in plan.standby):  # type: ignore[union-attr]
            return
        before = {n.incarnation for n in previous.active} if previous is not None else set()
        for node in plan.active:
            if node.incarnation not in before and node.incarnation in unfit:
                self.fail(f"{plan.plan_id} gives slot {node.slot} to {node.incarnation}, which is unfit")
