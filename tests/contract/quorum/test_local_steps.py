"""Replicas that average now and then are equal after each average."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch._dynamo  # DDP would import it, and that keeps the default group of that moment alive
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.steps.registry import WeakRegistry
from lmres.autoresume.program.engine import ProgramEngine
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.healing.sender import HealSender
from lmres.quorum.transparent.local_steps import ModelAverager
from tests.contract.quorum.kit import on_all
from tests.contract.quorum.members import Lane, following, replicas_in

pytestmark = pytest.mark.default


def linear() -> torch.nn.Linear:
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(layer.weight)
    return layer


def models_of(*models: torch.nn.Module) -> WeakRegistry:
    """Return these as what the program has used."""
    found = WeakRegistry()
    for model in models:
        found.record_use(model, 0)
    return found


def engine_with(roots: WeakRegistry) -> Any:
    return SimpleNamespace(roots=roots)


def test_replicas_are_equal_if_the_program_calls_several_models() -> None:
    """When the first model is called, the second is not known yet."""

    def work(group: GlooGroup) -> list[float]:
        encoder, decoder = linear(), linear()
        engine: Any = engine_with(models_of(encoder))
        steps = ModelAverager(engine, replicas_in(group, sync_every=2), is_diloco=True)
        steps.on_step_boundary(0)
        engine.roots.record_use(decoder, 0)
        for step in range(1, 5):
            with torch.no_grad():
                for model in engine.roots:
                    model.weight += step + group.rank
            steps.on_step_boundary(step)
        return [model.weight.item() for model in engine.roots]

    results = on_all(2, work)
    assert results[0] == results[1]


def test_a_program_may_train_one_model_after_the_other() -> None:
    """It keeps the first one and drops the second, which Python frees later on one of the replicas."""

    def work(group: GlooGroup) -> list[float]:
        def train(engine: Any, steps: ModelAverager, model: torch.nn.Linear, first: int) -> float:
            for step in range(first, first + 4):
                engine.roots.record_use(model, step)
                steps.on_step_boundary(step)
                with torch.no_grad():
                    model.weight += 1 + group.rank
            steps.on_step_boundary(first + 4)
            return model.weight.item()

        runs = []
        for _ in range(2):
            engine: Any = engine_with(WeakRegistry())
            runs.append((engine, ModelAverager(engine, replicas_in(group, sync_every=2), is_diloco=True)))
        kept, dropped = linear(), [linear()]
        complete = train(*runs[0], kept, 0)
        train(*runs[0], dropped[0], 4)
        if group.rank:
            dropped.clear()
        last = train(*runs[0], linear(), 8)
        return [last, train(*runs[1], linear(), 8), kept.weight.item(), complete]

    results = on_all(2, work)
    assert results[0] == results[1]
    last, alone, kept, complete = results[0]
    assert (last, kept) == (alone, complete)


def test_one_rank_may_have_called_another_model_first() -> None:
    """Some programs print a summary on rank 0. It calls the model before DDP makes its parameters equal."""

    def work(group: GlooGroup) -> float:
        engine: Any = engine_with(WeakRegistry())
        steps, bare = ModelAverager(engine, replicas_in(group, sync_every=2), is_diloco=True), linear()
        if group.rank == 0:
            engine.roots.record_use(bare, 0)
            with torch.no_grad():
                bare.weight += 1
        steps.on_step_boundary(0)
        model = torch.nn.Sequential(bare)
        engine.roots.record_use(model, 0)
        for step in range(1, 7):
            with torch.no_grad():
                bare.weight += step + group.rank
            steps.on_step_boundary(step)
        return bare.weight.item()

    results = on_all(2, work)
    assert results[0] == results[1]


def test_all_ranks_of_a_replica_have_the_same_parameters_after_an_average() -> None:
    """The third replica has still taken part in the average of rank 0, but not in that of rank 1."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        models = [DistributedDataParallel(linear()) for _ in range(2)]

        def work(local: GlooGroup) -> float:
            model = models[local.rank]
            engine: Any = engine_with(models_of(model))
            living = 3 - local.rank
            lane = Lane(living, sum(range(1, living + 1)))
            ModelAverager(engine, replicas_in(lane, local), is_diloco=False).on_step_boundary(1)
            return model.module.weight.item()

        results = on_all(2, work)
    finally:
        dist.destroy_process_group()
    assert results[0] == results[1]


def test_replicas_average_also_if_their_state_can_not_be_captured() -> None:
    """Else each would train for itself, or the others would wait for this one."""
    engine = ProgramEngine(resume_step=0, on_step=lambda step: None, on_problem=lambda reason: None)
    engine.protection.checkpointer = SimpleNamespace()  # type: ignore[assignment]
    averages: list[int] = []
    replicas: Any = SimpleNamespace(set_program=id, disable=int, refuse_donation=lambda reason: None)
    HealSender(following(engine), replicas, replicas, replicas, boundary_hooks=[averages.append])
    engine.refuse("a communication hook keeps a state")
    model = linear()
    for _ in range(3):
        engine.on_forward(model, ((), {}))
        engine.attempted(None)
    assert averages == [0, 1, 2]
