"""Checks that a data loader comes back to its place, and how many batches it fetches for that."""

from __future__ import annotations

from tests.contract.resume_kit import Life, Trial

STEPS = 150
SETTINGS = {"interval_steps": 10, "replay_every": 0}
NEAR = 90
"""The batches that workers fetch ahead, and those since their last notes."""


def fetched(life: Life) -> int:
    """Return how many batches the loader of rank 0 has fetched."""
    return int(life.err[0].rpartition("fetched ")[2])


def comes_back(trial: Trial, step: int = 140) -> Life:
    """Check that the program continues exactly from this step, and return that life."""
    recorded = trial.recorded(step, settings=SETTINGS)
    life = trial.resumed(step, settings=SETTINGS)
    assert life.level == ("exact", "")
    assert life.last_words == recorded.last_words
    return life


def fails_twice(trial: Trial, first: int, second: int) -> None:
    """Check that a restored process captures the place of its loader rightly."""
    recorded = trial.recorded(first, settings=SETTINGS)
    for step, keep in ((first, [second]), (second, [])):
        life = trial.resumed(step, keep=keep, settings=SETTINGS)
        assert life.level == ("exact", "")
        assert life.last_words == recorded.last_words
        assert fetched(life) <= NEAR + STEPS - step, life.err
