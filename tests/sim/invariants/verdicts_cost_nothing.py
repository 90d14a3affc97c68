"""What plain torchrun would have survived spends no restart, and does not restart a program that has no snapshot.

No node is charged for a hang or a desync that only lmres has seen. A node that asks for a longer timeout gets it,
unless something else has disturbed the group or one of its connections has closed.
"""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Evidence, Gone, PeerLoss, PreemptionNotice, StopRequest
from tests.sim.invariants.no_false_loss import DRIFT, SLOWEST_MS
from tests.sim.oracle import Invariant, Write


class VerdictsCostNothing(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        is_verdict = plan.cause is not None and plan.cause.exception is None and plan.cause.exit_status is None
        if plan.charged and is_verdict and plan.failure_class in ("hang", "collective_desync"):
            self.fail(f"{plan.plan_id} charges {plan.charged} for a verdict: {plan.reason}")

    def wrote(self, write: Write) -> None:
        gone, oracle = write.record, self.oracle
        if not isinstance(gone, Gone) or gone.how != "lost" or write.by is None or oracle.torn:
            return
        seen = write.by.agent.cache.leases.last_seen(gone.node_id)
        if not seen.has_changed or not seen.lease.timeout_ms or seen.lease.incarnation != gone.incarnation:
            return
        process = oracle.process_of(gone.incarnation)
        if process is None or not process.alive or self._is_disturbed():
            return
        quiet_ms = self.world.now_ms - oracle.beat_ms[gone.incarnation]
        if quiet_ms < seen.lease.timeout_ms * DRIFT - SLOWEST_MS:
            self.fail(f"{gone.incarnation} has no snapshot yet, but was declared lost after {quiet_ms} ms")

    def _is_disturbed(self) -> bool:
        plan, oracle = self.oracle.newest_plan(), self.oracle
        if plan is None or (oracle.run_number, plan.generation) not in oracle.formed_ms:
            return True
        has_records = any(map(oracle.of_kind, (Evidence, PeerLoss, PreemptionNotice, StopRequest)))
        return has_records or not all(oracle.is_live(node.node_id, node.incarnation) for node in plan.active)
