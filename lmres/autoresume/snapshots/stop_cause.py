"""Classify why a training loop ended, to distinguish finished training from a voluntary stop before a time limit.

The cause is stored in the final snapshot and determines what the next job does:

===================================== ==========================================================================
Cause                                 Behavior of the next job
===================================== ==========================================================================
a framework reports the end           re-evaluates the exit condition with the captured values, and so exits
a counter reached its limit           the same, unless the user checkpoint provides different values
a clock-dependent condition           re-evaluates the condition with fresh flags and timers, even mid-epoch
anything else                         continues from the user checkpoint, if that contains the final step
===================================== ==========================================================================
"""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Collection, Iterator
from types import FrameType
from typing import Any

import torch

from lmres.adapters.schema.notes import LoopStop, Notes
from lmres.adapters.spi.registry import has_finished
from lmres.adapters.variables import views
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.nodes import NUMBERS, Graph, is_node
from lmres.adapters.variables.scopes import scope_of, scopes
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.program.call_path import calling_statements
from lmres.autoresume.program.clock_analysis import ClockAnalyzer, expression_name, named_children
from lmres.autoresume.program.loop_end import LoopExit
from lmres.autoresume.program.process import TIMESTAMP_NAME_PATTERN
from lmres.autoresume.program.source import SourceFunction, Statement, function_for_frame
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.autoresume.snapshots.exit_flags import ExitFlags

MAX_DEPTH = 4
ValuesByVariable = dict[tuple[str, str], Any]
"""Variable values, keyed by the owning class or function and the variable's name."""


def recorded_stop(notes: Notes, step: int) -> LoopStop:
    """Return the stop that the notes record for ``step``, or a stop with an empty cause."""
    stop = notes.loop_stop
    return stop if stop is not None and stop.step == step else LoopStop(step)


def needs_user_checkpoint(stop: LoopStop, setup_differences: Collection[VariableDifference]) -> bool:
    """Return whether training can continue only from the user checkpoint, because a restored loop would exit.

    The setup has loaded a user checkpoint of the same step. An integer that still differs from the snapshot is
    therefore specific to one job, such as the job's first step. Counters may be off by one.

    Args:
        stop: Why the loop has ended.
        setup_differences: The variables whose values after setup differ from the snapshot.
    """
    if stop.cause != "limit":
        return stop.cause == "other"

    limit_names = {name.lstrip(".") for name in stop.names}
    for variable in setup_differences:
        is_integer = type(variable.saved) is type(variable.live) is int
        if is_integer and abs(variable.saved - variable.live) > 1:
            _, _, name = variable.path.replace(" ", ".").rpartition(".")
            if name in limit_names:
                return True
    return False


class LoopStopClassifier:
    """Determines why a loop ended by analyzing its exit condition and the program's variables."""

    def __init__(self, contents: ProgramContents) -> None:
        self._contents = contents
        self._clock_independent: set[Statement] = set()
        self._reached_limit = LoopStop(-1)
        """The last stop at a limit whose exit condition also depends on a clock. Outer loops inherit this cause."""

    def classify_inner(self, frame: FrameType, loop_exit: LoopExit, step: int) -> LoopStop | None:
        """Classify the exit of an inner loop, or return None if the snapshot can wait until the outer loop exits.

        The snapshot cannot wait after a clock-dependent stop, or if the inner loop is called from a condition.
        Re-evaluating that condition would run the inner loop again.
        """
        if any(isinstance(statement.node, (ast.If, ast.While)) for _, statement in calling_statements(frame)):
            return self.classify(frame, loop_exit, step)
        if loop_exit.statement in self._clock_independent:  # avoid a new analysis: the loop may exit in every step
            return None
        stop = self.classify(frame, loop_exit, step)
        if stop.cause == "clock":
            return stop
        return None

    def classify(self, frame: FrameType, loop_exit: LoopExit, step: int) -> LoopStop:
        """Return why the loop in ``frame`` ended after ``step``."""
        condition = getattr(loop_exit.statement.node, "test", None)
        function = function_for_frame(frame)
        if condition is None:
            return LoopStop(step)

        walked = self._contents.walk(scopes(frame))
        is_while_condition = isinstance(loop_exit.statement.node, ast.While)
        analyzer = ClockAnalyzer(frame, walked)
        clock_names = analyzer.clock_dependencies(condition, function)
        if not clock_names:
            self._clock_independent.add(loop_exit.statement)
        if has_finished(walked.objects):
            return LoopStop(step)

        limit_names = next(_reached_limits(condition, function, analyzer, is_true=not is_while_condition), None)
        if limit_names:
            stop = LoopStop(step, "limit", limit_names)
            if clock_names:
                self._reached_limit = stop
            return stop
        if self._reached_limit.step == step:
            return self._reached_limit

        baseline = self._contents.baseline.graph
        initial_values = _find_variables(baseline, clock_names)
        flags = {
            key: bool(_as_number(value)) for key, value in copy_scalars(walked, clock_names).items() if _is_flag(value)
        }
        has_changed_flag = any(is_set != (initial_values.get(key) in (True, 1)) for key, is_set in flags.items())
        if clock_names and (not flags or has_changed_flag):
            return LoopStop(step, "clock", sorted(clock_names - {""}))

        baseline_walk = WalkResult(graph=baseline, objects=[None] * len(baseline), tensors={}, parts={})
        is_early = not is_while_condition or ExitFlags(frame, walked).changed_flag(baseline_walk)
        return LoopStop(step, "other" if is_early else "")


def _reached_limits(
    condition: ast.expr, enclosing: SourceFunction, analyzer: ClockAnalyzer, *, is_true: bool, depth: int = 0
) -> Iterator[list[str]]:
    """Find the comparisons that decide a condition on their own and permanently, such as ``step >= max_steps``.

    Args:
        condition: The exit condition, or an expression that it is computed from.
        enclosing: The function that contains the expression.
        analyzer: Resolves assignments and identifies clock-dependent values.
        is_true: The truth value of the expression that ends the loop.
        depth: The current recursion depth, limited to ``MAX_DEPTH``.

    Yields:
        The sorted variable names of each such comparison.
    """
    subexpressions: list[tuple[ast.expr, SourceFunction]] = []
    match condition:
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            subexpressions = [(operand, enclosing)]
            is_true = not is_true
        case ast.BoolOp(op=op, values=values) if isinstance(op, ast.Or) is is_true:
            subexpressions = [(child, enclosing) for child in values]
        case ast.Call(func=callee, args=arguments):  # such as ``any_rank(x)`` and ``flag.item()``
            subexpressions = [(child, enclosing) for child in (*arguments, getattr(callee, "value", callee))]
        case ast.List(elts=items):
            subexpressions = [(child, enclosing) for child in items]
        case ast.Compare(left=ast.Call() as left, comparators=[ast.Constant(value=0)]):
            subexpressions = [(left, enclosing)]
        case ast.Compare() | ast.BoolOp():
            nodes = list(ast.walk(condition))
            frame = analyzer.running_functions[enclosing]
            has_call_or_modulo = any(isinstance(node, (ast.Call, ast.Mod)) for node in nodes)
            if not has_call_or_modulo and not analyzer.clock_dependencies(condition, enclosing):
                with contextlib.suppress(NameError, AttributeError, TypeError, LookupError):  # a skipped operand
                    code = compile(ast.Expression(condition), "<lmres>", "eval")
                    if bool(eval(code, frame.f_globals, scope_of(frame).variables())) is is_true:
                        yield sorted(set(filter(None, map(expression_name, nodes))))
        case _ if name := expression_name(condition):
            local_scope = enclosing if name in enclosing.code.co_varnames else None
            subexpressions = list(analyzer.assigned_values(name, local_scope))

    if depth >= MAX_DEPTH:
        return
    for subexpression, function in subexpressions:
        if function in analyzer.running_functions:
            yield from _reached_limits(subexpression, function, analyzer, is_true=is_true, depth=depth + 1)


# -- resetting stop flags and timers after a resume --------------------------------------------------------------------


def copy_scalars(walked: WalkResult, names: Collection[str]) -> ValuesByVariable:
    """Copy the named variables that hold a number, including single-element tensors and lists."""
    copies: ValuesByVariable = {}
    for key, encoded in _find_variables(walked.graph, names).items():
        value = _live_value(walked, encoded)
        if _as_number(value) is None:
            continue
        if type(value) is torch.Tensor:
            copies[key] = value.detach().clone()
        elif type(value) is list:
            copies[key] = value.copy()
        else:
            copies[key] = value
    return copies


def reset_scalars(walked: WalkResult, names: Collection[str], fresh_values: ValuesByVariable) -> None:
    """Reset restored scalar variables to the values that this process had before the restore.

    Args:
        walked: The object graph of the restored program. Its live objects are modified.
        names: The variables to reset.
        fresh_values: The result of ``copy_scalars`` before the restore. A variable that is missing here is set to zero,
            unless its name indicates a timestamp.
    """
    restored_values = copy_scalars(walked, names)
    for node, owner in zip(walked.graph, walked.objects, strict=True):
        for name, member, encoded in named_children(node):
            key = (node.label, name)
            if key not in restored_values:
                continue
            if key not in fresh_values and TIMESTAMP_NAME_PATTERN.search(name.lstrip(".")):
                continue

            live = _live_value(walked, encoded)
            if key in fresh_values:
                number = _as_number(fresh_values[key])
            else:
                number = type(_as_number(live))()  # the zero of the same type

            if type(live) is torch.Tensor:
                live.detach().fill_(number)
            elif type(live) is list:
                live[0] = number
            elif type(member) is tuple:
                item_key = member[0]
                owner[item_key] = number
            else:
                views.set_attribute(owner, member, number)


def _live_value(walked: WalkResult, encoded: Any) -> Any:
    """Return the object that a node reference stands for. An inline value is returned unchanged."""
    if not is_node(encoded):
        return encoded
    index = encoded[0]
    return walked.objects[index]


def _find_variables(graph: Graph, names: Collection[str]) -> ValuesByVariable:
    return {
        (node.label, name): encoded for node in graph[1:] for name, _, encoded in named_children(node) if name in names
    }


def _as_number(value: Any) -> Any:
    """Return the number in a scalar, a single-element tensor or a single-element list, and None for other values."""
    if type(value) is torch.Tensor and value.numel() == 1 and not value.is_meta:
        return value.item()
    if type(value) is list and len(value) == 1:
        value = value[0]
    return value if type(value) in NUMBERS else None


def _is_flag(value: Any) -> bool:
    """Return whether a scalar looks like a boolean flag rather than a time."""
    number = _as_number(value)
    if type(value) is torch.Tensor:
        return bool(number % 1 == 0)
    return type(number) in (bool, int) and number in (0, 1)
