"""The oracles of quorum mode: one for the run, and one for each group, to which the group looks like a run."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lmres.rendezvous.protocol.control_cycle import CycleOutcome
from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Epoch, GroupFormed, Stepped
from tests.sim.oracle import Invariant, Oracle, Read, Write

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.quorum.replicas import Replica
    from tests.sim.quorum.world import QuorumWorld
    from tests.sim.world import World


class QuorumInvariant(Invariant):
    """A property of the whole run, with more hooks."""

    world: QuorumWorld
    oracle: RunOracle

    def found_silent(self, watcher: Replica, silent: Replica) -> None:
        """A replica removes another from the epoch, because it has not heard from it."""

    def leaves(self, replica: Replica) -> None:
        """A replica leaves the training, because it was asked to."""

    def gives_up(self, sender: Replica) -> None:
        """A replica leaves the epoch, because its program does not return its state."""

    def steps_without(self, replica: Replica) -> None:
        """A step is made without a joining replica, although all members run and the store answers."""

    def waits_for(self, replica: Replica, sender: Replica) -> None:
        """Record that a replica with the state has waited one more tick for another replica's state transfer."""


class GroupOracle(Oracle):
    """``plans`` are the group's parts, in which an empty slot has a holder that has gone. All that is not about plans
    is that of the run's oracle."""

    def __init__(self, world: World, run: RunOracle) -> None:
        from tests.sim.quorum.invariants import OF_GROUP

        self._run, self.world = run, world
        self.plans, self.formed_ms, self.reads = {}, {}, {}
        self.invariants = [kind(self) for kind in OF_GROUP]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run, name)

    def keep(self, part: Plan, plan: Plan, before: Plan | None) -> None:
        """``before``: the last plan of the run."""
        active = tuple(replace(n, incarnation=n.incarnation or f"empty {n.slot}") for n in part.active)
        part = replace(part, active=active, plan_id=plan.plan_id, standby=plan.standby, quarantined=plan.quarantined)
        part = replace(part, action="replace") if part.action == "shrink" else part  # a group keeps its size
        previous, read = self.newest_plan(), self.reads[plan.plan_id]
        if previous is not None and before is not None:
            previous = replace(previous, quarantined=before.quarantined)
            empty = {n.incarnation for n in previous.active if not n.node_id}
            self.reads[plan.plan_id] = replace(read, vacated=read.vacated - {""} | empty)
        self.plans[self.run_number, part.generation] = part
        self.world.findings.learned(part)
        for invariant in self.invariants:
            invariant.planned(part, previous)


class RunOracle(Oracle):
    """``stepped``: by the name of each plan, the groups of which its writer knew that they train and are to stay."""

    world: QuorumWorld

    def __init__(self, world: QuorumWorld) -> None:
        from tests.sim.quorum.invariants import OF_RUN

        super().__init__(world, OF_RUN)
        self.stepped: dict[str, set[int]] = {}
        self._reads: dict[str, list[Read]] = {}

    def of(self, group: int | None) -> GroupOracle:
        assert group is not None
        return self.world.groups[group].oracle

    def read_of(self, plan: Plan, group: int | None) -> Read:
        """What the writer of a plan knew of a group, also of one that the plan does not concern."""
        assert group is not None
        return self._reads[plan.plan_id][group]

    def tell(self, hook: str, *replicas: Replica) -> None:
        for invariant in self.invariants:
            if isinstance(invariant, QuorumInvariant):
                getattr(invariant, hook)(*replicas)

    def sends(self, process: Process, plan: Plan) -> None:
        super().sends(process, plan)
        view = process.agent.view
        views = [group_view(view, group) for group in range(len(plan.generations))]
        self._reads[plan.plan_id] = [self.known(process, own, own.generation) for own in views]
        epoch, size = view.get(Epoch), self.world.quorum.replica_nodes
        staying = [member.slot for member in epoch.members if not member.leaves] if epoch is not None else []
        self.stepped[plan.plan_id] = {n for n in staying if len(views[n].by_node(Stepped, views[n].generation)) == size}
        for part in plan.parts:
            self.of(part.group).reads[plan.plan_id] = self.read_of(plan, part.group)

    def _keep(self, write: Write) -> None:
        for group in self.world.groups:
            for invariant in group.oracle.invariants:
                invariant.wrote(write)
        if isinstance(write.record, GroupFormed):
            self.of(write.record.group).formed_ms.setdefault(
                (self.run_number, write.record.generation), self.world.now_ms
            )
        super()._keep(write)

    def _keep_plan(self, plan: Plan, by: Process | None) -> None:
        if self.plan(plan.generation) is None:
            super()._keep_plan(plan, by)
            for part in plan.parts:
                self.of(part.group).keep(part, plan, self.plan(plan.generation - 1))

    def starts(self, process: Process, generation: int, slot: int) -> None:
        assert process.outcome is not None
        self.of(process.outcome.group).starts(process, generation, slot)

    def stops(self, process: Process, outcome: CycleOutcome) -> None:
        super().stops(process, outcome)
        for invariant in self.of(outcome.group).invariants if outcome.group is not None else ():
            invariant.stops(process, outcome)

    def charged(self, process: Process, generation: int) -> None:
        assert process.outcome is not None
        self.of(process.outcome.group).charged(process, generation)
