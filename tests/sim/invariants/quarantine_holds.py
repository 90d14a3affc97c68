"""A quarantined node is not active again until an operator has readmitted it, and stays on the list until then.

The exception is a reserve, which was quarantined only for crashes and hangs. It takes a slot whose node is gone or
about to end, if no standby is left. It never replaces a node that could train on, so no two nodes take turns. And no
group shrinks while a healthy reserve waits.
"""

from lmres.rendezvous.protocol.plan import Plan, Quarantined
from tests.sim.oracle import Invariant


class QuarantineHolds(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is None or plan.action == "stop":
            return
        active = {n.node_id for n in plan.active}
        listed = {q.node_id for q in plan.quarantined}
        for item in previous.quarantined:
            if self.oracle.readmitted.get(item.node_id, -1) >= item.generation:
                continue
            if item.node_id in active:
                self._check_recall(plan, previous, item)
            elif item.node_id not in listed and not self._was_recalled_by_another_group(plan, item):
                self.fail(f"{plan.plan_id} forgets that {item.node_id} was put aside")
        both = active & listed
        if both:
            self.fail(f"{plan.plan_id} has {sorted(both)} both active and put aside")
        # A replica that is asked to leave does so first. A reserve takes its slot with the next plan.
        is_of_replica = plan.group is not None or plan.reason.startswith("replica ")
        lacks_node = plan.action == "shrink" and not is_of_replica and "without" in plan.reason
        is_undone = "the group failed after growing" in plan.reason
        if lacks_node and not is_undone and (unused := self.oracle.read(plan).reserves - active):
            self.fail(f"{plan.plan_id} shrinks the group although {sorted(unused)} could take a slot")

    def _check_recall(self, plan: Plan, previous: Plan, item: Quarantined) -> None:
        read = self.oracle.read(plan)
        if "process faults" not in item.reason or item.node_id not in read.reserves:
            self.fail(f"{plan.plan_id} uses {item.node_id}, put aside in generation {item.generation}")
        staying = {n.incarnation for n in plan.active}
        for old in previous.active:
            is_lost = not old.node_id or old.incarnation in read.vacated | read.leaving
            is_unable = old.node_id in plan.dismissed or f"{old.node_id} is unfit" in plan.reason
            if old.incarnation not in staying and not is_lost and not is_unable:
                self.fail(f"{plan.plan_id} needs the reserve {item.node_id}, but takes the slot from {old.node_id}")

    def _was_recalled_by_another_group(self, plan: Plan, item: Quarantined) -> bool:
        whole = self.oracle.newest_plan()
        if plan.group is None or whole is None or not item.is_reserve:
            return False
        return item.node_id in {n.node_id for n in whole.active}
