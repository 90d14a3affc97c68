"""What a replica sends is loaded without running code from it, and ordinary states still arrive."""

import argparse
import collections
import dataclasses
import datetime
import decimal
import enum
import math
import os
import pickle
import random
import sys
import types
import uuid
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore

from lmres.quorum.collectives import transport
from lmres.quorum.collectives.unpickling import NotLoadable, loads

RAN = []


@pytest.fixture(autouse=True)
def nothing_has_run():
    RAN.clear()


def note(*args):
    RAN.append(args)


class Colour(enum.Enum):
    RED = "r"


class Right(enum.IntFlag):
    READ = 1
    WRITE = 2


class Pair(NamedTuple):
    left: object
    right: object


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    value: object


@dataclasses.dataclass
class Meter:
    total: object

    def __new__(cls, *args):
        note("new")
        return super().__new__(cls)

    def __setattr__(self, name, value):
        note("setattr")
        super().__setattr__(name, value)

    def __iter__(self):
        note("iter")
        return iter(())

    def __call__(self, *args):
        note("call")


class Table(collections.OrderedDict):
    def __setitem__(self, key, value):
        note("setitem")
        super().__setitem__(key, value)


class Rows(list):
    pass


class Stateful:
    def __init__(self):
        self.value = Frozen(1)

    def __setstate__(self, state):
        note("setstate")
        vars(self).update(state)


class Finalized:
    def __del__(self):
        note("del")


class Hashed:
    def __hash__(self):
        note("hash")
        return 0


class Tagged(torch.Tensor):
    pass


class Reduces:
    def __init__(self, *parts):
        self.parts = parts

    def __reduce__(self):
        return self.parts


def dumps(value):
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    RAN.clear()
    return data


VALUES = [
    {"a": [1, 2.5, None, b"x", bytearray(b"y"), 1j], (1, 2): {3}, frozenset({4}): range(3), "s": slice(1, ...)},
    [collections.Counter({Frozen(1): 2}), collections.defaultdict(list, a=[Meter(1)]), collections.deque([1], 3)],
    [datetime.datetime(2020, 1, 2, tzinfo=datetime.timezone.utc), decimal.Decimal("1.5"), Path("a"), uuid.UUID(int=3)],
    [Colour.RED, Colour.RED, Right.READ | Right.WRITE, Pair(1, Pair(Meter(2), 3)), {Frozen((1, 2)): Frozen(Meter(3))}],
    [Table(a=Meter(1)), Rows([1, 2]), argparse.Namespace(lr=0.1), types.SimpleNamespace(a=Meter(1))],
    [torch.float16, torch.device("cpu"), torch.Size([2]), torch.strided, np.float32(2), np.dtype("i2"), np.str_("a")],
]


@pytest.mark.parametrize("value", VALUES)
def test_plain_values_arrive_and_none_of_their_methods_runs(value):
    got = loads(dumps(value))
    assert not RAN and got == value and list(map(type, got)) == list(map(type, value))


def test_arrays_tensors_and_generators_arrive():
    arrays = [np.arange(6).reshape(2, 3).T[::2], np.ones(3), np.array(["a", 1], object), np.zeros(2, [("a", "i4")])]
    tensors = [torch.ones(2), torch.nn.Parameter(torch.ones(2)), torch.eye(2).to_sparse()]
    generators = [random.Random(1), np.random.default_rng(1), np.random.RandomState(1)]
    _, *got, generator = loads(dumps([Meter(1), arrays, tensors, generators, torch.Generator().manual_seed(5)]))
    assert all(np.array_equal(a, b) and a.dtype == b.dtype for a, b in zip(got[0], arrays, strict=True))
    assert all(torch.equal(a.to_dense(), b.to_dense()) for a, b in zip(got[1], tensors, strict=True))
    assert [each.random() for each in got[2]] == [each.random() for each in generators]
    assert generator.initial_seed() == 5


def test_a_dtensor_arrives_with_its_spec():
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)
    try:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
        layouts = [(mesh, [Replicate(), Shard(0)]), (mesh["tp"], [Partial()]), (mesh["dp"], [Shard(1)])]
        sent = [DTensor.from_local(torch.randn(2, 3), *layout) for layout in layouts]
        packed = transport.pack([Meter(1), *sent])
        memory = torch.cat(list(packed.pieces))
        tensors = [memory[start:].view(dtype)[: math.prod(shape)].view(shape) for start, shape, dtype in packed.layouts]
        _, *got = loads(packed.body, tensors)
        assert [each._spec for each in got] == [each._spec for each in sent]
        assert all(torch.equal(a.to_local(), b.to_local()) for a, b in zip(got, sent, strict=True))
    finally:
        dist.destroy_process_group()


def test_a_cycle_arrives():
    meter = Meter(None)
    meter.total = [meter]
    got = loads(dumps(meter))
    assert got.total[0] is got


REBUILD = torch._tensor._rebuild_from_type_v2
HOSTILE = {
    "a function": (lambda: Reduces(note, ("x",)), "note"),
    "eval": (lambda: Reduces(eval, (f"__import__('sys').modules[{__name__!r}].note()",)), "builtins.eval"),
    "getattr": (lambda: Reduces(getattr, (Meter(1), "__call__")), "builtins.getattr"),
    "a constructor": (lambda: Reduces(Meter, (1,)), "Meter"),
    "a state setter": (lambda: Reduces(dict, (), {"a": 1}, None, None, note), "note"),
    "a function as a value": (lambda: Meter(os.getcwd), "getcwd"),
    "a class as a value": (lambda: [Meter(1), Meter], "Meter"),
    "a factory": (lambda: collections.defaultdict(note), "note"),
    "a call by torch": (lambda: Reduces(REBUILD, (note, torch.Tensor, (), {})), "note"),
    "an object called by torch": (lambda: Reduces(REBUILD, (Meter(1), torch.Tensor, (), {})), "Meter"),
    "an iteration by Python": (lambda: Reduces(dict, ([Meter(1)],)), "Meter"),
    "a pickle in a storage": (
        lambda: Reduces(torch.storage._load_from_bytes, (pickle.dumps(Reduces(note, ()), 2),)),
        "note",
    ),
    "pointers": (lambda: Reduces(np.ndarray, ((1,), "O", bytes(8))), "ndarray"),
    "hidden pointers": (lambda: np.zeros(1, [("a", "O")]), "record with objects"),
    "__setstate__": (Stateful, "Stateful"),
    "__del__": (Finalized, "Finalized"),
    "__hash__": (lambda: {Hashed()}, "Hashed"),
    "a subclass of Tensor": (lambda: torch.ones(1).as_subclass(Tagged), "Tagged"),
}


@pytest.mark.parametrize("case", HOSTILE)
def test_nothing_runs_and_the_refusal_names_it(case):
    make, name = HOSTILE[case]
    sent = make()
    with pytest.raises((NotLoadable, pickle.UnpicklingError), match=name):
        loads(dumps(sent))
    assert not RAN


@pytest.mark.parametrize(
    "data",
    [
        b"cthis\ns\n.",  # imports a module
        f"(i{__name__}\nnote\n.".encode(),
        f"(c{__name__}\nnote\no.".encode(),
        f"c{__name__}\nRAN\nI1\na.".encode(),  # appends to a global
        f"c{__name__}\nColour\n(Vr\ntR}}Vx\nI1\nsb.".encode(),  # changes a member
        b"ccollections\nCounter\n(N}Vx\nI1\nstb.",  # changes an allowed class
    ],
)
def test_single_instructions_do_no_harm(data):
    with pytest.raises((NotLoadable, pickle.UnpicklingError)):
        loads(data)
    assert not RAN and "this" not in sys.modules
    assert not hasattr(collections.Counter, "x") and not hasattr(Colour.RED, "x")


def test_the_program_can_allow_its_class_as_the_refusal_says():
    data = dumps([Stateful(), note, torch.ones(1).as_subclass(Tagged)])
    with pytest.raises(NotLoadable, match=r"__setstate__ would run.*add_safe_globals\(\[Stateful\]\)"):
        loads(data)
    with torch.serialization.safe_globals([Stateful, note, Tagged]):
        stateful, function, tensor = loads(data)
    assert (stateful.value, function, type(tensor)) == (Frozen(1), note, Tagged)
