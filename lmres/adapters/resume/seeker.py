"""Lead a new process along a captured route, by tracing the functions on it.

The program runs its set-up. A loop that had ended is left out. Each loop that was running begins its first round as
usual, and at the head of its body the captured variables are written back. At the head of the last one the process has
arrived: the iterators of all running loops are set to their places, and tracing ends. So the time does not depend on
the age of the run. In between the seeker can let the program run a round (``building``).
"""

from __future__ import annotations

import contextlib
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any, Protocol

from lmres.adapters.interpose import training_thread
from lmres.adapters.interpose.lines import instructions_kept
from lmres.adapters.interpose.tracing import OnEvent, TraceFunction, Tracing
from lmres.adapters.program import loop_end
from lmres.adapters.program.route import Route, Site, calls_to
from lmres.adapters.program.source import SourceLoop, Statement, Text, function_of
from lmres.adapters.resume.sandbox import Sandbox
from lmres.adapters.resume.unread import UnreadTensors
from lmres.adapters.resume.untraced_setup import IMPORTER, UntracedSetup
from lmres.adapters.variables import frames
from lmres.adapters.variables.scopes import module_of

MAX_GUARDED = 5000
"""So many instructions of a function beside the route are traced, for the sandbox. Its callers stay guarded."""
_WATCHED = Sandbox.WATCHED | UnreadTensors.WATCHED
_COMPUTE_ONLY = frozenset({"_no_grad_wrapper", "_propagate_op_sharding_dispatch_slow_path"})
"""Functions of torch that run much Python code without outside effects: gradient clipping, and DTensor's planning."""


class Stops(Protocol):
    """What happens on the way. Each method gets the frame of the loop, and may stop the seeker."""

    def at_first_loop(self, frame: FrameType) -> None:
        """The set-up has ended."""

    def at_ended(self, frame: FrameType, loop: SourceLoop, number: int) -> None:
        """This one of the route's ended loops is left out."""

    def at_head(self, frame: FrameType, loop: SourceLoop, *, is_last: bool) -> None:
        """The body of a running loop begins. At the last one the program has arrived."""

    def is_lost(self, site: Site) -> None:
        """The program has left this running loop without arriving."""


class Seeker:
    """Traces the program along a route, and calls ``stops`` on the way.

    Args:
        route: Where to lead the program. On an empty one the seeker only shows calls to ``sandbox`` and ``unread``.
        is_loose: A running loop is found whatever calls lead to it.
        after_refusal: Gets each line on the route once the sandbox has refused a call, outside of rounds.
    """

    def __init__(
        self,
        route: Route,
        stops: Stops,
        sandbox: Sandbox,
        unread: UnreadTensors | None = None,
        *,
        is_loose: bool,
        after_refusal: Callable[[FrameType], None] = lambda frame: None,
    ) -> None:
        self._on_call_in_loop: Callable[[FrameType], None] | None = None
        self._follow_round: Callable[[FrameType], None] | None = None
        self._unread = unread
        self._after_refusal = after_refusal
        self.route = route
        self._stops = stops
        self._sandbox = sandbox
        self._is_loose = is_loose

        sites = (*route.running, *route.ended)
        texts = [text for site in sites for text in (*site.calls, site.loop)]
        self._functions = {(text.module, text.function) for text in texts}
        self._names = {name for _, name in self._functions}
        self._tracing = Tracing()
        self._untraced = UntracedSetup(self._tracing, texts, is_loose=is_loose)
        self._loop_functions = {(site.loop.module, site.loop.function) for site in sites}

        self._is_on = False
        self._has_begun = False
        self._traced: dict[int, int] = {}
        self._while_on = contextlib.ExitStack()

    @property
    def has_route(self) -> bool:
        return bool(self.route.running)

    def watch_all_calls(self) -> bool:
        """Trace the rest of the setup without pauses. Return whether that works."""
        self._untraced.stop()
        return self._tracing.sees_calls

    @property
    def is_running(self) -> bool:
        """Whether the program runs a round."""
        return self._is_on and self._follow_round is not None

    def aim_at(self, route: Route) -> None:
        """Lead to another place in the same functions."""
        self.route = route

    def show_loops(self, on_instruction: Callable[[FrameType], None] | None) -> None:
        """Call this function at each instruction of a frame on the route that is in a loop. None ends that."""
        self._on_call_in_loop = on_instruction

    def let_run(self, follow: Callable[[FrameType], None]) -> None:
        """Leave no loop out and write nothing, until ``follow`` calls ``seek_again``. It gets the route's lines."""
        self._follow_round = follow

    def seek_again(self, frame: FrameType, loop: SourceLoop, *, is_at_head: bool) -> None:
        """Go on in a frame that is at the head of this loop, or else at its first line."""
        self._follow_round = None
        self.keep_tracing()
        tracer = self._follower_of(frame)
        assert tracer is not None
        tracer.forget(frame, loop, is_inside=is_at_head or not loop.has(frame.f_lineno))

    def keep_tracing(self) -> None:
        """Trace again after Python has dropped our function. But a round computes untraced."""
        if self._is_on:
            is_traced = self._follow_round is None or self._sandbox.is_guarding
            self._tracing.keep_on(is_paused=not is_traced)
            self._sandbox.watch_calls(is_on=is_traced)

    def end_loop(self, frame: FrameType, loop: SourceLoop) -> None:
        """Let a ``while`` loop in any running frame end with its present round."""
        tracer = self._follower_of(frame) or _Follower(self, is_on_route=False)
        tracer.ending.add(loop)
        self._tracing.follow(frame, tracer, needs_opcodes=True)

    def drop_route(self) -> None:
        self.route = Route((), ())
        self._names = set()
        self._tracing.leave_all()

    def start(self) -> None:
        self._is_on = True
        self._while_on.enter_context(instructions_kept())
        sys._getframe().f_trace_opcodes = True  # Python 3.12 traces no instructions unless a frame has asked before
        self._sandbox.after_refusals(self.keep_tracing)
        self._sandbox.before_new_tracers(self._tracing.expect_guest)

        self._tracing.only_names = _WATCHED | self._names | {IMPORTER}  # the set-up must stay quick
        self._tracing.start(self._choose, self._on_call)
        if self.has_route and ("__main__", "<module>") not in self._functions:
            self._watch_new_threads()

    def _watch_new_threads(self) -> None:
        """Move to the first new thread that calls a function with a training loop."""
        previous_trace: Any = threading.gettrace()

        def on_call(frame: FrameType, event: str, argument: object) -> TraceFunction | None:
            if not self._is_on or self._has_begun:
                sys.settrace(previous_trace)
                return frame.f_trace

            name = frame.f_code.co_name
            if name in self._names and (module_of(frame), name) in self._loop_functions:
                sys.settrace(previous_trace)
                training_thread.claim()
                self._tracing.start(self._choose, self._on_call)
            return frame.f_trace

        def restore_trace() -> None:
            if threading.gettrace() is on_call:
                threading.settrace(previous_trace)

        threading.settrace(on_call)
        self._while_on.callback(restore_trace)

    def stop(self) -> None:
        if self._is_on:
            self._is_on = False
            self._tracing.stop()
            self._while_on.close()

    def _on_call(self, frame: FrameType) -> tuple[OnEvent, bool] | None:
        if self._untraced.is_import(frame):
            return self._untraced.at_import_event, True

        name = frame.f_code.co_name
        if name in _COMPUTE_ONLY and self.is_running and module_of(frame).startswith("torch."):
            return self._sandbox.exempt_call, True
        if name in self._sandbox.WATCHED:
            self._sandbox.at_call(frame)
        if name in UnreadTensors.WATCHED and self._unread is not None:
            self._unread.at_call(frame)
        return self._choose(frame)

    def _choose(self, frame: FrameType) -> tuple[_Follower, bool] | None:
        tracer = self._follower_of(frame)  # a generator is called again after each yield
        if tracer is None:
            name = frame.f_code.co_name
            is_on_path = name in self._names and (module_of(frame), name) in self._functions
            if not is_on_path:
                needs_guard = self.has_route and self._sandbox.guards(frame)
                if not needs_guard or not self.may_trace(frame):
                    return None
            tracer = _Follower(self, is_on_route=is_on_path)
        return tracer, self._has_begun

    def _follower_of(self, frame: FrameType) -> _Follower | None:
        handler = self._tracing.handler_of(frame)
        return handler if isinstance(handler, _Follower) else None

    def may_trace(self, frame: FrameType) -> bool:
        count = self._traced.get(id(frame.f_code), 0) + 1
        self._traced[id(frame.f_code)] = count
        return count < MAX_GUARDED

    def enter(self, frame: FrameType, loop: SourceLoop) -> Site | None:
        """Handle the beginning of a loop statement. Return its site if it is on the route."""
        site = self.site_of(frame, loop)
        if site is None:
            return None

        if not self._has_begun:
            self._has_begun = True
            self._tracing.only_names = None
            self._untraced.stop()
            self._stops.at_first_loop(frame)
            if self._is_on:
                self._trace_opcodes_of_stack(frame)
        if self.should_skip(site):
            self._stops.at_ended(frame, loop, self.route.ended.index(site))
        return site

    def _trace_opcodes_of_stack(self, frame: FrameType) -> None:
        for caller, _ in traceback.walk_stack(frame):
            tracer = self._follower_of(caller)
            if tracer is not None:
                self._tracing.follow(caller, tracer, needs_opcodes=True)

    def should_skip(self, site: Site) -> bool:
        """Return whether this loop had ended before the snapshot, and must not run now."""
        return site not in self.route.running and self._is_on and not self.is_running

    def site_of(self, frame: FrameType, loop: SourceLoop) -> Site | None:
        calls = calls_to(frame)
        running = [site for site in self.route.running if is_loop(site, frame, loop)]
        ended = [site for site in self.route.ended if is_loop(site, frame, loop) and _leads(calls, site.calls)]

        for site in running:
            if _leads(calls, site.calls):
                return site
        if ended:
            return ended[0]
        for site in running:
            if self._is_loose or _leads(calls, site.calls, is_exact=False):
                return site
        return None

    def is_on_the_way(self, frame: FrameType) -> bool:
        """Return whether the frame's present statement leads to the captured head."""
        function = function_of(frame)
        module = module_of(frame)
        name = frame.f_code.co_name
        statement = function.statement_at(frame.f_lineno or 0)
        if statement is None:
            return False

        for text in self.route.running[-1].calls:
            if text.module == module and text.function == name:
                call = function.find(text)
                if call is statement or (call is not None and call.excludes(statement)):
                    return True
        return False


class _Follower:
    """Gets the trace events of one frame."""

    def __init__(self, seeker: Seeker, *, is_on_route: bool) -> None:
        self._seeker = seeker
        self._is_on_route = is_on_route
        self._inside: dict[SourceLoop, Site | None] = {}
        self._begun: set[SourceLoop] = set()
        self._gates: dict[int, object] = {}
        self.ending: set[SourceLoop] = set()
        self._exit: tuple[int, SourceLoop] | None = None
        self._is_guarded = not is_on_route

    def __call__(self, frame: FrameType, event: str) -> None:
        seeker = self._seeker
        if not seeker._is_on or not (self._is_on_route or self.ending or seeker.may_trace(frame)):
            seeker._tracing.leave(frame)
            return
        if not seeker._has_begun and self._is_before_path(frame, event):
            return

        if self.ending and event == "line":
            self._end_loops(frame)
        if self._is_on_route and event == "line":
            if seeker._follow_round is not None:
                seeker._follow_round(frame)
            elif seeker._sandbox.excuses:
                seeker._after_refusal(frame)
            self._follow_line(frame)
            self._is_guarded = not seeker.is_on_the_way(frame)

        if event in ("line", "opcode"):
            self._follow_heads(frame)
        if event == "opcode" and seeker._is_on:
            if frame.f_lasti in self._gates:
                frames.put_on_top(frame, self._gates[frame.f_lasti])
            elif self._is_guarded:
                seeker._sandbox.guard_call(frame)
            if self._inside and seeker._on_call_in_loop is not None:
                seeker._on_call_in_loop(frame)

    def _is_before_path(self, frame: FrameType, event: str) -> bool:
        """Handle an event of the setup, if its line cannot lead to the loop. Return whether that is so."""
        untraced = self._seeker._untraced
        is_covered = untraced.covers_line(frame)
        if event == "line":
            self._seeker._tracing.follow(frame, self, needs_opcodes=is_covered)
        elif event == "opcode" and is_covered:
            untraced.at_instruction(frame)
        return is_covered

    def forget(self, frame: FrameType, loop: SourceLoop, *, is_inside: bool) -> None:
        """Wait for the head of this loop again, and unless ``is_inside`` also for its beginning."""
        nested_loops = {other for other in self._inside if loop.has(other.statement.first)}
        self._begun = {other for other in self._begun if not loop.has(other.statement.first)}
        remaining_loops = [
            other for other in self._inside if other not in nested_loops or (is_inside and other is loop)
        ]
        self._inside = {other: self._seeker.site_of(frame, other) for other in remaining_loops}

    def _end_loops(self, frame: FrameType) -> None:
        for loop in list(self.ending):
            if not loop.has(frame.f_lineno):
                self.ending.remove(loop)
                self._gates = {}
            elif frame.f_lineno <= loop.statement.last and not self._gates:
                with contextlib.suppress(ValueError):  # only the first copy of its test has gates
                    frame.f_lineno = loop.statement.first  # type: ignore[misc]
                self._leave_out(frame, loop)

    def _follow_line(self, frame: FrameType) -> None:
        seeker = self._seeker
        line = frame.f_lineno
        for loop in function_of(frame).loops:
            if loop in self._inside and not loop.has(line) and loop.statement.node.end_lineno != line:
                self._gates = {}
                site = self._inside.pop(loop)
                if site is not None and site in seeker.route.running and seeker._is_on:
                    seeker._stops.is_lost(site)
            elif loop not in self._inside and loop.has(line) and seeker._is_on:
                site = seeker.enter(frame, loop)
                self._inside[loop] = site
                if site is not None and seeker.should_skip(site):
                    self._leave_out(frame, loop)
                    return

    def _leave_out(self, frame: FrameType, loop: SourceLoop) -> None:
        self._gates = loop.gates
        if not loop.gates:
            loop.jump_out(frame)

    def _follow_heads(self, frame: FrameType) -> None:
        seeker = self._seeker
        call_path = seeker.route
        for loop, site in list(self._inside.items()):
            if loop in self._begun or site is None or site not in call_path.running or not seeker._is_on:
                continue
            is_last = site == call_path.running[-1] and not seeker.is_running
            if is_last and call_path.exit == call_path.running[-1].loop:
                if loop.target is None or frame.f_lasti in loop.gates:
                    with loop_end.at_header(frame, loop):
                        seeker._stops.at_head(frame, loop, is_last=True)
            elif loop.head == frame.f_lasti:
                self._begun.add(loop)
                if is_last and call_path.exit:
                    self._go_to_exit(frame, loop, site, call_path.exit)
                else:
                    self._exit = None
                    seeker._stops.at_head(frame, loop, is_last=is_last)

        if self._exit is not None:
            exit_line, exit_loop = self._exit
            if exit_line == frame.f_lineno and seeker._is_on:
                seeker._stops.at_head(frame, exit_loop, is_last=True)

    def _go_to_exit(self, frame: FrameType, loop: SourceLoop, site: Site, exit_text: Text) -> None:
        """Move from the loop head to the statement at which the captured process left the loop."""
        listener = self._seeker._stops
        line = loop_end.go_to(frame, loop, function_of(frame).find(exit_text))
        if line < 0:  # the statement is unreachable
            listener.is_lost(site)
        elif line == 0:  # the jump succeeded
            self._exit = None
            listener.at_head(frame, loop, is_last=True)
        else:  # the program must run up to that line
            self._exit = (line, loop)
            listener.at_head(frame, loop, is_last=False)


def is_loop(site: Site, frame: FrameType, loop: SourceLoop) -> bool:
    text = loop.statement.text
    is_same_function = site.loop.module == text.module and site.loop.function == text.function
    return is_same_function and function_of(frame).find(site.loop) is loop.statement


def _leads(calls: Sequence[tuple[FrameType, Statement]], wanted: Sequence[Text], *, is_exact: bool = True) -> bool:
    """Return whether these frames run the wanted calls. If not ``is_exact``, another call counts once the wanted one
    cannot come any more: the program may take another branch after it has loaded its own checkpoint."""
    functions = [(statement.text.module, statement.text.function) for _, statement in calls]
    if functions != [(text.module, text.function) for text in wanted]:
        return False

    for (frame, statement), text in zip(calls, wanted, strict=True):
        expected_call = function_of(frame).find(text)
        is_unreachable = (
            expected_call is None or expected_call.first < statement.first or expected_call.excludes(statement)
        )
        if expected_call is not statement and (is_exact or not is_unreachable):
            return False
    return True
