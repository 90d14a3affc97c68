"""A fault in one group stops no other. Workers are stopped only for a plan about their own group. A plan starts several
groups only at the beginning, or when all have ended. A failure ends the run only if too few others train."""

from lmres.rendezvous.protocol.control_cycle import CycleOutcome
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import StopRequest
from tests.sim.process import Process
from tests.sim.quorum.oracle import QuorumInvariant
from tests.sim.quorum.replicas import Replica


class GroupsApart(QuorumInvariant):
    def stops(self, process: Process, outcome: CycleOutcome) -> None:
        replica = self.world.program.of(process.workers)
        assert replica is not None
        head = self.oracle.of(replica.group).newest_plan()
        is_current = head is not None and (self.oracle.run_number, head.generation) == replica.name
        if (
            is_current
            and outcome.end is None
            and self.oracle.is_live(process.node_id, head.active[process.workers.slot].incarnation)
        ):  # type: ignore[union-attr]
            self.fail(f"{process.name} stops replica {replica.life}, which no newer plan concerns")

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is None:
            return
        trained = self.world.program.with_state()
        if plan.action != "stop":
            if len(plan.parts) > 1 and trained:
                self.fail(f"{plan.plan_id} starts several groups, while {[r.life for r in trained]} train")
            return
        is_asked = self.oracle.of_kind(StopRequest) or self.oracle.read(plan).leaving
        if is_asked or self.world.scenario.recovery.on_no_standby == "fail":
            return
        well = [r.life for r in trained if self._is_known_to_train(plan, r)]
        if len(well) >= self.world.quorum.min_replicas:
            self.fail(f"{plan.plan_id} ends the run, while {well} train: {plan.reason}")

    def _is_known_to_train(self, plan: Plan, replica: Replica) -> bool:
        read, head = self.oracle.read_of(plan, replica.group), self.oracle.of(replica.group).newest_plan()
        is_current = head is not None and head.generation == replica.name[1]
        is_well = not read.vacated and all(e.reaction != "recover" for e in read.evidence)
        return is_current and is_well and replica.group in self.oracle.stepped[plan.plan_id]
