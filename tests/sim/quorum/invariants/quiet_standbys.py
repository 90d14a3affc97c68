"""A plan for a group needs a cause in that group. Here it is one too that the group was asked to leave, or that it has
ended. The last plan of the run is judged by ``groups_apart``."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Done, LeaveRequest
from tests.sim.invariants import quiet_standbys


class QuietStandbys(quiet_standbys.QuietStandbys):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is not None:
            asked = {(request.generation, request.group) for request in self.oracle.of_kind(LeaveRequest)}
            done = {d.node_id for d in self.oracle.of_kind(Done) if d.generation == previous.generation}
            has_ended = done >= {n.node_id for n in previous.active}
            if plan.action == "stop" or has_ended or (previous.generation, plan.group) in asked:
                return
        super().planned(plan, previous)
