"""No plan begins below a restorable state, unless no fallback is left, or it is of another number of ranks and the
workers have refused to reshard it. Then the newest state is set aside, and the plan says so. No plan begins below it
either because a live node has not reported."""

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.fallback import STATE_MISMATCH
from tests.sim.invariants import truth
from tests.sim.oracle import Invariant


class NothingDropped(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if not self.world.states.on or plan.action == "stop" or plan.recovery_step or is_all_suspect(plan):
            return
        read, age = self.oracle.read(plan), self.world.states.age
        newest = newest_state(self, plan, previous, read.told)
        if newest is None:
            unheard = [m.node_id for m in read.members if m.node_id not in read.told]
            hidden = newest_state(self, plan, previous, (*read.told, *unheard))
            if hidden is not None and (previous is None or read.step):
                self.fail(f"{plan.plan_id} restores nothing without a report from {unheard}, but {hidden} is there")
        elif previous is None or not (_is_refused(plan, previous) or _is_exhausted(plan, previous)):
            self.fail(f"{plan.plan_id} restores nothing, but {newest} is there")
        elif "set aside" not in plan.reason or age(SnapshotKey(*plan.set_aside or (0, 0))) < age(newest):
            self.fail(f"{plan.plan_id} gives up {newest}, and sets aside {plan.set_aside}")


def is_all_suspect(plan: Plan) -> bool:
    """Whether the plan undoes all steps, because no state is known to precede a corruption."""
    return plan.failure_class == "silent_corruption" and "may be corrupt" in plan.fallback.reason


def newest_state(judge: Invariant, plan: Plan, previous: Plan | None, nodes: tuple[str, ...]) -> SnapshotKey | None:
    """The newest state that the group before this plan could have restored from these nodes."""
    states, findings, vaults = judge.world.states, judge.world.findings, truth.vaults_of(judge.world, nodes)
    keys = states.keys(vaults) - judge.oracle.read(plan).banned if vaults else set()
    group = previous or plan
    good = (k for k in keys if not findings.is_distrusted(k, before=plan) and states.is_whole(k, group, vaults))
    return max(good, key=states.age, default=None)


def _is_refused(plan: Plan, previous: Plan) -> bool:
    if previous.reshard_refused:
        return plan.action == "shrink"
    return bool(plan.reshard_refused and previous.recovery_topology)


def _is_exhausted(plan: Plan, previous: Plan) -> bool:
    exception = plan.cause.exception if plan.cause is not None else None
    follows_restores = plan.streak.is_late and plan.streak.after_restore and plan.streak.count > 1
    return (
        previous.fallback.direct
        or follows_restores
        or (exception is not None and exception.type_name == STATE_MISMATCH)
    )
