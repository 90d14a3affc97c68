"""A run succeeds only with one result: a replica has completed the training and has ended well, no other still trains,
and all that have ended well with a result have the same. After that no plan is committed."""

from lmres.rendezvous.protocol.control_cycle import AgentExit
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Finished
from tests.sim.oracle import Write
from tests.sim.process import Process
from tests.sim.quorum.oracle import QuorumInvariant


class OneResult(QuorumInvariant):
    def wrote(self, write: Write) -> None:
        record, head, program = write.record, self.oracle.newest_plan(), self.world.program
        if not isinstance(record, Finished) or record.outcome != "succeeded" or record == write.before:
            return
        if head is None or head.generation != record.generation:
            self.fail(f"generation {record.generation} succeeded, but it is not the newest")
        assert head is not None
        current = [r for r in program.all.values() if r.name == (self.oracle.run_number, head.generations[r.group])]
        results = {r.life: r.result for r in current if r.result is not None}
        ended = [r for r in current if r.result and all(w.state == "done" for _, w in r.nodes.values())]
        if not ended:
            self.fail(f"the run is said to have succeeded, but no replica has ended with a result: {record.reason}")
        if len(set(results.values())) > 1:
            self.fail(f"the run succeeds with different results: {results}")

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if self.oracle.of_kind(Finished):
            self.fail(f"{plan.plan_id} was committed after the end of the run")

    def ends(self, process: Process, end: AgentExit) -> None:
        if end.exit_code == 0 and not any(f.outcome == "succeeded" for f in self.oracle.finished):
            self.fail(f"{process.name} ends with 0, but no run has succeeded: {end.reason}")
