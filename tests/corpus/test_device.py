"""The rows of the corpus are as good as expected on the simulated GPU too, with its seeded timing and noise."""

from dataclasses import replace

import pytest

from tests.corpus.bench import Bench
from tests.corpus.rows import ROWS
from tests.corpus.ways import run
from tests.support import drawn

BY_NAME = {row.name: row for row in ROWS if row.group != "trainers"}
QUICK = ("small/epochs x2", "failing/framework_ema")
TYPICAL = (
    "small/cycle x2",
    "small/sharded fsdp2 x2",
    "small/compiled around",
    "small/gan",
    "small/first_rank x2",
    "small/streams stream 0 11",
    "failing/identity_stage x2",
    "effects/pending_save",
    "native/native_ema x2",
    "agents/failing/half_checkpoint",
    "frameworks/with_transformers . --bare --no-workers x2",
    "frameworks/with_lightning . --no-validation x2",
)


@pytest.mark.parametrize("name", QUICK)
def test_a_quick_row(bench: Bench, name: str) -> None:
    check(bench, name, seed=1)


@pytest.mark.parametrize("name", TYPICAL)
def test_a_typical_row(bench: Bench, name: str) -> None:
    check(bench, name, seed=1)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", drawn.cases(list(BY_NAME), 10))
def test_a_drawn_row(bench: Bench, name: str) -> None:
    check(bench, name, seed=drawn.SEED or 2)


def check(bench: Bench, name: str, *, seed: int) -> None:
    result = run(bench, replace(BY_NAME[name], device_seed=str(seed)), count=1)
    if result.skipped:
        assert name not in (*QUICK, *TYPICAL), result.skipped
        pytest.skip(result.skipped)
    assert not result.wrong, f"python -m tests.corpus --device --seed {seed} '{name}'\n{result.details()}"
