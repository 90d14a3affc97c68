"""The first slots for any numbers and host names, sensible or not."""

from hypothesis import given
from hypothesis import strategies as st

from lmres.rendezvous.protocol.planner.ordering import first_slots, may_change
from lmres.rendezvous.protocol.records import Member
from tests.support.samples import config_of, member_of

NUMBERS = st.none() | st.integers(-1, 8)
HINTS = st.lists(st.tuples(NUMBERS, NUMBERS, st.text("a-.019²", max_size=5)), min_size=1, max_size=8)


def members(hints: list[tuple[int | None, int | None, str]]) -> list[Member]:
    return [
        member_of(f"n{n}", node_rank=rank, host_index=index, host=f"{host}x{n}", failure_domain="a")
        for n, (rank, index, host) in enumerate(hints)
    ]


@given(HINTS, st.data())
def test_each_node_has_one_place_whatever_the_order_of_arrival(hints: list, data: st.DataObject) -> None:
    nodes, run = members(hints), config_of(data.draw(st.integers(1, len(hints))), 9)
    found = first_slots(nodes, run)
    assert sorted(found, key=lambda m: m.node_id) == nodes
    assert first_slots(data.draw(st.permutations(nodes)), run) == found


@given(st.permutations(range(8)), st.integers(1, 8), st.integers(0, 7))
def test_a_start_waits_only_while_a_later_node_would_get_a_slot(numbers: list[int], least: int, more: int) -> None:
    nodes, run = members([(number, None, "") for number in numbers]), config_of(least, 8)
    there = nodes[: least + more]
    slots = first_slots(there, run)[:least]
    assert may_change(there, run) == (slots != first_slots(nodes, run)[:least])
    if any(m.node_rank == 0 for m in there):
        assert all(m.node_rank == slot or m.node_rank >= least for slot, m in enumerate(slots))  # type: ignore[operator]
