"""Identify the program's training loops, and intercept execution at a loop head.

Snapshots are taken at the *loop head*: the start of the body of the innermost loop that contains both a forward and its
optimizer step. No function is called there, so lmres traces the lines of the function that contains the loop. Tracing
starts at the optimizer step, and only when a snapshot is due. Each snapshot stores the *call path* to its loop head:
the loops that are running, and the training loops that have already ended.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Any, NamedTuple

import torch

from lmres.adapters.runtime.call_stack import is_user_file, program_stack
from lmres.adapters.schema.findings import Finding, has_code
from lmres.adapters.schema.position import CallPath, LoopSite, StatementId
from lmres.adapters.spi.hints import INTRA_STEP_FUNCTIONS
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.nodes import NUMBERS
from lmres.adapters.variables.scopes import scope_of, setup_depth
from lmres.autoresume.interpose.tracing import TraceHandler, Tracing
from lmres.autoresume.program.loop_end import LoopExit, LoopExitWatcher
from lmres.autoresume.program.setup_loops import SetupLoopDetector
from lmres.autoresume.program.source import SourceLoop, Statement, function_for_frame

MAX_CACHED_STACKS = 1024
_ITERATING_FUNCTIONS = ("map", "starmap", "reduce", "accumulate", "filter")
_COMPREHENSIONS = ("<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")


class ActiveLoop(NamedTuple):
    """A loop that is running on the current stack.

    Attributes:
        depth: The distance from the innermost frame to the loop's frame, counting all frames, not only the program's.
    """

    site: LoopSite
    loop: SourceLoop
    code: CodeType
    depth: int


@dataclass(frozen=True, slots=True)
class StackInfo:
    """The loops that are running on a call stack.

    Attributes:
        loops: The loops other than setup loops, outermost first.
        problem: Why a restarted program could not seek to this stack, or None.
        setup_loops: The enclosing setup loops.
    """

    loops: Sequence[ActiveLoop]
    problem: Finding | None
    setup_loops: Sequence[LoopSite] = ()


class _StepLoop(NamedTuple):
    """A training loop around an optimizer step, with what is needed to read its variables in every step.

    Attributes:
        assigned: The variables that the running loops of its function assign.
        namespace: The dictionary of a module's variables, or None in a function.
    """

    active: ActiveLoop
    assigned: frozenset[str]
    namespace: Mapping[str, object] | None


def _stack_key(frame: FrameType | None) -> tuple[int, ...]:
    key: list[int] = []
    while frame is not None:
        key += id(frame.f_code), frame.f_lasti
        frame = frame.f_back
    return tuple(key)


def calling_statements(frame: FrameType) -> list[tuple[FrameType, Statement]]:
    """Return each caller of ``frame`` that has source code, with the statement that it is executing."""
    calls = []
    for caller in program_stack(frame):
        if caller is frame:
            continue
        statement = function_for_frame(caller).statement_at(caller.f_lineno or 0)
        if statement is not None:
            calls.append((caller, statement))
    return calls


def leaves_position_in_frame(problem: Finding | None) -> bool:
    """Return whether a restore can still write the position of a loop that cannot be sought for this reason."""
    return has_code(problem, "no_source", "no_loop_head")


def _analyze_stack(innermost: FrameType) -> StackInfo:
    """Find the running loops on a stack, and any construct that prevents seeking to them."""
    depths: dict[int, int] = {}
    frame: FrameType | None = innermost
    while frame is not None:
        depths[id(frame)] = len(depths)
        frame = frame.f_back

    call_stack = program_stack(innermost)
    loops = []
    problems = []
    calls: list[StatementId] = []
    setup_loops = []
    num_setup_frames = setup_depth(call_stack)
    for index, frame in enumerate(call_stack):
        function = function_for_frame(frame)
        if frame.f_code not in INTRA_STEP_FUNCTIONS:
            for loop in function.active_loops(frame):
                site = LoopSite(tuple(calls), loop.statement.id)
                if index < num_setup_frames:
                    setup_loops.append(site)
                else:
                    loops.append(ActiveLoop(site, loop, frame.f_code, depths[id(frame)]))
        statement = function.statement_at(frame.f_lineno or 0)
        if statement is not None:
            calls.append(statement.id)
        if problem := _find_seek_problem(frame, call_stack[index + 1 :]):
            problems.append((len(loops), problem))

    for num_enclosing_loops, problem in sorted(problems, key=lambda entry: leaves_position_in_frame(entry[1])):
        if num_enclosing_loops < len(loops) or not loops:
            return StackInfo(loops, problem, setup_loops)
    return StackInfo(loops, None, setup_loops)


def _find_seek_problem(frame: FrameType, callees: Sequence[FrameType]) -> Finding | None:
    """Return why a resume could not seek through ``frame``, or None if it could.

    Seeking fails if ``callees`` are repeated by anything but a plain loop with source code, such as recursion.
    """
    code = frame.f_code
    function = function_for_frame(frame)
    name = code.co_name
    flow = control_flow(code)
    statement = function.statement_at(frame.f_lineno or 0)

    if code.co_name in _COMPREHENSIONS:
        return Finding("in_comprehension")
    if not function.has_source:
        if flow.is_in_loop(frame.f_lasti):
            return Finding("no_source", (name, code.co_filename))
        return None
    if any(loop.head_offset < 0 for loop in function.active_loops(frame)):
        return Finding("no_loop_head", (name,))
    if is_user_file(code.co_filename) and any(callee.f_code is code for callee in callees) and not code.co_freevars:
        return Finding("recursion", (name,))

    slots = flow.iterator_slots(frame.f_lasti)
    opname = flow.instructions[flow.index(frame.f_lasti)].opname
    if opname == "FOR_ITER" and frames.has_known_layout():
        iterator = frames.read_stack(frame, slots[-1])
        if not hasattr(iterator, "gi_frame"):
            return Finding("in_iterator", (type(iterator).__name__, name))

    if statement is None or statement.last_line != statement.node.end_lineno:
        return None
    nodes = list(ast.walk(statement.node))
    for_loops = [loop for loop in function.loops if loop.contains_line(frame.f_lineno or 0) and loop.target is not None]
    if len(slots) > len(for_loops) and any(isinstance(node, ast.comprehension) for node in nodes):
        return Finding("in_comprehension")
    if callees:
        driver = _find_driver(nodes, callees[0].f_code.co_name)
        if driver is not None:
            return Finding("in_driver", (driver, name))
    return None


def _find_driver(nodes: Sequence[ast.AST], callee_name: str) -> str | None:
    """Return the name of a function, such as ``map``, that a statement uses to call ``callee_name`` repeatedly."""
    for node in nodes:
        if isinstance(node, ast.Call) and node.args:
            driver = ast.unparse(node.func).rpartition(".")[2]
            callback_name = ast.unparse(node.args[0]).rpartition(".")[2]
            if driver in _ITERATING_FUNCTIONS and callee_name in (callback_name, "<lambda>"):
                return driver
    return None


class LoopTracker:
    """Identifies the training loops from the call stacks of forwards and optimizer steps.

    Args:
        on_exit: Called when a training loop ends; see ``LoopExitWatcher``.
        on_header: Called with its frame when the outermost loop is about to start an iteration or to end. Called with
            None when another loop becomes the outermost one.
    """

    def __init__(
        self, on_exit: Callable[[FrameType, LoopExit], None], on_header: Callable[[FrameType | None], None]
    ) -> None:
        self.has_exited = False
        """Whether the program has left its outermost training loop since the last step."""
        self.problem: Finding | None = None
        """Why the last step has no usable loop head, or an empty string."""
        self.training_loops: Sequence[ActiveLoop] = ()
        """The loops that enclose the last step, outermost first."""
        self.exit_watcher = LoopExitWatcher(self._handle_exit, on_header)
        self.setup = SetupLoopDetector(self._clear_stack_cache)
        self.has_started = False
        """Whether a training forward has run in a training loop."""
        self.is_driven_from_outside = False
        """Whether the outermost loop was entered again, although no loop on this thread's stack encloses it."""
        self.step_loop: StatementId | None = None
        """If set, the loops inside this one iterate within a step, although they enclose the step."""
        self._on_exit = on_exit
        self._on_header = on_header
        self._last_step_stack: StackInfo | None = None
        self._current_exit: LoopExit | None = None
        self._stack_cache: dict[tuple[int, ...], StackInfo] = {}
        self._sites_with_forward: set[LoopSite] = set()
        self._innermost_loops: dict[LoopSite, ActiveLoop] = {}
        self._scalars_by_site: dict[LoopSite, Mapping[str, object]] = {}
        self._seen_stack_ids: set[int] = set()
        self._step_loops: dict[tuple[int, ...], list[_StepLoop]] = {}
        """The current training loops, innermost first, by the key of each stack on which a step has run in them."""
        self._on_head: Callable[[FrameType], None] = lambda frame: None
        self._head_offsets: dict[int, set[int]] = {}
        self._tracing = Tracing()

    @property
    def is_settled(self) -> bool:
        """Whether the last step ran in a training loop whose exit is watched, and no stop at its head is pending."""
        return not self.problem and self.exit_watcher.is_watching and not self._tracing.is_active

    def inspect_stack(self, frame: FrameType) -> StackInfo:
        """Return the running loops on the stack that ends at ``frame``. Results are cached."""
        key = _stack_key(frame)
        stack_info = self._stack_cache.get(key)
        if stack_info is None:
            if len(self._stack_cache) >= MAX_CACHED_STACKS:
                self._clear_stack_cache()
            stack_info = _analyze_stack(frame)
            self._stack_cache[key] = stack_info
        return stack_info

    def _clear_stack_cache(self) -> None:
        self._stack_cache.clear()
        self._seen_stack_ids.clear()
        self._step_loops.clear()

    def check_setup_loops(self, frame: FrameType, *, is_at_step: bool = False) -> None:
        """Reclassify setup loops that have repeated. Do not call this while a resume is restoring variables."""
        previous_calls = self.setup.calls
        is_repeated = False
        if is_at_step:
            self.setup.follow_sweep()
            if self.has_exited or not self.training_loops:
                is_repeated = self._has_restarted(self.inspect_stack(frame))
            if is_repeated and not previous_calls:
                self.is_driven_from_outside = True

        self.setup.reclassify_repeated(frame, is_repeated=is_repeated)
        if self.setup.calls != previous_calls:
            self._on_header(None)

    def _has_restarted(self, stack_info: StackInfo) -> bool:
        """Return whether a step re-enters a finished outermost loop, or repeats the last step outside any loop."""
        if stack_info.loops:
            return self.has_exited and stack_info.loops[0].site in self._scalars_by_site
        return stack_info is self._last_step_stack

    def on_forward(self, frame: FrameType) -> bool:
        """Record a training forward, and return whether it runs in a loop."""
        stack_info = self.inspect_stack(frame)
        if not self.has_started and (stack_info.loops or stack_info.setup_loops):
            self.setup.on_forward(frame)
            stack_info = self.inspect_stack(frame)
            if not stack_info.loops:
                self.check_setup_loops(frame)
                stack_info = self.inspect_stack(frame)
            self.has_started = bool(stack_info.loops)

        if id(stack_info) not in self._seen_stack_ids:
            self._seen_stack_ids.add(id(stack_info))
            self._sites_with_forward.update(loop.site for loop in stack_info.loops)
            self._sites_with_forward.update(stack_info.setup_loops)
        return bool(stack_info.loops)

    def is_repeated_forward(self, frame: FrameType) -> bool:
        """Return whether a forward runs in a loop, on a stack that ``on_forward`` has already seen."""
        stack_info = self._stack_cache.get(_stack_key(frame))
        return stack_info is not None and id(stack_info) in self._seen_stack_ids and bool(stack_info.loops)

    def on_repeated_step(self, frame: FrameType) -> bool:
        """Record an optimizer step in the loops of the previous step. Return False if it needs ``on_step`` instead."""
        step_loops = self._step_loops.get(_stack_key(frame))
        return step_loops is not None and self._record_scalars(frame, step_loops) == self.exit_watcher.watched_key

    def _record_scalars(self, frame: Any, step_loops: Sequence[_StepLoop]) -> list[tuple[int, SourceLoop]]:
        """Keep the numbers and scalar tensors that the loops have assigned. No other value is kept alive.

        Returns:
            The id of each loop's frame with the loop, outermost first.
        """
        running = []
        scalars: dict[str, object] = {}
        depth = -1
        for active, assigned, namespace in step_loops:
            if active.depth != depth:  # the loops of one function share its variables
                for _ in range(active.depth - max(0, depth)):
                    frame = frame.f_back
                depth = active.depth
                variables = frames.variables(frame, assigned) if namespace is None else namespace
                scalars = {}
                for name in assigned:
                    value: Any = variables.get(name)
                    if type(value) in NUMBERS:
                        scalars[name] = value
                    elif type(value) is torch.Tensor and value.dim() == 0 and value._base is None:
                        scalars[name] = value.data
            self._scalars_by_site[active.site] = scalars
            running.append((id(frame), active.loop))
        return running[::-1]

    def on_step(self, frame: FrameType, watch_exit: bool = False) -> bool:
        """Record an optimizer step, and return whether it runs in a loop that contains training forwards.

        Args:
            frame: The innermost frame at the step.
            watch_exit: Whether to watch for the end of the enclosing training loops.
        """
        self.has_exited = False
        stack_info = self.inspect_stack(frame)
        self._last_step_stack = stack_info
        training_loops = [active for active in stack_info.loops if active.site in self._sites_with_forward]
        if self.step_loop is not None:
            depths = (depth for depth, active in enumerate(training_loops, 1) if active.site.loop == self.step_loop)
            training_loops = training_loops[: next(depths, None)]

        if not frames.has_known_layout():
            self.problem = Finding("unknown_frames", (sys.version.split()[0],))
        elif stack_info.problem or training_loops:
            self.problem = stack_info.problem
        else:
            self.problem = Finding("no_loop")
        if training_loops:
            self._innermost_loops[training_loops[-1].site] = training_loops[-1]

        step_loops = []
        frames_and_loops = []
        loop_frame: Any = frame
        depth = 0
        for active in reversed(training_loops):
            for _ in range(active.depth - depth):
                loop_frame = loop_frame.f_back
            depth = active.depth
            assigned, _ = control_flow(active.code).assigned_and_dead(loop_frame.f_lasti)
            step_loops.append(_StepLoop(active, assigned, scope_of(loop_frame).names))
            frames_and_loops.append((loop_frame, active.loop))
        self._record_scalars(frame, step_loops)

        if [active.site for active in training_loops] != [active.site for active in self.training_loops]:
            self._step_loops.clear()
        self.training_loops = training_loops
        if training_loops and watch_exit and (not self.problem or has_code(self.problem, "no_loop_head")):
            self.exit_watcher.watch(frames_and_loops[::-1])
            if not self.problem:
                self._step_loops[_stack_key(frame)] = step_loops
        return bool(training_loops)

    def ignore_setup_step(self) -> None:
        """Clear ``NO_LOOP_REASON``, because the last step was part of the setup and needed no loop."""
        if has_code(self.problem, "no_loop"):
            self.problem = None

    def inner_loop_may_exit_early(self) -> bool:
        """Return whether an inner training loop can exit early while the outermost loop continues."""
        for inner_loop in self.training_loops[1:]:
            is_in_other_function = inner_loop.code is not self.training_loops[0].code
            for node in ast.walk(inner_loop.loop.statement.node):
                if isinstance(node, (ast.While, ast.Break)):
                    return True
                if isinstance(node, ast.Return) and is_in_other_function:
                    return True
        return False

    def watch_current_loop(self) -> None:
        """Watch for the end of the loop in which the program has just resumed, which may precede the next step."""
        call_stack = program_stack(sys._getframe())
        for frame in call_stack[setup_depth(call_stack) :]:
            loops = [loop for loop in function_for_frame(frame).loops if loop.contains_line(frame.f_lineno or 0)]
            if loops:
                self.exit_watcher.watch([(frame, loops[0])], is_at_line_start=frame is call_stack[-1])
                self.exit_watcher.rearm()
                return

    def _handle_exit(self, frame: FrameType, loop_exit: LoopExit) -> None:
        if not loop_exit.is_inner:
            self.has_exited = True
            self.stop_tracing()
        self._current_exit = loop_exit
        try:
            self._on_exit(frame, loop_exit)
        finally:
            self._current_exit = None

    def get_call_path(self, frame: FrameType) -> tuple[CallPath, list[Mapping[str, object]]]:
        """Return the call path to ``frame``, and the scalar variables of each ended loop as of its last step."""
        self.check_setup_loops(frame)
        running = [active.site for active in self.inspect_stack(frame).loops]
        exit_id = None
        if self._current_exit is not None:
            exit_statement = self._current_exit.statement
            exit_id = exit_statement.id
            calls = tuple(statement.id for _, statement in calling_statements(frame))
            loops = function_for_frame(frame).loops
            running = [
                active.site
                for active in self.inspect_stack(frame).loops
                if active.depth and self._current_exit.is_inner
            ]
            running += [
                LoopSite(calls, loop.statement.id) for loop in loops if loop.contains_line(exit_statement.first_line)
            ]

        ended = [site for site in self._scalars_by_site if site not in running]
        return CallPath(running, ended, exit_id), [self._scalars_by_site[site] for site in ended]

    def restore_ended_loops(self, ended: Sequence[LoopSite], scalars: Sequence[Mapping[str, object]]) -> None:
        """Restore the ended loops and their scalar variables from a snapshot."""
        self._scalars_by_site.update(zip(ended, scalars, strict=False))

    def stop_at_head(self, on_head: Callable[[FrameType], None]) -> None:
        """Call ``on_head`` once, when the program next reaches the head of a training loop."""
        self._on_head = on_head
        self._head_offsets = {}
        for step_loop in self._innermost_loops.values():
            self._head_offsets.setdefault(id(step_loop.code), set()).add(step_loop.loop.head_offset)
        self._tracing.start(self._select_frame, self._select_frame)

    def stop_tracing(self) -> None:
        """Cancel a pending ``stop_at_head``."""
        if self._tracing.is_active:
            self._tracing.stop()
            self.exit_watcher.rearm()

    def _select_frame(self, frame: FrameType) -> tuple[TraceHandler, bool] | None:
        heads = self._head_offsets.get(id(frame.f_code))
        if heads is None:
            return None
        flow = control_flow(frame.f_code)
        needs_opcodes = any(flow.lines[index] == flow.lines[index - 1] for index in map(flow.index, heads))
        return self._on_event, needs_opcodes

    def _on_event(self, frame: FrameType, event: str) -> None:
        if event not in ("line", "opcode") or frame.f_lasti not in self._head_offsets.get(id(frame.f_code), ()):
            return
        stack_info = self.inspect_stack(frame)
        if not stack_info.loops or stack_info.problem:
            return

        innermost = stack_info.loops[-1]
        is_at_head = innermost.depth == 0 and innermost.loop.head_offset == frame.f_lasti
        if is_at_head and innermost.site in self._innermost_loops:
            self.stop_tracing()
            self._on_head(frame)
