"""Find the loop in which a legacy snapshot (formats 1 to 4) was taken, if a program has consecutive training loops.

Each training loop is examined at its first forward pass. The first rule that applies decides:

1. The snapshot belongs to a later loop if it has variables of other functions, or variables that only later code
   assigns.
2. If the loop lengths are known, the snapshot's step is compared with the steps of the skipped loops plus the
   iterations of this loop.
3. Otherwise the snapshot belongs to this loop, unless a similar loop follows that may train with the same variables.
   Then it belongs to a later loop if it uses an optimizer that does not exist yet. If both loops may use the same
   optimizer, the snapshot is rejected.

A finished loop is exited after its first iteration. That iteration, and all code up to the next loop, runs in the
sandbox.
"""

from __future__ import annotations

import ast
import math
import sys
from collections.abc import Iterable, Mapping
from types import FrameType
from typing import Any, NoReturn

from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime.call_stack import is_user_file
from lmres.adapters.variables.nodes import same_value
from lmres.adapters.variables.scopes import Scope
from lmres.autoresume.program.source import SourceLoop, assigned_names, function_for_frame
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.errors import StateMismatch
from lmres.migrations.legacy.loops import count_iterations, evaluate_bound, for_loops, untrace
from lmres.migrations.legacy.notes import LegacyMetadata
from lmres.migrations.legacy.paths import (
    RunningFunctions,
    function_name,
    in_library,
    loop_variable_paths,
    running_functions,
    variable_path,
)


def refuse_resume(step: int, reason: str) -> NoReturn:
    """Raise ``StateMismatch`` for a legacy snapshot that cannot be resumed, with advice for the user."""
    raise StateMismatch(
        f"cannot resume: an older lmres version saved the state of step {step} without loop positions, and {reason}."
        " The state is unchanged. Finish the run with that version, or let the program call"
        " session.restore and session.end_step"
    )


class PhaseSkipper:
    """Identifies and skips the training loops that had finished before a legacy snapshot was taken.

    Args:
        attempt: The current resume attempt.
        notes: The snapshot's legacy metadata.
        initial: The plain values at the captured process's first forward pass, by path.
        values: The plain values at the time of the snapshot, by path.
    """

    def __init__(
        self, attempt: ResumeAttempt, notes: LegacyMetadata, initial: Mapping[str, object], values: Mapping[str, object]
    ) -> None:
        self.skipped_loops: list[str] = []
        """Descriptions of the loops that have been skipped."""
        self._engine = attempt.engine
        self._captured = attempt.captured
        self._sandbox = attempt.sandbox
        self._notes = notes
        self._initial = initial
        self._values = values
        self._skipped_steps: float = math.nan if notes.started_at else 0
        """The total number of steps in the skipped loops, or NaN if it is unknown."""
        self._ignored_paths: set[str] = set()
        self._leaving: dict[FrameType, list[SourceLoop]] = {}
        self._attempts = 0
        self._previous_tracer: Any = None

    def count_finished_loops(self, scopes: Mapping[str, Scope], *, has_new_settings: bool) -> int:
        """Return how many of the running loops, counted from the innermost, had finished before the snapshot.

        Raises:
            StateMismatch: If the snapshot is ambiguous, or a finished loop cannot be skipped.
        """
        step = self._captured.step
        stack = running_functions(scopes)
        outer = _up_to_first_loop(stack)
        is_user_loop = False
        if outer:
            loop_path, _, _ = outer[-1]
            is_user_loop = not in_library(loop_path)
        running = _user_functions(stack)
        outer = _user_functions(outer)

        recent_optimizers = self._notes.recent_optimizers(step)
        has_later_optimizer = min(recent_optimizers, default=0) > self._engine.objects.optimizers.count > 0
        has_later_variables = self._has_later_variables(outer)
        if not is_user_loop:
            if has_later_variables or has_later_optimizer:
                refuse_resume(
                    step, "it belongs to a later training phase, but the loop of the first one cannot be skipped"
                )
            return 0

        if has_new_settings or (self.skipped_loops and self._engine.attempts != self._attempts + 1):
            self._skipped_steps = math.nan
        progress = count_iterations(scopes, self._captured, self._values, self._initial)
        iterations = _completed_iterations(progress)
        total = math.prod(count for _, count in progress)
        steps = step - self._skipped_steps
        has_similar_loop = _has_similar_loop(outer, running)
        self._skipped_steps += total
        if has_later_variables:
            return len(progress)

        # The first step of each additional optimizer is not counted. With gradient accumulation, a step takes several
        # iterations.
        matches_steps = steps <= iterations <= steps + len(self.skipped_loops)
        matches_with_accumulation = 0 < steps < iterations and iterations % steps == 0
        if iterations < total and (matches_steps or matches_with_accumulation):
            return 0

        siblings = []
        if len(progress) > 1 and len(recent_optimizers) == 1:
            siblings = _sibling_loop_lengths(running)
        if siblings:
            self._skipped_steps = math.nan
            ended = self._ended_among_siblings(progress, siblings, steps)
            if ended is not None:
                return ended
        elif (has_similar_loop or has_later_optimizer) and steps + len(self.skipped_loops) >= total:
            return len(progress)

        holders = {f"{path}.{name}" for path, scope, _ in outer for name in self._optimizer_variables(scope)}
        known_functions = {function_name(path) for path in (*scopes, *self._initial)}
        has_other_functions = any(
            not in_library(path) and function_name(path) not in known_functions for path in self._values
        )
        if (
            (has_similar_loop or has_other_functions)
            and has_later_optimizer
            and holders.isdisjoint(loop_variable_paths(outer))
        ):
            return len(progress)
        if has_similar_loop and holders:
            refuse_resume(step, "it could belong to either of two loops with the same variables")
        return 0

    def _ended_among_siblings(
        self, progress: list[tuple[float, float]], sibling_lengths: list[float], steps: float
    ) -> int | None:
        """Like ``count_finished_loops``, for inner loops that alternate in an outer loop. Return None if undecided."""
        position, length = progress[-1]
        outer_iterations = _completed_iterations(progress[:-1])
        steps_per_outer_iteration = length + sum(sibling_lengths)
        offset = steps - outer_iterations * steps_per_outer_iteration
        if offset == position:
            return 0
        if len(sibling_lengths) == 1 and length <= offset < steps_per_outer_iteration:
            return 1

        is_mid_loop = position < length - 1  # false if either is NaN
        if steps >= (outer_iterations + 1) * length and not is_mid_loop:
            refuse_resume(
                self._captured.step, "it could belong to either of two loops that take turns with one optimizer"
            )
        return None

    def _has_later_variables(self, outer: RunningFunctions) -> bool:
        """Return whether the snapshot has other functions, or variables that the running loops cannot have assigned."""
        paths = {variable_path(path) for path in (*self._values, *self._notes.tensors)}
        saved_functions = {function_name(path) for path in paths}
        initial_functions = {function_name(path) for path in self._initial}
        for path, scope, frame in outer:
            variables = scope.variables()
            code = frame.f_code
            function = function_name(path)
            has_values = any(type(value) in (int, float, str) for value in variables.values())
            if has_values and function not in saved_functions and (self.skipped_loops or function in initial_functions):
                return True

            assigned_later = {name for node in _later_statements(frame) for name in assigned_names(node)}
            arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
            statements = (statement.node for statement in function_for_frame(frame).statements)
            nonlocals = {name for node in _find_nodes(statements, ast.Global, ast.Nonlocal) for name in node.names}
            for name in {*assigned_later, *arguments} - nonlocals:
                key = f"{path}.{name}"
                if key not in paths or key in self._ignored_paths | loop_variable_paths(outer):
                    continue
                if name not in variables and key not in self._initial:
                    return True
                has_changed = key in self._initial and key in self._notes.changed
                if has_changed and not self.skipped_loops and same_value(self._initial[key], variables.get(name)):
                    return True
        return False

    def _optimizer_variables(self, scope: Scope) -> list[str]:
        """Return the names of the variables that hold an optimizer, directly or in an attribute."""
        optimizers = self._engine.objects.optimizers
        names = []
        for name, value in scope.variables().items():
            attributes = getattr(value, "__dict__", {}).values()
            if any(candidate in optimizers for candidate in (value, *attributes)):
                names.append(name)
        return names

    # -- skipping loops ------------------------------------------------------------------------------------------------

    def skip_loops(self, count: int, scopes: Mapping[str, Scope], innermost: FrameType) -> None:
        """End the ``count`` innermost loops after their current iteration. Call ``stop`` at the restore point."""
        running = running_functions(scopes)
        ending = self._engine.loops.inspect_stack(innermost).loops[-count:]
        # The call paths of later snapshots must list these loops as finished.
        self._engine.loops.restore_ended_loops([entry.site for entry in ending], [{}] * count)
        self.skipped_loops.append(str(ending[0].site))
        self._ignored_paths |= loop_variable_paths(running)
        self._attempts = self._engine.attempts
        self._leaving = {
            frame: [entry.loop for entry in ending if entry.code is frame.f_code] for _, _, frame in running
        }

        for path, scope, frame in running:
            for loop in for_loops(path, scope):
                if any(entry.statement.node is loop.node for entry in self._leaving[frame]):
                    loop.end()
            frame.f_trace = self._trace
            frame.f_trace_opcodes = is_user_file(frame.f_code.co_filename)

        if len(self.skipped_loops) == 1:
            skip_compilation(PhaseSkipper._trace.__code__, recursive=True)
            self._previous_tracer = sys.gettrace()
            self._sandbox.set_blocked_call_hook(lambda: sys.settrace(self._trace))
            self._sandbox.begin()
        self._sandbox.record_skip()
        sys.settrace(self._trace)

    @property
    def is_leaving(self) -> bool:
        """Whether the program is still inside a loop that is being skipped."""
        return any(self._leaving.values())

    def on_step(self) -> None:
        """Raise ``StateMismatch`` unless this optimizer step belongs to the first iteration of a skipped loop."""
        steps = self._engine.attempts - self._attempts
        if not self.is_leaving or steps > max(1, len(self._engine.objects.optimizers)):
            refuse_resume(
                self._captured.step, f"the loop {self.skipped_loops[-1]}, which had already finished, cannot be skipped"
            )

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        """Handle a trace event: guard the program's calls, and jump out of the ``while`` loops being skipped."""
        if event == "call":
            if frame.f_code.co_name in self._sandbox.WATCHED:
                self._sandbox.on_call(frame)
            frame.f_trace_opcodes = self._sandbox.is_guarding and is_user_file(frame.f_code.co_filename)
            return self._trace if frame.f_trace_opcodes else None
        if event == "opcode":
            self._sandbox.guard_call(frame)
        elif loops := self._leaving.get(frame):
            self._engine.set_eval_is_training(enabled=False)  # an optimizer step during a resume enables this
            if event == "return":
                loops.clear()
            loops[:] = [loop for loop in loops if loop.contains_line(frame.f_lineno or loop.end_line)]
            for loop in loops:
                if event == "line" and loop.target is None and loop.head_offset == frame.f_lasti:
                    loop.jump_out(frame)
            # Filter again, because a jump produces no new line event.
            loops[:] = [loop for loop in loops if loop.contains_line(frame.f_lineno or loop.end_line)]
        return self._trace

    def stop(self) -> None:
        if self.skipped_loops and sys.gettrace() == self._trace:
            sys.settrace(self._previous_tracer)
            untrace(self._trace)
        self._leaving = {}


def _completed_iterations(progress: Iterable[tuple[float, float]]) -> float:
    """Return the total completed iterations of the innermost loop, given each nested loop's (position, length)."""
    completed = 0.0
    for position, length in progress:
        completed = completed * length + position
    return completed


def _up_to_first_loop(running: RunningFunctions) -> RunningFunctions:
    """Return the outermost function that runs a loop, preceded by its callers. Empty if no loop runs."""
    for depth, (_, scope, _) in enumerate(running):
        if scope.is_in_loop:
            return running[: depth + 1]
    return []


def _user_functions(running: RunningFunctions) -> RunningFunctions:
    return [(path, scope, frame) for path, scope, frame in running if not in_library(path)]


def _find_nodes(nodes: Iterable[ast.AST], *kinds: type) -> list[Any]:
    return [child for node in nodes for child in ast.walk(node) if isinstance(child, kinds)]


def _later_statements(frame: FrameType, level: int = 0) -> list[Any]:
    """Return the statements that can run after the frame's loop at nesting ``level``.

    If the frame is not in a loop, return those after its current statement.
    """
    function = function_for_frame(frame)
    loops = function.active_loops(frame)
    current = function.statement_at(frame.f_lineno or 0)
    if current is None:
        return []
    end = loops[level].end_line if loops else current.last_line
    following = (
        statement
        for statement in function.statements
        if statement.first_line > end and not current.is_exclusive_with(statement)
    )
    return [
        statement.node for statement in following if not isinstance(statement.node, (ast.FunctionDef, ast.ClassDef))
    ]


def _may_train(node: ast.AST, frame: FrameType, running: RunningFunctions) -> bool:
    """Return whether a statement calls ``backward``, or the function that the frame calls now."""
    running_names = {other.f_code.co_name for _, _, other in running if other is not frame}
    current = function_for_frame(frame).statement_at(frame.f_lineno or 0)

    def calls_in(node: ast.AST) -> set[tuple[type, str]]:
        return {(type(call.func), ast.unparse(call.func).rpartition(".")[2]) for call in _find_nodes([node], ast.Call)}

    training_calls: set[tuple[type, str]] = {(ast.Attribute, "backward")}
    if current is not None:
        training_calls.update((node_type, name) for node_type, name in calls_in(current.node) if name in running_names)
    return not calls_in(node).isdisjoint(training_calls)


def _has_similar_loop(outer: RunningFunctions, running: RunningFunctions) -> bool:
    """Return whether later code may train without introducing a variable that distinguishes it from this loop."""
    *callers, (_, scope, loop_frame) = outer
    for node in _later_statements(loop_frame):
        if isinstance(node, (ast.For, ast.While)) and _may_train(node, loop_frame, running):
            target = getattr(node, "target", ast.Pass())
            if set(assigned_names(target)) <= scope.variables().keys():
                return True
    return any(_may_train(node, frame, running) for _, _, frame in callers for node in _later_statements(frame))


def _sibling_loop_lengths(running: RunningFunctions) -> list[float]:
    """Return the lengths of the training loops that follow the innermost loop within the same outer iteration."""
    in_loops = [(scope, frame) for _, scope, frame in running if scope.is_in_loop]
    scope, frame = in_loops[-1]
    outer_loops = function_for_frame(frame).active_loops(frame)[:-1]
    last_line = min((loop.end_line for loop in outer_loops), default=math.inf)

    lengths = []
    for node in _later_statements(frame, -1):
        if isinstance(node, (ast.For, ast.While)) and node.lineno <= last_line and _may_train(node, frame, running):
            iterable = ast.unparse(getattr(node, "iter", node))
            lengths.append(evaluate_bound(f"len({iterable})", scope, {}) or math.nan)
    return lengths
