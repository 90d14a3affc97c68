"""The outer step of DiLoCo."""

from unittest.mock import create_autospec

import pytest
import torch

from lmres.quorum import DiLoCo, Manager
from lmres.quorum.collectives.works import completed_work


class Moving(torch.optim.SGD):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data = parameter.data + parameter.grad


@pytest.mark.parametrize("in_buckets", [False, True])
def test_an_optimizer_may_give_its_parameters_new_memory(in_buckets):
    manager = create_autospec(Manager, _use_async_quorum=False)
    manager.current_step.return_value = 0
    manager.allreduce.side_effect = lambda tensor, should_quantize: completed_work(tensor.mul_(-0.5), [])
    model = torch.nn.ParameterList([torch.ones(1), torch.ones(2, 3).t(), torch.ones(2, dtype=torch.float64)])
    inner, outer = torch.optim.SGD(model.parameters(), lr=4), Moving(model.parameters())
    with DiLoCo(manager, [model], inner, outer, 1, use_bucketization=in_buckets, fragment_update_alpha=0.5) as diloco:
        sum(-each.sum() for each in model).backward()
        inner.step()
    for parameter, common in diloco._fragments[0].local_and_global_params():
        assert (common.unique().item(), parameter.unique().item()) == (3.0, 4.0)


@pytest.mark.parametrize("in_buckets", [False, True])
def test_a_rank_may_have_an_empty_shard(in_buckets):
    manager = create_autospec(Manager, _use_async_quorum=False)
    manager.current_step.return_value = 0
    manager.allreduce.side_effect = lambda tensor, should_quantize: completed_work(tensor.mul_(0.5), [])
    model = torch.nn.ParameterList([torch.ones(0, 4), torch.ones(2)])
    inner, outer = torch.optim.SGD(model.parameters(), lr=4), torch.optim.SGD(model.parameters(), lr=1)
    with DiLoCo(manager, [model], inner, outer, 1, use_bucketization=in_buckets):
        sum(-each.sum() for each in model).backward()
        inner.step()
    assert [each.tolist() for each in model] == [[], [3.0, 3.0]]
