"""What a program does that explains a difference between its replicas, and what does not."""

from unittest.mock import Mock

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef

from lmres.adapters.detectors.comparison import WriteCounting
from lmres.adapters.detectors.divergence import ChangeCounter
from lmres.adapters.steps.engine_guard import EngineGuard
from lmres.autoresume.program.engine import ProgramEngine
from lmres.scout.corruption.program_changes import ProgramChanges, explain_difference


def changes_after_step_3(between_steps):
    """Train six steps, and return the changes since the replicas were compared after the third one."""
    torch.manual_seed(0)  # replicas start with the same weights
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    counter = ChangeCounter([model])
    counter.watch(optimizer)
    for step in range(1, 7):
        model(torch.ones(2)).sum().backward()
        counter.before_update()
        optimizer.step()
        counter.after_update(optimizer)
        with torch.no_grad():
            between_steps(step, model, optimizer)
        if step == 3:
            compared = counter.totals()
    return counter.totals().since(compared)


def nothing(step, model, optimizer):
    pass


def clamps_in_each_step(step, model, optimizer):
    for parameter in model.parameters():
        parameter.clamp_(-1, 1)


def writes_one(step, model, optimizer):
    if step == 5:
        model.bias.zero_()


def writes_all_last(step, model, optimizer):
    if step == 6:
        clamps_in_each_step(step, model, optimizer)


def scales_through_data(step, model, optimizer):
    if step == 5:
        decays_through_data_in_each_step(step, model, optimizer)


def decays_through_data_in_each_step(step, model, optimizer):
    for parameter in model.parameters():
        parameter.data.mul_(0.9)


def replaces_data_last(step, model, optimizer):
    if step == 6:
        for parameter in model.parameters():
            parameter.data = parameter.data + 1


def rewrites_the_same_values(step, model, optimizer):
    for parameter in model.parameters():
        parameter.data = parameter.data.clone()


def flips_a_bit_in_one_parameter_at_a_time(step, model, optimizer):
    parameter = model.weight if step % 2 else model.bias
    parameter.data.view(-1).view(torch.int32)[0] ^= 1 << 18


def corrupts_all_gradients(step, model, optimizer):
    for parameter in model.parameters():
        parameter.grad.add_(1)


def lowers_its_rate_for_one_step(step, model, optimizer):
    optimizer.param_groups[0]["lr"] = 0.01 if step == 4 else 0.1


@pytest.mark.parametrize(
    ("first", "second", "is_explained"),
    [
        (nothing, nothing, False),
        (clamps_in_each_step, clamps_in_each_step, False),
        (writes_one, nothing, False),
        (lowers_its_rate_for_one_step, lowers_its_rate_for_one_step, False),
        (flips_a_bit_in_one_parameter_at_a_time, nothing, False),
        (corrupts_all_gradients, nothing, False),
        (rewrites_the_same_values, nothing, False),
        (decays_through_data_in_each_step, decays_through_data_in_each_step, False),
        (scales_through_data, nothing, True),
        (replaces_data_last, nothing, True),
        (writes_one, writes_one, True),
        (writes_all_last, nothing, True),
        (lowers_its_rate_for_one_step, nothing, True),
    ],
)
def test_whether_a_difference_is_the_programs(first, second, is_explained):
    assert bool(explain_difference([changes_after_step_3(first), changes_after_step_3(second)])) == is_explained


def test_the_rates_of_different_spans_are_not_compared():
    assert not explain_difference([ProgramChanges(rates=4, updates=2), ProgramChanges(rates=8, updates=4)])


def test_parameters_whose_memory_is_freed_between_steps_are_not_read():
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    counter = ChangeCounter([model])
    counter.watch(optimizer)
    counter.after_update(optimizer)
    for parameter in model.parameters():
        parameter.untyped_storage().resize_(0)
    assert counter.totals().rewrites == 0


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64, torch.complex128])
def test_replaced_data_is_freed_and_its_replacement_is_sampled(dtype):
    model = torch.nn.Conv2d(8, 8, 3, dtype=dtype).to(memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    counter = ChangeCounter([model])
    counter.watch(optimizer)
    counter.after_update(optimizer)
    storage = StorageWeakRef(model.weight.untyped_storage())

    rewrites_the_same_values(1, model, optimizer)
    assert storage.expired()
    assert counter.totals().rewrites == 0
    decays_through_data_in_each_step(1, model, optimizer)
    assert counter.totals().rewrites == 1


def test_the_first_update_selects_the_parameters_whose_writes_are_counted():
    engine = ProgramEngine(resume_step=0, on_step=Mock(), on_problem=pytest.fail)
    model = torch.nn.Linear(2, 2)
    changes = ChangeCounter([model])
    counting = WriteCounting(Mock(guard=EngineGuard(engine, Mock()), divergence=Mock(changes=changes)))
    counting.after_update(torch.optim.SGD(model.parameters(), lr=0.1), is_new_step=True)
    torch.nn.init.zeros_(model.weight)
    counting.before_update()
    assert (changes.totals().updates, changes.totals().writes) == (1, 1)
