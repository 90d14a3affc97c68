from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    SnapshotInfo,
    SnapshotInventory,
    SnapshotKey,
    StatePart,
    encode_topology,
)
from lmres.gemini.protocol.restore import NothingToRestore, RestoreChoice, choose_restore_step, find_copies
from tests.support.messages import mentions
from tests.support.samples import copy_of

TOPOLOGY = encode_topology(nodes=2, local_world_size=1)


def part(text: str) -> StatePart:
    return StatePart(digest=text.encode().hex()[-32:].zfill(32), length=len(text))


def copy(
    rank: int, step: int, origin: int = 1, *, has: str = "shared own", ddp: bool = False, **more: Any
) -> SnapshotInfo:
    """Make a copy. ``ddp``: the shared part is the same for all ranks."""
    name = f"{step}.{origin}"
    parts = {"shared": f"s{name}{'' if ddp else f'.{rank}'}", "own": f"o{name}.{rank}"}
    usual = {"trust": "unverified", "topology": TOPOLOGY, **{each: part(text) for each, text in parts.items()}}
    return copy_of(rank, step, origin=origin, has=tuple(has.split()), **(usual | more))


def holds(node: str, *copies: SnapshotInfo, ever: bool = True, problem: str = "") -> SnapshotInventory:
    where = {"node_id": node, "incarnation": f"{node}.1", "address": "host", "port": 1}
    return SnapshotInventory(generation=1, copies=copies, ever=ever, problem=problem, **where)


def pick(*holdings: SnapshotInventory, slots: str = "ab", banned: Any = (), local: int = 1, topology: str = TOPOLOGY):
    return choose_restore_step(
        holdings, slots=dict(enumerate(slots)), local_world_size=local, topology=topology, banned=frozenset(banned)
    )


def test_if_one_copy_is_missing_an_older_common_step_is_chosen():
    found = pick(holds("a", copy(0, 4), copy(0, 5)), holds("b", copy(1, 4), copy(1, 5, has="shared")))
    assert isinstance(found, RestoreChoice) and found.step == 4
    assert mentions(found.reason, "step 5", "incomplete", "rank 1")


def test_files_are_used_if_memory_has_no_copy():
    files = holds("c", copy(0, 3, place="durable"), copy(1, 3, place="durable"))
    found = pick(holds("a", copy(0, 3), copy(0, 5)), files, slots="ac")
    assert isinstance(found, RestoreChoice)
    assert (found.step, found.source) == (3, {0: "local", 1: "durable"})


def test_a_newer_step_in_memory_is_preferred_to_older_files():
    files = holds("a", copy(0, 3, place="durable"), copy(1, 3, place="durable"), copy(0, 5))
    found = pick(files, holds("b", copy(1, 5)))
    assert isinstance(found, RestoreChoice) and found.step == 5


def test_for_equal_steps_the_later_origin_is_chosen():
    found = pick(holds("a", copy(0, 5, 1), copy(0, 5, 2)), holds("b", copy(1, 5, 1), copy(1, 5, 2)))
    assert isinstance(found, RestoreChoice) and found.origin == 2


def test_only_banned_keys_are_skipped():
    a = holds("a", copy(0, 4), copy(0, 5), copy(0, 5, 2))
    b = holds("b", copy(1, 4), copy(1, 5), copy(1, 5, 2))
    found = pick(a, b, banned=[(5, 2)])
    assert isinstance(found, RestoreChoice) and (found.step, found.origin) == (5, 1)
    assert "banned" in found.reason


def test_another_topology_is_refused_and_both_are_named():
    four = encode_topology(nodes=2, local_world_size=2)
    held = holds("a", *[copy(r, 7, topology=four) for r in range(4)])
    found = pick(held, holds("b"))
    assert isinstance(found, NothingToRestore) and found.is_state_lost
    assert four in found.reason and TOPOLOGY in found.reason


def test_an_older_key_of_the_right_shape_is_used():
    four = encode_topology(nodes=2, local_world_size=2)
    found = pick(holds("a", copy(0, 3), copy(1, 3), copy(0, 7, topology=four)), holds("b"))
    assert isinstance(found, RestoreChoice) and found.step == 3


def test_the_reason_for_a_loss_names_missing_ranks_and_problems():
    found = pick(holds("a", copy(0, 5)), holds("c", ever=False, problem="too little memory"), slots="ac")
    assert isinstance(found, NothingToRestore) and found.is_state_lost
    assert (
        "step 5" in found.reason and mentions(found.reason, "no copy", "rank 1") and "too little memory" in found.reason
    )


def test_a_choice_is_verified_only_if_all_ranks_are():
    verified = pick(holds("a", copy(0, 5, trust="verified")), holds("b", copy(1, 5, trust="verified")))
    mixed = pick(holds("a", copy(0, 5, trust="verified")), holds("b", copy(1, 5)))
    assert isinstance(verified, RestoreChoice) and verified.trust == "verified"
    assert isinstance(mixed, RestoreChoice) and mixed.trust == "unverified"


def test_an_empty_part_is_available_on_every_node():
    empty = StatePart(digest="0" * 32, length=0)
    found = pick(holds("a", copy(0, 5, own=empty, has="shared")), holds("b", copy(1, 5, shared=empty, has="own")))
    assert isinstance(found, RestoreChoice) and found.source == {0: "local", 1: "local"}


def test_a_slot_with_several_ranks_reports_the_most_distant_source():
    topology = encode_topology(nodes=2, local_world_size=2)
    a = holds("a", *[copy(r, 5, topology=topology) for r in (0, 1, 3)])
    b = holds("b", copy(2, 5, topology=topology))
    found = pick(a, b, local=2, topology=topology)
    assert isinstance(found, RestoreChoice) and found.source == {0: "local", 1: "peer"}


def test_the_copies_of_a_key_are_found_for_preparing():
    held = [holds("a", copy(0, 5), copy(1, 5), copy(1, 4)), holds("b", copy(1, 5, has="own"))]
    found = find_copies(held, (5, 1), [1])
    assert [(c.rank, c.step) for c in found] == [(1, 5), (1, 5)]


@st.composite
def stocks(draw):
    """Draw a group of one to three slots, and random copies on its nodes."""
    count, ddp = draw(st.integers(1, 3)), draw(st.booleans())
    topology = encode_topology(nodes=count, local_world_size=1)
    nodes = "abcd"[: count + draw(st.integers(0, 1))]
    held = []
    for node in nodes:
        copies = draw(
            st.lists(
                st.builds(
                    lambda rank, step, origin, has, place, finite: copy(
                        rank, step, origin, has=" ".join(has), ddp=ddp, topology=topology, place=place, finite=finite
                    ),
                    st.integers(0, count - 1),
                    st.integers(1, 3),
                    st.integers(1, 2),
                    st.sampled_from([PART_NAMES, PART_NAMES, ("own",), ("shared",)]),
                    st.sampled_from(["memory", "memory", "durable"]),
                    st.sampled_from([True] * 9 + [False]),
                ),
                max_size=8,
            )
        )
        held.append(holds(node, *copies, ever=bool(copies)))
    banned = draw(st.frozensets(st.tuples(st.integers(1, 3), st.integers(1, 2)), max_size=2))
    return held, nodes[:count], topology, banned


def sum_up_keys(held, count, topology, banned) -> set[SnapshotKey]:
    """Return the keys that all ranks can restore, straight from the definition."""
    copies = [c for h in held for c in h.copies]
    parts = {p for c in copies for p in c.stored_parts()}
    keys = {c.key for c in copies if c.topology == topology}
    return {
        key
        for key in keys
        if key not in banned
        and all(c.finite for c in copies if c.key == key)
        and all(
            any(c.key == key and c.rank == r and {p for _, p in c.parts()} <= parts for c in copies)
            for r in range(count)
        )
    }


@pytest.mark.slow
@given(stocks())
def test_the_newest_complete_key_is_always_chosen(stock):
    held, slots, topology, banned = stock
    found = pick(*held, slots=slots, topology=topology, banned=banned)
    whole = sum_up_keys(held, len(slots), topology, banned)
    if isinstance(found, RestoreChoice):
        assert (found.step, found.origin) == max(whole)
        check_sources(held, slots, found)
    else:
        assert not whole and found.is_state_lost == any(h.ever for h in held)
    assert found == pick(*reversed(held), slots=slots, topology=topology, banned=banned)


def check_sources(held, slots, found) -> None:
    for slot, node in enumerate(slots):
        needed = {p for c in find_copies(held, (found.step, found.origin), [slot]) for _, p in c.parts()}
        here = {p for h in held if h.node_id == node for c in h.copies if c.place == "memory" for p in c.stored_parts()}
        memory = {p for h in held for c in h.copies if c.place == "memory" for p in c.stored_parts()}
        assert (found.source[slot] == "local") == (needed <= here)
        assert (found.source[slot] == "durable") == (not needed <= memory)


@pytest.mark.slow
@given(stocks(), st.data())
def test_another_copy_never_leads_to_an_older_step(stock, data):
    held, slots, topology, banned = stock
    before = pick(*held, slots=slots, topology=topology, banned=banned)
    extra = copy(0, data.draw(st.integers(1, 3)), data.draw(st.integers(1, 2)), topology=topology)
    held[0] = replace(held[0], copies=(*held[0].copies, extra))
    after = pick(*held, slots=slots, topology=topology, banned=banned)
    if isinstance(before, RestoreChoice):
        assert isinstance(after, RestoreChoice) and (after.step, after.origin) >= (before.step, before.origin)


@pytest.mark.parametrize("count", [400])
def test_long_reasons_are_shortened(count):
    held = holds("a", *[copy(0, step) for step in range(1, count)])
    found = pick(held, holds("b"))
    assert (
        isinstance(found, NothingToRestore) and len(found.reason) < 500 and f"and {count - 1 - 3} more" in found.reason
    )


def test_a_key_whose_replicas_differ_is_skipped_even_if_the_group_did_not_compare_it():
    def group(flipped: int, trust: str = "verified") -> RestoreChoice | NothingToRestore:
        def of(rank: int) -> SnapshotInventory:
            newer = copy(rank, 5, ddp=rank != flipped)
            return holds("ab"[rank], copy(rank, 4, ddp=True, trust=trust), newer)

        return pick(of(0), of(1))

    found = group(flipped=1)
    assert isinstance(found, RestoreChoice)
    assert (found.step, found.trust) == (4, "verified") and "differs" in found.reason
    assert group(flipped=9).step == 5
    assert group(flipped=1, trust="unverified").step == 5, "ranks that were never equal are not compared"


def test_ranks_with_different_shards_are_not_compared():
    found = pick(
        holds("a", copy(0, 4, trust="verified"), copy(0, 5)), holds("b", copy(1, 4, trust="verified"), copy(1, 5))
    )
    assert found.step == 5


def test_one_vault_that_knows_the_key_as_verified_is_enough():
    found = pick(holds("a", copy(0, 5, trust="verified"), copy(1, 5)), holds("b", copy(1, 5, trust="verified")))
    assert found.trust == "verified"


# -- a state of another topology


def shape(nodes: int, local: int = 1) -> str:
    return encode_topology(nodes=nodes, local_world_size=local)


def reshard(*holdings: SnapshotInventory, slots: str, local: int = 1, **more: Any):
    group = {"slots": dict(enumerate(slots)), "local_world_size": local, "topology": shape(len(slots), local)}
    return choose_restore_step(holdings, **group, can_reshard=True, **more)


def pairs(*steps: int) -> list[SnapshotInventory]:
    """Four hosts; a and b hold each other's snapshots, and so do c and d."""
    return [
        holds(node, *(copy(rank, step, topology=shape(4)) for step in steps for rank in (n, n ^ 1)))
        for n, node in enumerate("abcd")
    ]


def test_fewer_ranks_take_a_key_of_which_all_old_ranks_are_held():
    a, _, c, d = pairs(4, 5)
    found = reshard(a, c, d, slots="acd")
    assert isinstance(found, RestoreChoice) and (found.step, found.topology) == (5, shape(4))
    assert found.source == {0: "local", 1: "peer", 2: "local"}
    assert found.holders == {0: ("a",), 1: ("a",), 2: ("c", "d"), 3: ("c", "d")}
    assert mentions(found.reason, "step 5", shape(4))
    refused = pick(a, c, d, slots="acd", topology=shape(3))
    assert isinstance(refused, NothingToRestore) and refused.is_incompatible


def test_more_ranks_take_their_donors_from_the_first_on():
    found = reshard(*pairs(5), holds("e", ever=False), slots="abcde")
    assert isinstance(found, RestoreChoice) and found.source == {**dict.fromkeys(range(4), "local"), 4: "peer"}


def test_an_old_rank_that_is_no_donor_must_be_complete_too():
    a, b, _, _ = pairs(5)
    found = reshard(a, b, slots="ab")
    assert isinstance(found, NothingToRestore) and found.is_state_lost and not found.is_incompatible
    assert found.incomplete == (SnapshotKey(5, 1),) and mentions(found.reason, "ranks 2-3")


@pytest.mark.parametrize("more", [{"banned": frozenset({(5, 1)})}, {"trusted": (4, 1)}])
def test_a_key_of_another_topology_is_skipped_like_any_other(more):
    found = reshard(*pairs(4, 5), slots="abc", **more)
    assert isinstance(found, RestoreChoice) and found.step == 4


def test_files_complete_a_key_of_another_topology():
    a, b, _, _ = pairs(3, 5)
    files = holds("f", copy(0, 3, topology=shape(4), place="durable", for_all=True))
    found = reshard(a, b, files, slots="ab")
    assert isinstance(found, RestoreChoice)
    assert (found.step, found.source) == (3, {0: "durable", 1: "durable"})


def test_a_newer_key_of_this_topology_comes_before_the_one_that_it_continues():
    new = [holds(node, copy(rank, 6, 2), copy(rank, 5, topology=shape(4))) for rank, node in enumerate("ab")]
    found = reshard(*new, *pairs(5)[2:], slots="ab")
    assert isinstance(found, RestoreChoice) and (found.step, found.topology) == (6, "")
    found = reshard(new[0], holds("b", copy(1, 5, topology=shape(4))), *pairs(5)[2:], slots="ab")
    assert isinstance(found, RestoreChoice) and (found.step, found.topology) == (5, shape(4))


def test_the_same_ranks_on_other_hosts_are_found_by_the_new_slots():
    held = [holds(node, *(copy(2 * n + i, 5, topology=shape(2, 2)) for i in (0, 1))) for n, node in enumerate("ab")]
    found = reshard(*held, slots="acbd")
    assert isinstance(found, RestoreChoice) and found.topology == shape(2, 2)
    assert found.source == {0: "local", 1: "peer", 2: "local", 3: "peer"}
    assert found.holders == {0: (), 1: ("a",), 2: (), 3: ("b",)}
