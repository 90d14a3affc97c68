"""Read and write the variables and iterators of a running function. This needs no torch, so any Python can run it:
``python -m pytest --noconftest tests/unit/autoresume/test_frames.py tests/unit/autoresume/test_bytecode.py``."""

import contextlib
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import control_flow


class Thing:
    pass


def iterators(frame: FrameType) -> list[Any]:
    return [frames.read_stack(frame, slot) for slot in control_flow(frame.f_code).iterator_slots(frame.f_lasti)]


def replace(frame: FrameType, number: int, iterator: Iterator[Any]) -> None:
    frames.write_stack(frame, control_flow(frame.f_code).iterator_slots(frame.f_lasti)[number], iterator)


@contextlib.contextmanager
def traced(function: Callable[..., Any], on_event: Callable[[FrameType, str], None]) -> Iterator[None]:
    def trace(frame: FrameType, event: str, _: Any) -> Any:
        if frame.f_code is not function.__code__:
            return None
        frame.f_trace = trace
        frame.f_trace_opcodes = True
        on_event(frame, event)
        return trace

    before, sys._getframe().f_trace_opcodes = sys.gettrace(), True
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


def test_the_layout_of_this_python_is_known() -> None:
    assert frames.has_known_layout()


def test_all_kinds_of_variables_are_read() -> None:
    free = "free"

    def function(argument: int, shared: int, *rest: int, named: int = 4) -> dict[str, Any]:
        local, cell, deleted = None, [free], 0  # noqa: F841
        inner = lambda: (cell, shared, late)  # noqa: E731
        del deleted, inner
        found = frames.variables(sys._getframe())
        late = 1
        return found

    expected = {"argument": 1, "shared": 2, "rest": (3,), "named": 4, "local": None, "cell": ["free"], "free": "free"}
    assert function(1, 2, 3) == expected
    assert frames.variables(sys._getframe(), frozenset({"free", "other"})) == {"free": "free"}


def test_reading_keeps_no_value_alive() -> None:
    thing = Thing()
    reference = weakref.ref(thing)
    frames.variables(sys._getframe())
    del thing
    assert reference() is None


@pytest.mark.parametrize("value", [None, True, 7, 1 << 70, [1]])
@pytest.mark.parametrize("is_traced", [False, True], ids=["by a call", "by a trace function"])
def test_all_kinds_of_variables_are_written(value: Any, is_traced: bool) -> None:
    free = 0

    def write(frame: FrameType, event: str = "line") -> None:
        for name in ("argument", "shared", "local", "cell", "free", "unknown") if event == "line" else ():
            frames.assign(frame, name, value)

    def function(argument: Any, shared: Any) -> list[Any]:
        local = cell = 0
        _ = is_traced or write(sys._getframe())
        return [argument, local, *(lambda: (shared, cell, free))()]  # noqa: PLC3002

    with traced(function, write) if is_traced else contextlib.nullcontext():
        found = function(0, 0)
    assert found == [value] * 5
    assert free is value


def test_a_variable_that_was_never_assigned_is_written() -> None:
    def function(count: int) -> Any:
        for _ in range(count):
            last = 0
        frames.assign(sys._getframe(), "last", 5)
        return last

    assert function(0) == 5


def test_a_write_frees_the_old_value_and_holds_the_new_one() -> None:
    old, new = Thing(), Thing()

    def function(held: Thing) -> Thing:
        for _ in iter([held]):
            frames.assign(sys._getframe(), "held", new)
            replace(sys._getframe(), 0, iter([new][:0]))
        return held

    counts = sys.getrefcount(old), sys.getrefcount(new)
    for _ in range(100):  # Python specializes the code on the way
        is_new = function(old) is new
    assert is_new
    assert counts == (sys.getrefcount(old), sys.getrefcount(new))


def test_running_loops_get_other_iterators() -> None:
    seen = []
    for outer in "ab":
        for inner in range(1000):
            seen.append((outer, inner))
            if inner == 1:
                replace(sys._getframe(), 1, iter([7] if outer == "a" else []))
                replace(sys._getframe(), 0, iter("z" if outer == "a" else ""))
    assert seen == [("a", 0), ("a", 1), ("a", 7), ("z", 0), ("z", 1)]


def test_a_loop_that_python_has_specialized_takes_an_iterator_of_another_kind() -> None:
    seen = []
    for step in range(10_000):
        seen.append(step)
        if step == 999:
            replace(sys._getframe(), 0, (each for each in "ab"))
    assert seen[998:] == [998, 999, "a", "b"]


def test_iterators_are_found_between_other_values_on_the_stack() -> None:
    outer, inner, last = iter("a"), iter("b"), iter("c")
    for _ in "ended":
        pass
    with contextlib.nullcontext():
        for _ in outer:
            try:
                with contextlib.nullcontext(), contextlib.nullcontext():
                    for _ in inner:
                        in_block = [1, 2, iterators(sys._getframe())][2]
                        raise KeyError
            except KeyError:
                for _ in last:
                    in_handler = iterators(sys._getframe())
    assert (in_block, in_handler) == ([outer, inner], [outer, last])
    assert iterators(sys._getframe()) == []


def test_a_generator_is_moved_while_it_yields_from_another() -> None:
    def endless(count: int) -> Iterator[Any]:
        while True:
            yield from range(count)

    generator: Any = endless(5)
    assert iterators(generator.gi_frame) == []
    next(generator)
    frames.assign(generator.gi_frame, "count", 2)
    replace(generator.gi_frame, 0, iter("x"))
    assert [next(generator) for _ in range(4)] == ["x", 0, 1, 0]


def test_the_value_on_top_is_replaced_before_an_instruction() -> None:
    def function() -> list[int]:
        found = []
        for each in range(3):
            found.append(each)
        return found

    def skip(frame: FrameType, event: str) -> None:
        flow = control_flow(frame.f_code)
        if event == "opcode" and flow.instructions[flow.index(frame.f_lasti)].opname == "FOR_ITER":
            frames.replace_operand(frame, iter(()))

    with traced(function, skip):
        found = function()
    assert found == []


def test_the_slot_of_a_call_has_what_is_called() -> None:
    def called(*args: Any, **kwargs: Any) -> None:
        pass

    def function() -> None:
        called()
        for _ in "a":
            called(1, 2, named=3)
            [0, called(*[1], **{"named": 2})]

    found = []

    def look(frame: FrameType, event: str) -> None:
        if event == "opcode" and (slot := control_flow(frame.f_code).callee_slot(frame.f_lasti)) is not None:
            found.append(frames.read_stack(frame, slot + (frames.read_stack(frame, slot) is frames.MISSING)))

    with traced(function, look):
        function()
    assert found == [called] * 3


@pytest.mark.parametrize("line", ["plain {}\n", "größer ✓ {}\n"])
@pytest.mark.parametrize("count", [1, 2, 1500, 2999])
def test_the_place_of_a_file_whose_lines_are_being_read(tmp_path: Path, line: str, count: int) -> None:
    lines = [line.format(number) for number in range(3000)]
    (path := tmp_path / "text").write_text("".join(lines), encoding="utf-8")
    with path.open(encoding="utf-8") as file:
        for _ in range(count):
            next(file)
        assert frames.next_line_offset(file) == len("".join(lines[:count]).encode())


@pytest.mark.parametrize("ending", ["\r\n", "\r"])
def test_a_file_with_other_line_endings_never_gets_a_wrong_place(tmp_path: Path, ending: str) -> None:
    lines = [f"{number % 2}{ending}" for number in range(5000)]
    (path := tmp_path / "text").write_bytes("".join(lines).encode())
    with path.open() as file:
        for count, _ in enumerate(file, 1):
            assert frames.next_line_offset(file) in (None, count * len(lines[0]))


def test_an_overwritten_variable_is_freed_while_its_function_runs():
    def overwrite(frame):
        frames.assign(frame, "batch", None)
        frames.release_overwritten(frame)

    for count in [1, 2]:
        batch = Thing()
        reference = weakref.ref(batch)
        overwrite(sys._getframe())
        assert (batch, reference()) == (None, None), count
