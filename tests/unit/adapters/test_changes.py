"""A jump is allowed only if the program holds the same as before. Each way of keeping a state must show."""

from __future__ import annotations

import argparse
import array
import collections
import ctypes
import datetime
import functools
import io
import itertools
import logging
import random
import re
import sqlite3
import string
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch

from lmres.adapters.resume.variables.changes import ObjectNumbers, Survey

CALLS: list[int] = []


class Slotted:
    __slots__ = ("count",)


class Shared:
    count = 0


def with_default(seen: list[int] = []) -> None:  # noqa: B006
    seen.append(1)


def with_global() -> None:
    CALLS.append(1)


def with_closure() -> Callable[[], None]:
    count = 0

    def step() -> None:
        nonlocal count
        count += 1

    return step


def switch() -> dict[str, Any]:
    first, second = [1], [1]
    return {"first": first, "second": second, "used": first}


def private_tensor() -> torch.nn.Module:
    module = torch.nn.Identity()
    module._sum = torch.zeros(2)
    return module


CHANGES: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {
    "a slot": (Slotted, lambda held: setattr(held, "count", 1)),
    "the class": (Shared, lambda _: setattr(Shared, "count", Shared.count + 1)),
    "a default": (lambda: with_default, lambda held: held()),
    "a global": (lambda: with_global, lambda held: held()),
    "a closure": (with_closure, lambda held: held()),
    "a bound method": (lambda: [].append, lambda held: held(1)),
    "a partial": (lambda: functools.partial(list.append, []), lambda held: held(1)),
    "which of two": (switch, lambda held: held.update(used=held["second"])),
    "an object of a package": (lambda: string.Template("a"), lambda held: setattr(held, "template", "b")),
    "an event": (threading.Event, lambda held: held.set()),
    "one of many": (lambda: list(range(50_000)), lambda held: held.__setitem__(12_345, 0)),
    "a counter": (lambda: collections.Counter(range(99)), lambda held: held.update([7])),
    "a set of objects": (lambda: {Slotted()}, lambda held: setattr(next(iter(held)), "count", 1)),
    "an array": (lambda: numpy.zeros(9), lambda held: held.fill(1)),
    "a buffer": (lambda: array.array("i", [0]), lambda held: held.__setitem__(0, 1)),
    "a number in C": (ctypes.c_int, lambda held: setattr(held, "value", 1)),
    "a text in memory": (io.StringIO, lambda held: held.write("a")),
    "a generator": (random.Random, lambda held: held.random()),
    "a generator of NumPy": (numpy.random.default_rng, lambda held: held.random()),
    "a private tensor": (private_tensor, lambda held: held._sum.data.add_(1)),
    "a hook": (torch.nn.Identity, lambda held: held.register_forward_hook(print)),
    "a hook of a parameter": (lambda: torch.nn.Linear(1, 1), lambda held: held.bias.register_hook(print)),
    "a frozen layer": (lambda: torch.nn.Linear(1, 1), lambda held: held.requires_grad_(False)),
    "a subset": (lambda: torch.utils.data.Subset([1, 2], [0, 1]), lambda held: held.indices.reverse()),
}


def surveys(held: Any) -> Callable[[], Survey]:
    numbers = ObjectNumbers()
    return lambda: Survey(is_deep=True, framework=["_pytest", "pytest"], numbers=numbers).of({"held": held})


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_shows(name: str) -> None:
    make, change = CHANGES[name]
    survey = surveys(held := make())
    before = survey()
    assert (survey().values, before.unseen) == (before.values, "")
    change(held)
    assert survey().values != before.values


@pytest.mark.parametrize(
    "make",
    [
        itertools.count,
        lambda: iter([1]),
        lambda: (each for each in "a"),
        lambda: itertools.count().__next__,
        lambda: iter(torch.utils.data.DataLoader([1])),
        lambda: sqlite3.connect(":memory:"),
    ],
)
def test_what_may_hide_a_state_is_named(make: Callable[[], Any]) -> None:
    held = make()
    assert "held['kept']" in surveys({"kept": held})().unseen
    assert not Survey(is_deep=False).of({"held": held}).unseen
    getattr(held, "close", tuple)()


def test_usual_things_raise_no_doubt(tmp_path: Path) -> None:
    with (tmp_path / "log").open("a") as log:
        pass
    held = [
        *(log, tmp_path, logging.getLogger("a"), re.compile("a"), threading.Lock(), datetime.date(2000, 1, 1)),
        *(argparse.ArgumentParser(), functools.cache(len), range(3), float("nan"), torch.float32, torch.relu),
        *(random.random, numpy.random.rand, numpy.float32(1), object(), torch.utils.data.DataLoader([1]), list[int]),
    ]
    survey = surveys(held)
    before = survey()
    random.random(), numpy.random.rand(), torch.rand(1)
    assert (survey().values, before.unseen) == (before.values, "")


def test_a_switch_of_torch_shows(monkeypatch: pytest.MonkeyPatch) -> None:
    def switches() -> dict[str, Any]:
        values = Survey(is_deep=True, framework=[__name__.partition(".")[0]]).of_program().values
        return {path: value for path, value in values.items() if path.startswith("torch[")}

    before = switches()
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    assert switches() != before
