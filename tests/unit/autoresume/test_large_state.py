"""Large objects are captured once the loop changes any of their items, and cost little until then."""

import collections
import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from lmres.adapters.variables import full_checks, walk
from tests.unit.autoresume.variables_kit import Program, carry, carry_new

ITEM = 4099
"""An index that no sample contains."""


@dataclasses.dataclass
class Sample:
    weight: float = 0.0


def put(held: Any) -> None:
    held[ITEM] = 7


def put_in_record(held: Any) -> None:
    held[ITEM]["weight"] = 7


def read_record(held: Any) -> object:
    return held[ITEM]["weight"]


def read(held: Any) -> object:
    return held[ITEM]


FEW_CHANGES: dict[str, tuple[Callable[[], Any], Callable[[Any], object], Callable[[Any], object]]] = {
    "array": (lambda: np.zeros(5_000_000, "float32"), put, read),
    "strided array": (lambda: np.zeros(6_000_000)[::2], put, read),
    "structured array": (lambda: np.zeros(5000, [("weight", "f4"), ("id", "i8", 2)]), put_in_record, read_record),
    "array of objects": (lambda: np.zeros(5000, object), put, read),
    "bytearray": (lambda: bytearray(20 << 20), put, read),
    "tensor without its counter": (lambda: torch.zeros(100_000), lambda held: put(held.data), read),
    "numbers": (lambda: [0] * 1_100_000, put, read),
    "dict": (lambda: dict.fromkeys(range(70_000), 0), put, read),
    "records": (lambda: [{"weight": 0} for _ in range(5000)], put_in_record, read_record),
    "objects": (
        lambda: [Sample() for _ in range(5000)],
        lambda held: setattr(held[ITEM], "weight", 7),
        lambda held: held[ITEM].weight,
    ),
    "tensors": (lambda: [torch.zeros(1) for _ in range(5000)], lambda held: held[ITEM].add_(7), read),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FEW_CHANGES)
def test_one_changed_item_is_restored_and_none_stores_nothing(name: str) -> None:
    make, change, find = FEW_CHANGES[name]
    unchanged = Program(make()).capture()
    assert not unchanged.tensors and len(unchanged.graph) == 3

    earlier, later = Program(make()), Program(make())
    held = later.held
    change(earlier.held)
    assert not later.restore(earlier.capture())
    assert later.held is held and find(held) == 7


def test_a_replay_buffer_of_tuples_needs_no_node_for_each_of_them() -> None:
    def make() -> Any:
        return collections.deque(((number, 0.0, "old/a") for number in range(70_000)), maxlen=70_001)

    earlier, later = Program(make()), Program(make())
    earlier.held.extend([(1, 0.5, "b"), (2, 1 << 70, None)])
    capture = earlier.capture()
    assert len(capture.graph) < 100
    later.restore(capture, renames={"old/": "new/"})
    assert later.held[0] == (1, 0.0, "new/a")
    later = Program(make())
    assert not later.restore(capture)
    assert later.held == earlier.held and later.held.maxlen == 70_001


def test_a_buffer_of_many_large_tensors_is_restored() -> None:
    then, now, differences = carry(list, lambda held: held.extend(torch.full((4096,), n) for n in range(4200)))
    assert not differences and len(now) == len(then) and torch.equal(now[ITEM], then[ITEM])


@pytest.mark.parametrize("dtype", [object, [("name", "U3"), ("loss", "f4")]], ids=["objects", "structured"])
def test_an_array_of_records_that_the_loop_has_made_is_made_again(dtype: Any) -> None:
    then, now, differences = carry_new(lambda: np.array([("a", 0.5), ("b", 1.5)], dtype))
    assert not differences and now.dtype == then.dtype and now.tolist() == then.tolist()


def test_one_changed_cell_of_a_large_table_of_pandas_is_restored() -> None:
    pandas = pytest.importorskip("pandas", reason="needs a library of the corpus: pandas")

    def make() -> Any:
        return pandas.DataFrame({"loss": np.zeros(5000), "name": [f"row {row}" for row in range(5000)]})

    def change(held: Any) -> None:
        held.loc[ITEM, "loss"] = 7.0

    assert "row 17" not in str(Program(make()).capture().graph)
    then, now, differences = carry(make, change)
    assert now.equals(then) and not differences


def test_a_restored_array_stays_in_snapshots_although_the_setup_has_loaded_the_same_values() -> None:
    earlier, loaded, without_checkpoint = Program(np.zeros(9)), Program(np.ones(9)), Program(np.zeros(9))
    earlier.held[:] = 1
    loaded.restore(earlier.capture())
    assert not without_checkpoint.restore(loaded.capture())
    assert without_checkpoint.held.all()


def test_a_changed_container_beyond_the_limit_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(walk, "MAX_NODES", 1000)
    (difference,) = carry(lambda: [{number} for number in range(5000)], put).differences  # sets are not packed
    assert not difference.is_from_setup and "could not be restored" in str(difference)


def test_an_expensive_check_waits_for_its_turn_unless_the_program_saves_the_object(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    program = Program([np.zeros(3_000_000), np.zeros(3_000_000)])
    monkeypatch.setattr(full_checks, "ALLOWANCE_S", 0.0)
    for name in ("INTERVAL_FACTOR", "INTERVAL_FACTOR_AFTER_SAVE", "_BACKOFF_FACTOR"):
        monkeypatch.setattr(full_checks, name, 1e12)
    program.capture()
    for array in program.held:
        put(array)
    assert not program.capture().tensors
    program.baseline.full_checks.on_save(program.held[:1])
    assert len(program.capture().tensors) == 1
