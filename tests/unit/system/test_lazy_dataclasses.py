"""A dataclass whose methods are compiled at their first call behaves like any other."""

import dataclasses
import inspect
import sys
from types import ModuleType

import pytest

from lmres.system.lazy_dataclasses import compiling_lazily

SOURCE = """
from dataclasses import dataclass, field

@dataclass(frozen=True, slots=True, kw_only=True, order=True)
class Record:
    step: int
    ranks: tuple = field(default_factory=tuple)

class Child(Record):
    pass
"""


def define(name: str, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    module = ModuleType(name)
    monkeypatch.setitem(sys.modules, name, module)
    with compiling_lazily():
        exec(SOURCE, vars(module))
    return module


def test_each_method_works_at_its_first_call_and_later(monkeypatch: pytest.MonkeyPatch) -> None:
    module = define("lmres.example", monkeypatch)
    assert module.Child(step=1).ranks == ()
    for _ in range(2):
        record = module.Record(step=1)
        assert {record: "found"}[module.Record(step=1)] == "found"
        assert record < dataclasses.replace(record, step=2)
        assert repr(record) == "Record(step=1, ranks=())"
        with pytest.raises(dataclasses.FrozenInstanceError):
            record.step = 2
        with pytest.raises(TypeError, match=r"Record.__init__\(\) missing"):
            module.Record()
    assert list(inspect.signature(module.Record).parameters) == ["step", "ranks"]


def test_the_classes_of_other_packages_are_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    before = dict(vars(dataclasses))
    assert list(inspect.signature(define("other", monkeypatch).Record).parameters) == ["step", "ranks"]
    assert vars(dataclasses) == before
