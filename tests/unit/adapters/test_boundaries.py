"""Recognise boundaries whose state cannot be restored, because a later backward needs an older graph."""

from lmres.adapters.steps.boundaries import MAX_DISCARDED_SNAPSHOTS, MAX_SKIPPED_BOUNDARIES, BoundaryTracker

CRITIC, MAKER = 1, 2


def test_each_step_is_captured_once() -> None:
    boundaries = BoundaryTracker()
    assert [boundaries.add_boundary(step, MAKER) for step in (1, 2, 2, 3)] == [True, True, False, True]
    assert not boundaries.is_always_crossed
    assert boundaries.pop_invalid_steps() == []


def test_boundaries_with_a_needed_graph_are_skipped() -> None:
    boundaries, captured = BoundaryTracker(), []
    for step in range(1, 40):
        born = boundaries.latest_index
        captured.append(boundaries.add_boundary(step, CRITIC))
        boundaries.on_backward(born)
        assert boundaries.pop_invalid_steps() == ([step] if captured[-1] else [])
        assert boundaries.add_boundary(step, MAKER), "the other boundary takes its place"
        boundaries.on_backward(boundaries.latest_index)
        assert not boundaries.is_always_crossed
    assert captured[0]
    assert captured.count(True) < len(captured) / (MAX_SKIPPED_BOUNDARIES - 1) + 1


def test_a_graph_from_before_several_boundaries_voids_them_all() -> None:
    boundaries = BoundaryTracker()
    assert [boundaries.add_boundary(step, CRITIC) for step in (1, 2)] == [True, True]
    boundaries.on_backward(0)
    assert boundaries.pop_invalid_steps() == [1, 2]
    assert boundaries.add_boundary(2, MAKER)


def test_protection_is_hopeless_if_every_boundary_is_crossed() -> None:
    boundaries = BoundaryTracker()
    for step in range(1, (MAX_DISCARDED_SNAPSHOTS + 1) * MAX_SKIPPED_BOUNDARIES):
        born = boundaries.latest_index
        boundaries.add_boundary(step, MAKER)
        boundaries.on_backward(born)
    assert boundaries.is_always_crossed
