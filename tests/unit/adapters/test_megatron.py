"""Megatron's steps are counted, and options whose state cannot be captured are named."""

from types import SimpleNamespace

import pytest
import torch

from lmres.adapters.frameworks import megatron
from lmres.adapters.spi.compatibility import AdapterCompatibility
from lmres.autoresume.program.engine import ProgramEngine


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


def test_its_own_fsdp_is_refused_with_the_option_to_change() -> None:
    class FullyShardedDataParallel:
        def __init__(self) -> None:
            pass

    engine = ProgramEngine(resume_step=0, on_step=lambda step: None, on_problem=print)
    megatron._refuse_fsdp(engine, SimpleNamespace(FullyShardedDataParallel=FullyShardedDataParallel))
    FullyShardedDataParallel()
    assert "--use-megatron-fsdp" in engine.protection.refusal_reason


@pytest.mark.parametrize("can_flatten", [False, True])
def test_fp8_parameters_are_refused_if_they_hide_their_data(can_flatten: bool) -> None:
    fp8_class = type("Float8Tensor", (torch.nn.Parameter,), {"__tensor_flatten__": None} if can_flatten else {})
    model = torch.nn.Linear(2, 2)
    model.weight = fp8_class(torch.zeros(2, 2))
    model.ddp_config = SimpleNamespace(fp8_param_gather=True)
    reasons: list[str] = []
    engine = SimpleNamespace(attempts=0, is_protected=True, roots=[model], refuse=reasons.append)
    megatron._wrap_step(engine, AdapterCompatibility(), lambda optimizer: None)(SimpleNamespace(optimizer=None))
    assert ["--fp8-param-gather" in reason for reason in reasons] == ([] if can_flatten else [True])
