"""Transcripts of decisions about another number of ranks: a state that is resharded or refused, a group that grows."""

from typing import Any

from lmres.rendezvous.protocol.planner.fallback import RESHARD_REFUSED
from tests.golden.story import Golden, Story, started

ZERO = (RESHARD_REFUSED, "ZeroRedundancyOptimizer splits its state by rank")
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


def test_resharding_is_refused_to_a_new_job(golden: Golden) -> None:
    golden(_new_job_is_refused().last_words())


def test_resharding_is_refused_to_a_new_job_that_may_shrink(golden: Golden) -> None:
    golden(_new_job_is_refused(on_no_standby="shrink"))


def test_resharding_is_refused_after_a_shrink_and_not_tried_again(golden: Golden) -> None:
    story = golden(_shrunk().has_own_checkpoint("saved"))
    _old(story.raises("b", *ZERO, on_way_back=True)).commits()
    story.forms().goes("b").holds("a", "0@4/3", "1@4/3", nodes=2).commits(step=4)


def test_smaller_group_is_stopped_before_its_first_step(golden: Golden) -> None:
    _old(golden(_shrunk(directory="/files")).operator_stops()).commits(step=7)


def _seen(step: int = 9, **waited_s: int) -> dict[str, Any]:
    return {"step": step, "standby_ms": {node: 1000 * s for node, s in waited_s.items()}}


def _small(story: Story, key: str = "10/2", *empty: str) -> Story:
    """a and b have a state of the group of two."""
    story.holds("a", f"0@{key}", nodes=2).holds("b", f"1@{key}", nodes=2)
    for node in empty:
        story.holds(node)
    return story


def _grown() -> Story:
    story = _shrunk().joins("d")
    story.waits(**_seen(d=60))
    _small(story.stands("a", 10).stands("b", 10), "10/2", "d").commits(step=10)
    return story.forms()


def test_group_grows_after_a_wait_and_a_pause(golden: Golden) -> None:
    story = golden(_shrunk().joins("c"))
    story.waits(**_seen(c=59))
    story.waits(**_seen(7, c=60))  # the smaller group has made no step yet
    story.waits(**_seen(c=60))
    story.stands("a", 10).waits(step=10)  # this agent's own clock does not matter any more
    story.stands("b", 10).waits(step=10)
    _small(story, "10/2", "c").commits(step=10)
    assert story.forms().joins("e").waits(**_seen(11, e=600)).is_steady


def test_hosts_that_return_together_cause_one_growth(golden: Golden) -> None:
    story = golden(started(nodes="abcd", checkpointing=True, on_no_standby="shrink").goes("c").goes("d"))
    story.holds("a", "0@7/1", "2@7/1").holds("b", "1@7/1", "3@7/1").commits(step=7)
    story.forms().joins("g", "f", "e", "h").health("e", "a GPU is missing").waits(**_seen(g=60, f=2, h=1))
    _small(story.stands("a", 10).stands("b", 10), "10/2", *"efgh").commits(step=10)


def test_group_does_not_grow_against_the_rules(golden: Golden) -> None:
    story = golden(_shrunk().joins("d").operator("drain", "d"))
    assert story.waits(**_seen(d=600)).is_steady
    story.operator("readmit", "d").waits(**_seen(d=600), silent=frozenset("d"))
    assert story.succeeds("a").waits(**_seen(d=600)).is_steady
    assert _shrunk(grow=False).joins("d").waits(**_seen(d=600)).record is None


def test_growth_is_declined_and_tried_later(golden: Golden) -> None:
    story = golden(_shrunk().joins("d"))
    story.waits(**_seen(d=60))
    story.stands("a", 10).waits(step=10, pause_overdue=True)
    story.waits(**_seen(d=119))
    story.waits(**_seen(d=120))
    story.goes("d").waits(step=10)
    story.joins("e").waits(**_seen(e=60))
    _small(story.stands("b", 10), "9/2", "e").waits(step=10)


def test_larger_group_is_refused_and_does_not_grow_again(golden: Golden) -> None:
    story = golden(_grown())
    _small(story.raises("d", *ZERO, on_way_back=True), "10/2", "d").commits(step=10)
    assert story.forms().waits(**_seen(12, d=6000)).is_steady
    story.goes("d").goes("b").holds("a", "0@12/4", "1@12/4", nodes=2).commits(step=12)  # fewer ranks may work


def test_larger_group_fails_and_its_new_node_waits_longer(golden: Golden) -> None:
    story = golden(_grown())
    _small(story.raises("d", "FileNotFoundError", "/data", in_set_up=True), "10/2", "d").commits(step=10)
    story.forms().waits(**_seen(12, d=119))
    story.waits(**_seen(12, d=120))


def test_new_node_is_lost_after_an_hour_and_waits_no_longer(golden: Golden) -> None:
    story = golden(_grown().goes("d"))
    story.holds("a", "0@50/3", "2@50/3").holds("b", "1@50/3").commits(step=50, generation_ms=3_600_000)
    story.forms().joins("d").waits(**_seen(52, d=60))


def test_new_node_is_lost_before_the_first_step(golden: Golden) -> None:
    _small(golden(_grown()).goes("d")).commits(step=10)
