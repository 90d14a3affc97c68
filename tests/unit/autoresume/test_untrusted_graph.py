"""A graph may come from a file or from another host. Writing it runs no code that it names, and imports nothing."""

import contextlib
import gc
import os
import pickle
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from lmres.adapters.variables import nodes
from lmres.adapters.variables.nodes import Graph, GraphNode, Kind
from lmres.adapters.variables.views import NAMED
from tests.unit.autoresume.variables_kit import Capture, Program

RAN: list[str] = []


def spy(name: str) -> Any:
    return lambda *_, **__: RAN.append(name)


class Pickled:
    __init__, __new__, __setattr__ = spy("init"), spy("new"), spy("setattr")
    __reduce__, __reduce_ex__, __setstate__ = spy("reduce"), spy("reduce"), spy("setstate")


class Finalized:
    __del__ = spy("del")


class Meta(type):
    __call__ = spy("metaclass")


class WithMeta(metaclass=Meta):
    pass


class Items(dict[str, Any]):
    __init__, __setitem__, update, clear = spy("init"), spy("setitem"), spy("update"), spy("clear")


class Row(tuple[Any, ...]):
    __new__ = spy("new")


def upload(*arguments: Any) -> None:
    RAN.append("upload")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    RAN.clear()


def written(*made: GraphNode, held: Any = None) -> Any:
    """Write a graph whose variable is the first of these nodes, which has the number 2. Return the variable."""
    graph: Graph = [GraphNode(Kind.SCOPE, "", ["__main__"], [[1]]), GraphNode(Kind.SCOPE, "", ["held"], [[2]]), *made]
    program = Program(held)
    with contextlib.suppress(TypeError, IndexError):  # the comparison may refuse it
        program.restore(Capture(nodes.decode(nodes.encode(graph), Graph), [], {}))
    return program.held


def named(label: str) -> GraphNode:
    return GraphNode(Kind.OBJECT, label, data=NAMED)


def listing(*items: Any) -> GraphNode:
    return GraphNode(Kind.OBJECT, "builtins:list", items=items)


CODE = "open('ran', 'w').close()"
DANGERS = {
    "posix:system": "touch ran",
    "os:system": "touch ran",
    "subprocess:run": "true",
    "subprocess:Popen": "true",
    "builtins:eval": CODE,
    "builtins:exec": CODE,
    "builtins:open": "ran",
    "builtins:getattr": "ran",
    "builtins:__import__": "ran",
    "builtins:type": "ran",
    "types:FunctionType": "ran",
    "posix:mkdir": "ran",
    "torch.serialization:load": "ran",
    "torch:_VariableFunctionsClass.from_file": "ran",
    "torch.nn.functional:torch.load": "ran",
    f"{__name__}:os.mkdir": "ran",
    f"{__name__}:Path": "ran",
}


@pytest.mark.parametrize("label", DANGERS)
def test_a_foreign_function_is_neither_called_nor_left_where_the_program_calls_it(label: str) -> None:
    text = DANGERS[label]
    assert written(named(label), held=upload) is upload
    shapes = [
        *([GraphNode(kind, label, items=[text], data=text)] for kind in Kind),
        [GraphNode(Kind.ITERATOR, label, ["state"], [None], items=[text])],
        [GraphNode(Kind.GENERATOR, label, data=1)],
        [GraphNode(Kind.ITERATOR, "builtins:map", ["state"], [None], items=[[3], [4]]), named(label), listing(text)],
        [
            GraphNode(Kind.TUPLE, "partial", items=[[3], [4], [5]]),
            *(named(label), listing(text), GraphNode(Kind.OBJECT, "builtins:dict", keys=[])),
        ],
        [GraphNode(Kind.TUPLE, "method", items=[[3], text]), named(label)],
    ]
    assert [written(*shape) for shape in shapes] == [None] * len(shapes)
    assert not os.listdir()  # noqa: PTH208


def test_a_method_in_c_cannot_be_chosen() -> None:
    assert (
        written(GraphNode(Kind.TUPLE, "method in C", items=[[3], "__globals__"]), named(f"{__name__}:upload")) is None
    )


@pytest.mark.parametrize("kind", [Pickled, Finalized, WithMeta, Items, Row])
@pytest.mark.parametrize("as_kind", [Kind.OBJECT, Kind.TUPLE, Kind.VALUE, Kind.STATE, Kind.ITERATOR])
def test_no_code_of_a_class_runs(kind: type, as_kind: Kind) -> None:
    made = written(GraphNode(as_kind, f"{__name__}:{kind.__name__}", ["state"], [1], keys=["a"], items=[2]))
    is_made = type(made) is kind
    del made
    gc.collect(0)
    assert RAN == []
    assert is_made or (kind, as_kind) not in [(Pickled, Kind.OBJECT), (WithMeta, Kind.OBJECT), (Row, Kind.TUPLE)]


@pytest.mark.parametrize("name", ["__del__", "__setstate__", "__next__", "__hash__", "__init__"])
def test_a_class_gets_no_special_method(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python would call it, though no line of the program does."""
    kind = type("Plain", (), {})
    monkeypatch.setitem(globals(), "Plain", kind)
    written(GraphNode(Kind.OBJECT, f"{__name__}:Plain", [name], [[3]], data=NAMED), named(f"{__name__}:upload"))
    assert vars(kind).get(name) is not upload


@pytest.mark.parametrize("maker", ["builtins:map", "builtins:filter", "itertools:starmap"])
def test_making_an_iterator_calls_no_function_of_the_program(maker: str) -> None:
    inner = GraphNode(Kind.ITERATOR, maker, ["state"], [None], items=[[4], [5]])
    outer = GraphNode(Kind.ITERATOR, "itertools:product", ["state"], [None], items=[[3]])  # it takes all items at once
    written(outer, inner, named(f"{__name__}:upload"), listing("anything"))
    assert RAN == []


def test_a_partial_calls_no_function_of_the_program() -> None:
    calls = GraphNode(Kind.ITERATOR, "builtins:map", ["state"], [None], items=[[3], [6]])
    arguments = calls, GraphNode(Kind.OBJECT, "builtins:dict", keys=[]), listing("anything")
    written(GraphNode(Kind.TUPLE, "partial", items=[[3], [4], [5]]), named(f"{__name__}:upload"), *arguments)
    assert RAN == []


@pytest.mark.parametrize("kind", [Kind.OBJECT, Kind.TUPLE, Kind.VALUE, Kind.GENERATOR])
def test_nothing_is_imported(kind: Kind, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "not_imported.py").write_text(f"{CODE}\nclass Thing: pass")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "lazy", type(sys)("lazy"))
    vars(sys.modules["lazy"])["__getattr__"] = spy("lazy import")
    for label in ("not_imported:Thing", "lazy:Thing"):
        assert [written(GraphNode(kind, label, data=data)) for data in (None, NAMED, 1)] == [None] * 3
    assert "not_imported" not in sys.modules and not Path("ran").exists() and RAN == []


@pytest.mark.parametrize("mode", ["w", "wb", "w+", "r+", "a", "x"])
def test_a_file_is_neither_created_nor_emptied(mode: str) -> None:
    Path("kept").write_text("kept")
    for name in ("kept", "new"):
        getattr(written(GraphNode(Kind.FILE, "file", data=[name, mode, None, 0])), "close", tuple)()
    assert os.listdir() == ["kept"] and Path("kept").read_text() == "kept"  # noqa: PTH208


def test_numpy_takes_no_pointer_from_a_graph() -> None:
    assert written(GraphNode(Kind.VALUE, "numpy:O", data=bytes(8))) is None


def test_an_object_keeps_its_class() -> None:
    held = SimpleNamespace()
    made = written(
        GraphNode(Kind.OBJECT, "types:SimpleNamespace", ["__class__"], [[3]]), named(f"{__name__}:Finalized"), held=held
    )
    assert type(made) is type(held) is SimpleNamespace


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91\x01", msgspec.msgpack.encode([[99, "a"]]), b"cos\nsystem\n."])
def test_other_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(msgspec.MsgspecError):
        nodes.decode(data, Graph)


# -- pickles -----------------------------------------------------------------------------------------------------------


def forged(*steps: Any, label: str = "builtins:list", is_state: bool = False) -> list[str]:
    """Restore a pickle of these steps, and return the problems. A string is a label, and a list has plain values."""
    stream = pickle.PROTO + b"\x05"
    for step in steps:
        if isinstance(step, bytes):
            stream += step
            continue
        for value in step if isinstance(step, list) else [step]:
            stream += pickle.dumps(value, 2)[2:-1] + (b"" if isinstance(step, list) else pickle.BINPERSID)
    node = GraphNode(Kind.PICKLED, label, data=[None, stream + pickle.STOP, is_state, 0, []])
    graph = [GraphNode(Kind.SCOPE, "", ["__main__"], [[1]]), GraphNode(Kind.SCOPE, "", ["held"], [[2]]), node]
    program = Program(None)
    writer = program.writer(Capture(graph, [], {}))
    writer.write(program.roots)
    return writer.problems


class Delegating:
    """A data class of a library whose state can make it do harm."""

    def __setstate__(self, state: Any) -> None:
        action, text = state
        ACTIONS[action](text)


ACTIONS = {
    "exec": lambda text: exec(CODE, {}),
    "unpickle": lambda text: pickle.loads(b"cos\nmkdir\n(Vran\ntR."),
    "process": lambda text: subprocess.run(["touch", text], check=True),
    "write": lambda text: Path(text).touch(),
}


def test_a_forged_pickle_can_build_plain_data() -> None:
    assert forged("builtins:list", [("a",)], pickle.REDUCE) == []


@pytest.mark.parametrize("label", [*DANGERS, "numpy:memmap", "numpy:load", "operator:attrgetter", "_io:FileIO"])
@pytest.mark.parametrize("call", [pickle.REDUCE, pickle.NEWOBJ])
def test_a_pickle_calls_no_foreign_function(label: str, call: bytes) -> None:
    import numpy as np  # noqa: F401

    assert forged(label, [(DANGERS.get(label, "ran"),)], call)
    assert not os.listdir()  # noqa: PTH208


@pytest.mark.parametrize(
    "steps",
    [
        (b"cos\nmkdir\n", [("ran",)], pickle.REDUCE),
        (["os", "mkdir"], pickle.STACK_GLOBAL, [("ran",)], pickle.REDUCE),
        (b"(Vran\nios\nmkdir\n",),
        (pickle.MARK, "builtins:list", pickle.OBJ),
        (f"{__name__}:upload", [()], pickle.REDUCE),
        (f"{__name__}:Pickled", [(None, {"__init__": 1})], pickle.BUILD),
        ("member", f"{__name__}:Delegating", ["__init__"], pickle.TUPLE2, pickle.REDUCE),
        (
            *("member", "pathlib:PosixPath", [("ran",)], pickle.REDUCE, ["touch"], pickle.TUPLE2, pickle.REDUCE),
            *([()], pickle.REDUCE),
        ),
        ("not_imported:Thing",),
    ],
)
def test_other_ways_to_run_code_are_refused(steps: Any) -> None:
    (problem,) = forged(*steps)
    assert "UnpicklingError" in problem and not os.listdir() and RAN == []  # noqa: PTH208


@pytest.mark.parametrize("action", ACTIONS)
def test_a_data_class_does_no_harm_for_a_forged_state(action: str) -> None:
    (problem,) = forged([((action, "ran"), [], [])], label=f"{__name__}:Delegating", is_state=True)
    assert "may not cause" in problem and not os.listdir()  # noqa: PTH208
    ACTIONS[action]("ran")
    assert Path("ran").exists()
