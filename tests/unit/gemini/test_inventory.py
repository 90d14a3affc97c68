import pytest

from lmres.errors import RecordError
from lmres.gemini.protocol.inventory import (
    MAX_COPIES,
    PART_NAMES,
    SnapshotInfo,
    SnapshotInventory,
    SnapshotKey,
    StatePart,
    encode_topology,
    is_ancestor,
)
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.store.api import MAX_VALUE_BYTES
from tests.support.samples import copy_of

PART = StatePart(digest="0123456789abcdef" * 2, length=10**12)


def copy(**changes) -> SnapshotInfo:
    """Return a copy whose numbers are as long as they get."""
    place = {"place": "durable", "trust": "unverified", "topology": encode_topology(nodes=10**4, local_world_size=16)}
    return copy_of(**{"rank": 3, "step": 10**9, "origin": 10**5, **place, **dict.fromkeys(PART_NAMES, PART), **changes})


def holdings(*copies: SnapshotInfo, **changes) -> SnapshotInventory:
    values = {"node_id": "a", "incarnation": "a.1", "generation": 2, "address": "10.0.0.1", "port": 4000}
    return SnapshotInventory(**{**values, "copies": copies, **changes})


def test_an_inventory_survives_encoding():
    record = holdings(copy(), copy(rank=4, has=("own",), place="memory"), ever=True, problem="too little memory")
    assert decode(SnapshotInventory, encode(record)) == record


def test_the_encoded_text_is_small():
    assert len(encode(holdings(*[copy()] * 32))) < MAX_VALUE_BYTES // 50
    assert len(encode(holdings(*[copy()] * MAX_COPIES))) < MAX_VALUE_BYTES


@pytest.mark.parametrize(
    "make",
    [
        lambda: StatePart(digest="0123", length=1),
        lambda: StatePart(digest="G" * 32, length=1),
        lambda: StatePart(digest="0" * 32, length=-1),
        lambda: copy(rank=-1),
        lambda: copy(step=-1),
        lambda: copy(origin=-1),
        lambda: copy(has=("own", "own")),
        lambda: copy(has=("weights",)),
        lambda: holdings(node_id=""),
        lambda: holdings(incarnation=""),
        lambda: holdings(generation=-1),
        lambda: holdings(port=70000),
        lambda: holdings(copy(), port=0),
        lambda: holdings(*[copy()] * (MAX_COPIES + 1)),
    ],
)
def test_records_check_themselves(make):
    with pytest.raises(ValueError):
        make()


def test_an_invalid_record_raises_a_record_error():
    text = encode(holdings(copy())).replace('"memory"', '"tape"').replace('"durable"', '"tape"')
    with pytest.raises(RecordError):
        decode(SnapshotInventory, text)


def test_keys_are_ordered_by_step_and_equal_to_tuples():
    assert SnapshotKey(3, 1) < SnapshotKey(3, 2) < SnapshotKey(4, 1)
    assert copy(step=3, origin=2).key == (3, 2)
    assert str(SnapshotKey(3, 2)) == "step 3 of generation 2"


def test_the_topology_text():
    assert encode_topology(nodes=2, local_world_size=4) == "8 ranks as 2 nodes of 4"


# -- histories


BASES = {2: SnapshotKey(5, 1), 3: SnapshotKey(8, 2), 4: SnapshotKey(7, 2)}
"""Generation 2 began from step 5 of generation 1. Generations 3 and 4 began from snapshots of generation 2."""


HISTORIES = {
    "the snapshot itself": (SnapshotKey(5, 1), SnapshotKey(5, 1), {}, True),
    "an earlier step of the same generation": (SnapshotKey(4, 1), SnapshotKey(5, 1), {}, True),
    "a later step of the same generation": (SnapshotKey(6, 1), SnapshotKey(5, 1), {}, False),
    "where an older generation was left": (SnapshotKey(5, 1), SnapshotKey(8, 2), BASES, True),
    "after an older generation was left": (SnapshotKey(6, 1), SnapshotKey(8, 2), BASES, False),
    "before an older generation was left": (SnapshotKey(7, 2), SnapshotKey(9, 3), BASES, True),
    "two generations back": (SnapshotKey(5, 1), SnapshotKey(9, 3), BASES, True),
    "an abandoned generation": (SnapshotKey(8, 3), SnapshotKey(9, 4), BASES, False),
    "the base of an abandoned generation": (SnapshotKey(8, 2), SnapshotKey(9, 4), BASES, False),
    "an unknown generation": (SnapshotKey(1, 1), SnapshotKey(9, 7), BASES, False),
    "a generation that is its own base": (SnapshotKey(1, 1), SnapshotKey(9, 2), {2: SnapshotKey(5, 2)}, False),
    "a later generation": (SnapshotKey(1, 3), SnapshotKey(9, 2), BASES, False),
}


@pytest.mark.parametrize(("key", "newest", "bases", "is_in"), HISTORIES.values(), ids=HISTORIES)
def test_which_keys_are_in_the_history_of_a_snapshot(
    key: SnapshotKey, newest: SnapshotKey, bases: dict[int, SnapshotKey], is_in: bool
) -> None:
    assert is_ancestor(key, newest, bases) == is_in
