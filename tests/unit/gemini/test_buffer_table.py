from __future__ import annotations

import itertools

import pytest

from lmres.gemini.protocol.buffer_table import TRANSITIONS, BufferState, BufferTable
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import Key

FIRST, SECOND, THIRD = Key(1, 1), Key(2, 1), Key(3, 1)


def table(*keys: Key | None) -> BufferTable:
    """Return a table with these keys sealed."""
    found = BufferTable()
    for buffer, key in enumerate(keys):
        if key is not None:
            found.put(buffer, key)
    return found


def grantable(found: BufferTable, *, safe: Key | None = None, aborted: tuple[Key, ...] = ()) -> int | None:
    return found.grantable(GroupVerdict(safe=safe, aborted=aborted).reusable)


GRANTS = {
    "the first empty buffer": ((), {}, 0),
    "the other empty buffer": ((FIRST,), {}, 1),
    "an empty buffer beside the safe key": ((None, FIRST), {"safe": FIRST}, 0),
    "both snapshots stay while none is safe": ((FIRST, SECOND), {}, None),
    "both stay while only the older is safe": ((FIRST, SECOND), {"safe": FIRST}, None),
    "the older once the newer is safe": ((FIRST, SECOND), {"safe": SECOND}, 0),
    "the older in the other buffer": ((SECOND, FIRST), {"safe": SECOND}, 1),
    "an aborted key that is newer than the safe one": ((FIRST, SECOND), {"safe": FIRST, "aborted": (SECOND,)}, 1),
    "the oldest of two reusable ones": ((SECOND, FIRST), {"safe": THIRD}, 1),
}


@pytest.mark.parametrize(("keys", "verdict", "buffer"), GRANTS.values(), ids=GRANTS)
def test_which_buffer_is_granted(keys: tuple[Key | None, ...], verdict: dict, buffer: int | None) -> None:
    assert grantable(table(*keys), **verdict) == buffer


def test_one_grant_at_a_time() -> None:
    found = table()
    found.grant(0)
    assert found.granted == 0
    assert grantable(found) is None


def test_a_buffer_is_not_granted_while_its_digests_are_computed() -> None:
    found = table(None, FIRST)
    found.grant(0)
    found.fill(0, SECOND)
    assert grantable(found, safe=FIRST, aborted=(SECOND,)) is None
    found.seal(0)
    assert grantable(found, safe=FIRST, aborted=(SECOND,)) == 0


def test_the_buffer_of_a_dead_writer_is_empty() -> None:
    found = table(FIRST)
    found.grant(1)
    found.clear(1)
    assert found.state(1) is BufferState.EMPTY
    assert [key for _, key in found.sealed()] == [FIRST]


def test_a_pinned_buffer_is_not_granted() -> None:
    found = table(FIRST, SECOND)
    found.pin(0)
    assert grantable(found, safe=SECOND) is None
    found.unpin(0)
    assert grantable(found, safe=SECOND) == 0


def test_only_sealed_buffers_are_readable() -> None:
    found = table(FIRST)
    found.grant(1)
    assert list(found.sealed()) == [(0, FIRST)]
    found.fill(1, SECOND)
    assert list(found.sealed()) == [(0, FIRST)]
    assert found.newest == FIRST
    assert found.find(SECOND) == 1
    found.seal(1)
    assert found.newest == SECOND


@pytest.mark.parametrize(("before", "after"), sorted(itertools.product(BufferState, repeat=2), key=str))
def test_only_listed_transitions_are_possible(before: BufferState, after: BufferState) -> None:
    found = BufferTable()
    reach = {
        BufferState.EMPTY: [],
        BufferState.GRANTED: [lambda: found.grant(0)],
        BufferState.FILLED: [lambda: found.grant(0), lambda: found.fill(0, FIRST)],
        BufferState.SEALED: [lambda: found.put(0, FIRST)],
    }[before]
    for step in reach:
        step()
    if (before, after) in TRANSITIONS:
        found._move(0, after, FIRST)
        assert found.state(0) is after
    else:
        with pytest.raises(AssertionError):
            found._move(0, after, FIRST)
