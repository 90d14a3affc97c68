"""A program under ``lmres.enable`` continues on another number of ranks."""

from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from lmres.enabled.reading import RUN_ID, complete_keys
from lmres.gemini.files.layout import scan
from tests.contract.autoresume.resize_kit import lines
from tests.contract.gemini.files_kit import tree
from tests.contract.resume_kit import COMMON, Life, Nursery
from tests.support.messages import mentions

Start = Callable[..., Life]


@pytest.fixture
def start(nursery: Nursery, tmp_path: Path) -> Start:
    numbers = count()

    def run(layout: str, ranks: int, steps: int, *, seeds: str = "own", code: int = 0) -> Life:
        arguments = [layout, str(tmp_path / "states"), str(steps), seeds]
        folder, program = tmp_path / str(next(numbers)), COMMON / "enabled_resized.py"
        life = nursery.life("clean", program, arguments, folder, ranks=ranks, env={"LIFE_S": "120"})
        assert life.codes == [code] * ranks, life.err
        return life

    return run


def draws(life: Life, step: int) -> int:
    """Return how many different random numbers the ranks have drawn in this step."""
    return len({lines(life, "DRAWS", rank)[step] for rank in range(len(life.codes))})


def test_from_4_ranks_to_3_and_back(start: Start, tmp_path: Path) -> None:
    before = start("fsdp2", 4, 3)
    for ranks, step, last in ((3, 3, 4), (4, 4, 7)):
        life = start("fsdp2", ranks, last)
        assert all(lines(life, "STATE", rank)[step] == lines(before, "STATE")[step] for rank in range(ranks))
        assert mentions(life.err[0], f"from {len(before.codes)} to {ranks}", "global batch")
        assert draws(life, step) == ranks
        assert [key.step for key in complete_keys(scan(tmp_path / "states", RUN_ID).copies)][:2] == [last, last - 1]
        before = life
    assert {copy.world_size for copy in scan(tmp_path / "states", RUN_ID).copies} == {4}


def test_added_shards_are_restored_on_the_same_ranks_too(start: Start) -> None:
    before = start("fsdp2", 2, 2)
    assert lines(start("fsdp2", 2, 2), "STATE")[2] == lines(before, "STATE")[2]


def test_ranks_that_are_seeded_alike_stay_alike(start: Start) -> None:
    start("ddp", 1, 2, seeds="one")
    assert draws(start("ddp", 2, 3, seeds="one"), 2) == 1


def test_a_step_with_a_damaged_shard_is_passed_over(start: Start, tmp_path: Path) -> None:
    start("fsdp2", 2, 3)
    (file,) = tmp_path.glob("states/*/step-*3-g*/rank-000001.safetensors")
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)
    assert mentions(start("fsdp2", 1, 2).err[0], "step 3", str(file), "damaged", "restored the checkpoint of step 2")


def test_ranks_with_models_of_their_own_are_refused(start: Start, tmp_path: Path) -> None:
    start("apart", 2, 2)
    before = {name: data for name, data in tree(tmp_path / "states").items() if "step-" in name}
    assert all(mentions(text, "ConfigError", "from 2 to 3", "2 ranks") for text in start("apart", 3, 3, code=3).err)
    assert tree(tmp_path / "states").items() >= before.items()
