"""What the digests of a lane mean, and what the agent makes of a worker's report."""

from types import SimpleNamespace
from typing import Any

import pytest

from lmres.link.messages import ReplicasDiverged
from lmres.policy.load import parse_policy
from lmres.quorum.corruption.intervals import interval_within_budget
from lmres.rendezvous.protocol.planner.corruption import comparison_disabled_reason, evidence_from_worker
from lmres.scout.corruption.lanes import Ballot, RankEviction, slots_to_evict, tally


def ballots(digests: str, *, was_equal: bool = True, excused: int = -1) -> dict[int, Ballot]:
    """A letter for each slot. Capitals are on another kind of machine, and a dot has nothing to compare."""
    return {
        slot: Ballot(0 if letter == "." else 1 + letter.isupper(), ord(letter), was_equal, slot == excused)
        for slot, letter in enumerate(digests)
    }


@pytest.mark.parametrize(
    ("digests", "result", "go_back", "else_gone"),
    [
        ("aaa", "equal", (), ()),
        ("a..", "alone", (), ()),
        ("..a", "alone", (), ()),
        ("aBB", "alone", (), ()),
        ("aaB", "equal", (), ()),
        ("baa", "majority", (0,), (0,)),
        ("aabac", "majority", (2, 4), (2, 4)),
        ("ab", "tie", (0, 1), (1,)),
        ("abbc", "tie", (0, 1, 2, 3), (0, 3)),
        ("abC", "tie", (0, 1), (1,)),
        ("abc", "program", (), ()),
    ],
)
def test_who_leaves(digests: str, result: str, go_back: tuple[int, ...], else_gone: tuple[int, ...]) -> None:
    found = tally(ballots(digests), 0)
    assert found.result == result
    assert (slots_to_evict(found, can_roll_back=True), slots_to_evict(found, can_roll_back=False)) == (
        go_back,
        else_gone,
    )


def test_two_replicas_that_never_agreed_differ_by_design() -> None:
    assert tally(ballots("ab", was_equal=False), 0).result == "program"


def test_a_rank_that_differs_again_is_excused_unless_its_node_is_the_same() -> None:
    assert (
        not RankEviction(5, "a").exempts("a") and RankEviction(5, "a").exempts("b") and RankEviction(5, "").exempts("a")
    )
    assert [tally(ballots("baa", excused=0), slot).result for slot in range(3)] == ["program", "equal", "equal"]
    assert [tally(ballots("ab", excused=1), slot).result for slot in range(2)] == ["program", "program"]
    assert tally(ballots("aaa", excused=0), 0).result == "equal"


@pytest.mark.parametrize("cost_s", [0.0, 0.001, 0.3, 20.0])
def test_the_interval_keeps_the_budget(cost_s: float) -> None:
    every = interval_within_budget(cost_s, 0.5, 0.005, 10)
    assert every >= 10 and every.bit_count() == 1 and cost_s / (every * 0.5) <= 0.005
    assert every == 16 or cost_s / (every / 2 * 0.5) > 0.005


@pytest.mark.parametrize("leaves", [True, False])
@pytest.mark.parametrize(("groups", "node"), [(((1, 5), (3,)), "b"), (((1,), (3,)), "")])
def test_only_a_majority_accuses_a_node(groups: Any, node: str, leaves: bool) -> None:
    found = ReplicasDiverged(check="state", step=7, what="", groups=groups, rank=3, leaves=leaves)
    me: Any = SimpleNamespace(node_id="b", incarnation="i", host="h")
    charge = evidence_from_worker(found, me, rank=3, local_rank=1, pid=9)
    assert (charge.cause.failure_class, charge.cause.node_id, charge.cause.step) == ("silent_corruption", node, 7)
    assert (charge.attributed, charge.evict) == (bool(node), bool(node) and leaves)
    assert charge.reaction == ("recover" if leaves else "report")


def test_the_policy_says_whether_replicas_are_compared() -> None:
    def policy(more: str) -> Any:
        return parse_policy(f"schema_version: 1\nmode: quorum\n{more}", source="test")

    assert not comparison_disabled_reason(policy("checkpoint: {enabled: false}"))
    assert "dynamic" in comparison_disabled_reason(policy("quorum: {world: dynamic}"))
