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
import functools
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
from lmres.adapters.resume.old.paths import LIBRARY, Functions, assigned_in, running_in, variable
from lmres.adapters.variables.nodes import same
from lmres.adapters.variables.scopes import Scope, is_program
from lmres.errors import StateMismatch


def refuse(step: int, why: str) -> NoReturn:
    raise StateMismatch(
        f"an older lmres has written the state of step {step} without a record of loops, and {why}. The state is"
        " unchanged. Let that lmres finish the run, or set workers.resume: env and start the loop at"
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
        outer = stack[: next((at + 1 for at, (_, scope, _) in enumerate(stack) if scope.is_in_loop), 0)]
        is_own = bool(outer) and outer[-1][0][0] != LIBRARY
        running, outer = ([each for each in part if each[0][0] != LIBRARY] for part in (stack, outer))
        used = self._notes.recent_optimizers(step)
        has_later_optimizer = min(used, default=0) > self._engine.objects.optimizers.count > 0
        is_shown = self._variables_show(outer)
        if not is_own:
            if is_shown or has_later_optimizer:
                refuse(step, "it is of a later training than the first one, whose loop cannot be left")
            return 0
        if has_new_settings or (self.left and self._engine.attempts != self._attempts + 1):
            self._before = math.nan
        rounds = count_rounds(scopes, self._captured, self._values, self._first)
        done = _done(rounds)
        total = math.prod(count for _, count in rounds)
        made = step - self._before
        has_twin = _has_twin(outer, running)
        self._before += total
        if is_shown:
            return len(rounds)
        # The first step of a further optimizer is not counted. With accumulation a step takes several rounds.
        if done < total and (made <= done <= made + len(self.left) or (0 < made < done and done % made == 0)):
            return 0
        if rounds[1:] and len(used) == 1 and (siblings := _siblings(running)):
            self._before = math.nan
            (at, count) = rounds[-1]
            within = made - _done(rounds[:-1]) * (count + sum(siblings))
            if within == at or (len(siblings) == 1 and count <= within < count + sum(siblings)):
                return int(within != at)
            if made >= (_done(rounds[:-1]) + 1) * count and not at < count - 1:
                refuse(step, "it may be of either of two loops that take turns with one optimizer")
        elif (has_twin or has_later_optimizer) and made + len(self.left) >= total:
            return len(rounds)
        holders = {f"{path}.{name}" for path, scope, _ in outer for name in self._holders_of_optimizers(scope)}
        here = {_function(path) for path in (*scopes, *self._first)}
        has_others = any(path[0] != LIBRARY and _function(path) not in here for path in self._values)
        if (has_twin or has_others) and has_later_optimizer and holders.isdisjoint(assigned_in(outer)):
            return len(rounds)
        if has_twin and holders:
            refuse(step, "it may be of either of two loops with the same variables")
        return 0

    def _variables_show(self, outer: Functions) -> bool:
        """Return whether the snapshot has other functions, or variables that the running loops cannot have assigned."""
        paths = {variable(path) for path in (*self._values, *self._notes.tensors)}
        functions, at_first = ({_function(path) for path in each} for each in (paths, self._first))
        for path, scope, frame in outer:
            now = scope.variables()
            code = frame.f_code
            has_values = any(type(each) in (int, float, str) for each in now.values())
            if has_values and _function(path) not in functions and (self.left or _function(path) in at_first):
                return True
            later = {each for node in _later(frame) for each in stored_names(node)}
            declared = (each.node for each in function_of(frame).statements)
            shared = {name for each in _walk(declared, ast.Global, ast.Nonlocal) for name in each.names}
            for name in {*later, *code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]} - shared:
                if (key := f"{path}.{name}") not in paths or key in self._excused | assigned_in(outer):
                    continue
                if name not in now and key not in self._first:
                    return True
                has_changed = key in self._first and key in self._notes.changed
                if has_changed and not self.left and same(self._first[key], now.get(name)):
                    return True
        return False

    def _holders_of_optimizers(self, scope: Scope) -> list[str]:
        known = self._engine.objects.optimizers
        held = {name: (each, *getattr(each, "__dict__", {}).values()) for name, each in scope.variables().items()}
        return [name for name, things in held.items() if any(each in known for each in things)]

    # -- leaving -------------------------------------------------------------------------------------------------------

    def leave(self, count: int, scopes: Mapping[str, Scope], innermost: FrameType) -> None:
        """Let so many of the innermost loops end after this round. Call ``stop`` at the arrival."""
        running = running_in(scopes)
        ending = self._engine.loops.place(innermost).loops[-count:]
        self._engine.loops.recall([each.site for each in ending], [{}] * count)  # the next routes need them
        self.left.append(str(ending[0].site))
        self._excused |= assigned_in(running)
        self._attempts = self._engine.attempts
        self._leaving = {frame: [each.loop for each in ending if each.code is frame.f_code] for _, _, frame in running}
        for path, scope, frame in running:
            for loop in for_loops(path, scope):
                if any(each.statement.node is loop.node for each in self._leaving[frame]):
                    loop.end()
            frame.f_trace, frame.f_trace_opcodes = self._trace, is_program(frame.f_code.co_filename)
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
        if not self.is_leaving or self._engine.attempts - self._attempts > max(1, len(self._engine.objects.optimizers)):
            refuse(self._captured.step, f"the loop {self.left[-1]}, which had ended, cannot be left")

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
            loops[:] = [each for each in loops if event != "return" and each.has(frame.f_lineno or each.end)]
            for loop in loops:
                if event == "line" and loop.target is None and loop.head == frame.f_lasti:
                    loop.jump_out(frame)
            loops[:] = [each for each in loops if each.has(frame.f_lineno or each.end)]  # a jump gives no new event
        return self._trace

    def stop(self) -> None:
        if self.left and sys.gettrace() == self._trace:
            sys.settrace(self._tracer)
            untrace(self._trace)
        self._leaving = {}


def _done(rounds: Iterable[tuple[float, float]]) -> float:
    return functools.reduce(lambda done, each: done * each[1] + each[0], rounds, 0.0)


def _function(path: str) -> str:
    return path.partition(".")[0].rpartition(":")[2]


def _walk(nodes: Iterable[ast.AST], *kinds: type) -> list[Any]:
    return [each for node in nodes for each in ast.walk(node) if isinstance(each, kinds)]


def _later(frame: FrameType, level: int = 0) -> list[Any]:
    """Return the statements that can follow a frame's running loop of this level, or else its present statement."""
    function = function_of(frame)
    loops = function.running(frame)
    present = function.statement_at(frame.f_lineno or 0)
    if present is None:
        return []
    end = loops[level].end if loops else present.last
    found = (each for each in function.statements if each.first > end and not present.excludes(each))
    return [each.node for each in found if not isinstance(each.node, (ast.FunctionDef, ast.ClassDef))]


def _trains(node: ast.AST, frame: FrameType, running: Functions) -> bool:
    """Return whether a statement calls ``backward``, or the function that the frame calls now."""
    inner = {each.f_code.co_name for _, _, each in running if each is not frame}
    present = function_of(frame).statement_at(frame.f_lineno or 0)

    def called(node: ast.AST) -> set[tuple[type, str]]:
        return {(type(each.func), ast.unparse(each.func).rpartition(".")[2]) for each in _walk([node], ast.Call)}

    if present is not None:
        wanted = {each for each in called(present.node) if each[1] in inner}
    else:
        wanted = set()
    return not called(node).isdisjoint({(ast.Attribute, "backward"), *wanted})


def _has_twin(outer: Functions, running: Functions) -> bool:
    """Return whether a later statement may train, and assign no other variables than the running loop has."""
    *callers, (_, scope, home) = outer
    loops = [node for node in _later(home) if isinstance(node, (ast.For, ast.While)) and _trains(node, home, running)]
    return any(
        set(stored_names(getattr(node, "target", ast.Pass()))) <= scope.variables().keys() for node in loops
    ) or any(_trains(node, frame, running) for _, _, frame in callers for node in _later(frame))


def _siblings(running: Functions) -> list[float]:
    """Return the lengths of the training loops that follow the innermost one, in the same round of an outer loop."""
    _, scope, frame = [each for each in running if each[1].is_in_loop][-1]
    end = min((each.end for each in function_of(frame).running(frame)[:-1]), default=math.inf)
    loops = (node for node in _later(frame, -1) if isinstance(node, (ast.For, ast.While)) and node.lineno <= end)
    texts = (f"len({ast.unparse(getattr(node, 'iter', node))})" for node in loops if _trains(node, frame, running))
    return [evaluated(text, scope, {}) or math.nan for text in texts]
