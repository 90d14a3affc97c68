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
        stop = Stop(*learned.get(STOP, (step,)))
        return stop if stop.step == step else Stop(step)

    def needs_own_checkpoint(self, at_set_up: Collection[VariableDifference]) -> bool:
        """Return whether only a program that begins by itself would go on. It has loaded a checkpoint of this step, so
        a number that differs belongs to one job, such as its first step. A counter may be off by one."""
        if self.cause != "limit":
            return self.cause == "other"

        limit_names = {name.lstrip(".") for name in self.names}
        for variable in at_set_up:
            is_integer = type(variable.then) is type(variable.now) is int
            if is_integer and abs(variable.then - variable.now) > 1:
                _, _, name = variable.path.replace(" ", ".").rpartition(".")
                if name in limit_names:
                    return True
        return False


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
        if found.statement in self._unclocked:  # it may end each step
            return None
        stop = self.of(frame, found, step)
        if stop.cause == "clock":
            return stop
        return None

    def of(self, frame: FrameType, found: Exit, step: int) -> Stop:
        condition = getattr(found.statement.node, "test", None)
        function = function_of(frame)
        if condition is None:
            return Stop(step)

        walked = self._contents.walk(scopes(frame))
        is_while_condition = isinstance(found.statement.node, ast.While)
        clocked = Clocked(frame, walked)
        clock_names = clocked.names(condition, function)
        if not clock_names:
            self._unclocked.add(found.statement)
        if has_finished(walked.objects):
            return Stop(step)

        limit_names = next(_limits(condition, function, clocked, is_true=not is_while_condition), None)
        if limit_names:
            stop = Stop(step, "limit", limit_names)
            if clock_names:
                self._reached = stop
            return stop
        if self._reached.step == step:
            return self._reached

        baseline = self._contents.baseline.graph
        initial_values = _places(baseline, clock_names)
        flags = {
            key: bool(_number(value)) for key, value in small_values(walked, clock_names).items() if _is_flag(value)
        }
        has_changed_flag = any(is_set != (initial_values.get(key) in (True, 1)) for key, is_set in flags.items())
        if clock_names and (not flags or has_changed_flag):
            return Stop(step, "clock", sorted(clock_names - {""}))

        baseline_walk = Walk(graph=baseline, objects=[None] * len(baseline), tensors={}, parts={})
        is_early = not is_while_condition or ExitFlags(frame, walked).changed(baseline_walk)
        return Stop(step, "other" if is_early else "")


def _limits(
    test: ast.expr, within: Function, clocked: Clocked, *, is_true: bool, depth: int = 0
) -> Iterator[list[str]]:
    """Yield the names in each comparison that alone makes a condition true, or false, and that stays so."""
    subexpressions: list[tuple[ast.expr, Function]] = []
    match test:
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            subexpressions = [(operand, within)]
            is_true = not is_true
        case ast.BoolOp(op=op, values=values) if isinstance(op, ast.Or) is is_true:
            subexpressions = [(child, within) for child in values]
        case ast.Call(func=callee, args=arguments):  # such as ``any_rank(x)`` and ``flag.item()``
            subexpressions = [(child, within) for child in (*arguments, getattr(callee, "value", callee))]
        case ast.List(elts=items):
            subexpressions = [(child, within) for child in items]
        case ast.Compare(left=ast.Call() as left, comparators=[ast.Constant(value=0)]):
            subexpressions = [(left, within)]
        case ast.Compare() | ast.BoolOp():
            nodes = list(ast.walk(test))
            frame = clocked.running[within]
            has_call_or_modulo = any(isinstance(node, (ast.Call, ast.Mod)) for node in nodes)
            if not has_call_or_modulo and not clocked.names(test, within):
                with contextlib.suppress(NameError, AttributeError, TypeError, LookupError):  # it was not evaluated
                    code = compile(ast.Expression(test), "<lmres>", "eval")
                    if bool(eval(code, frame.f_globals, scope_of(frame).variables())) is is_true:
                        yield sorted(set(filter(None, map(name_of, nodes))))
        case _ if name := name_of(test):
            local_scope = within if name in within.code.co_varnames else None
            subexpressions = list(clocked.sources(name, local_scope))

    if depth >= MAX_DEPTH:
        return
    for subexpression, function in subexpressions:
        if function in clocked.running:
            yield from _limits(subexpression, function, clocked, is_true=is_true, depth=depth + 1)


# -- fresh flags and clocks --------------------------------------------------------------------------------------------


def small_values(found: Walk, names: Collection[str]) -> Places:
    """Return copies of the numbers with these names, also of a tensor or a list that holds one."""
    copies: Places = {}
    for key, encoded in _places(found.graph, names).items():
        value = _live_value(found, encoded)
        if _number(value) is None:
            continue
        if type(value) is torch.Tensor:
            copies[key] = value.detach().clone()
        elif type(value) is list:
            copies[key] = value.copy()
        else:
            copies[key] = value
    return copies


def refresh(found: Walk, names: Collection[str], fresh: Places) -> None:
    """Give these names the values that this process had made by itself. One that it had not made yet gets a zero,
    unless it is a moment."""
    restored_values = small_values(found, names)
    for node, owner in zip(found.graph, found.objects, strict=True):
        for name, member, encoded in named(node):
            key = (node.label, name)
            if key not in restored_values:
                continue
            if key not in fresh and MOMENTS.search(name.lstrip(".")):
                continue

            live = _live_value(found, encoded)
            if key in fresh:
                number = _number(fresh[key])
            else:
                number = type(_number(live))()  # the zero of the same type

            if type(live) is torch.Tensor:
                live.detach().fill_(number)
            elif type(live) is list:
                live[0] = number
            elif type(member) is tuple:
                item_key = member[0]
                owner[item_key] = number
            else:
                views.set_attribute(owner, member, number)


def _live_value(walked: Walk, encoded: Any) -> Any:
    """Return the object that a node reference stands for. An inline value is returned unchanged."""
    if not is_node(encoded):
        return encoded
    index = encoded[0]
    return walked.objects[index]


def _places(graph: Graph, names: Collection[str]) -> Places:
    return {(node.label, name): encoded for node in graph[1:] for name, _, encoded in named(node) if name in names}


def _number(value: Any) -> Any:
    if type(value) is torch.Tensor and value.numel() == 1 and not value.is_meta:
        return value.item()
    if type(value) is list and len(value) == 1:
        value = value[0]
    return value if type(value) in NUMBERS else None


def _is_flag(value: Any) -> bool:
    """Return whether a small value is a truth value, and no time."""
    number = _number(value)
    if type(value) is torch.Tensor:
        return bool(number % 1 == 0)
    return type(number) in (bool, int) and number in (0, 1)
