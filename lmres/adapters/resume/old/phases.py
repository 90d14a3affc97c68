"""Find the loop that a snapshot of formats 1 to 4 belongs to, in a program that trains in several, one after the other.

Each training loop is judged at its first forward. The first rule that applies decides:

1. The snapshot is of a later loop if it has variables of other functions, or some that only later code assigns.
2. Else the steps are counted, if the lengths are known: those of the loops that were left, and this one's rounds.
3. Else it is of this loop, unless a *twin* follows, which may train with the same variables. Then a later optimizer
   decides. If the twin may have the same one, the snapshot is refused.

A loop is left after its first round, which runs in the sandbox, like all code up to the next loop.
"""

from __future__ import annotations

import ast
import math
import sys
from collections.abc import Iterable, Mapping
from types import FrameType
from typing import Any, NoReturn

from lmres.adapters.interpose.patches import untraced
from lmres.adapters.program.source import SourceLoop, function_of, stored_names
from lmres.adapters.resume.attempt import ResumeAttempt
from lmres.adapters.resume.old.loops import count_rounds, evaluated, for_loops, untrace
from lmres.adapters.resume.old.notes import OldNotes
from lmres.adapters.resume.old.paths import Functions, assigned_in, function_name, in_library, running_in, variable
from lmres.adapters.variables.nodes import same
from lmres.adapters.variables.scopes import Scope, is_program
from lmres.errors import StateMismatch


def refuse(step: int, why: str) -> NoReturn:
    raise StateMismatch(
        f"cannot resume: an older lmres version saved the state of step {step} without loop positions, and {why}."
        " The state is unchanged. Finish the run with that version, or set workers.resume: env and start the loop at"
        " LMRES_RESUME_STEP"
    )


class Phases:
    """Leaves the training loops that had ended. ``first``, ``values``: the plain values at the first forward of the
    earlier process, and in the snapshot."""

    def __init__(
        self, attempt: ResumeAttempt, notes: OldNotes, first: Mapping[str, object], values: Mapping[str, object]
    ) -> None:
        self.left: list[str] = []
        """The loops that were left."""
        self._engine = attempt.engine
        self._captured = attempt.captured
        self._sandbox = attempt.sandbox
        self._notes = notes
        self._first = first
        self._values = values
        self._before: float = math.nan if notes.started_at else 0
        """The steps of these loops. NaN: they cannot be counted."""
        self._excused: set[str] = set()
        self._leaving: dict[FrameType, list[SourceLoop]] = {}
        self._attempts = 0
        self._tracer: Any = None

    def ended(self, scopes: Mapping[str, Scope], *, has_new_settings: bool) -> int:
        """Return how many of the running loops had ended at the snapshot. Raises StateMismatch if that is not known."""
        step = self._captured.step
        stack = running_in(scopes)
        outer = _up_to_first_loop(stack)
        is_user_loop = False
        if outer:
            loop_path, _, _ = outer[-1]
            is_user_loop = not in_library(loop_path)
        running = _user_functions(stack)
        outer = _user_functions(outer)

        recent_optimizers = self._notes.recent_optimizers(step)
        has_later_optimizer = min(recent_optimizers, default=0) > self._engine.objects.optimizers.count > 0
        has_later_variables = self._variables_show(outer)
        if not is_user_loop:
            if has_later_variables or has_later_optimizer:
                refuse(step, "it belongs to a later training phase, but the loop of the first one cannot be skipped")
            return 0

        if has_new_settings or (self.left and self._engine.attempts != self._attempts + 1):
            self._before = math.nan
        progress = count_rounds(scopes, self._captured, self._values, self._first)
        iterations = _done(progress)
        total = math.prod(count for _, count in progress)
        steps = step - self._before
        has_similar_loop = _has_twin(outer, running)
        self._before += total
        if has_later_variables:
            return len(progress)

        # The first step of a further optimizer is not counted. With accumulation a step takes several rounds.
        matches_steps = steps <= iterations <= steps + len(self.left)
        matches_with_accumulation = 0 < steps < iterations and iterations % steps == 0
        if iterations < total and (matches_steps or matches_with_accumulation):
            return 0

        siblings = []
        if len(progress) > 1 and len(recent_optimizers) == 1:
            siblings = _siblings(running)
        if siblings:
            self._before = math.nan
            ended = self._ended_among_siblings(progress, siblings, steps)
            if ended is not None:
                return ended
        elif (has_similar_loop or has_later_optimizer) and steps + len(self.left) >= total:
            return len(progress)

        holders = {f"{path}.{name}" for path, scope, _ in outer for name in self._holders_of_optimizers(scope)}
        known_functions = {function_name(path) for path in (*scopes, *self._first)}
        has_other_functions = any(
            not in_library(path) and function_name(path) not in known_functions for path in self._values
        )
        if (has_similar_loop or has_other_functions) and has_later_optimizer and holders.isdisjoint(assigned_in(outer)):
            return len(progress)
        if has_similar_loop and holders:
            refuse(step, "it could belong to either of two loops with the same variables")
        return 0

    def _ended_among_siblings(
        self, progress: list[tuple[float, float]], sibling_lengths: list[float], steps: float
    ) -> int | None:
        """Like ``ended``, for inner loops that alternate within an outer one. Return None if the steps do not tell."""
        position, length = progress[-1]
        outer_iterations = _done(progress[:-1])
        steps_per_outer_iteration = length + sum(sibling_lengths)
        offset = steps - outer_iterations * steps_per_outer_iteration
        if offset == position:
            return 0
        if len(sibling_lengths) == 1 and length <= offset < steps_per_outer_iteration:
            return 1

        is_mid_loop = position < length - 1  # false if either is NaN
        if steps >= (outer_iterations + 1) * length and not is_mid_loop:
            refuse(self._captured.step, "it could belong to either of two loops that take turns with one optimizer")
        return None

    def _variables_show(self, outer: Functions) -> bool:
        """Return whether the snapshot has other functions, or variables that the running loops cannot have assigned."""
        paths = {variable(path) for path in (*self._values, *self._notes.tensors)}
        saved_functions = {function_name(path) for path in paths}
        initial_functions = {function_name(path) for path in self._first}
        for path, scope, frame in outer:
            variables = scope.variables()
            code = frame.f_code
            function = function_name(path)
            has_values = any(type(value) in (int, float, str) for value in variables.values())
            if has_values and function not in saved_functions and (self.left or function in initial_functions):
                return True

            assigned_later = {name for node in _later(frame) for name in stored_names(node)}
            arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
            statements = (statement.node for statement in function_of(frame).statements)
            nonlocals = {name for node in _walk(statements, ast.Global, ast.Nonlocal) for name in node.names}
            for name in {*assigned_later, *arguments} - nonlocals:
                key = f"{path}.{name}"
                if key not in paths or key in self._excused | assigned_in(outer):
                    continue
                if name not in variables and key not in self._first:
                    return True
                has_changed = key in self._first and key in self._notes.changed
                if has_changed and not self.left and same(self._first[key], variables.get(name)):
                    return True
        return False

    def _holders_of_optimizers(self, scope: Scope) -> list[str]:
        optimizers = self._engine.objects.optimizers
        names = []
        for name, value in scope.variables().items():
            attributes = getattr(value, "__dict__", {}).values()
            if any(candidate in optimizers for candidate in (value, *attributes)):
                names.append(name)
        return names

    # -- leaving -------------------------------------------------------------------------------------------------------

    def leave(self, count: int, scopes: Mapping[str, Scope], innermost: FrameType) -> None:
        """Let so many of the innermost loops end after this round. Call ``stop`` at the arrival."""
        running = running_in(scopes)
        ending = self._engine.loops.place(innermost).loops[-count:]
        self._engine.loops.recall([entry.site for entry in ending], [{}] * count)  # the next routes need them
        self.left.append(str(ending[0].site))
        self._excused |= assigned_in(running)
        self._attempts = self._engine.attempts
        self._leaving = {
            frame: [entry.loop for entry in ending if entry.code is frame.f_code] for _, _, frame in running
        }

        for path, scope, frame in running:
            for loop in for_loops(path, scope):
                if any(entry.statement.node is loop.node for entry in self._leaving[frame]):
                    loop.end()
            frame.f_trace = self._trace
            frame.f_trace_opcodes = is_program(frame.f_code.co_filename)

        if len(self.left) == 1:
            untraced(Phases._trace.__code__, all_below=True)
            self._tracer = sys.gettrace()
            self._sandbox.after_refusals(lambda: sys.settrace(self._trace))
            self._sandbox.begin()
        self._sandbox.excuse()
        sys.settrace(self._trace)

    @property
    def is_leaving(self) -> bool:
        return any(self._leaving.values())

    def stepped(self) -> None:
        """Raise StateMismatch unless this step is of the first round of a loop that is left."""
        steps = self._engine.attempts - self._attempts
        if not self.is_leaving or steps > max(1, len(self._engine.objects.optimizers)):
            refuse(self._captured.step, f"the loop {self.left[-1]}, which had already finished, cannot be skipped")

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if event == "call":
            if frame.f_code.co_name in self._sandbox.WATCHED:
                self._sandbox.at_call(frame)
            frame.f_trace_opcodes = self._sandbox.is_guarding and is_program(frame.f_code.co_filename)
            return self._trace if frame.f_trace_opcodes else None
        if event == "opcode":
            self._sandbox.guard_call(frame)
        elif loops := self._leaving.get(frame):
            self._engine.count_evaluations(counts=False)  # a step during a resume sets it
            if event == "return":
                loops.clear()
            loops[:] = [loop for loop in loops if loop.has(frame.f_lineno or loop.end)]
            for loop in loops:
                if event == "line" and loop.target is None and loop.head == frame.f_lasti:
                    loop.jump_out(frame)
            loops[:] = [loop for loop in loops if loop.has(frame.f_lineno or loop.end)]  # a jump gives no new event
        return self._trace

    def stop(self) -> None:
        if self.left and sys.gettrace() == self._trace:
            sys.settrace(self._tracer)
            untrace(self._trace)
        self._leaving = {}


def _done(rounds: Iterable[tuple[float, float]]) -> float:
    completed = 0.0
    for position, length in rounds:
        completed = completed * length + position
    return completed


def _up_to_first_loop(running: Functions) -> Functions:
    """Return the outermost function that runs a loop, preceded by its callers. Empty if no loop runs."""
    for depth, (_, scope, _) in enumerate(running):
        if scope.is_in_loop:
            return running[: depth + 1]
    return []


def _user_functions(running: Functions) -> Functions:
    return [(path, scope, frame) for path, scope, frame in running if not in_library(path)]


def _walk(nodes: Iterable[ast.AST], *kinds: type) -> list[Any]:
    return [child for node in nodes for child in ast.walk(node) if isinstance(child, kinds)]


def _later(frame: FrameType, level: int = 0) -> list[Any]:
    """Return the statements that can follow a frame's running loop of this level, or else its present statement."""
    function = function_of(frame)
    loops = function.running(frame)
    current = function.statement_at(frame.f_lineno or 0)
    if current is None:
        return []
    end = loops[level].end if loops else current.last
    following = (
        statement for statement in function.statements if statement.first > end and not current.excludes(statement)
    )
    return [
        statement.node for statement in following if not isinstance(statement.node, (ast.FunctionDef, ast.ClassDef))
    ]


def _trains(node: ast.AST, frame: FrameType, running: Functions) -> bool:
    """Return whether a statement calls ``backward``, or the function that the frame calls now."""
    running_names = {other.f_code.co_name for _, _, other in running if other is not frame}
    current = function_of(frame).statement_at(frame.f_lineno or 0)

    def calls_in(node: ast.AST) -> set[tuple[type, str]]:
        return {(type(call.func), ast.unparse(call.func).rpartition(".")[2]) for call in _walk([node], ast.Call)}

    training_calls: set[tuple[type, str]] = {(ast.Attribute, "backward")}
    if current is not None:
        training_calls.update((node_type, name) for node_type, name in calls_in(current.node) if name in running_names)
    return not calls_in(node).isdisjoint(training_calls)


def _has_twin(outer: Functions, running: Functions) -> bool:
    """Return whether a later statement may train, and assign no other variables than the running loop has."""
    *callers, (_, scope, loop_frame) = outer
    for node in _later(loop_frame):
        if isinstance(node, (ast.For, ast.While)) and _trains(node, loop_frame, running):
            target = getattr(node, "target", ast.Pass())
            if set(stored_names(target)) <= scope.variables().keys():
                return True
    return any(_trains(node, frame, running) for _, _, frame in callers for node in _later(frame))


def _siblings(running: Functions) -> list[float]:
    """Return the lengths of the training loops that follow the innermost one, in the same round of an outer loop."""
    in_loops = [(scope, frame) for _, scope, frame in running if scope.is_in_loop]
    scope, frame = in_loops[-1]
    outer_loops = function_of(frame).running(frame)[:-1]
    last_line = min((loop.end for loop in outer_loops), default=math.inf)

    lengths = []
    for node in _later(frame, -1):
        if isinstance(node, (ast.For, ast.While)) and node.lineno <= last_line and _trains(node, frame, running):
            iterable = ast.unparse(getattr(node, "iter", node))
            lengths.append(evaluated(f"len({iterable})", scope, {}) or math.nan)
    return lengths
