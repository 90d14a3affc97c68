"""Know the loops in which a live program trains, and stop it at the head of one.

A snapshot is taken at a *head*: where the body of the innermost loop around a forward and its step begins again. No
function is called there, so the lines of that one function are traced, from the step on, and only when a snapshot is
due. The *route* to a head is part of the snapshot: the loops that run, and those that have made steps and have
ended.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Any, NamedTuple

import torch

from lmres.adapters.interpose.tracing import OnEvent, Tracing
from lmres.adapters.program.loop_end import Exit, LoopEnd
from lmres.adapters.program.setup_loops import SetupLoops, read_loop_variables
from lmres.adapters.program.source import SourceLoop, Statement, Text, function_of
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.nodes import NUMBERS
from lmres.adapters.variables.scopes import is_program, setup_depth, stack

MAX_PLACES = 1024
NO_LOOP = "the training steps do not run in a for or while loop"
_IN_COMPREHENSION = "the training steps run in a comprehension"
WITHIN_A_STEP: set[CodeType] = set()
"""Functions of frameworks whose loops make the parts of one step, such as the schedule of a pipeline."""
_DRIVERS = ("map", "starmap", "reduce", "accumulate", "filter")
_COMPREHENSIONS = ("<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")


class Site(NamedTuple):
    """A loop, and the calls that lead to it."""

    calls: tuple[Text, ...]
    loop: Text

    def __str__(self) -> str:
        scope = self.loop.module if self.loop.function == "<module>" else self.loop.function
        return f"'{self.loop.text}' in {scope}"


class Route(NamedTuple):
    """The loops that lead to a snapshot. ``running``: outermost first; the last one is at its head, or at the statement
    ``exit`` (``loop_end``)."""

    running: Sequence[Site]
    ended: Sequence[Site]
    exit: Text | None = None

    @staticmethod
    def read(stored: Any) -> Route:
        running, ended, *optional = stored
        exit_statement = Text(*optional[0]) if any(optional) else None
        return Route(_read_sites(running), _read_sites(ended), exit_statement)


def _read_sites(stored: Any) -> list[Site]:
    sites = []
    for stored_calls, stored_loop in stored:
        calls = tuple(Text(*call) for call in stored_calls)
        sites.append(Site(calls, Text(*stored_loop)))
    return sites


class Running(NamedTuple):
    """A loop that runs. ``depth``: of the loop's frame, counted from the innermost frame of any kind."""

    site: Site
    loop: SourceLoop
    code: CodeType
    depth: int


@dataclass(frozen=True, slots=True)
class StackPlace:
    """What a stack shows. ``problem``: why a new process could not be brought there."""

    loops: Sequence[Running]
    problem: str
    setup_loops: Sequence[Site] = ()


def calls_to(frame: FrameType) -> list[tuple[FrameType, Statement]]:
    """Return the frames below this one that have a source, each with the statement that it runs."""
    calls = []
    for caller in stack(frame):
        if caller is frame:
            continue
        statement = function_of(caller).statement_at(caller.f_lineno or 0)
        if statement is not None:
            calls.append((caller, statement))
    return calls


def _place(innermost: FrameType) -> StackPlace:
    depths: dict[int, int] = {}
    frame: FrameType | None = innermost
    while frame is not None:
        depths[id(frame)] = len(depths)
        frame = frame.f_back

    call_stack = stack(innermost)
    loops = []
    problems = []
    calls: list[Text] = []
    setup_loops = []
    num_setup_frames = setup_depth(call_stack)
    for index, frame in enumerate(call_stack):
        function = function_of(frame)
        if frame.f_code not in WITHIN_A_STEP:
            for loop in function.running(frame):
                site = Site(tuple(calls), loop.statement.text)
                if index < num_setup_frames:
                    setup_loops.append(site)
                else:
                    loops.append(Running(site, loop, frame.f_code, depths[id(frame)]))
        statement = function.statement_at(frame.f_lineno or 0)
        if statement is not None:
            calls.append(statement.text)
        if problem := _problem(frame, call_stack[index + 1 :]):
            problems.append((len(loops), problem))

    for num_enclosing_loops, problem in problems:
        if num_enclosing_loops < len(loops) or not loops:
            return StackPlace(loops, problem, setup_loops)
    return StackPlace(loops, "", setup_loops)


def _problem(frame: FrameType, inner: Sequence[FrameType]) -> str:
    """Return what repeats the inner frames and is no loop that could be sought."""
    code = frame.f_code
    function = function_of(frame)
    name = "the main module" if code.co_name == "<module>" else code.co_name
    flow = flow_of(code)
    statement = function.statement_at(frame.f_lineno or 0)

    if code.co_name in _COMPREHENSIONS:
        return _IN_COMPREHENSION
    if not function.has_source:
        if flow.is_in_loop(frame.f_lasti):
            return f"{name} has no source code available ({code.co_filename})"
        return ""
    if any(loop.head < 0 for loop in function.running(frame)):
        return f"the body of the loop in {name} is not on a separate line, or its source file changed"
    if is_program(code.co_filename) and any(callee.f_code is code for callee in inner) and not code.co_freevars:
        return f"{name} calls itself recursively"

    slots = flow.iterators(frame.f_lasti)
    opname = flow.instructions[flow.index(frame.f_lasti)].opname
    if opname == "FOR_ITER" and frames.has_known_layout():
        iterator = frames.on_stack(frame, slots[-1])
        if not hasattr(iterator, "gi_frame"):
            return f"the training steps run inside an iterator of type {type(iterator).__name__}, in {name}"

    if statement is None or statement.last != statement.node.end_lineno:
        return ""
    nodes = list(ast.walk(statement.node))
    for_loops = [loop for loop in function.loops if loop.has(frame.f_lineno or 0) and loop.target is not None]
    if len(slots) > len(for_loops) and any(isinstance(node, ast.comprehension) for node in nodes):
        return _IN_COMPREHENSION
    if inner:
        driver = _find_driver(nodes, inner[0].f_code.co_name)
        if driver is not None:
            return f"the training steps run inside {driver}(), in {name}"
    return ""


def _find_driver(nodes: Sequence[ast.AST], callee_name: str) -> str | None:
    for node in nodes:
        if isinstance(node, ast.Call) and node.args:
            driver = ast.unparse(node.func).rpartition(".")[2]
            callback_name = ast.unparse(node.args[0]).rpartition(".")[2]
            if driver in _DRIVERS and callee_name in (callback_name, "<lambda>"):
                return driver
    return None


class LoopWatch:
    """Learns the loops from the stacks of forwards and steps. ``LoopEnd`` describes the two callbacks."""

    def __init__(self, on_left: Callable[[FrameType, Exit], None], on_header: Callable[[], None]) -> None:
        self.has_left = False
        """The program has left its outermost loop since the last step."""
        self.problem = ""
        """Why the last step has no head."""
        self.training: Sequence[Running] = ()
        """The loops of the last step, outermost first."""
        self.end = LoopEnd(self._left, on_header)
        self.setup = SetupLoops(self._forget_places)
        self.has_begun = False
        """A training forward has run in a training loop."""
        self.is_driven_from_outside = False
        """The outermost loop has begun again, and no loop on this thread's stack has called it."""
        self._on_left = on_left
        self._on_header = on_header
        self._last_step: StackPlace | None = None
        self._exit: Exit | None = None
        self._places: dict[tuple[int, ...], StackPlace] = {}
        self._with_forwards: set[Site] = set()
        self._homes: dict[Site, Running] = {}
        self._stepped: dict[Site, Mapping[str, object]] = {}
        self._known: set[int] = set()
        self._on_head: Callable[[FrameType], None] = lambda frame: None
        self._heads: dict[int, set[int]] = {}
        self._tracing = Tracing()

    def place(self, frame: FrameType) -> StackPlace:
        key: list[int] = []
        caller: FrameType | None = frame
        while caller is not None:
            key += id(caller.f_code), caller.f_lasti
            caller = caller.f_back

        stack_info = self._places.get(tuple(key))
        if stack_info is None:
            if len(self._places) >= MAX_PLACES:
                self._forget_places()
            stack_info = _place(frame)
            self._places[tuple(key)] = stack_info
        return stack_info

    def _forget_places(self) -> None:
        self._places.clear()
        self._known.clear()

    def check_setup_loops(self, frame: FrameType, *, is_at_step: bool = False) -> None:
        """Look whether a setup loop has repeated. Do not call this while a resume writes the variables."""
        previous_calls = self.setup.calls
        is_repeated = False
        if is_at_step:
            self.setup.follow_sweep()
            if self.has_left or not self.training:
                is_repeated = self._has_begun_again(self.place(frame))
            if is_repeated and not previous_calls:
                self.is_driven_from_outside = True

        self.setup.check(frame, is_repeated=is_repeated)
        if self.setup.calls != previous_calls:
            self._on_header()

    def _has_begun_again(self, place: StackPlace) -> bool:
        """Return whether a step is in an outermost loop that has ended, or repeats the last step without any loop."""
        if place.loops:
            return self.has_left and place.loops[0].site in self._stepped
        return place is self._last_step

    def at_forward(self, frame: FrameType) -> bool:
        """Note a training forward. Return whether it is in a loop."""
        stack_info = self.place(frame)
        if not self.has_begun and (stack_info.loops or stack_info.setup_loops):
            self.setup.at_forward(frame)
            stack_info = self.place(frame)
            if not stack_info.loops:
                self.check_setup_loops(frame)
                stack_info = self.place(frame)
            self.has_begun = bool(stack_info.loops)

        if id(stack_info) not in self._known:
            self._known.add(id(stack_info))
            self._with_forwards.update(loop.site for loop in stack_info.loops)
            self._with_forwards.update(stack_info.setup_loops)
        return bool(stack_info.loops)

    def at_step(self, frame: FrameType, watches_end: bool = False) -> bool:
        """Note an optimizer step. Return whether it is in a loop with training forwards."""
        self.has_left = False
        stack_info = self.place(frame)
        self._last_step = stack_info
        training_loops = [active for active in stack_info.loops if active.site in self._with_forwards]

        if not frames.has_known_layout():
            self.problem = f"lmres cannot read the stack frames of Python {sys.version.split()[0]}"
        elif stack_info.problem or training_loops:
            self.problem = stack_info.problem
        else:
            self.problem = NO_LOOP
        if training_loops:
            self._homes[training_loops[-1].site] = training_loops[-1]

        scalars: Mapping[str, object] = {}
        depth = 0
        previous_code = None
        frames_and_loops = []
        for active in reversed(training_loops):
            for _ in range(active.depth - depth):
                frame = frame.f_back  # type: ignore[assignment]
            if active.code is not previous_code:  # the loops of one function share its variables
                scalars = _left_by_loops(frame)
            self._stepped[active.site] = scalars
            depth = active.depth
            previous_code = active.code
            frames_and_loops.append((frame, active.loop))

        self.training = training_loops
        if training_loops and watches_end and not self.problem:
            self.end.watch(frames_and_loops[::-1])
        return bool(training_loops)

    def excuse_set_up_step(self) -> None:
        """Note that the set-up has made the last step, so it needed no loop."""
        if self.problem == NO_LOOP:
            self.problem = ""

    def may_cut_rounds(self) -> bool:
        """Return whether an inner loop of the last step can end early while the outermost one goes on."""
        for inner_loop in self.training[1:]:
            is_in_other_function = inner_loop.code is not self.training[0].code
            for node in ast.walk(inner_loop.loop.statement.node):
                if isinstance(node, (ast.While, ast.Break)):
                    return True
                if isinstance(node, ast.Return) and is_in_other_function:
                    return True
        return False

    def watch_end(self) -> None:
        """Watch the loop in which a new process has just arrived. It may end before its next step."""
        call_stack = stack(sys._getframe())
        for frame in call_stack[setup_depth(call_stack) :]:
            loops = [loop for loop in function_of(frame).loops if loop.has(frame.f_lineno or 0)]
            if loops:
                self.end.watch([(frame, loops[0])], has_arrived=frame is call_stack[-1])
                self.end.renew()
                return

    def _left(self, frame: FrameType, found: Exit) -> None:
        if not found.is_inner:
            self.has_left = True
            self.stop_tracing()
        self._exit = found
        try:
            self._on_left(frame, found)
        finally:
            self._exit = None

    def route(self, frame: FrameType) -> tuple[Route, list[Mapping[str, object]]]:
        """Return the route to this head, and what each ended loop had assigned at its last step."""
        self.check_setup_loops(frame)
        running = [active.site for active in self.place(frame).loops]
        exit_id = None
        if self._exit is not None:
            exit_statement = self._exit.statement
            exit_id = exit_statement.text
            calls = tuple(statement.text for _, statement in calls_to(frame))
            loops = function_of(frame).loops
            running = [active.site for active in self.place(frame).loops if active.depth and self._exit.is_inner]
            running += [Site(calls, loop.statement.text) for loop in loops if loop.has(exit_statement.first)]

        ended = [site for site in self._stepped if site not in running]
        return Route(running, ended, exit_id), [self._stepped[site] for site in ended]

    def recall(self, ended: Sequence[Site], left: Sequence[Mapping[str, object]]) -> None:
        """Take over the ended loops of the earlier process."""
        self._stepped.update(zip(ended, left, strict=False))

    def stop_at_head(self, on_head: Callable[[FrameType], None]) -> None:
        """Call ``on_head`` once, when the body of a loop that makes steps begins."""
        self._on_head = on_head
        self._heads = {}
        for step_loop in self._homes.values():
            self._heads.setdefault(id(step_loop.code), set()).add(step_loop.loop.head)
        self._tracing.start(self._choose, self._choose)

    def stop_tracing(self) -> None:
        if self._tracing.is_on:
            self._tracing.stop()
            self.end.renew()

    def _choose(self, frame: FrameType) -> tuple[OnEvent, bool] | None:
        heads = self._heads.get(id(frame.f_code))
        if heads is None:
            return None
        flow = flow_of(frame.f_code)
        needs_opcodes = any(flow.lines[index] == flow.lines[index - 1] for index in map(flow.index, heads))
        return self._on_event, needs_opcodes

    def _on_event(self, frame: FrameType, event: str) -> None:
        if event not in ("line", "opcode") or frame.f_lasti not in self._heads.get(id(frame.f_code), ()):
            return
        stack_info = self.place(frame)
        if not stack_info.loops or stack_info.problem:
            return

        innermost = stack_info.loops[-1]
        is_at_head = innermost.depth == 0 and innermost.loop.head == frame.f_lasti
        if is_at_head and innermost.site in self._homes:
            self.stop_tracing()
            self._on_head(frame)


def _left_by_loops(frame: FrameType) -> dict[str, object]:
    """Return the single numbers that the frame's running loops have assigned. No other value is kept alive."""
    scalars = {}
    for name, value in read_loop_variables(frame).items():
        if type(value) in NUMBERS:
            scalars[name] = value
        elif type(value) is torch.Tensor and value.dim() == 0 and value._base is None:
            scalars[name] = value.data
    return scalars
