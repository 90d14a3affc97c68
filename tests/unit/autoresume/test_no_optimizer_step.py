"""Report that a program which changes its parameters itself is not protected."""

from unittest.mock import Mock

import pytest
import torch

from lmres.adapters.steps.boundaries import MAX_BACKWARDS_WITHOUT_STEP
from lmres.autoresume.program.engine import ProgramEngine
from tests.support.messages import mentions


class Model(torch.nn.Module):
    """A stand-in for any module."""


@pytest.mark.slow
def test_backwards_without_a_step_end_the_protection_with_a_reason() -> None:
    problems: list[str] = []
    engine = ProgramEngine(resume_step=0, on_step=lambda step: None, on_problem=problems.append)
    engine.start_protection(Mock())
    model = Model()
    for count in range(MAX_BACKWARDS_WITHOUT_STEP):
        assert problems == [], count
        engine.on_forward(model, ((), {}))
        engine.on_forward(model, ((), {}))  # forwards alone do not count: an agent may act long before it learns
        engine.on_backward((), accumulates_grad=True)
    assert mentions(problems[0], "without", "torch.optim")
    assert engine.checkpointer is None
