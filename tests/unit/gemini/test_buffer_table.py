from __future__ import annotations

import itertools
from contextlib import closing
from types import SimpleNamespace

import pytest

from lmres.gemini.memory import PartIndex
from lmres.gemini.protocol import buffer_table
from lmres.gemini.protocol.buffer_table import TRANSITIONS, Buffer, BufferState
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.vault.ranks import LocalRank

FIRST, SECOND, THIRD = SnapshotKey(1, 1), SnapshotKey(2, 1), SnapshotKey(3, 1)


def table(*keys: SnapshotKey | None) -> list[Buffer]:
    """Return two buffers with these keys sealed."""
    found = [Buffer(), Buffer()]
    for buffer, key in zip(found, keys, strict=False):
        if key is not None:
            buffer.transition(BufferState.SEALED, key)
    return found


def grantable(
    found: list[Buffer], *, safe: SnapshotKey | None = None, aborted: tuple[SnapshotKey, ...] = ()
) -> int | None:
    return buffer_table.choose_free_buffer(found, GroupVerdict(safe=safe, aborted=aborted).is_reusable, (0, 1))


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
def test_which_buffer_is_granted(keys: tuple[SnapshotKey | None, ...], verdict: dict, buffer: int | None) -> None:
    assert grantable(table(*keys), **verdict) == buffer


def test_one_grant_at_a_time() -> None:
    found = table()
    found[0].transition(BufferState.GRANTED)
    assert grantable(found) is None


def test_a_buffer_is_not_granted_while_its_digests_are_computed() -> None:
    found = table(None, FIRST)
    found[0].transition(BufferState.GRANTED)
    found[0].transition(BufferState.FILLED, SECOND)
    assert grantable(found, safe=FIRST, aborted=(SECOND,)) is None
    found[0].transition(BufferState.SEALED, SECOND)
    assert grantable(found, safe=FIRST, aborted=(SECOND,)) == 0


def test_the_buffer_of_a_dead_writer_is_empty() -> None:
    found = table(FIRST)
    found[1].transition(BufferState.GRANTED)
    found[1].transition(BufferState.EMPTY)
    assert [buffer.key for buffer in found] == [FIRST, None]
    assert grantable(found) == 1


def test_a_pinned_buffer_is_not_granted() -> None:
    found = table(FIRST, SECOND)
    found[0].pins += 1
    assert grantable(found, safe=SECOND) is None
    found[0].pins -= 1
    assert grantable(found, safe=SECOND) == 0


def test_only_sealed_buffers_are_readable() -> None:
    rank = LocalRank(
        0, SimpleNamespace(options=SimpleNamespace(anchors=False), part_index=PartIndex()), on_sealed=print
    )
    with closing(rank):
        older, newer = rank.buffers
        older.transition(BufferState.SEALED, FIRST)
        newer.transition(BufferState.GRANTED)
        assert rank.sealed_keys == [FIRST]
        newer.transition(BufferState.FILLED, SECOND)
        assert rank.sealed_keys == [FIRST]
        assert rank.find(SECOND) is newer
        newer.transition(BufferState.SEALED, SECOND)
        assert rank.sealed_keys == [FIRST, SECOND]


@pytest.mark.parametrize(("before", "after"), sorted(itertools.product(BufferState, repeat=2), key=str))
def test_only_listed_transitions_are_possible(before: BufferState, after: BufferState) -> None:
    found = Buffer(before)
    if (before, after) in TRANSITIONS:
        found.transition(after, FIRST)
        assert found.state is after
    else:
        with pytest.raises(AssertionError):
            found.transition(after, FIRST)
