"""Transcripts of decisions about another number of ranks: a state that is resharded or refused, a group that grows."""

from collections.abc import Callable
from typing import Any

import pytest

from lmres.rendezvous.protocol.planner.fallback import REFUSED
from tests.golden.story import Story, started

ZERO = (REFUSED, "ZeroRedundancyOptimizer splits its state by rank")
OF_THREE = "0@40/3 1@40/3 2@40/3"


def _old(story: Story) -> Story:
    """a and b have all of step 7 of the group of three."""
    return story.holds("a", "0@7/1", "2@7/1", nodes=3).holds("b", "0@7/1", "1@7/1", nodes=3)


def _shrunk(**rules: Any) -> Story:
    story = started(nodes="abc", checkpointing=True, on_no_standby="shrink", **rules)
    _old(story.goes("c")).commits(step=7)
    return story.forms()


def _in_files(story: Story) -> Story:
    return story.holds("a", files=OF_THREE, nodes=3).holds("b", files=OF_THREE, nodes=3)


def _new_job_is_refused(**rules: Any) -> Story:
    story = Story(checkpointing=True, directory="/files", **rules).joins("a", "b")
    _in_files(story).commits()
    _in_files(story.forms().raises("a", *ZERO, on_way_back=True)).commits()
    return story


def resharding_is_refused_to_a_new_job() -> Story:
    return _new_job_is_refused().last_words()


def resharding_is_refused_to_a_new_job_that_may_shrink() -> Story:
    return _new_job_is_refused(on_no_standby="shrink")


def resharding_is_refused_after_a_shrink_and_not_tried_again() -> Story:
    story = _shrunk()
    _old(story.raises("b", *ZERO, on_way_back=True)).commits()
    story.forms().goes("b").holds("a", "0@4/3", "1@4/3", nodes=2).commits(step=4)
    return story


def smaller_group_is_stopped_before_its_first_step() -> Story:
    story = _shrunk(directory="/files")
    _old(story.operator_stops()).commits(step=7)
    return story


STORIES: tuple[Callable[[], Story], ...] = tuple(
    value
    for name, value in list(globals().items())
    if callable(value) and getattr(value, "__module__", "") == __name__ and not name.startswith("_")
)


@pytest.mark.parametrize("story", STORIES, ids=lambda s: s.__name__)
def test_resizing(story: Callable[[], Story], golden: Callable[[str, str], None]) -> None:
    golden(story.__name__, story().transcript())
