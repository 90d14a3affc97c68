"""Reading a scheduler's settings accepts everything that torch accepts."""

import pytest
import torch

from lmres.adapters.steps.settings import read_hyperparameters


@pytest.mark.parametrize(("milestones", "expected"), [([20, 10], [10, 20]), ([10, None], None), ({10: 0.5}, None)])
def test_milestones(milestones, expected):
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones)
    assert read_hyperparameters(scheduler).get("milestones") == expected
