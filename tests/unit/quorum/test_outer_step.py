"""The outer step of DiLoCo."""

import torch

from lmres.quorum.outer_step import outer_step


def test_an_optimizer_may_give_its_parameters_new_memory():
    parameter, common = torch.nn.Parameter(torch.tensor([5.0])), torch.tensor([1.0])

    def step():
        parameter.data = parameter.data + 2
        return True

    outer_step(lambda: [parameter.detach()], [common], step, alpha=0.5)
    assert (common.item(), parameter.item()) == (3.0, 4.0)
