"""An agent whose store ends with it does not end while the run continues, unless its time is over.

``leaves_files`` then checks the files of the last plan."""

from lmres.rendezvous.protocol.control_cycle import AgentExit
from tests.sim.oracle import Invariant
from tests.sim.process import Process


class StoreEndsLast(Invariant):
    def ends(self, process: Process, end: AgentExit) -> None:
        if not process.agent.settings.store_exits_with_agent or not process.agent.cache.registered or end.run_over:
            return
        late = process.notice is not None and process.notice.is_expired(process.clock_ms)
        if not late and "join_timeout" not in end.reason:
            self.fail(f"{process.name} takes the store away from a run that continues: {end.reason}")
