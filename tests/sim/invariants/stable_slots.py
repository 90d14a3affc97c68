"""Slots are stable: from one plan to the next a slot changes hands only if its node was vacated (gone, drained,
quarantined, dismissed, preempted, or one of two of which one is wrong), the others keep theirs, and no node holds
two. A plan that shrinks the group drops such slots, and the others keep their order. One that grows it adds
slots at the end, and may be undone by the next. An elastic run that cannot reshard returns to the saved size."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.fallback import is_reshard_refusal
from tests.sim.invariants.truth import given_back, one_of_two
from tests.sim.oracle import Invariant


class StableSlots(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is None:
            return
        shrinks, slots, before = plan.action == "shrink", len(plan.active), len(previous.active)
        if plan.recovery_step and is_reshard_refusal(plan.cause) and self.world.scenario.elastic is not None:
            if slots != self.world.states.sizes[plan.recovery_origin]:
                self.fail(f"{plan.plan_id} has {slots} slots, but its state cannot be resharded")
        elif (slots >= before) if shrinks else (slots != before + len(plan.newcomers)):
            self.fail(f"{plan.plan_id} ({plan.action}) has {slots} slots, the one before {before}")
        if shrinks and self.world.scenario.recovery.on_no_standby != "shrink":
            self.fail(f"{plan.plan_id} shrinks the group against the policy")
        read = self.oracle.read(plan)
        aside = {q.node_id for q in plan.quarantined} | one_of_two(read.evidence) | given_back(plan, previous)
        stay = {n.incarnation: n.slot for n in plan.active}
        for old in previous.active:
            if old.incarnation in stay:
                continue
            vacated = (
                old.incarnation in read.vacated | read.leaving or old.node_id in aside or old.node_id in plan.dismissed
            )
            if not vacated:
                self.fail(f"{plan.plan_id} takes slot {old.slot} from {old.incarnation}, which was not vacated")
        kept = [stay[n.incarnation] for n in previous.active if n.incarnation in stay]
        slots_before = [n.slot for n in previous.active if n.incarnation in stay]
        if kept != (sorted(kept) if shrinks else slots_before):
            self.fail(f"{plan.plan_id} moves nodes from the slots {slots_before} to {kept}")
