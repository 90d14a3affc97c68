"""A sketch tolerates the rounding errors of a GPU, and still tells batches apart."""

import pytest
import torch

from lmres.adapters.verification.batch_sketch import make_sketch, sketches_match


def sketch(batch, exact_hash=8):
    return make_sketch(exact_hash, batch.tolist())


@pytest.mark.slow
@pytest.mark.parametrize("tensors", [1, 8])
def test_rounding_matches_and_other_data_does_not(tensors):
    generator = torch.Generator().manual_seed(0)
    for _ in range(100):
        batch, other = torch.randn(2, tensors, 64, generator=generator)
        assert sketches_match(sketch(batch), sketch(batch.bfloat16()))
        for different in (sketch(other), sketch(batch * 1.05), sketch(batch.flip(1)), sketch(batch, exact_hash=16)):
            assert not sketches_match(sketch(batch), different)


@pytest.mark.parametrize("values", [[], [0.0], [float("-inf"), float("nan"), 1.0], [1.7e308] * 4])
def test_unusual_values_match_themselves(values):
    assert sketches_match(make_sketch(0, [values]), make_sketch(0, [values]))
    assert not sketches_match(0, 0)
