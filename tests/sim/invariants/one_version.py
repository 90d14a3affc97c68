"""All ranks run one code version, which changes only by an update, its rollback, or a rehearsal. A version is never
both accepted and rolled back. A rollback costs no node anything, and restores no state of the rejected version."""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import UpdateAccepted
from tests.sim.oracle import Invariant, Write
from tests.sim.process import Process, Workers


class OneVersion(Invariant):
    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        if {workers.code for _, workers in group.values()} != {plan.code}:
            self.fail(f"the workers of {plan.plan_id} do not all run its code version")

    def wrote(self, write: Write) -> None:
        if isinstance(write.record, UpdateAccepted) and self.oracle.plan(write.record.generation + 1) is not None:
            self.fail(f"the trial of generation {write.record.generation} is accepted after the next plan")

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is None or plan.action == "stop":
            return
        is_accepted = any(record.generation == previous.generation for record in self.oracle.of_kind(UpdateAccepted))
        if previous.trial is None or is_accepted:
            if plan.code != previous.code and plan.trial is None and not plan.rehearsal:
                self.fail(f"{plan.plan_id} goes from {previous.code_version} to {plan.code_version} without a request")
            return

        if plan.charged or plan.streak.count or not set(plan.strikes) <= set(previous.strikes):
            self.fail(f"{plan.plan_id} counts the failure of a trial")
        if plan.recovery_origin == previous.origin:
            self.fail(f"{plan.plan_id} restores the state of a version that was not accepted")
        if plan.code != (previous.trial.previous if plan.trial is None else previous.code):
            self.fail(f"{plan.plan_id} follows a failed trial, but runs {plan.code_version}")
