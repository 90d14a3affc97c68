"""The run goes on from the newest state that is left: never older than one that all ranks could get from the vaults
that were heard, and never older than the newest safe one while each rank's snapshot is still with one of its holders.

The program starts by itself for want of a state only if there is none. States that are not to be trusted count for
nothing."""

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.protocol.plan import Plan
from tests.sim.invariants import truth
from tests.sim.oracle import Invariant


class StateIsNewest(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        states = self.world.states
        if not states.on:
            return
        lost = any(words in plan.fallback.reason for words in ("no state is left", "no node has a copy"))
        if plan.action == "stop" or (plan.fallback.reason and not lost):
            return
        chosen = SnapshotKey(plan.recovery_step, plan.recovery_origin)
        read = self.oracle.read(plan)
        banned, vaults = set(read.banned), truth.vaults_of(self.world, read.told)
        banned |= {k for k in states.keys(vaults) if self.world.findings.is_distrusted(k)}
        for key in states.keys(vaults) - banned:
            if (lost or states.age(key) > states.age(chosen)) and states.is_whole(key, plan, vaults):
                self.fail(f"{plan.plan_id} {'gives up' if lost else f'resumes at {chosen}'}, but {key} is there")
        self._check_safe(plan, chosen, banned, lost)

    def _check_safe(self, plan: Plan, chosen: SnapshotKey, banned: set[SnapshotKey], lost: bool) -> None:
        states = self.world.states
        safe, states.newest_safe = states.newest_safe, None
        if safe is None:
            return
        key, holders = safe
        if key == chosen:
            states.newest_safe = safe
        heard = set(truth.vaults_of(self.world, self.oracle.read(plan).told))
        all_known = len(holders) == states.sizes[key.origin]  # else a vault was killed before it had its rank
        all_known = all_known and (len(holders) == len(plan.active) or not plan.reshard_refused)
        kept = all_known and all(any(v in heard for v in of_rank) for of_rank in holders.values())
        distrusted = self.world.findings.is_distrusted(key)
        if kept and not distrusted and key not in banned | states.corrupted and (lost or key > chosen):
            self.fail(
                f"{plan.plan_id} {'gives up' if lost else f'resumes at {chosen}'}, but {key} was safe and is held"
            )
