"""The search for corruption over real groups, with the replicas in threads: entries and deaths at a comparison."""

import contextlib
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lmres.link.messages import ReplicasDiverged
from lmres.policy.schema import Checkpoint, Corruption, Detection, HeartbeatPolicy, Policy
from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption import detector
from lmres.quorum.epoch import HeldState
from tests.contract.quorum.members import Giving, Members

NEVER = 1 << 30
FLIPPED_AFTER = 3


class Left(Exception):
    """Ends the thread of a replica."""


class Training:
    """``size`` replicas compare every ``every`` steps. A bit flips in slot 0."""

    def __init__(self, members: Members, size: int, every: int, *, saved_step: int = -1) -> None:
        self._members, self._size, self._every, self._saved_step = members, size, every, saved_step
        self.found: list[ReplicasDiverged] = []
        self.withdrawn: dict[int, list[int]] = {}
        self.has_flipped = threading.Event()

    def train(self, slot: int, is_over: Callable[[int, Any], bool], dies_after: int = NEVER) -> int | None:
        """Return the step after which this replica has left, None if it has made all."""
        replicas = self._members.create(slot)
        units, model = replicas.new_tracker(), torch.nn.Linear(4, 4, bias=False)
        torch.nn.init.ones_(model.weight)
        replicas.set_program(giving := Giving(lambda far: model.weight.detach().clone()))
        replicas.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=self._size))

        def leave() -> None:
            replicas.membership.leave(
                has_finished=False
            )  # first, as a worker does: else the others try to connect with it
            replicas.stop()
            raise Left

        withdrawn = self.withdrawn.setdefault(slot, [])
        engine: Any = SimpleNamespace(roots=[model], optimizers=[], is_protected=True, has_stepped=True, steps=0)
        engine.saved_step, engine.snapshot_interval = self._saved_step, 64
        engine.replicas_may_diverge, engine.changes = False, None
        engine.drop_garbage = lambda: None
        engine.invalidate_snapshots = lambda after: withdrawn.extend(range(after + 1, engine.steps + 1))
        report: Any = SimpleNamespace(
            report_comparison_status=lambda reason, armed: None, report_difference=self.found.append
        )
        engine.reporter = report
        settings = Policy(
            checkpoint=Checkpoint(interval_steps=self._every),
            detection=Detection(corruption=Corruption(interval_steps=self._every, replay=False)),
            heartbeat=HeartbeatPolicy(timeout_s=60.0),
        )
        program = RunStore(self._members.store.clone(), "/program/")
        looking = detector.LaneCorruptionDetector(engine, replicas, program, settings, leave=leave)
        giving.before_donation = looking.before_donation  # type: ignore[method-assign]
        with contextlib.suppress(Left):
            for engine.steps in itertools.count(1):
                units.begin([])
                units.finish(lambda: (group := replicas.get_group(units)).wait([group.start("barrier")]))
                if slot == 0 and engine.steps == FLIPPED_AFTER:
                    model.weight.detach().view(torch.int32)[0, 0] ^= 1
                    self.has_flipped.set()
                if engine.steps == dies_after:
                    leave()
                looking.on_step_boundary(engine.steps)
                replicas.on_step_boundary(engine.steps)
                if is_over(engine.steps, replicas):
                    replicas.finish()
                    return None
        return int(engine.steps)


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_NODE_ID", "node")
    monkeypatch.setattr(detector, "EXCHANGE_TIMEOUT_S", 60.0)


def results(*works: Callable[[], Any]) -> list[Any]:
    pool = ThreadPoolExecutor(len(works))
    try:
        return [future.result(timeout=60) for future in [pool.submit(work) for work in works]]
    finally:
        pool.shutdown(wait=False)


def test_a_joining_replica_never_gets_the_state_that_differs() -> None:
    with Members() as members:
        training = Training(members, 3, NEVER)

        def enter() -> torch.Tensor:
            assert training.has_flipped.wait(60), "the flip"
            replicas = members.create(3)
            replicas.new_tracker()
            state: torch.Tensor = replicas.join(JoiningQuorum())
            assert replicas.compare_interval == NEVER
            replicas.finish()
            return state

        trains = [lambda slot=slot: training.train(slot, lambda _, replicas: 3 in replicas.slots) for slot in range(3)]
        left, *stayed, state = results(*trains, enter)
    assert left is not None and stayed == [None, None]
    assert torch.equal(state, torch.ones(4, 4))
    assert [(each.rank, each.groups, each.leaves) for each in training.found] == [(0, ((0,), (1, 2)), True)]
    assert training.withdrawn == {0: list(range(2, left + 1)), 1: [], 2: []}


def test_a_death_costs_one_comparison() -> None:
    with Members() as members:
        training = Training(members, 4, 4)
        deaths = [NEVER, NEVER, NEVER, 4]
        left = results(*(lambda i=i: training.train(i, lambda step, _: step == 12, deaths[i]) for i in range(4)))
    assert left[0] in (4, 8) and left[1:] == [None, None, 4]
    assert [each.rank for each in training.found] == [0]


@pytest.mark.parametrize(("saved_step", "expected"), [(1, [4, 4]), (3, [None, 4]), (-1, [None, 4])])
def test_two_replicas_both_go_back_only_to_a_state_that_was_compared(saved_step: int, expected: list[Any]) -> None:
    with Members() as members:
        training = Training(members, 2, 4, saved_step=saved_step)
        assert results(*(lambda i=i: training.train(i, lambda step, _: step == 8) for i in range(2))) == expected
