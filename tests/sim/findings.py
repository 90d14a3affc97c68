"""Findings without a failure: unfit hosts, slow ranks, and snapshots that may be corrupt.

The checks and the detectors are simulated, and write the records of the real ones. About half of the seeds have no
findings.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.records import Evidence, HostHealth
from lmres.scout.hangs.localize import Suspect
from tests.sim.invariants import truth

if TYPE_CHECKING:
    from tests.sim.process import Process, Workers
    from tests.sim.world import World

_REASONS = ("disk: 40 MB free", "ECC errors", "the command said: NVLink down")


@dataclass(frozen=True, slots=True)
class Taint:
    """States newer than ``trusted`` that were captured up to ``origin`` are not to be restored.

    ``given_up_by``: the plan that goes on without them although they are good."""

    run_number: int
    trusted: SnapshotKey
    origin: int
    given_up_by: Plan | None = None

    def covers(self, key: SnapshotKey) -> bool:
        return key > self.trusted and key.origin <= self.origin


@dataclass(slots=True)
class Findings:
    """``unfit``: by process name; ``sick_hosts``: whoever starts there is unfit before it joins."""

    world: World
    on: bool
    chance: random.Random
    unfit: dict[str, str] = field(default_factory=dict)
    was_unfit: set[str] = field(default_factory=set)
    sick_hosts: set[str] = field(default_factory=set)
    taints: list[Taint] = field(default_factory=list)

    @staticmethod
    def of(world: World) -> Findings:
        chance = random.Random(f"doubts of {world.seed}")
        on = chance.random() < 0.5 and world.scenario.theme != "large"
        found = Findings(world=world, on=on, chance=chance)
        if on and chance.random() < 0.2:
            found.sick_hosts.add(f"n{chance.randint(0, 3)}")
        return found

    # -- hosts --------------------------------------------------------------------------------------------------------

    def health(self, process: Process) -> HostHealth | None:
        """What the checks on its host say now."""
        if not self.on:
            return None
        reason = self.unfit.get(process.name, _REASONS[0] if process.host.name in self.sick_hosts else "")
        if reason:
            self.was_unfit.add(process.name)
        elif process.name not in self.was_unfit:
            return None
        me = process.agent.me
        return HostHealth(node_id=me.node_id, incarnation=me.incarnation, fit=not reason, reason=reason)

    def sicken(self, process: Process) -> None:
        self.unfit[process.name] = self.chance.choice(_REASONS)
        self.world.log(f"FAULT the host of {process.name} is unfit")
        process.wake(1)

    def heal(self, process: Process) -> None:
        if process.alive and not self.world.calm:
            self.world.log(f"the host of {process.name} is fit again")
            self.unfit[process.name] = ""
            process.wake(1)

    def is_unfit(self, process: Process) -> bool:
        health = self.health(process)
        return health is not None and not health.fit

    # -- states -------------------------------------------------------------------------------------------------------

    def learned(self, plan: Plan) -> None:
        """Which states are not to be restored from this plan on: those that evidence speaks against, and all that are
        there when the program has to start by itself."""
        oracle = self.world.oracle
        before = oracle.plan(plan.from_generation)
        if plan.fallback.reason and before is not None:
            self.taints.append(Taint(oracle.run_number, SnapshotKey(0, 0), before.origin, plan))
        if plan.rejected_code is not None and before is not None:
            restored = SnapshotKey(before.recovery_step, before.recovery_origin)
            self.taints.append(Taint(oracle.run_number, restored, before.origin))
        if plan.rollback and before is not None:
            self.taints.append(
                Taint(oracle.run_number, SnapshotKey(plan.recovery_step, plan.recovery_origin), before.origin)
            )
        for evidence in oracle.read(plan).evidence if before is not None else ():
            if evidence.reaction == "recover" and evidence.trusted is not None and before is not None:
                self.taints.append(Taint(oracle.run_number, SnapshotKey(*evidence.trusted), before.origin))
        if plan.action != "stop" and self._is_last_resort(plan):
            left = {(d.step, d.origin, d.until) for d in plan.doubts}
            self.taints = [t for t in self.taints if t.given_up_by is not None or (*t.trusted, t.origin) in left]

    def _is_last_resort(self, plan: Plan) -> bool:
        """Whether the plan restores a suspect state, says so, and no trusted one is left."""
        states, read = self.world.states, self.world.oracle.read(plan)
        if "it is unverified" not in plan.reason or plan.trust != "unverified":
            return False
        vaults = truth.vaults_of(self.world, read.told)
        trusted = (key for key in states.keys(vaults) - read.banned if not self.is_distrusted(key))
        return not any(states.is_whole(key, plan, vaults) for key in trusted)

    def is_distrusted(self, key: SnapshotKey, *, before: Plan | None = None) -> bool:
        """Whether this state must not be restored any more. ``before``: what this plan gives up does not count."""
        taints = (t for t in self.taints if before is None or t.given_up_by != before)
        return any(t.covers(key) for t in taints if t.run_number == self.world.oracle.run_number)

    # -- detectors ----------------------------------------------------------------------------------------------------

    def find(
        self,
        by: Process,
        suspect: tuple[Process, Workers],
        failure_class: Literal["straggler", "silent_corruption"],
        *,
        reaction: Literal["recover", "replace", "report"],
        evict: bool = False,
        trusted: SnapshotKey | None = None,
        attributed: bool = True,
        or_else: tuple[Process, Workers] | None = None,
    ) -> None:
        """``by`` has found something about a worker of its group, and says so. ``or_else``: it may be that one too."""
        process, workers = suspect
        named = process if attributed else by  # where nobody is suspected, who says so names itself
        cause = Cause(
            failure_class=failure_class,
            node_id=named.node_id,
            incarnation=named.agent.me.incarnation,
            host=named.host.name,
            detail=f"{failure_class} found",
            rank=workers.slot if attributed else None,
            local_rank=0 if attributed else None,
            step=self.world.program.step,
            suspects=tuple(Suspect(node_id=p.node_id, rank=w.slot) for p, w in (suspect, or_else)) if or_else else (),
        )
        evidence = Evidence(
            generation=workers.generation,
            reporter=by.node_id,
            incarnation=by.agent.me.incarnation,
            weight="primary",
            cause=cause,
            boot_id=by.host.boot_id,
            at_ms=by.clock_ms,
            reaction=reaction,
            evict=evict,
            trusted=tuple(trusted) if trusted is not None else None,  # type: ignore[arg-type]
            attributed=attributed,
            number=len(by.faults),
        )
        by.faults = (*by.faults, evidence)
        if reaction == "recover":
            self.world.oracle.failed(workers.group)
        words = f"{reaction}{' and evict' if evict else ''}{'' if attributed else ', inconclusive'}"
        self.world.log(f"FAULT {by.name} finds {failure_class} on {process.name}: {words}, trusted {trusted}")
        by.wake(1)
