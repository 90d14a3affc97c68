"""Recognise boundaries whose state cannot be restored, because a later backward needs an older graph."""

from lmres.adapters.program.boundaries import PATIENCE, TRIES, Boundaries

CRITIC, MAKER = 1, 2


def test_each_step_is_captured_once() -> None:
    boundaries = Boundaries()
    assert [boundaries.begin(step, MAKER) for step in (1, 2, 2, 3)] == [True, True, False, True]
    assert not boundaries.hopeless
    assert boundaries.take_void() == []


def test_boundaries_with_a_needed_graph_are_skipped() -> None:
    boundaries, captured = Boundaries(), []
    for step in range(1, 40):
        born = boundaries.number
        captured.append(boundaries.begin(step, CRITIC))
        boundaries.used(born)
        assert boundaries.take_void() == ([step] if captured[-1] else [])
        assert boundaries.begin(step, MAKER), "the other boundary takes its place"
        boundaries.used(boundaries.number)
        assert not boundaries.hopeless
    assert captured[0]
    assert captured.count(True) < len(captured) / (PATIENCE - 1) + 1


def test_a_graph_from_before_several_boundaries_voids_them_all() -> None:
    boundaries = Boundaries()
    assert [boundaries.begin(step, CRITIC) for step in (1, 2)] == [True, True]
    boundaries.used(0)
    assert boundaries.take_void() == [1, 2]
    assert boundaries.begin(2, MAKER)


def test_protection_is_hopeless_if_every_boundary_is_crossed() -> None:
    boundaries = Boundaries()
    for step in range(1, (TRIES + 1) * PATIENCE):
        born = boundaries.number
        boundaries.begin(step, MAKER)
        boundaries.used(born)
    assert boundaries.hopeless
