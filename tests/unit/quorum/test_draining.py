"""What ``lmres drain`` answers in mode quorum, and when a node drains itself."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmres.observer.replicas import _drained
from lmres.policy.schema import Policy, Quorum
from lmres.quorum.epoch import Epoch, EpochMember, relieved
from lmres.rendezvous.protocol.planner.vacancies import sickness
from tests.golden.story import Story
from tests.messages import mentions

TWO = replace(Policy(), quorum=Quorum(min_replicas=2))


@pytest.mark.parametrize(
    ("slot", "standby", "others", "facts"),
    [
        (None, None, 2, ("no slot",)),
        (0, "s", 1, ("a leaves", "slot 0", "standby s")),
        (0, None, 2, ("no standby", "slot 0", "empty")),
        (0, None, 1, ("a keeps", "slot 0", "2 other replicas")),
        (0, None, 0, ("a keeps", "slot 0", "state")),
    ],
)
def test_the_answer_says_what_happens_to_the_slot(
    slot: int | None, standby: str | None, others: int, facts: tuple[str, ...]
) -> None:
    text = _drained("a", slot, standby, others=others, policy=TWO)
    assert mentions(text, *facts)
    assert mentions(text, "'lmres readmit a'")


@pytest.mark.parametrize(("status", "is_sick"), [(-11, True), (75, False)])
def test_only_its_own_faults_make_a_node_sick(status: int, is_sick: bool) -> None:
    story = Story(min_nodes=1).joins("a")
    story.commits()
    (me,) = story.view.live_members()
    for step in (10, 20):
        assert not sickness(story.view, me, story.policy)
        story.forms().exits("a", status, step=step).commits(generation_ms=1_000)
    assert ("2 process faults" in sickness(story.view, me, story.policy)) == is_sick
    assert not sickness(story.view, replace(me, incarnation="readmitted"), story.policy)


def test_one_standby_replaces_only_one_sick_node() -> None:
    members = tuple(EpochMember(slot=slot, life=name, pulses=("",), node_id=name) for slot, name in enumerate("abs"))
    epoch = relieved(Epoch(number=1, members=members), "a", "sick", 2)
    assert epoch is not None and epoch.drained == {"a": "sick"}
    assert relieved(epoch, "b", "sick", 2) is None
