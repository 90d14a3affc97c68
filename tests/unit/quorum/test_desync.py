"""Which replica ends if their collectives differ, and when a collective gets a barrier."""

import pytest

from lmres.quorum.collectives.desync import LanePosition, SizeHistory, describe_mismatch
from lmres.scout.evidence import DESYNC_TYPE, classify_exception

USUAL = LanePosition((5, 8), "allreduce (int64[1])")


def ending(*positions: LanePosition) -> dict[int, str]:
    """Return the weight of the evidence of each rank that ends."""
    lane = dict(enumerate(positions))
    reasons = {rank: why for rank in lane if (why := describe_mismatch(lane, rank))}
    return {rank: classify_exception(type_name=DESYNC_TYPE, message=why).weight for rank, why in reasons.items()}


@pytest.mark.parametrize(
    "odd",
    [LanePosition((4, 9), "gradients"), LanePosition((5, 8), "allreduce (int64[3])"), LanePosition((4, 8, 1), "")],
)
def test_the_minority_ends(odd: LanePosition) -> None:
    assert ending(odd, USUAL, USUAL) == {0: "primary"}
    assert ending(odd, USUAL) == ending(USUAL, odd) == {1: "secondary"}


@pytest.mark.parametrize(
    "other", [LanePosition((4, 8), "barrier"), LanePosition((6, 9, 1), "barrier"), LanePosition((5, 8), ""), USUAL]
)
def test_a_member_may_be_ahead_or_behind(other: LanePosition) -> None:
    assert ending(USUAL, other, USUAL) == {}


def test_only_a_change_of_the_loop_gets_a_barrier() -> None:
    history = SizeHistory()
    assert not any(map(history.is_unusual, [1, 64, 3] * 20))
    assert list(map(history.is_unusual, [1, 3, 1, 3, 7])) == [False, True, False, False, True]
