"""An unchanged program continues on another number of ranks. ``tests/e2e/resizing/test_resizing.py`` has more cases."""

from pathlib import Path

import pytest

from tests.contract.autoresume.resize_kit import Job, draws, lines
from tests.contract.resume_kit import Nursery
from tests.support.messages import mentions


@pytest.fixture
def job(nursery: Nursery, tmp_path: Path) -> Job:
    return Job(nursery, tmp_path)


def test_fsdp2_from_4_ranks_to_3_and_back_with_failures_between(job: Job) -> None:
    arguments = ("fsdp2", "--steps", "9")
    four = job.trained(4, *arguments, keep=3)
    three = job.resized(four, 3, *arguments, step=3, keep=5)
    assert ";" not in three.level[1]
    again = job.trained(3, *arguments, step=5, keep=7)
    assert again.level == ("exact", "") and again.last_words == three.last_words
    back = job.resized(again, 4, *arguments, step=7)
    for step in (7, 8):
        assert [len(each) for each in draws(back, step)] == [4, 4]


def test_ddp_with_epochs_and_settings_that_follow_from_the_ranks(job: Job) -> None:
    arguments = ("ddp", "--epochs", "3", "--scaled")
    two = job.trained(2, *arguments, keep=6)
    three = job.resized(two, 3, *arguments, step=6, keep=9)
    assert [len(each) for each in draws(three, 6)] == [3, 3]
    assert float(lines(three, "RATE")[6]) == pytest.approx(1.5 * float(lines(two, "RATE")[6]))
    assert mentions(three.err[0], "0.004", "0.006") and ";" not in three.level[1]
    again = job.trained(3, *arguments, step=9)
    assert again.level == ("exact", "") and again.last_words == three.last_words


def test_layouts_that_cannot_be_resharded_are_refused_before_the_program_runs(job: Job) -> None:
    job.trained(2, "apart", "--steps", "3", keep=2)
    (reason,) = set(job.refused(3, "--no-such-option", step=2))
    assert mentions(reason, "2", "3")
