"""Tell a program that stops itself, as before a time limit, from one that has finished.

=========================================== ==========================================================================
the loop has ended because                  the next job
=========================================== ==========================================================================
a framework says that the training is over  decides again with the captured values, so it ends at once
a number has reached its limit              the same, unless the program's own checkpoint gives other numbers
a ``clocked`` value says so                 decides again with fresh flags and clocks, also inside an epoch
of anything else                            continues from the program's own checkpoint, if that has the last step
=========================================== ==========================================================================
"""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Collection, Iterator, Mapping
from types import FrameType
from typing import Any, Literal, NamedTuple

import torch

from lmres.adapters.program.clocked import Clocked, name_of, named
from lmres.adapters.program.loop_end import Exit
from lmres.adapters.program.process import MOMENTS
from lmres.adapters.program.route import calls_to
from lmres.adapters.program.source import Function, Statement, function_of
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.snapshots.exit_flags import ExitFlags
from lmres.adapters.spi.registry import has_finished
from lmres.adapters.variables import views
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.nodes import NUMBERS, Graph, is_node
from lmres.adapters.variables.scopes import scope_of, scopes
from lmres.adapters.variables.walk import Walk

STOP = "why the loop has ended"
"""A key of ``learned``."""
MAX_DEPTH = 4
Places = dict[tuple[str, str], Any]
"""Values by the class or function that holds them, and by their names."""


class Stop(NamedTuple):
    """Why the loop has ended at a step. ``names``: the clocked ones, or those in the comparison with the limit."""

    step: int
    cause: Literal["", "limit", "clock", "other"] = ""
    names: Collection[str] = ()

    @staticmethod
    def of(learned: Mapping[str, Any], step: int) -> Stop:
        found = Stop(*learned.get(STOP, (step,)))
        return found if found.step == step else Stop(step)

    def needs_own_checkpoint(self, at_set_up: Collection[VariableDifference]) -> bool:
        """Return whether only a program that begins by itself would go on. It has loaded a checkpoint of this step, so
        a number that differs belongs to one job, such as its first step. A counter may be off by one."""
        names = {name.lstrip(".") for name in self.names}
        numbers = (each for each in at_set_up if type(each.then) is type(each.now) is int)
        others = (each.path.replace(" ", ".") for each in numbers if abs(each.then - each.now) > 1)
        is_of_job = self.cause == "limit" and any(path.rpartition(".")[2] in names for path in others)
        return is_of_job or self.cause == "other"


class Causes:
    """Finds why a loop ends."""

    def __init__(self, contents: ProgramContents) -> None:
        self._contents = contents
        self._unclocked: set[Statement] = set()
        self._reached = Stop(-1)
        """The limit that has ended an inner loop which a clock could have ended too."""

    def of_inner(self, frame: FrameType, found: Exit, step: int) -> Stop | None:
        """Return None if the outer loop shows the end as well. It cannot if its condition calls the inner one, which
        would run again with it."""
        if any(isinstance(statement.node, (ast.If, ast.While)) for _, statement in calls_to(frame)):
            return self.of(frame, found, step)
        stop = self.of(frame, found, step) if found.statement not in self._unclocked else None  # it may end each step
        if stop is not None and stop.cause == "clock":
            return stop
        return None

    def of(self, frame: FrameType, found: Exit, step: int) -> Stop:
        test = getattr(found.statement.node, "test", None)
        function = function_of(frame)
        if test is None:
            return Stop(step)
        walked = self._contents.walk(scopes(frame))
        is_header = isinstance(found.statement.node, ast.While)
        clocked = Clocked(frame, walked)
        if not (names := clocked.names(test, function)):
            self._unclocked.add(found.statement)
        if has_finished(walked.objects):
            return Stop(step)
        if limit := next(_limits(test, function, clocked, is_true=not is_header), None):
            self._reached = Stop(step, "limit", limit) if names else self._reached
            return Stop(step, "limit", limit)
        if self._reached.step == step:
            return self._reached
        first = _places(baseline := self._contents.baseline.graph, names)
        flags = {key: bool(_number(each)) for key, each in small_values(walked, names).items() if _is_flag(each)}
        if names and (not flags or any(truth != (first.get(key) in (True, 1)) for key, truth in flags.items())):
            return Stop(step, "clock", sorted(names - {""}))
        before = Walk(graph=baseline, objects=[None] * len(baseline), tensors={}, parts={})
        is_early = not is_header or ExitFlags(frame, walked).changed(before)
        return Stop(step, "other" if is_early else "")


def _limits(
    test: ast.expr, within: Function, clocked: Clocked, *, is_true: bool, depth: int = 0
) -> Iterator[list[str]]:
    """Yield the names in each comparison that alone makes a condition true, or false, and that stays so."""
    parts: list[tuple[ast.expr, Function]] = []
    match test:
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            parts = [(operand, within)]
            is_true = not is_true
        case ast.BoolOp(op=op, values=values) if isinstance(op, ast.Or) is is_true:
            parts = [(each, within) for each in values]
        case ast.Call(func=called, args=arguments):  # such as ``any_rank(x)`` and ``flag.item()``
            parts = [(each, within) for each in (*arguments, getattr(called, "value", called))]
        case ast.List(elts=items):
            parts = [(each, within) for each in items]
        case ast.Compare(left=ast.Call() as left, comparators=[ast.Constant(value=0)]):
            parts = [(left, within)]
        case ast.Compare() | ast.BoolOp():
            nodes = list(ast.walk(test))
            frame = clocked.running[within]
            if not any(isinstance(each, (ast.Call, ast.Mod)) for each in nodes) and not clocked.names(test, within):
                with contextlib.suppress(NameError, AttributeError, TypeError, LookupError):  # it was not evaluated
                    code = compile(ast.Expression(test), "<lmres>", "eval")
                    if bool(eval(code, frame.f_globals, scope_of(frame).variables())) is is_true:
                        yield sorted(set(filter(None, map(name_of, nodes))))
        case _ if name := name_of(test):
            parts = list(clocked.sources(name, within if name in within.code.co_varnames else None))
    for part, function in parts if depth < MAX_DEPTH else ():
        if function in clocked.running:
            yield from _limits(part, function, clocked, is_true=is_true, depth=depth + 1)


# -- fresh flags and clocks --------------------------------------------------------------------------------------------


def small_values(found: Walk, names: Collection[str]) -> Places:
    """Return copies of the numbers with these names, also of a tensor or a list that holds one."""
    values = (
        (key, found.objects[part[0]] if is_node(part) else part) for key, part in _places(found.graph, names).items()
    )
    return {
        key: each.detach().clone() if type(each) is torch.Tensor else each[:] if type(each) is list else each
        for key, each in values
        if _number(each) is not None
    }


def refresh(found: Walk, names: Collection[str], fresh: Places) -> None:
    """Give these names the values that this process had made by itself. One that it had not made yet gets a zero,
    unless it is a moment."""
    written = small_values(found, names)
    for node, owner in zip(found.graph, found.objects, strict=True):
        for name, place, part in named(node):
            if (key := (node.label, name)) not in written or (key not in fresh and MOMENTS.search(name.lstrip("."))):
                continue
            live = found.objects[part[0]] if is_node(part) else part
            number = _number(fresh[key]) if key in fresh else type(_number(live))()
            if type(live) is torch.Tensor:
                live.detach().fill_(number)
            elif type(live) is list:
                live[0] = number
            elif type(place) is tuple:
                owner[place[0]] = number
            else:
                views.set_attribute(owner, place, number)


def _places(graph: Graph, names: Collection[str]) -> Places:
    return {(node.label, name): part for node in graph[1:] for name, _, part in named(node) if name in names}


def _number(value: Any) -> Any:
    if type(value) is torch.Tensor and value.numel() == 1 and not value.is_meta:
        return value.item()
    number = value[0] if type(value) is list and len(value) == 1 else value
    return number if type(number) in NUMBERS else None


def _is_flag(value: Any) -> bool:
    """Return whether a small value is a truth value, and no time."""
    number = _number(value)
    if type(value) is torch.Tensor:
        return bool(number % 1 == 0)
    return type(number) in (bool, int) and number in (0, 1)
