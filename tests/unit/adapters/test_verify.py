"""Compare a program's values before and after a restart."""

from __future__ import annotations

import math
from typing import Any

import pytest

from lmres.adapters.resume.variables.verify import Origins, Values, differences, one_of_each, same, unequal, variable


def found(then: Values, now: Values, origins: Origins = Origins(), **given: Any) -> list[Any]:  # noqa: B008
    paths = unequal(then, now, set(map(variable, now.last)))
    return differences(paths, then, now, origins, **{"loops": (), "has_own_start": False, **given})


def kinds(then: Values, now: Values, **given: Any) -> list[str]:
    return [each.kind for each in found(then, now, **given)]


def compare(then: Any, now: Any, life_then: Any = (), life_now: Any = (), **origins: Any) -> list[str]:
    both = Values({}, then, dict(life_then)), Values({}, now, dict(life_now))
    return [each.path for each in found(*both, Origins(**origins))]


def settled(value: Any, *numbers: float) -> Values:
    return Values({"0:f.x": value}, {"0:f.x": value}, numbers=dict.fromkeys(["--x"], *numbers) if numbers else {})


def changed(first: Any, last: Any) -> Values:
    return Values({"0:f.x": first}, {"0:f.x": last})


def test_equal_values_have_no_differences() -> None:
    values = {"0:main.step": 3, "0:main.best": math.nan, "0:main.name": "x", "0:main.none": None}
    assert compare(values, dict(values)) == []


@pytest.mark.parametrize(("a", "b"), [(1, 2), (1, 1.0), (True, 1), ("a", "b"), (0.1, 0.1 + 1e-17 + 1e-16), (None, 0)])
def test_differences_are_exact_in_type_and_value(a: Any, b: Any) -> None:
    assert compare({"0:f.x": a}, {"0:f.x": b}) == ["0:f.x"]


def test_only_a_part_that_is_missing_from_a_variable_differs() -> None:
    assert compare({"0:f.x": 1}, {}) == compare({}, {"0:f.x": 1}) == []
    assert compare({"0:f.x['a']": 1}, {"0:f.x['b']": 1}) == ["0:f.x['a']"]


def test_parameter_groups_belong_to_the_optimizer() -> None:
    then = {"0:f.groups[0]['params'].len": 2, "0:f.groups[0]['lr']": 0.1, "0:f.groups.len": 1}
    assert compare(then, {**then, "0:f.groups[0]['lr']": 0.2}) == []


def test_each_difference_has_its_kind() -> None:
    listing = Origins(listing={"x"})
    assert kinds(settled(1), settled(2)) == ["setting"]
    assert kinds(settled("cosine"), settled("step")) == ["setting"]
    assert kinds(settled("a"), settled("b"), origins=Origins(exists="a".__eq__)) == ["name"]
    assert kinds(changed(None, "a/1"), changed(None, "b/1")) == ["name"]
    assert kinds(Values({}, {"0:f.x['y']": 1}), Values({}, {"0:f.x['y']": 2}), loops={"0:f.x"}) == ["loop"]
    assert kinds(settled(1), settled(2), origins=listing) == ["name"]
    assert kinds(settled(1, 1), settled(2, 2), origins=listing) == ["setting"], "the user has typed it"
    assert kinds(changed(0, 1), changed(0, 2), origins=listing) == ["listed"]
    assert kinds(changed(0, 1), changed(0, 2)) == kinds(settled(0), changed(0, 2)) == ["value"]
    assert kinds(changed(0, 1), changed(5, 6)) == ["derived"]
    assert kinds(changed(0, 1), changed(0, 2), origins=Origins(clock={"x"}), loops={"0:f.x"}) == ["loop"]


def test_values_from_a_clock_may_differ() -> None:
    volatile = frozenset({"t0"})
    assert compare({"0:f.t0": 1.0, "0:f.a.t0.x": 2}, {"0:f.t0": 3.0, "0:f.a.t0.x": 4}, clock=volatile) == []
    assert compare({"0:f.t01": 1.0}, {"0:f.t01": 3.0}, clock=volatile) == ["0:f.t01"]


def test_values_that_identify_the_process_may_differ() -> None:
    lives = {"life_then": {"port": "4001", "pid": "17"}, "life_now": {"port": "4002", "pid": "18"}}
    assert compare({"0:f.p": 4001}, {"0:f.p": 4002}, **lives) == []
    assert compare({"0:f.u": "tcp://h:4001"}, {"0:f.u": "tcp://h:4002"}, **lives) == []
    assert compare({"0:f.p": 4001}, {"0:f.p": 18}, **lives) == ["0:f.p"]


def test_after_an_own_checkpoint_only_typed_numbers_are_settings() -> None:
    assert kinds(settled(0), settled(20), has_own_start=True) == []
    assert kinds(settled(10, 10), settled(20, 20), has_own_start=True) == ["setting"]
    assert kinds(changed(0, 27), changed(20, 26), has_own_start=True) == ["value"]


def test_a_variable_may_have_become_the_loaded_checkpoint() -> None:
    now = {"0:f.x['step']": 20}
    assert kinds(settled(None), Values(now, now), has_own_start=True) == []


def test_a_path_begins_with_its_variable() -> None:
    assert variable("0:main.saved['a'][0].b") == "0:main.saved"
    assert variable("trainer.best.value") == "trainer.best"


def test_a_list_is_named_once() -> None:
    then, now = (Values({}, {"0:f.b": n, "0:f.a.len": n, **{f"0:f.a[{i}]": n for i in range(9)}}) for n in (1, 2))
    assert [each.path for each in one_of_each(found(then, now))] == ["0:f.a.len", "0:f.b"]


def test_sequences_are_compared_item_by_item() -> None:
    assert same([1, (2, math.nan)], [1, (2, math.nan)])
    assert not same([1, 2], [1, 2, 3])


def test_a_short_process_id_is_recognised_only_through_the_source() -> None:
    lives: dict[str, Any] = {"life_then": {"restarts": "0"}, "life_now": {"restarts": "1"}}
    assert compare({"0:f.bad": 0, "0:f.restarts": 0}, {"0:f.bad": 1, "0:f.restarts": 1}, **lives) == [
        "0:f.bad",
        "0:f.restarts",
    ]
    named = {**lives, "life": frozenset({"restarts"})}
    assert compare({"0:f.bad": 0, "0:f.restarts": 0}, {"0:f.bad": 1, "0:f.restarts": 1}, **named) == ["0:f.bad"]


def test_a_text_may_differ_in_the_process_ids_it_contains() -> None:
    lives = {"life_then": {"port": "4001", "host": "node-a"}, "life_now": {"port": "4002", "host": "node-b"}}
    assert compare({"0:f.x": "node-a:4001/run"}, {"0:f.x": "node-b:4002/run"}, **lives) == []
    assert compare({"0:f.x": "node-a:4001/run"}, {"0:f.x": "node-b:4002/bun"}, **lives) == ["0:f.x"]
    assert compare({"0:f.x": "4001"}, {"0:f.x": 4002}, **lives) == ["0:f.x"]
