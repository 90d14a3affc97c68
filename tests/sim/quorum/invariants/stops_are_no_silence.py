"""Time in which an observer was itself stopped is no peer's silence. So a job that is suspended as a whole goes on
without a plan, and loses no agent and no replica."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Gone
from tests.sim.oracle import Write
from tests.sim.program import STEP_MS
from tests.sim.quorum.oracle import QuorumInvariant
from tests.sim.quorum.replicas import Replica

DRIFT = 0.93


class StopsAreNoSilence(QuorumInvariant):
    def found_silent(self, watcher: Replica, silent: Replica) -> None:
        """Of each stop two turns may count, and two stops may come within one timeout."""
        if watcher.unheard_ms + 4 * STEP_MS < self.world.scenario.timeout_ms * DRIFT:
            self.fail(f"{watcher.life} removes {silent.life}, but has listened for only {watcher.unheard_ms} ms")

    def wrote(self, write: Write) -> None:
        gone = write.record
        if self.world.scenario.theme == "suspended" and isinstance(gone, Gone) and gone.how == "lost":
            self.fail(f"the job was only suspended, but {gone.by} declares {gone.incarnation} lost")

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if self.world.scenario.theme == "suspended" and plan.cause is not None:
            self.fail(f"the job was only suspended, but there is {plan.plan_id}: {plan.reason}")
