"""The parts of a hop: the slots of frames, and the choice of notes and hops."""

from __future__ import annotations

import sys

import numpy as np
import pytest

from lmres.adapters.hop import history, notes, slots, torch_views

needs_slots = pytest.mark.skipif(sys.version_info[:2] not in slots.VERSIONS, reason="this Python cannot hop")


def replace(**values):
    frame = sys._getframe(1)
    slots.write(frame, slots.read(frame) | {name.replace("at", "<stack ", 1) + ">": v for name, v in values.items()})
    return 0


@needs_slots
def test_a_running_loop_gets_another_iterator() -> None:
    seen = []
    for outer in "ab":
        for inner in range(1000):
            seen.append((outer, inner))
            if inner == 1:
                replace(at0=iter("z"), at1=iter((7,))) if outer == "a" else replace(at1=iter(()))
    assert seen == [("a", 0), ("a", 1), ("a", 7), ("z", 0), ("z", 1)]


@needs_slots
def test_a_value_that_waits_on_the_stack_is_replaced_and_freed() -> None:
    def add(total, new):
        total += replace(at0=new)
        return total

    old, new = float("1.5"), float("2.5")
    counts = sys.getrefcount(old), sys.getrefcount(new)
    assert add(old, new) == 2.5
    assert (sys.getrefcount(old), sys.getrefcount(new)) == counts


@needs_slots
def test_a_generator_is_moved_while_it_yields_from_another() -> None:
    def endless(count):
        while True:
            yield from range(count)

    generator = endless(5)
    next(generator)
    slots.write(generator.gi_frame, slots.read(generator.gi_frame) | {"count": 2, "<stack 0>": iter("x")})
    assert [next(generator) for _ in range(4)] == ["x", 0, 1, 0]


@needs_slots
def test_a_frame_in_an_exception_handler_is_a_doubt() -> None:
    with pytest.raises(slots.Doubt):
        try:
            raise KeyError
        except KeyError:
            replace()


def past(age, shape=lambda step: 0, life=lambda step: "", changed=lambda step: False) -> history.History:
    found = history.History(notes=[], changes={}, problem="")
    for step in range(1, age + 1):
        if changed(step):
            found["changes"]["shard"] = step - 1
        entry = history.Entry(step=step, life=life(step), shape=shape(step), log=0, iterators=0, packed="")
        found["notes"] = history.kept([*found["notes"], entry], set(found["changes"].values()))
    return found


def route(*ranks):
    return history.route(map(history.possible, ranks))


@pytest.mark.parametrize("age", [100, 3000])
def test_notes_and_hops_do_not_grow_with_the_age(age: int) -> None:
    found = past(age, changed=lambda step: step % 50 == 20)
    assert len(found["notes"]) == 9
    assert route(found) == {1: age - 31, age - 30: age - 1}


def test_no_hop_crosses_a_change_of_shape_or_of_process() -> None:
    assert route(past(99, shape=lambda step: step > 40)) == {1: 40, 41: 98}
    assert route(past(99, life=lambda step: str(step > 40))) == {1: 40, 41: 98}
    assert route(past(99, shape=lambda step: step == 40)) == {1: 98}


def test_ranks_make_only_the_hops_that_all_can_make() -> None:
    assert route(past(99), past(99, shape=lambda step: step > 40)) == {1: 2, 97: 98}
    assert route(past(99), past(0)) == {}


def test_a_shape_that_keeps_changing_reaches_the_bound() -> None:
    assert not history.fits(past(99, shape=lambda step: step)["notes"])


@pytest.mark.parametrize("warm_first", [False, True])
def test_numpy_s_generator_hops_between_a_cold_and_a_warm_start(warm_first) -> None:
    numpy = pytest.importorskip("numpy")
    torch_views.install()
    cold, warm = numpy.random.RandomState(), numpy.random.RandomState()
    warm.seed()  # as the fork server does; it drops the seed sequence
    before, after = (warm, cold) if warm_first else (cold, warm)
    start = notes.walk({"generator": before})[0]
    before.rand(1000)
    goal = notes.walk({"generator": before})[0]
    now, living = notes.walk({"generator": after})
    assert notes.fixed_labels(now) == notes.fixed_labels(start)
    notes.write(start, goal, living, lambda value: False)
    notes.check(notes.walk({"generator": after})[0], start, goal, lambda path, value: False)
    assert after.rand(5).tolist() == before.rand(5).tolist()


def test_numpys_unseeded_generator_is_the_same_in_a_cold_and_a_warm_worker() -> None:
    torch_views.install()
    roots, before = {"process": torch_views.Process()}, np.random.get_bit_generator()
    np.random.set_bit_generator(np.random.MT19937())  # as after the import
    try:
        start = notes.walk(roots)[0]
        np.random.rand(1000)
        goal, drawn = notes.walk(roots)[0], np.random.rand()
        np.random.seed()  # as in a warm worker
        now, living = notes.walk(roots)
        assert notes.fixed_labels(now) == notes.fixed_labels(start)
        notes.write(start, goal, living, lambda value: False)
        assert np.random.rand() == drawn
    finally:
        np.random.set_bit_generator(before)


def test_a_refused_hop_names_what_differs() -> None:
    none, one, two = (notes.walk(roots)[0] for roots in ({}, {"seen": {1}}, {"seen": {1, 2}}))
    assert notes.first_difference(one, one) == ""
    assert notes.first_difference(one, none).startswith("seen is new")
    assert notes.first_difference(none, one).startswith("seen is missing")
    assert notes.first_difference(two, one).startswith("seen has changed")


def test_a_set_may_hold_tuples_of_plain_values() -> None:
    one, other = (notes.walk({"allowed": {("tarfile", name)}})[0] for name in ("TarInfo", "TarFile"))
    assert notes.fixed_labels(one) != notes.fixed_labels(other)
    with pytest.raises(slots.Doubt, match="a set of objects"):
        notes.walk({"allowed": {("tarfile", object())}})
