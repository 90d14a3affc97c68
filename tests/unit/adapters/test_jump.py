"""When a framework's loop may jump."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader, DistributedSampler, RandomSampler

from lmres.adapters.resume import jump

ROWS: Any = range(8)


@pytest.mark.parametrize(
    ("settings", "may_jump"),
    [
        ({"shuffle": True, "num_workers": 1}, True),
        ({"sampler": DistributedSampler(ROWS, 2, 0)}, True),
        ({"num_workers": 1, "persistent_workers": True}, False),
        ({"generator": torch.Generator()}, False),
        ({"sampler": RandomSampler(ROWS, generator=torch.Generator())}, False),
        ({"sampler": type("RandomSampler", (RandomSampler,), {})(ROWS)}, False),
        ({"batch_sampler": iter([[0]])}, False),
        ({"dataset": ChainDataset([])}, False),
    ],
)
def test_epochs_must_not_depend_on_earlier_ones(settings: dict[str, Any], may_jump: bool) -> None:
    assert (jump.loader_problem(DataLoader(**{"dataset": ROWS, **settings})) == "") == may_jump


def test_a_file_that_is_written_from_its_beginning_needs_all_steps(tmp_path: Path) -> None:
    before = jump._file_problem()  # pytest may have such a file
    with (tmp_path / "log").open("a"):
        assert jump._file_problem() == before
    with (tmp_path / "log").open("w"):
        assert jump._file_problem().endswith("is open for writing")
