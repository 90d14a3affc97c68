"""Restore values that forwards have changed in modules."""

from __future__ import annotations

import sys
from collections import deque
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from lmres.adapters.resume.variables.attributes import Variables, put_back


def module(**attributes: Any) -> Any:
    made = nn.Module()
    for name, value in attributes.items():
        setattr(made, name, value)
    return made


def back(made: Any, then: dict[str, Any], *paths: str) -> None:
    owners = {f"m.{name}": (made, name) for name in vars(made) if not name.startswith("_")}
    put_back(owners, then, paths or then, set(map(id, vars(made).values())))


def test_a_counter_is_restored() -> None:
    made = module(calls=1)
    back(made, {"m.calls": 9})
    assert made.calls == 9


def test_only_the_wanted_values_are_written() -> None:
    made = module(width=16, seen={"n": 1, "time": 5.0})
    back(made, {"m.width": 32, "m.seen['n']": 2, "m.seen['time']": 3.0}, "m.seen['n']")
    assert (made.width, made.seen) == (16, {"n": 2, "time": 5.0})


def test_values_are_written_inside_nested_containers() -> None:
    made = module(history={"loss": [1.0]})
    back(made, {"m.history['loss'].len": 2, "m.history['loss'][0]": 0.5, "m.history['loss'][1]": 0.25})
    assert made.history == {"loss": [0.5, 0.25]}


def test_lists_are_restored_in_place() -> None:
    past = [1]
    made = module(past=past, recent=deque([1], maxlen=2), pair=(1, 2))
    then = {
        "m.past.len": 2, "m.past[0]": 1, "m.past[1]": 2,
        "m.recent.len": 2, "m.recent[0]": 3, "m.recent[1]": 4,
        "m.pair.len": 2, "m.pair[0]": 5, "m.pair[1]": 6,
    }  # fmt: skip
    back(made, then)
    assert made.past is past
    assert past == [1, 2]
    assert made.recent == deque([3, 4], maxlen=2)
    assert made.recent.maxlen == 2
    assert made.pair == (5, 6)


def test_dictionaries_are_restored_with_their_keys() -> None:
    made = module(seen={"a": 1})
    back(made, {"m.seen['a']": 2, "m.seen[3]": 4})
    assert made.seen == {"a": 2, 3: 4}


def test_a_partly_captured_list_is_not_restored() -> None:
    made = module(past=[1])
    back(made, {"m.past.len": 300, "m.past[299]": 1})
    assert made.past == [1]


def test_other_objects_in_a_container_stay() -> None:
    kept = object()
    made = module(cache={"n": 1, "t": kept}, pair=[kept, 1])
    back(made, {"m.cache['n']": 2, "m.pair[1]": 2})
    assert (made.cache, made.pair) == ({"n": 2, "t": kept}, [kept, 2])


def test_a_row_of_a_data_set_is_not_changed() -> None:
    rows = [{"label": 0}]
    made = module(row=rows[0])
    put_back({"m.row": (made, "row")}, {"m.row['label']": 1}, ["m.row['label']"], ())
    assert (made.row, rows) == ({"label": 1}, [{"label": 0}])


def test_paths_stay_paths() -> None:
    made = module(kept=[Path("o/1.pt")], none=[])
    back(made, {"m.kept.len": 2, "m.kept[0]": "o/1.pt", "m.kept[1]": "o/2.pt", "m.none.len": 1, "m.none[0]": "o/3.pt"})
    assert (made.kept, made.none) == ([Path("o/1.pt"), Path("o/2.pt")], [])


def test_numpy_scalars_keep_their_type() -> None:
    made = module(mean=np.float32(1))
    back(made, {"m.mean": 2.5})
    assert type(made.mean) is np.float32
    assert made.mean == 2.5


def test_an_attribute_with_a_similar_name_is_not_changed() -> None:
    made = module(call=1, calls=1)
    back(made, {"m.calls": 2, "m.call": 5}, "m.calls")
    assert (made.call, made.calls) == (1, 2)


def test_variables_of_a_running_function_are_restored() -> None:
    count, past = 1, [1]

    def hook() -> int:
        return count

    owner = Variables((frame := sys._getframe()).f_locals, frame)
    attributes = {f"0:f.{name}": (owner, name) for name in ("count", "past")}
    then = {"0:f.count": 3, "0:f.past.len": 2, "0:f.past[0]": 1, "0:f.past[1]": 2}
    put_back(attributes, then, then, {id(past)})
    assert (count, hook(), past) == (3, 3, [1, 2])
