"""The groups of quorum mode fit the installed version of torch."""

import inspect

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from lmres.errors import ProgramError
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.process_group import ManagedProcessGroup
from lmres.quorum.transparent.interpose import _unpickle_ignoring_size


@pytest.mark.parametrize("kind", [ProgramGroup, ManagedProcessGroup])
def test_no_collective_is_left_to_torch(kind: type) -> None:
    words = ("allreduce", "gather", "scatter", "reduce", "alltoall", "all_to_all", "broadcast", "send", "recv")
    names = {name for name in vars(dist.ProcessGroup) if any(word in name for word in words) and "__" not in name}
    assert "alltoall_base" in names and names <= vars(kind).keys()
    with pytest.raises(ProgramError, match="alltoall_base"):
        kind.alltoall_base(None)


@pytest.mark.parametrize("more_than_said", [0, -100, 100])
@pytest.mark.parametrize("weights_only", [(), (True,)], ids=["pickle", "archive"])
def test_an_object_is_read_with_the_size_of_another_one(more_than_said: int, weights_only: tuple[bool, ...]) -> None:
    if weights_only and "weights_only" not in inspect.signature(dist.all_gather_object).parameters:
        pytest.skip("this torch sends objects only as pickles")
    sent = list(range(200))
    data, size = distributed_c10d._object_to_tensor(sent, "cpu", None, *weights_only)
    padded = torch.cat([data, torch.ones(100_000, dtype=torch.uint8)])
    assert (
        _unpickle_ignoring_size(distributed_c10d._tensor_to_object, padded, size - more_than_said, None, *weights_only)
        == sent
    )
