"""The tensors of skipped steps: each is the program's own, and gets the value that the log has for it."""

from types import SimpleNamespace

import pytest
import torch

from lmres.adapters.resume.patches import stock
from lmres.adapters.resume.patches.fake_outputs import with_stale_graph
from lmres.adapters.resume.patches.scalars import _write_back

TAKEN = 3 * stock.MAX_COPIES


@pytest.mark.parametrize("size", [0, 1, 1000, stock.MAX_BYTES])
def test_a_change_of_one_copy_shows_in_no_other(size):
    source = torch.ones(size)
    take = stock.copies_of(source)
    copies = [take().add_(at) for at in range(TAKEN)]
    assert all(torch.equal(copy, torch.full((size,), 1.0 + at)) for at, copy in enumerate(copies))
    assert torch.equal(source, torch.ones(size))


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_a_backward_from_any_copy_is_noticed_whatever_mode_an_earlier_call_had(mode):
    noticed = []
    take = stock.copies_of(with_stale_graph(SimpleNamespace(stale_backward=lambda: noticed.append(1)), torch.ones(())))
    take()
    with mode():
        take()  # it makes the next copy too
    for _ in range(TAKEN):
        take().backward()
    assert len(noticed) == TAKEN


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("value", [0.1, -0.0, 3, float("inf"), 1e-42])
@pytest.mark.parametrize("shape", [(), (1,), (3,)])
def test_a_computed_tensor_gets_the_bits_of_the_logged_value(dtype, value, shape):
    loss = torch.ones(shape, dtype=dtype, requires_grad=True) * 2
    _write_back(loss, value)
    expected = torch.empty(shape, dtype=dtype).fill_(value)
    assert torch.equal(loss.detach().reshape(-1).view(torch.uint8), expected.reshape(-1).view(torch.uint8))


def test_a_part_of_a_larger_tensor_is_left_alone_and_a_leaf_shows_its_change():
    rows, leaf = torch.ones(3, requires_grad=True) * 2, torch.ones(())
    _write_back(rows[1], 5.0)
    _write_back(leaf, 5.0)
    assert rows.tolist() == [2.0, 2.0, 2.0]
    assert (leaf.item(), leaf._version) == (5.0, 1)
