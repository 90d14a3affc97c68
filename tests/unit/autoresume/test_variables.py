"""Variables that the loop changed are restored after a new setup. Those that cannot be restored are reported."""

import argparse
import array
import collections
import ctypes
import dataclasses
import datetime
import decimal
import enum
import fractions
import functools
import gc
import hashlib
import io
import itertools
import logging
import math
import os
import queue
import random
import re
import sqlite3
import sys
import threading
import uuid
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

from lmres.adapters.runtime import call_stack
from lmres.adapters.variables import frames
from lmres.adapters.variables.serialization import restore_objects, serialize_objects
from lmres.adapters.variables.write import TooShort
from tests.support.messages import mentions
from tests.unit.autoresume.variables_kit import Program, carry, carry_new


class Counted:
    at = 0

    def __iter__(self) -> Any:
        for row in range(self.at, 3):
            self.at += 1
            yield row
        self.at = 0


class Phase(enum.Enum):
    WARM = 1
    COOL = 2


class Parts(enum.Flag):
    HEAD = 1
    BODY = 2


class Pair(NamedTuple):
    left: Any
    right: Any


@dataclasses.dataclass
class Meter:
    total: Any = 0
    count: int = 0

    def add(self, value: Any) -> None:
        self.total, self.count = self.total + value, self.count + 1


@dataclasses.dataclass(frozen=True, slots=True)
class Best:
    loss: float
    phase: Phase


class Slotted:
    __slots__ = ("count", "unset")


class Settings(dict[str, Any]):
    """Its items are its attributes, and an unknown one raises a KeyError."""

    __getattr__ = dict.__getitem__


def plain(value: Any) -> Any:
    """Return something that is equal only for equal values of equal types."""
    if isinstance(value, torch.Tensor):
        return type(value), value.dtype, value.shape, value.requires_grad, repr(value.tolist())
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, repr(value.tolist())
    if type(value) is list:
        return list(map(plain, value))
    return type(value), value if isinstance(value, (set, frozenset)) else repr(value)


VALUES: dict[str, Callable[[], Any]] = {
    "numbers": lambda: [None, True, 1, 1.0, -0.0, math.inf, math.nan, 1 << 200, -(1 << 63) - 1, 2j],
    "texts": lambda: ["", "größer", "\udcff", "long" * 1000, b"\x00\xff", b"long" * 1000],
    "nested containers": lambda: {"a": [1, (2, {3: {4}})], (1, "b"): frozenset([5]), None: [], 1.5: ()},
    "collections": lambda: [collections.deque([1], 2), collections.OrderedDict(b=1, a=2), collections.Counter("aab")],
    "a default": lambda: collections.defaultdict(list, a=[1]),
    "values of Python": lambda: [range(1, 9, 2), slice(1, None), Path("a/b"), uuid.UUID(int=7)],
    "exact numbers": lambda: [decimal.Decimal("0.10"), fractions.Fraction(1, 3)],
    "times": lambda: [datetime.datetime(2020, 1, 2, 3), datetime.date(2020, 1, 2), datetime.timedelta(1, 2, 3)],
    "namespaces": lambda: [SimpleNamespace(a=[1]), argparse.Namespace(b=2)],
    "records": lambda: [Meter(1.5, 2), Best(0.5, Phase.COOL), Pair(1, [2]), Settings(rate=0.1)],
    "members as keys": lambda: {Phase.WARM: 1, Parts.HEAD: 2},
    "records as keys": lambda: {Best(0.5, Phase.COOL): 1, Pair(1, 2): 2},
    "records in a set": lambda: {Best(0.5, Phase.COOL), Best(0.25, Phase.WARM)},
    "a long history": lambda: [step / 7 for step in range(5000)],
    "many records": lambda: [Meter(step) for step in range(500)],
    "memory": lambda: [bytearray(b"ab"), bytearray(), array.array("i", [1, 2]), array.array("d")],
    "arrays": lambda: [np.arange(6.0).reshape(2, 3).T, np.array(True), np.array(["ab"]), np.arange(9)[::2]],
    "arrays that are zero": lambda: [np.zeros(1), np.array([False]), np.zeros(3, "u1"), np.zeros((0, 2))],
    "numbers of NumPy": lambda: [np.float32(1.5), np.float64(2), np.int8(-1), np.bool_(True), np.str_("a")],
    "tensors": lambda: [torch.tensor(1.5), torch.ones(2, 3).T.bfloat16(), torch.tensor([True]), torch.zeros(0, 2)],
    "tensors with gradients": lambda: [torch.ones(2, requires_grad=True), nn.Parameter(torch.ones(2))],
    "many small tensors": lambda: list(map(torch.tensor, range(100))),
    "values of torch": lambda: [torch.Size([1, 2]), torch.float16, torch.device("cpu")],
    "functions and classes": lambda: [plain, Meter, math.sqrt, nn.functional.relu, int],
}


def test_a_tensor_whose_memory_was_freed_is_not_read() -> None:
    """FSDP2 frees the parameters that it has gathered, and a GRU still holds them in a list."""

    def loop(held: dict[str, Any]) -> None:
        held.update(count=1, gathered=[torch.ones(1 << 20)])
        held["gathered"][0].untyped_storage().resize_(0)

    _, now, differences = carry(dict, loop)
    assert (now["count"], list(differences)) == (1, [])


def test_a_record_in_a_set_is_found_whatever_its_hash() -> None:
    for loss in range(200):  # a second write may find the records in another order, and change them in place
        then, now, _ = carry_new(lambda loss=loss: {Best(loss, Phase.COOL), Best(loss / 7, Phase.WARM)})
        assert all(each in now for each in then)


@pytest.mark.parametrize("kind", [set, frozenset])
@pytest.mark.parametrize("capacity", [100, 1000, 10_000])
def test_a_set_of_operators_keeps_its_members_in_any_order(capacity: int, kind: type) -> None:
    """Selective activation checkpointing holds such a set. If it differs between ranks, their collectives hang."""
    names = ("mm", "bmm", "addmm", "max", "topk", "linear", "relu", "silu", "sum", "mean", "exp", "log")
    operators = {getattr(torch.ops.aten, name).default for name in names}
    operators |= {torch.ops.higher_order.cond, torch.ops.higher_order.while_loop, torch.ops.aten.add}

    def set_up(capacity: int = 0) -> dict[str, object]:
        members = {*range(capacity), *operators}
        for number in range(capacity):  # the hash table keeps its size
            members.remove(number)
        return {"matmuls": [torch.ops.aten.mm.default, torch.ops.aten.linear.default], "saved": kind(members)}

    _, now, differences = carry(set_up, lambda held: None, lambda: set_up(capacity))
    assert (now["saved"], list(differences)) == (operators, [])


@pytest.mark.parametrize("name", VALUES)
def test_what_the_loop_has_made_is_made_again(name: str) -> None:
    then, now, differences = carry_new(VALUES[name])
    assert plain(now) == plain(then)
    assert not differences


def counting() -> Callable[[], int]:
    count = 0

    def count_on() -> int:
        nonlocal count
        count += 1
        return count

    return count_on


def remembering() -> Callable[[], int]:
    def remember(seen: list[int] = []) -> int:  # noqa: B006
        seen.append(1)
        return len(seen)

    return remember


def with_shared_count() -> type:
    class Shared:
        count = 0

    return Shared


def count_in(owner: Any) -> int:
    owner.count = getattr(owner, "count", 0) + 1
    return int(owner.count)


def epochs(rows: list[int], seed: int) -> Iterator[Any]:
    order = random.Random(seed)
    for epoch in itertools.count():
        yield "begin", epoch
        order.shuffle(rows)
        for row in rows:
            yield epoch, row
        yield from "ab"


STATES: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
    "a slot": (Slotted, count_in),
    "an attribute of a class": (with_shared_count, count_in),
    "an attribute of a function": (remembering, count_in),
    "an attribute of a module": (nn.Identity, count_in),
    "a closure": (counting, lambda held: held()),
    "a default": (remembering, lambda held: held()),
    "a method": (lambda: Meter().add, lambda held: held(2) or held.__self__.total),
    "a method in C": (lambda: itertools.count().__next__, lambda held: held()),
    "a method of a list": (lambda: list(range(30)).pop, lambda held: held()),
    "a partial": (lambda: functools.partial(count_in, Slotted()), lambda held: held()),
    "one item of many": (lambda: [0] * 5000, lambda held: held.__setitem__(123, held[123] + 1) or held[123]),
    "a set of objects": (lambda: {Slotted()}, lambda held: count_in(next(iter(held)))),
    "an array": (lambda: np.zeros(9), lambda held: held.__iadd__(1).sum()),
    "a tensor": (lambda: torch.zeros(9), lambda held: held.add_(1).sum().item()),
    "a tensor behind its version": (lambda: torch.zeros(9), lambda held: held.data.add_(1).sum().item()),
    "a text in memory": (io.StringIO, lambda held: held.write("a") and held.getvalue()),
    "random numbers": (random.Random, lambda held: held.gauss(0, 1)),
    "random numbers of NumPy": (np.random.default_rng, lambda held: held.random()),
    "older random numbers of NumPy": (np.random.RandomState, lambda held: held.randn()),
    "random numbers of torch": (torch.Generator, lambda held: torch.rand(1, generator=held).item()),
    "a range": (lambda: iter(range(3, 99, 2)), next),
    "a list in reverse": (lambda: reversed(list(range(30))), next),
    "the items of a dictionary": (lambda: iter(dict.fromkeys(range(30)).items()), next),
    "enumerate and zip": (lambda: enumerate(zip(range(30), "abc" * 10, strict=True), 5), next),
    "map and filter": (lambda: map(str, filter(None, range(30))), next),
    "a count": (itertools.count, next),
    "a cycle": (lambda: itertools.cycle([1, 2, 3]), next),
    "a chain of repeats": (lambda: itertools.chain.from_iterable(itertools.repeat([1, 2, 3], 9)), next),
    "a starmap": (lambda: map(pow, itertools.count(2, 3), itertools.repeat(2)), next),
    "a slice of a chain": (lambda: itertools.islice(itertools.chain("abc", range(50)), 1, 40, 2), next),
    "a generator expression": (lambda: (2 * each for each in range(30)), next),
    "a generator": (lambda: epochs([1, 2, 3], 0), next),
    "generators in generators": (lambda: ((at, each) for at, each in enumerate(epochs([1, 2], 0))), next),
}


@pytest.mark.parametrize("steps", [1, 5])
@pytest.mark.parametrize("name", STATES)
def test_each_way_of_keeping_a_state_goes_on(name: str, steps: int) -> None:
    set_up, step = STATES[name]
    then, now, differences = carry(set_up, lambda held: [step(held) for _ in range(steps)])
    assert [step(now) for _ in range(9)] == [step(then) for _ in range(9)]
    assert not differences


@pytest.mark.parametrize(
    "name", [name for name in STATES if "random" in name] + ["a closure", "a range", "a generator"]
)
def test_a_state_that_the_loop_has_made_goes_on(name: str) -> None:
    make, step = STATES[name]
    then, now, differences = carry_new(lambda: [made := make(), step(made), step(made)])
    assert [step(now[0]) for _ in range(9)] == [step(then[0]) for _ in range(9)]
    assert not differences


def test_an_iterator_that_has_ended_stays_so() -> None:
    _, now, differences = carry(lambda: [iter([1]), (each for each in "a")], lambda held: list(map(list, held)))
    assert (list(map(list, now)), differences) == ([[], []], [])


# -- which object is which ---------------------------------------------------------------------------------------------


def test_objects_of_the_setup_are_changed_in_place() -> None:
    """Code that is not walked may hold them too."""
    made = {"list": [0], "meter": Meter(), "tensor": torch.zeros(2), "array": np.zeros(2)}

    def loop(held: dict[str, Any]) -> None:
        held["list"].append(1)
        held["meter"].add(3)
        held["tensor"] += 1
        held["array"] += 1

    then, _, _ = carry(
        lambda: {"list": [0], "meter": Meter(), "tensor": torch.zeros(2), "array": np.zeros(2)}, loop, made.copy
    )
    assert plain(list(made.values())) == plain(list(then.values()))


def test_aliases_and_cycles_are_kept_and_equal_objects_stay_apart() -> None:
    def make() -> list[Any]:
        shared, tensor, owner = [1], torch.ones(1), SimpleNamespace()
        owner.self, owner.pair = owner, (owner, shared)
        found = [shared, shared, [1], tensor, tensor, owner, meter := Meter(), weakref.ref(meter)]
        found.append(found)
        return found

    _, now, differences = carry_new(make)
    assert now[0] is now[1] is now[5].pair[1] is not now[2]
    assert now[3] is now[4] and now[5] is now[5].self is now[5].pair[0] and now[6] is now[7]() and now[8] is now
    assert not differences


@pytest.mark.parametrize("alias_of", [torch.Tensor.detach, lambda tensor: tensor.data], ids=["detach", "data"])
@pytest.mark.parametrize("change", [0, 1])
def test_an_alias_of_a_tensor_of_the_setup_stays_one(alias_of: Any, change: int) -> None:
    def loop(held: dict[str, torch.Tensor]) -> None:
        held["alias"] = alias_of(held["bank"])[1000:]
        if change:
            held["alias"][1] += change

    then, now, differences = carry(lambda: {"bank": torch.zeros(5000)}, loop)
    for held in (then, now):
        held["alias"][2] = 5
    assert torch.equal(now["bank"], then["bank"]) and not differences


@pytest.mark.parametrize("key_of", [lambda n: b"%99d" % n, lambda n: (1, f"{n:2000}"), lambda n: (n,) * 99])
def test_long_keys_from_before_the_first_forward_pass_are_restored(key_of: Any) -> None:
    """The baseline has them, but the next setup does not."""

    def loop(held: dict[str, Any]) -> None:
        held["counts"][key_of(1)] += 1
        held["counts"][key_of(3)] = 1
        held["seen"].add(key_of(3))

    def first_iteration() -> dict[str, Any]:
        return {"counts": {key_of(1): 1, key_of(2): 1}, "seen": {key_of(1)}}

    then, now, differences = carry(first_iteration, loop, lambda: {"counts": {}, "seen": set()})
    assert now == then and not differences


def test_objects_that_the_loop_has_swapped_are_swapped() -> None:
    first, second = Meter(), Meter()

    def loop(held: list[Meter]) -> None:
        held[0].add(1)
        held.reverse()

    _, now, _ = carry(lambda: [Meter(), Meter()], loop, lambda: [first, second])
    assert now[0] is second and now[1] is first and (first.total, second.total) == (1, 0)


def test_a_row_of_a_data_set_is_not_changed() -> None:
    def set_up() -> SimpleNamespace:
        rows = [{"label": label} for label in range(3)]
        table = torch.arange(6.0).reshape(3, 2).clone()
        return SimpleNamespace(rows=rows, row=rows[0], table=table, batch=table[0])

    _, now, differences = carry(set_up, lambda held: vars(held).update(row=held.rows[2], batch=held.table[2]))
    assert now.rows == set_up().rows and now.row is now.rows[2]
    assert torch.equal(now.table, set_up().table) and now.batch.data_ptr() == now.table[2].data_ptr()
    assert not differences


def test_what_the_loop_has_removed_is_removed() -> None:
    def loop(held: SimpleNamespace) -> None:
        del held.warm_up, held.waiting["a"], held.queue[0], held.model.head

    def set_up() -> SimpleNamespace:
        model = nn.ModuleDict({"body": nn.ReLU(), "head": nn.ReLU()})
        return SimpleNamespace(warm_up=True, waiting={"a": 1, "b": 2}, queue=[1, 2], model=model)

    then, now, differences = carry(set_up, loop)
    assert (repr(now), differences) == (repr(then), [])


def test_a_deep_chain_needs_no_recursion() -> None:
    _, now, differences = carry_new(lambda: functools.reduce(lambda inner, _: [inner], range(1100), 7))
    assert (functools.reduce(lambda outer, _: outer[0], range(1100), now), differences) == (7, [])


def double(module: nn.Module, inputs: Any, output: Any) -> Any:
    return 2 * output


def test_a_model_keeps_its_mode_its_new_layers_and_its_hooks() -> None:
    def loop(model: nn.Sequential) -> None:
        model.append(nn.Linear(2, 2)).eval().register_forward_hook(double)
        model[0].p = 0.25

    then, now, differences = carry(lambda: nn.Sequential(nn.Dropout()), loop)
    assert (repr(now), now.training, differences) == (repr(then), False, [])
    assert torch.equal(now(torch.ones(2)), then(torch.ones(2)))


# -- the setup ---------------------------------------------------------------------------------------------------------


def test_what_the_loop_has_not_changed_is_not_stored() -> None:
    program = Program([torch.zeros(1000, 100), np.zeros(100_000), [{"text": str(row)} for row in range(10_000)]])
    capture = program.capture()
    assert not capture.tensors and len(capture.graph) < 10


def test_a_new_setting_takes_effect_and_is_named() -> None:
    def set_up(rate: float = 0.1, sizes: tuple[int, ...] = (1, 2), step: int = 0) -> SimpleNamespace:
        return SimpleNamespace(rate=rate, sizes=list(sizes), step=step)

    _, now, differences = carry(set_up, lambda held: setattr(held, "step", 7), lambda: set_up(0.2, (1, 2, 3), 1))
    assert now == set_up(0.2, (1, 2, 3), 7)
    assert [(each.saved, each.live, each.is_from_setup) for each in differences if "rate" in each.path] == [
        (0.1, 0.2, True)
    ]
    assert mentions(" ".join(map(str, differences)), "held.rate", "held.sizes")
    assert all(each.is_from_setup for each in differences)


@pytest.mark.parametrize("make", [torch.tensor, np.array, list])
def test_other_data_from_the_setup_is_named(make: Callable[[Any], Any]) -> None:
    _, now, differences = carry(lambda: make([1.0] * 100), id, lambda: make([2.0] * 100))
    assert now[0] == 2 and [(each.path.strip(), each.is_from_setup) for each in differences] == [("held", True)]


def test_paths_follow_a_folder_with_a_new_name() -> None:
    kept = ["out/0901/1.pt", Path("out/0901/2.pt")]
    _, now, _ = carry(list, lambda held: held.extend(kept), renames={"out/0901": "out/0902"})
    assert now == ["out/0902/1.pt", Path("out/0902/2.pt")]


def test_a_loop_may_get_another_length_unless_it_has_passed_that() -> None:
    def rest(stop: int) -> list[int]:
        found = carry(
            lambda: iter(range(9)), lambda held: [next(held) for _ in range(4)], lambda: iter(range(stop)), **rules
        )
        return list(found.now)

    rules = {"has_new_length": True}
    assert (rest(6), rest(11)) == ([4, 5], [4, 5, 6, 7, 8, 9, 10])
    with pytest.raises(TooShort):
        rest(3)


def test_a_file_is_read_on_from_its_line(tmp_path: Path) -> None:
    (path := tmp_path / "rows").write_text("a\nb\nc\n")
    then, now, differences = carry(path.open, next)
    with then, now:
        assert (list(now), differences) == (["b\n", "c\n"], [])


def test_a_rank_that_has_written_nothing_leaves_the_log_of_another_whole(tmp_path: Path) -> None:
    (path := tmp_path / "log").touch()

    def opened() -> Any:
        return open(path, "w", opener=lambda name, _: os.open(name, os.O_WRONLY))

    then, now, _ = carry(opened, lambda _: path.write_text("of rank 0"))
    with then, now:
        assert path.read_text() == "of rank 0"


def test_a_sampler_is_frozen_and_thawed_without_a_baseline() -> None:
    def make() -> Any:
        return torch.utils.data.RandomSampler(range(20), generator=torch.Generator().manual_seed(0))

    then, now = make(), make()
    list(then)
    restore_objects(serialize_objects({"sampler": then})[0], {"sampler": now})
    assert list(now) == list(then)


def test_a_stream_is_thawed_at_its_last_row() -> None:
    """A new generator of a stream that has this state would end at once."""
    then, now = Counted(), Counted()
    rows = iter(then)
    assert list(itertools.islice(rows, 3)) == [0, 1, 2]
    found = restore_objects(serialize_objects({"data": then, "rows": rows})[0], {"data": now, "rows": iter(now)})
    assert (now.at, list(found["rows"]), now.at) == (3, [], 0)


# -- what cannot be written --------------------------------------------------------------------------------------------


def cursor() -> Any:
    return sqlite3.connect(":memory:").execute("values (1), (2)")


LOST: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
    "an iterator in C": (lambda: re.finditer(".", "abc"), next),
    "a generator around one": (lambda: (each for each in re.finditer(".", "abc")), next),
    "a cursor": (cursor, next),
    "a hash": (hashlib.sha256, lambda held: held.update(b"a")),
    "a number in C": (ctypes.c_int, lambda held: setattr(held, "value", 1)),
    "a union of flags": (dict, lambda held: held.update(new=Parts.HEAD | Parts.BODY)),
    "a function without a name": (dict, lambda held: held.update(new=eval("lambda: 1", {}))),
    "records with objects": (lambda: np.zeros(2, [("name", object)]), lambda held: held.put(0, ("a",))),
}


@pytest.mark.parametrize("name", LOST)
def test_what_cannot_be_written_is_named_and_the_rest_is_written(name: str) -> None:
    make, change = LOST[name]
    _, now, differences = carry(
        lambda: SimpleNamespace(odd=make(), step=0), lambda held: (change(held.odd), setattr(held, "step", 3))
    )
    assert now.step == 3
    assert differences and all("held.odd" in str(each) for each in differences)
    assert not all(each.is_from_setup for each in differences)


def test_usual_things_are_no_difference(tmp_path: Path) -> None:
    def set_up() -> list[Any]:
        with (tmp_path / "log").open("a") as log:
            pass
        return [
            *(
                log,
                sys.__stdout__,
                logging.getLogger("a"),
                re.compile("a"),
                threading.Lock(),
                argparse.ArgumentParser(),
            ),
            *(functools.cache(len), torch.relu, random.random, np.random.rand, random.SystemRandom(), object(), np),
            *(torch.utils.data.DataLoader([1]), list[int], queue.Queue(), hashlib.sha256(), torch.empty(1).to("meta")),
        ]

    _, now, differences = carry(set_up, lambda _: (random.random(), np.random.rand(), torch.rand(1)))
    assert (len(now), differences) == (len(set_up()), [])


# -- the walk itself ---------------------------------------------------------------------------------------------------


def test_a_walk_and_a_write_run_no_code_of_the_program() -> None:
    """Some dictionaries import a library's model for each item that is read."""
    calls: list[str] = []
    names = ("__len__", "__iter__", "__getitem__", "__setitem__", "__getattr__", "__setattr__", "__eq__", "__bool__")
    names += ("__reduce_ex__", "__getstate__", "__setstate__", "__repr__", "items", "keys", "values", "clear")
    spies = {name: lambda *_, name=name: calls.append(name) for name in names}
    kinds = [type("Lazy", (base,), spies | {"size": property(spies["items"])}) for base in (dict, list, object)]

    def loop(held: list[Any]) -> None:
        dict.update(held[0], a=1)
        list.append(held[1], 2)
        vars(held[2])["count"] = 3

    _, now, differences = carry(lambda: [kind() for kind in kinds], loop)
    assert (calls, differences) == ([], [])
    assert (dict.get(now[0], "a"), list.pop(now[1]), now[2].count) == (1, 2, 3)


def test_the_baseline_keeps_nothing_alive() -> None:
    program = Program([torch.zeros(3), Meter(), [torch.zeros(1) for _ in range(100)]])
    references = list(map(weakref.ref, [*program.held[:2], program.held[2][0]]))
    program.held.clear()
    del program.set_up
    gc.collect()
    assert [each() for each in references] == [None] * 3


def test_a_tensor_at_the_address_of_a_constant_is_stored() -> None:
    for _ in range(20):
        program = Program([torch.zeros(3)])
        del program.set_up
        program.held.clear()
        program.held.append(torch.zeros(3))
        assert program.capture().tensors


def test_the_interpreter_and_packages_are_not_the_program() -> None:
    assert call_stack.is_user_file("/home/me/train.py")
    for other in (random.__file__, torch.__file__, np.__file__, frames.__file__, "<frozen importlib>"):
        assert not call_stack.is_user_file(str(other))


def test_a_framework_beside_the_program_is_not_part_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_stack, "_INSTALL_DIRS", [*call_stack._INSTALL_DIRS])
    call_stack.treat_as_installed(SimpleNamespace(__path__=["/home/me/clone/framework"]))
    assert not call_stack.is_user_file("/home/me/clone/framework/layers/attention.py")
    assert call_stack.is_user_file("/home/me/clone/framework_user.py")


def test_buffers_that_the_first_iteration_has_made_before_its_forward_come_back() -> None:
    def add_one(held: Any) -> None:
        for each in (held["one"], *held["many"]):
            each.add_(1)

    def made() -> dict[str, Any]:
        return {"one": torch.zeros(2), "many": [torch.zeros(1), torch.zeros(1)]}

    _, now, differences = carry(made, add_one, lambda: {"one": None, "many": []})
    assert (now["one"].tolist(), torch.cat(now["many"]).tolist(), differences) == ([1, 1], [1, 1], [])
    _, now, _ = carry(made, add_one, lambda: {"one": None, "many": []}, may_be_disabled=True)
    assert now == {"one": None, "many": []}


@pytest.mark.parametrize("size", [2, 1 << 16])
def test_a_row_that_the_first_iteration_has_buffered_comes_back_or_is_named(size: int) -> None:
    earlier = Program({"buffer": [torch.ones(size)]})
    capture, later = earlier.capture(), Program({"buffer": []})
    later.held["buffer"].append(torch.zeros(size))  # the stream was started again, and has drawn another row
    differences = later.restore(capture, has_same_settings=True)
    if size == 2:
        assert (later.held["buffer"][0].tolist(), differences) == ([1, 1], [])
    else:
        assert [(each.path, each.is_from_setup) for each in differences] == [("held['buffer'][0]", False)]


@pytest.mark.parametrize("mode", ["r", "c"])
def test_a_generator_goes_on_in_a_later_mapped_file_or_is_named(tmp_path: Path, mode: Any) -> None:
    for number in range(3):
        np.save(tmp_path / f"{number}.npy", np.arange(5) + 10 * number)

    def rows() -> Any:
        for number in range(3):
            shard = np.load(tmp_path / f"{number}.npy", mmap_mode=mode)[1:]
            for at in range(4):
                yield int(shard[at])

    def begun() -> Any:
        next(made := rows())
        return made

    _, now, differences = carry(begun, lambda held: [next(held) for _ in range(5)])
    assert (list(now), differences) == ([13, 14, 21, 22, 23, 24], []) if mode == "r" else differences


def test_a_small_table_of_pandas_is_restored_unless_it_is_as_the_setup_made_it() -> None:
    pandas = pytest.importorskip("pandas", reason="needs a library of the corpus: pandas")

    def table(first: float = 0.0) -> Any:
        return pandas.DataFrame({"total": [first, math.nan], "count": [0, 0]}, index=["loss", "accuracy"])

    def add(held: Any) -> None:
        held.loc["loss", "total"] += 0.1
        held.loc["new"] = [1.5, 2]

    then, now, differences = carry(table, add)
    assert now.equals(then) and not differences
    assert carry(table, len, lambda: table(5.0))[1].loc["loss", "total"] == 5
    then, now, differences = carry_new(table)
    assert now.equals(then) and not differences


def test_a_generator_that_the_first_iteration_has_made_comes_back() -> None:
    """The sampler of Accelerate makes its generator when its first pass begins."""
    then, now, differences = carry(
        lambda: SimpleNamespace(generator=torch.Generator()),
        lambda held: torch.rand(1, generator=held.generator),
        lambda: SimpleNamespace(generator=None),
        has_same_settings=True,
    )
    assert differences == [] and torch.equal(now.generator.get_state(), then.generator.get_state())


@pytest.mark.parametrize(("has_same_settings", "expected"), [(True, 1), (False, 0)])
def test_a_counter_with_its_first_value_is_restored_without_a_warm_up(has_same_settings, expected):
    """The earlier baseline is from the first forward, where the counter was 1. In a new job, 0 may be a new setting."""
    _, now, _ = carry(
        lambda: SimpleNamespace(phase=1, port=1234, restarts=2),
        id,
        lambda: SimpleNamespace(phase=0, port=4321, restarts=0),
        has_same_settings=has_same_settings,
        process_ids=[(2, 0)],
    )
    assert now == SimpleNamespace(phase=expected, port=4321, restarts=0)


@pytest.mark.parametrize("data", [[1, 2, 3], {0: "a"}], ids=["list", "dict"])
def test_a_container_that_was_left_out_is_not_emptied(data: Any) -> None:
    """A sampler holds the data set, which may be a plain list."""
    sampler = SimpleNamespace(data_source=data, epoch=0)
    frozen, _ = serialize_objects({"sampler": SimpleNamespace(data_source=data, epoch=3)}, excluded=[data])
    restored = restore_objects(frozen, {"sampler": sampler})["sampler"]
    assert restored.epoch == 3 and restored.data_source is data and data


def test_a_long_log_needs_no_node_for_each_entry() -> None:
    def loop(held: Any) -> None:
        held["log"] += [{"step": step, "loss": step / 7, "file": "old/a", 1: 1 << 70} for step in range(2000)]
        held["best"] = held["log"][1900]

    earlier, later = Program({"log": []}), Program({"log": []})
    loop(earlier.held)
    capture, log = earlier.capture(), later.held["log"]
    assert len(capture.graph) < 200
    assert not later.restore(capture)
    assert later.held == earlier.held and later.held["log"] is log and later.held["best"] is log[1900]
    now = carry(lambda: {"log": []}, loop, renames={"old/": "new/"}).now
    assert {entry["file"] for entry in now["log"]} == {"new/a"}

    earlier.held["log"][5]["loss"] = (1, 2)  # an old entry changes, and is no record any more
    later = Program({"log": []})
    assert not later.restore(earlier.capture())
    assert later.held == earlier.held


def test_a_stale_view_of_a_flat_parameter_can_be_walked():
    def step(held):
        held["views"] = [each.view(1, 2) for each in held["flat"].split(2)]
        with torch.no_grad():
            held["flat"] += 1

    then, now, _ = carry(lambda: {"flat": torch.zeros(4, requires_grad=True)}, step)
    assert now["flat"].tolist() == then["flat"].tolist() == [1.0] * 4


@pytest.mark.parametrize("count", [1, 20], ids=["alone", "bundled"])
@pytest.mark.parametrize(
    ("select", "strides", "offset"),
    [
        (lambda x: x[:, 1:], (9, 1), 1),
        (lambda x: x[1], (1,), 9),
        (lambda x: x.T, (1, 9), 0),
        (lambda x: x[:, 2], (1,), 2),
        (lambda x: x[0].unfold(0, 3, 1), (1, 7), 0),
    ],
    ids=["gaps", "row", "transposed", "wide gaps", "overlapping"],
)
def test_a_slice_keeps_the_layout_by_which_kernels_are_chosen(select, strides, offset, count):
    then, now, differences = carry_new(lambda: [select(torch.randn(6, 9)) for _ in range(count)])
    assert not differences and all(map(torch.equal, then, now))
    assert {(each.stride(), each.storage_offset()) for each in now} == {(strides, offset)}
