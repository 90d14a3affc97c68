"""Megatron's checkpoints are not written again during fast-forward, its steps are counted, and its samplers known."""

from types import SimpleNamespace
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader

from lmres.adapters.frameworks import megatron
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.spi import registry
from lmres.adapters.spi.engine import Phase
from lmres.adapters.spi.fit import Fit


def test_saves_are_held_back_until_the_program_is_back_at_its_step() -> None:
    engine = ResumeEngine(resume_step=3, on_step=lambda step: None, on_problem=print)
    saved: list[tuple[Phase, int]] = []
    module: Any = SimpleNamespace(save=lambda state, folder: saved.append((engine.phase, engine.inside)))
    megatron._hold_back_saves(engine, module)
    phases: tuple[Phase, ...] = ("setup", "real", "skip", "live")
    for engine.phase in phases:
        module.save({}, "folder")
    assert saved == [("setup", 1), ("live", 1)]  # inside: what it reads from tensors is not logged


def test_a_step_whose_gradients_overflow_counts_once() -> None:
    class Optimizer:
        def __init__(self) -> None:
            self.optimizer = torch.optim.SGD([torch.zeros(1)])

        def step(self) -> bool:
            return False

    class Chained:
        chained_optimizers = (Optimizer(), Optimizer())

        def step(self) -> bool:
            return False

    engine = ResumeEngine(resume_step=0, on_step=lambda step: None, on_problem=print)
    megatron._count_overflows(
        engine, Fit(), SimpleNamespace(MixedPrecisionOptimizer=Optimizer, ChainedOptimizer=Chained)
    )
    for count, optimizer in enumerate((Optimizer(), Chained(), Chained()), start=1):
        optimizer.step()
        assert engine.attempts == count


def test_a_sampler_that_begins_after_its_checkpoint_has_another_order() -> None:
    class Sampler(BatchSampler):
        consumed_samples = 0

    loader: DataLoader[int] = DataLoader([1, 2, 3, 4], batch_sampler=Sampler([0, 1, 2, 3], 2, drop_last=True))
    assert registry.order_problem(loader) == ""
    Sampler.consumed_samples = 2
    assert "consumed" in registry.order_problem(loader)
