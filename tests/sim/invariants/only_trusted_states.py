"""Suspect steps are never restored, unless the trusted state is lost later and the plan marks the state as unverified.

This holds for the plan that first used the evidence and for all later plans, so each plan passes the suspect steps on
to the next.
"""

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.protocol.plan import Plan
from tests.sim.oracle import Invariant


class OnlyTrustedStates(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        key = SnapshotKey(plan.recovery_step, plan.recovery_origin)
        if plan.action != "stop" and self.world.findings.is_distrusted(key):
            self.fail(f"{plan.plan_id} resumes at {key}, which is not to be trusted")
        states = self.world.states
        for held in sorted(states.keys(states.vaults.values())) if states.on and plan.action != "stop" else ():
            if self.world.findings.is_distrusted(held) and not any(doubt.covers(held) for doubt in plan.doubts):
                self.fail(f"{plan.plan_id} has forgotten that {held} is not to be trusted")
