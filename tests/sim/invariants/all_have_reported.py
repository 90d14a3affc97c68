"""No plan that starts workers is made before every live member has said what state it holds; left out is only who is
silent and has no slot, or has had long enough."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.resume import INVENTORY_TIMEOUT_MS
from lmres.rendezvous.protocol.records import Evidence, Gone, Member
from tests.sim.oracle import Invariant, Write


class AllHaveReported(Invariant):
    def __init__(self, oracle) -> None:  # type: ignore[no-untyped-def]
        super().__init__(oracle)
        self._trouble_ms: dict[tuple[int, int], int] = {}
        self._joined_ms: dict[str, int] = {}

    def wrote(self, write: Write) -> None:
        record, now_ms = write.record, self.world.now_ms
        head = self.oracle.newest_plan()
        generation = head.generation if head is not None else 0
        if isinstance(record, Member):
            self._joined_ms.setdefault(record.incarnation, now_ms)
        if isinstance(record, (Evidence, Gone, Member)):
            self._trouble_ms.setdefault((self.oracle.run_number, generation), now_ms)

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if plan.action == "stop" or not self.world.states.on:
            return
        read, group = self.oracle.read(plan), (self.oracle.run_number, plan.from_generation)
        busy = {n.node_id for n in (*previous.active, *plan.active)} if previous is not None else set()
        # A group that does not form is also a fault, although no record reports it.
        since_ms = min(self._trouble_ms.get(group, 0), self.oracle.asked_ms.get(group, self.world.now_ms))
        for member in read.members:
            if member.node_id in read.told:
                continue
            silent = previous is not None and member.node_id in read.silent - busy
            waited_ms = self.world.now_ms - max(since_ms, self._joined_ms.get(member.incarnation, 0))
            if not silent and waited_ms < INVENTORY_TIMEOUT_MS * 0.93:
                self.fail(f"{plan.plan_id} was made {waited_ms} ms after trouble, without word from {member.node_id}")
            if f"{member.node_id}" not in plan.reason:
                self.fail(f"{plan.plan_id} does not say that it was made without a report from {member.node_id}")
