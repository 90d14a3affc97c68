"""Which process groups a program may have in quorum mode. There are three replicas with four ranks each."""

from types import SimpleNamespace
from typing import Any

import pytest

from lmres.errors import ProgramError
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.transparent.interpose import is_within_replica

REPLICAS: Any = SimpleNamespace(config=SimpleNamespace(num_slots=3), ranks=SimpleNamespace(size=4))


@pytest.mark.parametrize("ranks", [[5], [4, 6], [8, 9, 10, 11], [7, 4]])
def test_ranks_of_one_replica_get_a_group_of_torch(ranks: list[int]) -> None:
    assert is_within_replica(ranks, REPLICAS)


@pytest.mark.parametrize("ranks", [[], list(range(12)), [1, 5, 9], [0, 2, 4, 6, 8, 10], [1, 0, 5, 4, 9, 8]])
def test_the_same_places_of_every_replica_get_a_group_that_outlives_them(ranks: list[int]) -> None:
    assert not is_within_replica(ranks, REPLICAS)


@pytest.mark.parametrize("ranks", [[0, 4], [4, 8], [3, 4], [0, 5, 10], [0, 1, 4, 5, 8], [8, 4, 0], [0, 4, 8, 1, 5, 9]])
def test_other_groups_are_refused(ranks: list[int]) -> None:
    with pytest.raises(ProgramError, match="replica_nodes"):
        is_within_replica(ranks, REPLICAS)


@pytest.mark.parametrize("collective", ["_reduce_scatter_base", "alltoall_base", "send", "recv"])
def test_a_model_that_spans_replicas_is_refused(collective: str) -> None:
    with pytest.raises(ProgramError, match="replica_nodes"):
        getattr(ProgramGroup, collective)(None)
