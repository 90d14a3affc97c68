"""What a reduction returns while a replica is missing."""

import pytest
import torch
import torch.distributed as dist

from lmres.quorum.collectives.estimates import SUM, extrapolate_sum, reduction_kind


def estimate(total, live, replicas):
    extrapolate_sum(total, live, replicas)
    return total


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.int64, torch.uint8])
def test_counting_the_replicas_gives_the_world_size(dtype):
    for replicas in range(1, 60):
        for live in range(1, replicas + 1):
            assert estimate(torch.tensor(live, dtype=dtype), live, replicas) == replicas


def test_a_sum_of_flags_still_tells_whether_any_and_whether_all_are_set():
    for replicas in range(2, 20):
        for live in range(1, replicas):
            totals = estimate(torch.arange(live + 1), live, replicas).tolist()
            assert totals[0] == 0 and totals[-1] == replicas and totals == sorted(set(totals))


@pytest.mark.parametrize(
    ("total", "live", "replicas", "expected"),
    [
        (30, 2, 3, 45),
        (31, 2, 3, 47),
        (-31, 2, 3, -46),
        (10, 3, 4, 13),
        (11, 3, 4, 15),
        (2**61 + 2, 2, 3, 3 * 2**60 + 3),
    ],
)
def test_an_integer_is_rounded_to_the_nearest(total, live, replicas, expected):
    assert int(estimate(torch.tensor(total), live, replicas)) == expected


def test_any_tensor_that_can_be_summed_is_estimated():
    with torch.inference_mode():
        evaluated = torch.tensor([2.0])
    assert estimate(evaluated, 2, 3).tolist() == [3]
    assert estimate(torch.tensor([2.0], requires_grad=True), 2, 3).tolist() == [3]
    assert estimate(torch.tensor([2j]), 2, 3).tolist() == [3j]
    assert estimate(torch.tensor([0.0, 2.0]).to_sparse(), 2, 3).to_dense().tolist() == [0, 3]
    assert estimate(torch.tensor([0, 2]).to_sparse(), 2, 3).to_dense().tolist() == [0, 3]
    assert estimate(torch.tensor([True, False]), 2, 3).tolist() == [True, False]


def test_only_sums_are_extrapolated():
    options = dist.AllreduceOptions()
    sums = []
    for name in ("SUM", "MIN", "MAX", "PRODUCT", "BAND", "BOR", "BXOR"):
        options.reduceOp = getattr(dist.ReduceOp, name)
        if reduction_kind(options.reduceOp) == SUM:
            sums.append(name)
    assert sums == ["SUM"]
