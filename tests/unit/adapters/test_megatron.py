"""Megatron's steps are counted."""

from types import SimpleNamespace

import torch

from lmres.adapters.frameworks import megatron
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.spi.compatibility import AdapterCompatibility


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

    engine = ProgramEngine(resume_step=0, on_step=lambda step: None, on_problem=print)
    megatron._patch_optimizer_steps(
        engine, AdapterCompatibility(), SimpleNamespace(MixedPrecisionOptimizer=Optimizer, ChainedOptimizer=Chained)
    )
    for count, optimizer in enumerate((Optimizer(), Chained(), Chained()), start=1):
        optimizer.step()
        assert engine.attempts == count
