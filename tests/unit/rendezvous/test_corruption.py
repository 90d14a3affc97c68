"""Turn the differences that vaults find into evidence."""

from typing import Any

from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.corruption import CorruptionEvidence, evidence_from_vault
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.api import StoreEntry
from tests.support.messages import mentions
from tests.support.samples import member_of, plan_of
from tests.unit.rendezvous.kit import KEYS


def member(name: str) -> Member:
    return member_of(name, incarnation=f"{name}-1", address="1.2.3.4", boot_id="b")


def plan_with(*names: str, generation: int = 1, **more: Any) -> Plan:
    return plan_of(generation, {n: f"{n}-1" for n in names}, origin=generation, **more)


def of(
    found: dict[str, Any],
    plan: Plan,
    *,
    before: Plan | None = None,
    then: Plan | None = None,
    replace: bool = True,
) -> tuple[CorruptionEvidence, ...]:
    fields = {"step": 12, "origin": 1, "ranks": [], "what": "", "trusted": [11, 1], "then": 1}
    view = StoreView(keys=KEYS)
    records = [member(name) for name in "abcds"] + [p for p in (before, then, plan) if p is not None]
    entries = [StoreEntry(key=KEYS.record_key(r), value=encode(r), create_revision=1, mod_revision=1) for r in records]
    view.apply(entries, 1)
    return evidence_from_vault(
        {**fields, **found},
        view=view,
        plan=plan,
        reporter=member("a"),
        local_world_size=2,
        replace=replace,
    )


def test_a_majority_identifies_the_node_to_replace() -> None:
    (charge,) = of({"check": "state", "groups": [[0, 1, 2], [3]]}, plan_with("a", "b"))
    cause = charge.cause
    assert (cause.rank, cause.local_rank, cause.node_id, cause.host, cause.step) == (3, 1, "b", "host-b", 12)
    assert charge.attributed and charge.evict and charge.reaction == "recover" and charge.trusted == (11, 1)
    assert mentions(cause.headline(), "ranks 0, 1 and 2", "optimizer state")


def test_ranks_of_several_nodes_are_each_accused() -> None:
    found = of({"check": "state", "groups": [[0, 1, 4, 5, 6], [2], [7]]}, plan_with("a", "b", "c", "d"))
    assert [(c.cause.node_id, c.cause.rank) for c in found] == [("b", 2), ("d", 7)]


def test_several_ranks_of_one_node_give_one_piece_of_evidence() -> None:
    (charge,) = of({"check": "state", "groups": [[0, 1, 4], [2, 3]]}, plan_with("a", "b", "c"))
    assert (charge.cause.node_id, charge.cause.rank) == ("b", 2)


def test_without_a_majority_an_older_state_is_restored_and_no_node_accused() -> None:
    (charge,) = of({"check": "state", "groups": [[0], [2]]}, plan_with("a", "b"))
    assert not charge.attributed and not charge.evict and charge.cause.rank is None and charge.cause.node_id == ""
    assert charge.reaction == "recover" and charge.trusted == (11, 1)
    assert mentions(charge.cause.detail, "rank 0 against", "rank 2", "optimizer state", "step 12")


def test_a_rank_is_wrong_if_only_its_replica_is_finite() -> None:
    (charge,) = of({"check": "state", "groups": [[0], [2]], "ranks": [2]}, plan_with("a", "b"))
    assert charge.attributed and charge.evict and charge.cause.rank == 2
    assert mentions(charge.cause.detail, "rank 0", "non-finite")


def test_the_policy_may_ask_for_reports_only() -> None:
    for groups in ([[0, 1, 2], [3]], [[0], [2]]):
        (charge,) = of({"check": "state", "groups": groups}, plan_with("a", "b"), replace=False)
        assert charge.reaction == "report" and not charge.evict


def test_a_replay_names_the_part_and_the_newest_verified_state() -> None:
    found = {
        "check": "replay",
        "groups": [[0, 1, 2], [3]],
        "what": "outer (Linear) of 4x16 float32|00ff",
        "trusted": [8, 1],
    }
    (charge,) = of(found, plan_with("a", "b"))
    assert charge.trusted == (8, 1) and charge.cause.rank == 3
    assert mentions(charge.cause.detail, "output", "outer (Linear)", "4x16 float32")
    assert "00ff" not in charge.cause.detail


def test_a_new_training_without_a_certified_state_trusts_none() -> None:
    found = {"check": "replay", "groups": [[0, 1, 2], [3]], "what": "x", "trusted": None}
    (charge,) = of(found, plan_with("a", "b"))
    assert charge.trusted is None


def test_a_result_that_was_wrong_once_is_only_reported() -> None:
    (charge,) = of({"check": "once", "groups": [], "ranks": [1], "what": "x", "trusted": None}, plan_with("a", "b"))
    assert charge.reaction == "report" and not charge.attributed and charge.cause.rank is None
    assert charge.trusted is None and mentions(charge.cause.detail, "rank 1", "different results")


def test_a_rank_that_was_wrong_before_is_replaced_now() -> None:
    found = {"check": "again", "groups": [[0], [2]], "ranks": [2], "origin": 2}
    (charge,) = of(found, plan_with("a", "b", generation=2), then=plan_with("a", "b"))
    assert charge.reaction == "replace" and charge.attributed and charge.cause.node_id == "b"
    assert charge.trusted is None
    assert mentions(charge.cause.detail, "different parameters", "rank 0")


def test_a_node_that_was_wrong_but_has_left_is_ignored() -> None:
    found = {"check": "again", "groups": [[0], [2]], "ranks": [2], "origin": 2}
    assert of(found, plan_with("a", "c", generation=2), then=plan_with("a", "b")) == ()


TWO = {"check": "replay", "groups": [[0], [2]], "what": "outer (Linear)|00", "trusted": [8, 1]}
DOUBT = {"generation": 2, "failure_class": "silent_corruption", "verdict": "inconclusive"}


def test_if_two_replicas_differ_in_a_replay_a_standby_gives_a_third_opinion() -> None:
    (charge,) = of(TWO, plan_with("a", "b"))
    assert not charge.attributed and charge.evict and charge.reaction == "recover"
    assert [(s.node_id, s.rank) for s in charge.cause.suspects] == [("a", 0), ("b", 2)]
    (charge,) = of({**TWO, "check": "state"}, plan_with("a", "b"))
    assert not charge.evict and charge.cause.suspects == (), "the same steps made again will tell"


def test_if_they_differ_again_the_node_that_stayed_is_wrong() -> None:
    (charge,) = of(TWO, plan_with("a", "s", **DOUBT), before=plan_with("a", "b"))
    assert charge.attributed and charge.evict and (charge.cause.node_id, charge.cause.rank) == ("a", 0)


def test_without_a_standby_the_wrong_node_is_not_known() -> None:
    (charge,) = of(TWO, plan_with("a", "b", **DOUBT), before=plan_with("a", "b"))
    assert not charge.attributed


def test_if_they_agree_afterwards_the_replaced_node_was_wrong() -> None:
    found = {"check": "cleared", "groups": [], "what": "outer (Linear)|00"}
    (charge,) = of(found, plan_with("a", "s", **DOUBT), before=plan_with("a", "b"))
    assert charge.attributed and charge.reaction == "replace" and charge.cause.node_id == "b"
    assert of(found, plan_with("a", "b", **DOUBT), before=plan_with("a", "b")) == (), "it went away by itself"
