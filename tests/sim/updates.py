"""Code updates in seeds of the theme ``updates``: the operator's requests, the new code, and the agents' reports."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.planner.restarts import next_version_number
from lmres.rendezvous.protocol.planner.updates import pending_update
from lmres.rendezvous.protocol.records import CodeStaged, TrialReport, Update
from lmres.store.api import Put, Txn

if TYPE_CHECKING:
    from lmres.rendezvous.protocol.plan import Plan
    from tests.sim.process import Process, Workers
    from tests.sim.world import World

KINDS = ("works", "works", "raises", "does not compile")
SAVE_RETRY_MS = 40


@dataclass(slots=True)
class Updates:
    """``kinds``: how the code of each request behaves, by the request's number."""

    world: World
    chance: random.Random
    kinds: dict[int, str] = field(default_factory=dict)

    @staticmethod
    def of(world: World) -> Updates:
        return Updates(world=world, chance=random.Random(f"updates of {world.seed}"))

    def request(self) -> None:
        """Do what ``lmres update`` does, with the records that some agent has read."""
        world = self.world
        newest = world.oracle.newest_plan()
        views = [process.agent.view for process in world.living() if process.agent.view.newest_plan() == newest]
        if newest is None or not views or views[0].open_trial() or pending_update(views[0]):
            return
        view = views[0]
        if view.get(Update) != world.oracle.records.get(world.keys.key(Update)):
            return
        number = len(self.kinds) + 1
        self.kinds[number] = self.chance.choice(KINDS)
        world.log(f"FAULT operator: an update that {self.kinds[number]}")
        version = next_version_number(view, newest)
        update = Update(number=number, generation=newest.generation, reason="an edit", version=version)
        world.apply(Txn(success=(Put(key=world.keys.key(Update), value=encode(update)),)), None)

    def raises(self, plan: Plan, step: int) -> bool:
        """Whether the plan's code fails in this step."""
        code = plan.code_version
        return self.kinds.get(code.request) == "raises" and step == code.from_step + 3

    def capture_in_trial(self, plan: Plan, workers: Workers, step: int) -> bool:
        """Force the snapshot of the trial's last step. Return whether the step is in a trial, and needs no other."""
        if plan.trial is None or step > plan.trial.until_step:
            return False
        if step == plan.trial.until_step:
            self._force(workers, step)
        return True

    def _force(self, workers: Workers, step: int) -> None:
        is_at_step = workers.state == "running" and self.world.program.step == step
        if is_at_step and workers.vault is not None and not workers.vault.save(step):
            self.world.after(SAVE_RETRY_MS, lambda: self._force(workers, step))

    def reports(self, process: Process) -> list[object]:
        if not self.kinds:
            return []
        view = process.agent.view
        sender = {"generation": view.generation, "node_id": "", "incarnation": ""}
        if (request := pending_update(view)) is not None:
            problem = "a syntax error" if self.kinds[request.number] == "does not compile" else ""
            return [CodeStaged(number=request.number, changes_digest="new", problem=problem, **sender)]

        trial, workers = view.open_trial(), process.workers
        if trial is None or workers is None or workers.generation != view.generation or workers.vault is None:
            return []
        safe = workers.vault.verdict.safe
        return [TrialReport(has_passed=True, **sender)] if safe is not None and safe.step >= trial.until_step else []
