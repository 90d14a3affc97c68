"""However old a run is, no step before the captured one is made again."""

import re
from pathlib import Path

from tests.contract.resume_kit import Life, Nursery, Trial

STEPS = 430
SETTINGS = {"interval_steps": 100, "replay_every": 0}


def endless(nursery: Nursery, folder: Path, name: str, *arguments: str, ranks: int = 1) -> Trial:
    """Return a program that ends in the step after ``STEPS``."""
    return Trial(nursery, folder, f"hops/{name}.py", *arguments, ranks=ranks, env={"STEPS": str(STEPS)})


def continues(trial: Trial, first: Life, step: int, keep: tuple[int, ...] = ()) -> None:
    """Check that the resumed run is exact, prints the same, and makes only its first step and those that were left."""
    life = trial.resumed(step, keep=keep, settings=SETTINGS)
    assert life.level == ("exact", "")
    assert all(life.last_words) and life.last_words == first.last_words
    assert all(then.endswith(now.partition("\n")[2]) for then, now in zip(first.out, life.out, strict=True))
    assert {int(re.findall(r"has run (\d+) steps", text)[-1]) for text in life.err} == {STEPS + 2 - step}


def test_two_ranks_with_epochs_and_a_second_failure(nursery: Nursery, tmp_path: Path) -> None:
    trial = endless(nursery, tmp_path, "epochs", ranks=2)
    first = trial.recorded(300, settings=SETTINGS)
    continues(trial, first, 300, keep=(400,))
    continues(trial, first, 400)


def test_a_stream_with_a_shuffle_buffer_in_loader_workers(nursery: Nursery, tmp_path: Path) -> None:
    trial = endless(nursery, tmp_path, "stream", "--workers")
    continues(trial, trial.recorded(400, settings=SETTINGS), 400)
