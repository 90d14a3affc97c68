"""A plan that nothing forces (a node is drained, unfit or slow, and a standby is there) waits until all workers stand
at one step whose state is saved, and resumes there: no completed step is lost. Unless the time for that is over, or it
is said that somebody can not stand still; or that state was lost or corrupted since. A rehearsal has no such excuse."""

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.protocol.pausing import MIN_PAUSE_TIMEOUT_MS
from lmres.rendezvous.protocol.plan import Plan
from tests.sim.invariants import truth
from tests.sim.oracle import Invariant


class NoStepLost(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        states = self.world.states
        if previous is not None and (plan.rehearsal or (plan.trial is not None and plan.code != previous.code)):
            self._check_rehearsal(plan, previous)
        if previous is None or not states.on or plan.action != "replace" or plan.rejected_code is not None:
            return
        read, group = self.oracle.read(plan), (self.oracle.run_number, previous.generation)
        forced = any(e.reaction == "recover" for e in read.evidence) or "in time" in plan.reason
        forced = forced or plan.failure_class not in ("drain", "node_unhealthy", "straggler")
        forced = forced or bool(read.vacated)
        if forced or not read.formed or any(p.problem for p in read.paused.values()):
            return
        asked_ms = self.world.pauses.asked_ms.get(group, self.world.now_ms)
        if self.world.now_ms - asked_ms >= MIN_PAUSE_TIMEOUT_MS * 0.93:
            return
        step = self.world.program.step
        standing = [w for _, w in self.world.program.group(group) if w.state == "running" and w.stood != step]
        if standing or not self.world.program.has_trained(group):
            self.fail(f"{plan.plan_id} is made while workers of {[w.slot for w in standing]} do not stand at {step}")
        key = SnapshotKey(step, previous.origin)
        vaults = truth.vaults_of(self.world, read.told)
        spoilt = key in states.corrupted or states.lost_at_ms or self.world.findings.is_distrusted(key)
        if plan.recovery_step != step and not spoilt and states.is_whole(key, plan, vaults):
            self.fail(f"{plan.plan_id} resumes at {plan.recovery_step}, though all stood at {step}")
        if plan.recovery_step != step and not spoilt:
            self.fail(f"{plan.plan_id} resumes at {plan.recovery_step}: {key} was saved, and is not whole")

    def _check_rehearsal(self, plan: Plan, previous: Plan) -> None:
        paused = self.oracle.read(plan).paused
        steps = {paused[n.node_id].step if n.node_id in paused else None for n in previous.active}
        if steps != {plan.recovery_step} or plan.recovery_origin != previous.origin:
            self.fail(f"{plan.plan_id} rehearses at step {plan.recovery_step}, but the workers stood at {steps}")
        if plan.charged or plan.strikes != previous.strikes or plan.active != previous.active:
            self.fail(f"{plan.plan_id} is a rehearsal, but costs a node something")
