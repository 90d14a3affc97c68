"""An agent stops its workers ahead of a plan only if their generation has failed, so that a plan must follow."""

from lmres.rendezvous.protocol.records import Evidence, Gone
from tests.sim.oracle import Invariant, Oracle, Write
from tests.sim.process import Process


class EvictedAfterFailure(Invariant):
    def __init__(self, oracle: Oracle) -> None:
        super().__init__(oracle)
        self._failed: set[int] = set()
        self._gone: set[str] = set()

    def wrote(self, write: Write) -> None:
        record = write.record
        if isinstance(record, Evidence) and record.reaction != "report":
            self._failed.add(record.generation)
        elif isinstance(record, Gone):
            self._gone.add(record.incarnation)

    def evicts(self, process: Process) -> None:
        generation = process.workers_generation
        plan = self.oracle.plan(generation, known_to=process)
        has_lost_node = plan is not None and any(node.incarnation in self._gone for node in plan.active)
        if generation not in self._failed and not has_lost_node:
            self.fail(f"{process.name} stops the workers of generation {generation}, in which nothing has failed")
