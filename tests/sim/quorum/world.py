"""A run in quorum mode: the same hosts, store and agents, with replicas for a program, and vaults for each group."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from lmres.rendezvous.protocol.control_cycle import CycleOutcome, FreezeVault
from tests.sim.findings import Findings
from tests.sim.process import Process
from tests.sim.quorum.oracle import GroupOracle, RunOracle
from tests.sim.quorum.replicas import Replicas
from tests.sim.scenario import Scenario
from tests.sim.states import States
from tests.sim.world import World
from tests.support import cycle_commands


class GroupWorld:
    """The world as one group has it: the vaults that keep its states, their agents, and its parts of the plans."""

    def __init__(self, world: QuorumWorld, group: int) -> None:
        self._world, self.group = world, group
        whole, chance = world.states, random.Random(f"states of {world.seed}.{group}")
        view: Any = self
        self.states = States(view, whole.on, whole.ddp, whole.durable_interval, chance, disk=whole.disk)
        self.findings = Findings(world=view, on=False, chance=chance)
        self.oracle = GroupOracle(view, world.oracle)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    def living(self) -> list[Process]:
        return [p for p in self._world.living() if isinstance(p, ReplicaProcess) and p.group == self.group]


class ReplicaProcess(Process):
    """``group``: the one whose states its vault keeps. It has no vault until it knows one."""

    world: QuorumWorld
    group: int | None = None

    @property
    def states(self) -> States:
        return self.world.states if self.group is None else self.world.groups[self.group].states

    @property
    def step(self) -> int | None:
        replica = self.world.program.of(self.workers)
        return replica.step if replica is not None else None

    def _follow(self, outcome: CycleOutcome) -> None:
        if outcome.group is not None and outcome.group != self.group and self.agent.cache.registered:
            self._turn_to(outcome.group, outcome.find_command(FreezeVault))
        super()._follow(outcome)

    def _turn_to(self, group: int, freeze: FreezeVault | None) -> None:
        """The vault that is on this host ends, unless it is of this group. The next one says where it listens."""
        self.group, self.holdings, self._freezing = group, None, None
        self.ever.clear()
        for other in self.world.groups:
            vault = other.states.vaults.get((self.host.name, self.node_id))
            if vault is not None and other.group != group:
                other.states.lose(vault)
        if self.states.on and freeze is None:
            self._reported_run = self.round_run
            self.holdings = self.states.holdings(self, 0, "", lists_all=not self.agent.settings.config.is_large)
            self.holdings = replace(self.holdings, group=group)

    def _end(self, outcome: CycleOutcome) -> None:
        """After a success torch waits for exit code 0 of its workers, unless the agent stops them."""
        has_failed = self.workers is not None and self.workers.state != "done" and not self.waiting
        if not has_failed or cycle_commands.stops(outcome):
            super()._end(outcome)

    def _mind_the_vault(self, outcome: CycleOutcome) -> None:
        if self.group is not None and self.group == outcome.group:
            super()._mind_the_vault(outcome)

    def _freeze(self, asked: tuple[int, int]) -> None:
        if self._freezing == asked:  # else that was asked of the last vault
            super()._freeze(asked)
            self.holdings = self.holdings and replace(self.holdings, group=self.group)


class QuorumWorld(World):
    """``states`` has only the settings and the chance of the vaults; they themselves are in ``groups``."""

    process_class = ReplicaProcess
    program: Replicas  # type: ignore[assignment]
    oracle: RunOracle

    def __init__(self, seed: int, scenario: Scenario, *, trace: bool = False) -> None:
        super().__init__(seed, scenario=scenario, trace=trace)
        assert scenario.quorum is not None
        self.quorum = quorum = scenario.quorum
        self.hangs.on = False
        self.states.on = self.states.chance.random() < 0.75
        self.findings.sick_hosts.clear()
        self.oracle = RunOracle(self)
        self.program = Replicas(self)
        nodes = scenario.min_nodes if quorum.world == "fixed" else scenario.max_nodes
        self.groups = [GroupWorld(self, group) for group in range(nodes // quorum.replica_nodes)]
