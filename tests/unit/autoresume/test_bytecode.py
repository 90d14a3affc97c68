"""What the bytecode tells about a frame. Like ``test_frames`` this needs no torch."""

from __future__ import annotations

import argparse
import asyncio.base_events
import contextlib
import sys
import tarfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

import pytest

from lmres.adapters.variables.bytecode import ControlFlow, control_flow


def at_mark(body: str, *, is_module: bool = False) -> tuple[frozenset[str], frozenset[str]]:
    """Return what the running loops assign, and what is not read again, at the first call of ``mark``."""
    found = []

    def mark() -> None:
        found.append(control_flow(sys._getframe(1).f_code).assigned_and_dead(sys._getframe(1).f_lasti))

    body = textwrap.dedent(body)
    exec(body if is_module else f"def main():\n{textwrap.indent(body, ' ')}\nmain()", {"mark": mark})
    return found[0]


@pytest.mark.parametrize("is_module", [False, True])
def test_only_running_loops_assign(is_module: bool) -> None:
    body = """
        before = 0
        for ended in range(2): pass
        while before < 1:
            for index, (left, right) in enumerate([(1, 2)]):
                mark()
            before = behind = 1
        after = 1
    """
    assert at_mark(body, is_module=is_module)[0] == {"before", "index", "left", "right", "behind"}
    assert not at_mark("x = 1\nmark()\nfor y in 'a': pass", is_module=is_module)[0]


@pytest.mark.parametrize("is_module", [False, True])
@pytest.mark.parametrize(
    ("rest", "is_read"),
    [
        ("pass", False),
        ("x = 1; y = x", False),
        ("y = x", True),
        ("x += 1", True),
        ("if not step: x = 1\n    y = x", True),
        ("x = 1\nelse: y = x", True),
        ("try: x = int('1')\n    except ValueError: y = x", True),
        ("x = 1\ndef later(): return x", True),
        ("x = 1\nlocals()", True),
        ("del x", True),
    ],
)
def test_a_variable_is_needed_if_any_path_reads_it_first(rest: str, is_read: bool, is_module: bool) -> None:
    body = f"for step in range(1):\n    x = 0\n    mark()\n    {rest}"
    if "else" in rest or "later" in rest:
        body = body.replace("x = 1", "pass")
    assert ("x" not in at_mark(body, is_module=is_module)[1]) is is_read


def test_a_generator_tells_at_which_yield_it_waits() -> None:
    def items() -> Iterator[int]:
        yield 1
        for _ in range(2):
            yield 2
            yield from (3, 3)
        yield 4

    generator: Any = items()
    flow = control_flow(generator.gi_code)
    assert all(flow.yield_number(generator.gi_frame.f_lasti) == each for each in generator)


def test_the_loops_that_two_yields_have_in_common() -> None:
    def items() -> Iterator[int]:
        for _ in "a":
            for _ in "a":
                yield 0
                yield 1
            for _ in "a":
                yield 2
        for _ in "a":
            yield 3

    generator: Any = items()
    flow = control_flow(generator.gi_code)
    next(generator)
    assert [flow.shared_loops(generator.gi_frame.f_lasti, at - 2) for at in flow.yield_offsets] == [2, 2, 1, 0]


def all_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        yield from all_code(each) if isinstance(each, CodeType) else ()


@pytest.mark.slow
@pytest.mark.parametrize("module", [argparse, tarfile, contextlib, asyncio.base_events], ids=lambda each: each.__name__)
def test_no_slot_lies_outside_the_stack_in_real_code(module: ModuleType) -> None:
    """A wrong slot would be followed as a pointer."""
    for code in all_code(compile(Path(str(module.__file__)).read_bytes(), module.__name__, "exec")):
        flow = ControlFlow(code)
        for at, depth in flow.depths.items():
            offset = flow.instructions[at].offset
            slots, callee = flow.iterator_slots(offset), flow.callee_slot(offset)
            assert 0 <= depth <= code.co_stacksize, code
            assert list(slots) == sorted(set(slots)) and all(0 <= slot < depth for slot in slots), code
            assert callee is None or 0 <= callee < depth, code
