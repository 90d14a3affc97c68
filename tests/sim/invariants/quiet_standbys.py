"""Every plan needs a reason.

Valid reasons are evidence that requests a plan, an alarm, a node loss, a drain, an unhealthy, late or preempted node, a
stop, and a request for a rehearsal, a rollback or an update. Report-only findings are not, nor are suspect steps that
blame no node and request no recovery. An available standby may restart only a group that has shrunk.
"""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import (
    Evidence,
    NodeOverride,
    Rehearsal,
    RehearsalDeclined,
    Rollback,
    RollbackDeclined,
    StopRequest,
    Update,
    UpdateDeclined,
)
from tests.sim.oracle import Invariant


class QuietStandbys(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        oracle = self.oracle
        if previous is None:
            if plan.action != "start":
                self.fail(f"{plan.plan_id} is the first plan, but its action is {plan.action}")
            return
        if plan.newcomers:
            return  # judged by ``grows_without_loss``
        if plan.rehearsal:
            declined = {d.number for d in oracle.of_kind(RehearsalDeclined)}
            if not any(
                r.generation == previous.generation and r.number not in declined for r in oracle.of_kind(Rehearsal)
            ):
                self.fail(f"{plan.plan_id} is a rehearsal that is not asked for, or was declined")
            return
        if plan.trial is not None and plan.code != previous.code:
            numbers = {r.number for r in oracle.of_kind(Update)} - {d.number for d in oracle.of_kind(UpdateDeclined)}
            if plan.code_version.request not in numbers:
                self.fail(f"{plan.plan_id} is an update that is not asked for, or was declined")
            return
        if plan.rollback:
            asked = [(r.generation, r.step) for r in oracle.of_kind(Rollback)]
            if asked != [(previous.generation, plan.recovery_step)] or oracle.of_kind(RollbackDeclined):
                self.fail(f"{plan.plan_id} is a rollback that is not asked for, or was declined")
            if plan.charged or plan.strikes != previous.strikes or plan.active != previous.active:
                self.fail(f"{plan.plan_id} is a rollback, but costs a node something")
            return
        asking = [e for e in oracle.of_kind(Evidence) if e.generation == previous.generation]
        if any(e.reaction == "recover" or (e.reaction == "replace" and e.attributed) for e in asking):
            return
        read = oracle.read(plan)
        if read.alarms or any(n.incarnation in read.unfit | read.leaving | read.vacated for n in previous.active):
            return
        active = {n.node_id for n in previous.active}
        if any(h.kind == "drain" and h.node_id in active for h in oracle.of_kind(NodeOverride)):
            return
        if oracle.of_kind(StopRequest) or self._late(previous):
            return
        self.fail(f"{plan.plan_id} has no cause: {plan.reason}")

    def _late(self, previous: Plan) -> bool:
        key = (self.oracle.run_number, previous.generation)
        since_ms, now_ms = self.oracle.plan_ms[key], self.world.now_ms
        outages_ms = sum(max(0, min(b, now_ms) - max(a, since_ms)) for a, b in self.world.freezes)
        waited_ms = now_ms - since_ms - outages_ms + len(self.world.freezes) * 2 * self.world.scenario.interval_ms
        return waited_ms >= self.world.scenario.form_timeout_ms * 0.93
