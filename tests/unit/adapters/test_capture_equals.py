"""Compute which ranks may have the same shared part."""

import pytest
import torch

from lmres.adapters.capture.layout import replica_signature
from lmres.adapters.capture.state import CollectedState, TensorItem


def text(coordinate: list[int], placements: tuple[str, ...] = ("R", "S(0)"), machine: str = "m") -> str:
    shard = {"shape": [8, 4], "placements": list(placements), "mesh": [2, 2], "coordinate": coordinate}
    items = (TensorItem(name="weight", tensor=torch.ones(4, 4)), TensorItem(name="bias", tensor=torch.ones(4)))
    meta = {"items": {"weight": {"shard": shard, "stride": [4, 1]}}}
    return replica_signature(CollectedState(meta=meta, shared=items, own=()), machine)


def test_replicas_of_a_shard_are_equal() -> None:
    assert text([0, 1]) == text([1, 1])


@pytest.mark.parametrize(
    "other",
    [text([0, 0]), text([0, 1], placements=("S(0)", "S(0)")), text([0, 1], machine="another")],
    ids=["another shard", "sharded otherwise", "another machine"],
)
def test_other_ranks_are_not_equal(other: str) -> None:
    assert text([0, 1]) != other


def test_without_replication_no_ranks_are_equal() -> None:
    both = ("S(0)", "S(1)")
    assert text([0, 1], both) != text([1, 1], both)
