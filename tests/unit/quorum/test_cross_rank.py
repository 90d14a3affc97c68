"""What a rank keeps when it takes the state of another one."""

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from lmres.adapters.capture import rng_seeds
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.autoresume.resume.other_ranks.cross_rank import _shift_range


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (lambda seed: torch.Generator().manual_seed(seed), lambda each: torch.rand(5, generator=each)),
        (random.Random, lambda each: each.random()),
        (np.random.default_rng, lambda each: each.random(5)),
        (np.random.RandomState, lambda each: each.random(5)),
    ],
)
def test_a_generator_is_known_by_its_seed(make: Callable[[int], Any], draw: Callable[[Any], object]) -> None:
    """One process notes its generators before its first batch, and another one after it."""
    named = {"fresh": make(1), "used": make(1), "other": make(2)}
    draw(named["used"])
    found = rng_seeds.seed_digests(rng_seeds.collect_states(named))
    assert found["fresh"] == found["used"] != found["other"]


@pytest.mark.parametrize(("mine", "start"), [([6, 99, 4], 42), ([6, 99, 3], 41)])
def test_a_range_with_the_same_stride_keeps_its_offset(mine: list[int], start: int) -> None:
    donors = GraphNode(Kind.VALUE, "range", data=[41, 99, 4])
    _shift_range(donors, GraphNode(Kind.VALUE, "range", data=mine))
    assert donors.data == [start, 99, 4]
