"""A group grows only as the policy allows: up to MIN, by nodes that have waited, and not after the workers have refused
to reshard. It restores the very step at which all workers stand, and costs no node anything. If the larger group fails
before its first step, that costs no state and does not end the run."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Growth, GrowthDeclined, Member
from tests.sim.oracle import Invariant, Oracle, Write


class GrowsWithoutLoss(Invariant):
    def __init__(self, oracle: Oracle) -> None:
        super().__init__(oracle)
        self._joined_ms: dict[str, int] = {}

    def wrote(self, write: Write) -> None:
        if isinstance(write.record, Member):
            self._joined_ms.setdefault(write.record.incarnation, self.world.now_ms)
        if isinstance(write.record, Growth) and write.by is not None:
            first_ms = self._first_ms(write.record)
            if self.world.now_ms - first_ms < self.world.scenario.recovery.grow_after_s * 930:
                self.fail(f"{write.by.name} lets the group grow {self.world.now_ms - first_ms} ms after a node came")

    def _first_ms(self, request: Growth) -> int:
        """When the first standby came. That one need not be among those that are taken."""
        plan = self.oracle.plan(request.generation)
        active = {n.incarnation for n in plan.active} if plan is not None else set()
        return min(ms for incarnation, ms in self._joined_ms.items() if incarnation not in active)

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is not None and plan.newcomers:
            self._check_growth(plan, previous)
        if previous is not None and previous.newcomers and not self.oracle.read(plan).vacated:
            self._check_return(plan, previous)

    def _check_growth(self, plan: Plan, previous: Plan) -> None:
        scenario, read = self.world.scenario, self.oracle.read(plan)
        was_refused = previous.reshard_refused or previous.growth_refused
        most_nodes = scenario.min_nodes if scenario.elastic is None else scenario.max_nodes
        if not scenario.recovery.grow or len(plan.active) > most_nodes or was_refused:
            self.fail(f"{plan.plan_id} grows to {len(plan.active)} nodes, which is not allowed")
        asked, declined = (
            {r.number for r in self.oracle.of_kind(kind) if r.generation == previous.generation}
            for kind in (Growth, GrowthDeclined)
        )
        if not asked - declined:
            self.fail(f"{plan.plan_id} grows, but that was not asked for, or was declined")
        steps = {read.paused[n.node_id].step if n.node_id in read.paused else None for n in previous.active}
        if steps != {plan.recovery_step} or plan.recovery_origin != previous.origin:
            self.fail(f"{plan.plan_id} grows at step {plan.recovery_step}, but the workers stood at {steps}")
        group = self.world.program.group((self.oracle.run_number, previous.generation))
        if self.world.program.step != plan.recovery_step and not any(workers.ignored for _, workers in group):
            self.fail(f"{plan.plan_id} grows at step {plan.recovery_step}, but {self.world.program.step} were made")
        if plan.charged or plan.strikes != previous.strikes or plan.failure_class != "none":
            self.fail(f"{plan.plan_id} grows, and costs a node something")

    def _check_return(self, plan: Plan, grown: Plan) -> None:
        read, has_stepped = self.oracle.read(plan), self.world.program.step > grown.recovery_step
        told_ms = (
            self.oracle.plan_ms[self.oracle.run_number, grown.generation] - 5 * self.world.scenario.client_timeout_ms
        )
        is_lost = any(ms >= told_ms for ms in self.world.states.lost_at_ms.values())
        is_spoilt = is_lost or read.banned or any(e.trusted is not None for e in read.evidence)
        if has_stepped or is_spoilt or not any(e.cause.exception is not None for e in read.evidence):
            return
        if plan.action == "stop":
            if "received" not in plan.reason and "by the operator" not in plan.reason:
                self.fail(f"{plan.plan_id} ends the run, because it has failed to grow")
        elif plan.recovery_step != grown.recovery_step or plan.charged:
            self.fail(f"{plan.plan_id} pays for the failure of the larger group: {plan.reason}")
