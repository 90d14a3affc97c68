"""What one rank reads to continue from the files of many. The ranks are played, one after the other."""

import itertools
import math
from pathlib import Path

import pytest
import torch
from torch import nn

from lmres.adapters.capture import reshard
from lmres.adapters.capture.layout import read
from lmres.adapters.capture.shards import box_of, full_box, relative_index
from lmres.adapters.capture.state import TrainingState
from lmres.errors import ReshardRefused
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.reading import CheckpointSource
from tests.contract.export import export_kit as kit

WHOLE = torch.arange(96.0 * 8).view(96, 8)
ITEM = "r0.p.0"
OLD = 48


def spec(placements: list[str], mesh: list[int], coordinate: tuple[int, ...]) -> dict[str, object]:
    return {"shape": list(WHOLE.shape), "placements": placements, "mesh": mesh, "coordinate": list(coordinate)}


def part(of: dict[str, object]) -> torch.Tensor:
    return WHOLE[relative_index(box_of(of), full_box(WHOLE.shape))].clone()


def save(folder: Path, placements: list[str], mesh: list[int], *, is_reversed: bool = False, wrong: int = -1) -> None:
    """A mesh of fewer than all ranks is repeated. ``wrong``: the rank that has other values."""
    places = list(itertools.product(*map(range, mesh))) * (OLD // math.prod(mesh))
    for rank, at in enumerate(places[::-1] if is_reversed else places):
        held = spec(placements, mesh, at)
        state = TrainingState(roots=(nn.ParameterList([part(held) + (rank == wrong)]),))
        kit.save(folder, state, rank=rank, ranks=OLD, specs={ITEM: held})


class Watched(CheckpointSource):
    """``headers``: the ranks whose own part was read."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, "run", SnapshotKey(5, 1), max_single_scans=OLD)
        self.headers: set[int] = set()

    def read(self, rank: int, part: str, offset: int, into: memoryview) -> None:
        self.headers |= {rank} if part == "own" else set()
        super().read(rank, part, offset, into)


def resharding(source: Watched, rank: int, count: int) -> reshard.Resharding:
    parts = {name: memoryview(bytearray(source.snapshot_info(rank).part(name).length)) for name in ("own", "shared")}
    for name, into in parts.items():
        source.read(rank, name, 0, into)
    return reshard.Resharding(source, read(**parts), rank, count)


@pytest.mark.parametrize(
    ("placements", "mesh", "is_reversed", "most"),
    [
        (["S(0)"], [48], False, 8),
        (["R", "S(0)"], [4, 12], False, 10),
        (["S(0)", "S(1)"], [12, 4], False, 16),
        (["S(1)"], [4], False, 8),
        (["S(0)"], [48], True, OLD),
    ],
)
def test_a_rank_reads_few_headers(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    placements: list[str],
    mesh: list[int],
    is_reversed: bool,
    most: int,
) -> None:
    """A mesh in another order costs more reads, and gives the same result."""
    save(tmp_path, placements, mesh, is_reversed=is_reversed)
    for rank in (0, 17, 31):
        source, mine = Watched(tmp_path), spec(["S(0)"], [32], (rank,))
        monkeypatch.setattr(reshard, "shard_spec_of", lambda _, mine=mine: mine)  # a DTensor would need a process group
        made = resharding(source, rank, 32)
        found, _ = made.read_shard(ITEM, WHOLE, is_reference=False)
        made.finish()
        assert torch.equal(found, part(mine))
        assert len(source.headers) <= most and len(source._copies) <= most


@pytest.mark.parametrize(("is_reversed", "wrong"), [(False, 5), (False, 29), (True, 29)])
def test_some_rank_finds_a_replica_with_other_values(tmp_path: Path, is_reversed: bool, wrong: int) -> None:
    save(tmp_path, ["R", "S(0)"], [4, 12], is_reversed=is_reversed, wrong=wrong)
    with pytest.raises(ReshardRefused, match=rf"\b{wrong}\b.* had different values"):
        for rank in range(7):
            resharding(Watched(tmp_path), rank, 7)


def test_shards_of_unknown_position_are_refused(tmp_path: Path) -> None:
    def model(class_name: str) -> TrainingState:
        return TrainingState(roots=(type(class_name, (nn.Linear,), {})(2, 2),))

    zero = type("ZeroRedundancyOptimizer", (torch.optim.SGD,), {})([torch.zeros(2)])
    cases = [
        ("DeepSpeed", model("DeepSpeedEngine")),
        ("DeepSpeed", model("PipelineEngine")),
        ("FSDP1", model("FullyShardedDataParallel")),
        ("ZeroRedundancyOptimizer", TrainingState(roots=(nn.Linear(2, 2),), optimizers=(zero,))),
        ("Megatron", TrainingState(roots=(nn.Linear(2, 2),), states={"Megatron's random generators": torch.zeros(2)})),
    ]
    for index, (label, state) in enumerate(cases):
        kit.save_all(tmp_path / str(index), state, state)
        with pytest.raises(ReshardRefused, match=f": {label} keeps shards that are not DTensors"):
            resharding(Watched(tmp_path / str(index)), 0, 1)
