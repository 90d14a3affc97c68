"""The last group that has the training state is never drained: it neither leaves, nor does a plan stop it while nothing
has failed in it."""

from lmres.rendezvous.protocol.plan import Plan
from tests.sim.quorum.oracle import QuorumInvariant
from tests.sim.quorum.replicas import Replica


class LastStateStays(QuorumInvariant):
    def leaves(self, replica: Replica) -> None:
        if self.world.program.with_state() == [replica]:
            self.fail(f"replica {replica.life} leaves, and no other has the training state")

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        trained = self.world.program.with_state()
        if plan.action == "stop" or len(trained) != 1:
            return
        (last,) = trained
        for part in (p for p in plan.parts if (p.group, p.from_generation) == (last.group, last.name[1])):
            read = self.oracle.read_of(plan, part.group)
            if read.formed and not read.vacated and all(e.reaction != "recover" for e in read.evidence):
                self.fail(f"{plan.plan_id} stops {last.life}, and no other has the training state: {plan.reason}")
