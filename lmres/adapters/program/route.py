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
NO_LOOP = "the steps are not made by a for or while loop"
WITHIN_A_STEP: set[CodeType] = set()
"""Functions of frameworks whose loops make the parts of one step, such as the schedule of a pipeline."""
_DRIVERS = ("map", "starmap", "reduce", "accumulate", "filter")
_COMPREHENSIONS = ("<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")


class Site(NamedTuple):
    """A loop, and the calls that lead to it."""

    calls: tuple[Text, ...]
    loop: Text

    def __str__(self) -> str:
        return f"'{self.loop.text}' in {self.loop.module if self.loop.function == '<module>' else self.loop.function}"


class Route(NamedTuple):
    """The loops that lead to a snapshot. ``running``: outermost first; the last one is at its head, or at the statement
    ``exit`` (``loop_end``)."""

    running: Sequence[Site]
    ended: Sequence[Site]
    exit: Text | None = None

    @staticmethod
    def read(stored: Any) -> Route:
        running, ended = (
            [Site(tuple(Text(*c) for c in calls), Text(*loop)) for calls, loop in each] for each in stored[:2]
        )
        return Route(running, ended, Text(*stored[2]) if any(stored[2:]) else None)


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
    found = ((each, function_of(each).statement_at(each.f_lineno or 0)) for each in stack(frame) if each is not frame)
    return [(each, statement) for each, statement in found if statement is not None]


def _place(innermost: FrameType) -> StackPlace:
    depths: dict[int, int] = {}
    frame: FrameType | None = innermost
    while frame is not None:
        depths[id(frame)], frame = len(depths), frame.f_back
    running = stack(innermost)
    loops = []
    problems = []
    calls: list[Text] = []
    setup_loops = []
    setup_frames = setup_depth(running)
    for at, each in enumerate(running):
        function = function_of(each)
        for loop in function.running(each) if each.f_code not in WITHIN_A_STEP else ():
            site = Site(tuple(calls), loop.statement.text)
            if at < setup_frames:
                setup_loops.append(site)
            else:
                loops.append(Running(site, loop, each.f_code, depths[id(each)]))
        if (statement := function.statement_at(each.f_lineno or 0)) is not None:
            calls.append(statement.text)
        if problem := _problem(each, running[at + 1 :]):
            problems.append((len(loops), problem))
    first_problem = next((problem for before, problem in problems if before < len(loops) or not loops), "")
    return StackPlace(loops, first_problem, setup_loops)


def _problem(frame: FrameType, inner: Sequence[FrameType]) -> str:
    """Return what repeats the inner frames and is no loop that could be sought."""
    code = frame.f_code
    function = function_of(frame)
    name = "the main module" if code.co_name == "<module>" else code.co_name
    flow = flow_of(code)
    statement = function.statement_at(frame.f_lineno or 0)
    if code.co_name in _COMPREHENSIONS:
        return "a comprehension makes the steps"
    if not function.has_source:
        if flow.is_in_loop(frame.f_lasti):
            return f"{name} has no source ({code.co_filename})"
        return ""
    if any(loop.head < 0 for loop in function.running(frame)):
        return f"the loop in {name} has no body with lines of its own, or its source has changed"
    if is_program(code.co_filename) and any(each.f_code is code for each in inner) and not code.co_freevars:
        return f"{name} calls itself"
    loops = sum(loop.target is not None for loop in function.loops if loop.has(frame.f_lineno or 0))
    slots = flow.iterators(frame.f_lasti)
    asking = flow.instructions[flow.index(frame.f_lasti)].opname
    if asking == "FOR_ITER" and frames.has_known_layout():
        iterator = frames.on_stack(frame, slots[-1])
        if not hasattr(iterator, "gi_frame"):
            return f"{type(iterator).__name__} makes the steps, in {name}"
    is_simple = statement is not None and statement.last == statement.node.end_lineno
    nodes = list(ast.walk(statement.node)) if statement and is_simple else []
    if len(slots) > loops and any(isinstance(each, ast.comprehension) for each in nodes):
        return "a comprehension makes the steps"
    for call in (each for each in nodes if isinstance(each, ast.Call) and each.args and inner):
        driver, driven = (ast.unparse(each).rpartition(".")[2] for each in (call.func, call.args[0]))
        if driver in _DRIVERS and (driven == inner[0].f_code.co_name or inner[0].f_code.co_name == "<lambda>"):
            return f"{driver} makes the steps, in {name}"
    return ""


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
        each: FrameType | None = frame
        while each is not None:
            key += id(each.f_code), each.f_lasti
            each = each.f_back
        if (found := self._places.get(tuple(key))) is None:
            if len(self._places) >= MAX_PLACES:
                self._forget_places()
            found = _place(frame)
            self._places[tuple(key)] = found
        return found

    def _forget_places(self) -> None:
        self._places.clear()
        self._known.clear()

    def check_setup_loops(self, frame: FrameType, *, is_at_step: bool = False) -> None:
        """Look whether a setup loop has repeated. Do not call this while a resume writes the variables."""
        before = self.setup.calls
        is_repeated = False
        if is_at_step:
            self.setup.follow_sweep()
            is_repeated = (self.has_left or not self.training) and self._has_begun_again(self.place(frame))
            self.is_driven_from_outside |= is_repeated and not before
        self.setup.check(frame, is_repeated=is_repeated)
        if self.setup.calls != before:
            self._on_header()

    def _has_begun_again(self, place: StackPlace) -> bool:
        """Return whether a step is in an outermost loop that has ended, or repeats the last step without any loop."""
        if place.loops:
            return self.has_left and place.loops[0].site in self._stepped
        return place is self._last_step

    def at_forward(self, frame: FrameType) -> bool:
        """Note a training forward. Return whether it is in a loop."""
        place = self.place(frame)
        if not self.has_begun and (place.loops or place.setup_loops):
            self.setup.at_forward(frame)
            place = self.place(frame)
            if not place.loops:
                self.check_setup_loops(frame)
                place = self.place(frame)
            self.has_begun = bool(place.loops)
        if id(place) not in self._known:
            self._known.add(id(place))
            self._with_forwards.update(each.site for each in place.loops)
            self._with_forwards.update(place.setup_loops)
        return bool(place.loops)

    def at_step(self, frame: FrameType, watches_end: bool = False) -> bool:
        """Note an optimizer step. Return whether it is in a loop with training forwards."""
        self.has_left = False
        place = self.place(frame)
        self._last_step = place
        training = [each for each in place.loops if each.site in self._with_forwards]
        self.problem = place.problem or ("" if training else NO_LOOP)
        if not frames.has_known_layout():
            self.problem = f"the frames of Python {sys.version.split()[0]} cannot be read"
        if training:
            self._homes[training[-1].site] = training[-1]
        left: Mapping[str, object] = {}
        depth = 0
        inner = None
        framed = []
        for each in reversed(training):
            for _ in range(each.depth - depth):
                frame = frame.f_back  # type: ignore[assignment]
            if each.code is not inner:  # the loops of one function share its variables
                left = _left_by_loops(frame)
            self._stepped[each.site] = left
            depth = each.depth
            inner = each.code
            framed.append((frame, each.loop))
        self.training = training
        if training and watches_end and not self.problem:
            self.end.watch(framed[::-1])
        return bool(training)

    def excuse_set_up_step(self) -> None:
        """Note that the set-up has made the last step, so it needed no loop."""
        if self.problem == NO_LOOP:
            self.problem = ""

    def may_cut_rounds(self) -> bool:
        """Return whether an inner loop of the last step can end early while the outermost one goes on."""
        return any(
            isinstance(node, (ast.While, ast.Break)) or (isinstance(node, ast.Return) and each.code is not outer.code)
            for outer in self.training[:1]
            for each in self.training[1:]
            for node in ast.walk(each.loop.statement.node)
        )

    def watch_end(self) -> None:
        """Watch the loop in which a new process has just arrived. It may end before its next step."""
        running = stack(sys._getframe())
        for frame in running[setup_depth(running) :]:
            if loops := [loop for loop in function_of(frame).loops if loop.has(frame.f_lineno or 0)]:
                self.end.watch([(frame, loops[0])], has_arrived=frame is running[-1])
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
        running = [each.site for each in self.place(frame).loops]
        leaving = None
        if self._exit is not None:
            leaving = self._exit.statement
            calls = tuple(statement.text for _, statement in calls_to(frame))
            loops = function_of(frame).loops
            running = [each.site for each in self.place(frame).loops if each.depth and self._exit.is_inner]
            running += [Site(calls, loop.statement.text) for loop in loops if loop.has(leaving.first)]
        ended = [site for site in self._stepped if site not in running]
        return Route(running, ended, leaving.text if leaving else None), [self._stepped[site] for site in ended]

    def recall(self, ended: Sequence[Site], left: Sequence[Mapping[str, object]]) -> None:
        """Take over the ended loops of the earlier process."""
        self._stepped.update(zip(ended, left, strict=False))

    def stop_at_head(self, on_head: Callable[[FrameType], None]) -> None:
        """Call ``on_head`` once, when the body of a loop that makes steps begins."""
        self._on_head = on_head
        self._heads = {}
        for home in self._homes.values():
            self._heads.setdefault(id(home.code), set()).add(home.loop.head)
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
        return self._on_event, any(flow.lines[at] == flow.lines[at - 1] for at in map(flow.index, heads))

    def _on_event(self, frame: FrameType, event: str) -> None:
        if event in ("line", "opcode") and frame.f_lasti in self._heads.get(id(frame.f_code), ()):
            place = self.place(frame)
            here = [each for each in place.loops if each.loop.head == frame.f_lasti and not each.depth]
            if here and here[-1] is place.loops[-1] and here[-1].site in self._homes and not place.problem:
                self.stop_tracing()
                self._on_head(frame)


def _left_by_loops(frame: FrameType) -> dict[str, object]:
    """Return the single numbers that the frame's running loops have assigned. No other value is kept alive."""
    return {
        name: value if type(value) in NUMBERS else value.data
        for name, value in read_loop_variables(frame).items()
        if type(value) in NUMBERS or (type(value) is torch.Tensor and not value.dim() and value._base is None)
    }
