"""A resume runs its setup and its warm-up iteration while the snapshot is fetched, and never on missing data."""

from pathlib import Path

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial


def steps_before_the_wait(life: Life) -> list[int]:
    """Return how many optimizer steps each fetching rank had run when it began to wait for its snapshot."""
    return [note[1] for note in life.noted("awaited")]


def resumed_exactly(trial: Trial, fetching: str) -> Life:
    recorded = trial.recorded(7)
    life = trial.resumed(7, env={"KIT_FETCHING": fetching})
    assert life.codes == [0] * trial.ranks, (life.noted("failure"), life.err)
    assert (life.level, life.last_words) == (("exact", ""), recorded.last_words)
    return life


@pytest.mark.parametrize(("layout", "fetching"), [("replicated", "0"), ("sharded", "1"), ("sharded", "0 1")])
def test_the_warm_up_iteration_runs_before_the_snapshot_arrives(
    nursery: Nursery, tmp_path: Path, layout: str, fetching: str
) -> None:
    env = {"MARK": str(tmp_path / "mark"), "LMRES_NODE_ID": "a"}
    life = resumed_exactly(Trial(nursery, tmp_path, "first_forward.py", layout, ranks=2, env=env), fetching)
    assert steps_before_the_wait(life) == [1] * len(fetching.split())


@pytest.mark.parametrize(("case", "steps"), [("plain", 1), ("frozen", 0), ("uninitialized", 0)])
def test_an_unread_checkpoint_delays_the_warm_up_unless_the_weights_are_those_of_a_first_start(
    nursery: Nursery, tmp_path: Path, case: str, steps: int
) -> None:
    life = resumed_exactly(Trial(nursery, tmp_path, "unread.py", case), "0")
    assert steps_before_the_wait(life) == [steps]
    assert "READ 1\n" in life.out[0]


def test_a_newer_checkpoint_is_still_preferred(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "unread.py", "plain")
    recorded = trial.recorded(2, 7)
    life = trial.resumed(2, files=7, env={"KIT_FETCHING": "0"})
    assert (life.level[0], life.last_words) == ("own_checkpoint", recorded.last_words)


def test_a_preview_that_cannot_be_parsed_is_not_used(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "unread.py", "small")
    recorded = trial.recorded(7)
    life = trial.resumed(7, env={"KIT_FETCHING": "0", "KIT_DAMAGES_PREVIEW": '{"__metadata__"'})
    assert (steps_before_the_wait(life), life.level, life.last_words) == ([0], ("exact", ""), recorded.last_words)


def test_a_damaged_preview_ends_the_attempt_without_blaming_the_snapshot(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "unread.py", "small")
    trial.recorded(7)
    life = trial.resumed(7, env={"KIT_FETCHING": "0", "KIT_DAMAGES_PREVIEW": "lmres.padding"})
    assert (life.codes, life.noted("failure")[0][2], life.noted("restored")) == ([1], "VaultError", [])
