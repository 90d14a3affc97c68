"""Steer a restarted program along a captured call path, by tracing the functions on that path.

The program runs its setup as usual. Loops that had finished before the snapshot are skipped. Each loop that was running
starts its first iteration, and the captured variables are written at its head. The head of the innermost loop is the
restore point: there the iterators of all running loops are set to their captured positions, and tracing ends. The time
to seek therefore does not depend on how long the run has trained.

Seeking can be suspended to let the program run a warm-up iteration (see ``warmup``).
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
from lmres.adapters.runtime.call_stack import module_of
from lmres.adapters.schema.position import CallPath, LoopSite, StatementId
from lmres.adapters.variables import frames
from lmres.autoresume.interpose.line_watcher import preserve_opcode_events
from lmres.autoresume.interpose.tracing import TraceFunction, TraceHandler, Tracing
from lmres.autoresume.program import loop_end
from lmres.autoresume.program.call_path import calling_statements
from lmres.autoresume.program.source import SourceLoop, Statement, function_for_frame
from lmres.autoresume.resume.checkpoint_reads.deferred_reads import DeferredReads
from lmres.autoresume.resume.seeking.untraced_setup import IMPORT_FUNCTION, UntracedSetup
from lmres.autoresume.resume.side_effects.placeholders import skip_instruction
from lmres.autoresume.resume.side_effects.sandbox import Sandbox

MAX_GUARDED_EVENTS = 5000
"""Maximum number of trace events for the sandbox in a function off the call path. Its callers stay guarded."""
_WATCHED = Sandbox.WATCHED | DeferredReads.WATCHED
_COMPUTE_ONLY = frozenset({"_no_grad_wrapper", "_propagate_op_sharding_dispatch_slow_path", "create_block_mask"})
"""Functions of torch that run much Python code without outside effects.

They clip gradients, plan DTensor's operators, and build the masks of FlexAttention.
"""


class SeekListener(Protocol):
    """Receives the seeker's events. Each method may stop the seeker. A ``frame`` is the one that runs the loop."""

    def on_first_loop(self, frame: FrameType) -> None:
        """Handle the start of the first loop on the call path, which ends the setup."""

    def on_loop_skipped(self, frame: FrameType, loop: SourceLoop, index: int) -> None:
        """Handle the skipping of the finished loop ``CallPath.ended[index]``."""

    def on_loop_head(self, frame: FrameType, loop: SourceLoop, *, is_last: bool) -> None:
        """Handle the head of a loop that was running at the snapshot. The last head is the seeker's target."""

    def on_loop_exited(self, site: LoopSite) -> None:
        """Handle the program's exit from a running loop of the call path before it reached the target."""


class Seeker:
    """Traces the program along a call path, skips the finished loops, and notifies a listener at each loop.

    Args:
        call_path: The path to follow. If it is empty, the seeker only reports calls to ``sandbox`` and
            ``deferred_reads``.
        listener: Receives the loop events.
        sandbox: Inspects and guards the program's calls.
        deferred_reads: Inspects the calls that may use unread tensors.
        match_any_caller: Whether a running loop matches regardless of the calls that lead to it.
        after_blocked_call: Called for each line on the call path once a call was blocked or a loop was skipped, except
            during warm-up iterations.
        on_error: Called with an error in the steering of a loop, before that error would reach the program.
    """

    def __init__(
        self,
        call_path: CallPath,
        listener: SeekListener,
        sandbox: Sandbox,
        deferred_reads: DeferredReads | None = None,
        *,
        match_any_caller: bool,
        after_blocked_call: Callable[[FrameType], None] = lambda frame: None,
        on_error: Callable[[Exception], None] = lambda error: None,
    ) -> None:
        self._on_error = on_error
        self._on_loop_instruction: Callable[[FrameType], None] | None = None
        self._on_warmup_line: Callable[[FrameType], None] | None = None
        self._deferred_reads = deferred_reads
        self._after_blocked_call = after_blocked_call
        self.call_path = call_path
        self._listener = listener
        self._sandbox = sandbox
        self._match_any_caller = match_any_caller

        sites = (*call_path.running, *call_path.ended)
        texts = [text for site in sites for text in (*site.calls, site.loop)]
        self._functions = {(text.module, text.function) for text in texts}
        self._function_names = {name for _, name in self._functions}
        self._tracing = Tracing()
        self._untraced = UntracedSetup(self._tracing, texts, match_any_caller=match_any_caller)
        self._loop_functions = {(site.loop.module, site.loop.function) for site in sites}

        self._is_abandoning = False
        self._is_active = False
        self._is_past_setup = False
        self._event_counts: dict[int, int] = {}
        self._cleanup = contextlib.ExitStack()

    @property
    def has_call_path(self) -> bool:
        return bool(self.call_path.running)

    def watch_all_calls(self) -> bool:
        """Trace the rest of the setup without pauses. Return whether calls are now being traced."""
        self._untraced.stop()
        return self._tracing.is_tracing_calls

    @property
    def is_in_warmup(self) -> bool:
        """Whether the program is running a warm-up iteration."""
        return self._is_active and self._on_warmup_line is not None

    def set_call_path(self, call_path: CallPath) -> None:
        """Change the seeker's target. The new call path must go through the same functions."""
        self.call_path = call_path

    def set_loop_instruction_hook(self, on_instruction: Callable[[FrameType], None] | None) -> None:
        """Set the hook that runs before each instruction inside a loop of a function on the call path, or clear it."""
        self._on_loop_instruction = on_instruction

    def begin_warmup(self, on_line: Callable[[FrameType], None]) -> None:
        """Suspend seeking, so that no loop is skipped and no variable is written.

        Args:
            on_line: Called for each line of a function on the call path, until it calls ``resume_seeking``.
        """
        self._on_warmup_line = on_line

    def abandon_statement(self) -> None:
        """Skip the rest of the statement whose call was aborted, until ``resume_seeking``."""
        self._is_abandoning = True

    def resume_seeking(self, frame: FrameType, loop: SourceLoop, *, is_at_head: bool) -> None:
        """Continue seeking after a warm-up iteration.

        Args:
            frame: The frame that runs the loop.
            loop: The loop at which seeking continues.
            is_at_head: True if the frame is at the loop head, False if it is at the ``for`` or ``while`` statement.
        """
        self._on_warmup_line = None
        self._is_abandoning = False
        self.refresh_tracing()
        tracer = self._tracer_of(frame)
        assert tracer is not None
        tracer.reset_loop(frame, loop, is_inside=is_at_head or not loop.contains_line(frame.f_lineno))

    def refresh_tracing(self) -> None:
        """Reinstall the trace function, which Python drops when it raises.

        During a warm-up iteration, tracing stays paused in code that the sandbox exempts, such as a forward pass.
        """
        if self._is_active:
            is_traced = self._on_warmup_line is None or self._sandbox.is_guarding
            self._tracing.reinstall(is_paused=not is_traced)
            self._sandbox.watch_c_calls(enabled=is_traced)

    def end_loop(self, frame: FrameType, loop: SourceLoop) -> None:
        """End a ``while`` loop after its current iteration. The frame need not be on the call path."""
        tracer = self._tracer_of(frame) or _FrameTracer(self, is_on_path=False)
        tracer.loops_to_end.add(loop)
        self._tracing.trace_frame(frame, tracer, needs_opcodes=True)

    def clear_call_path(self) -> None:
        self.call_path = CallPath((), ())
        self._function_names = set()
        self._tracing.untrace_all()

    def start(self) -> None:
        """Install the trace function. Must be called before the program's code runs."""
        self._is_active = True
        self._cleanup.enter_context(preserve_opcode_events())
        sys._getframe().f_trace_opcodes = True  # Python 3.12 sends no opcode events unless a frame asked beforehand
        self._sandbox.set_blocked_call_hook(self.refresh_tracing)
        self._sandbox.set_new_tracer_hook(self._tracing.expect_guest)

        # Ignore all other functions, to keep the setup fast.
        self._tracing.function_filter = _WATCHED | self._function_names | {IMPORT_FUNCTION}
        self._tracing.start(self._select_tracer, self._on_call)
        if self.has_call_path and ("__main__", "<module>") not in self._functions:
            self._watch_new_threads()

    def _watch_new_threads(self) -> None:
        """Move the tracing to the first new thread that calls a function with a training loop."""
        previous_trace: Any = threading.gettrace()

        def on_call(frame: FrameType, event: str, argument: object) -> TraceFunction | None:
            if not self._is_active or self._is_past_setup:
                sys.settrace(previous_trace)
                return frame.f_trace

            name = frame.f_code.co_name
            if name in self._function_names and (module_of(frame), name) in self._loop_functions:
                sys.settrace(previous_trace)
                training_thread.claim()
                self._tracing.start(self._select_tracer, self._on_call)
            return frame.f_trace

        def restore_trace() -> None:
            if threading.gettrace() is on_call:
                threading.settrace(previous_trace)

        threading.settrace(on_call)
        self._cleanup.callback(restore_trace)

    def stop(self) -> None:
        if self._is_active:
            self._is_active = False
            self._tracing.stop()
            self._cleanup.close()

    def _on_call(self, frame: FrameType) -> tuple[TraceHandler, bool] | None:
        """Inspect a new frame. Return its trace handler and whether that needs opcode events, or None to ignore it."""
        if self._untraced.is_import(frame):
            return self._untraced.on_import_event, True

        name = frame.f_code.co_name
        if name in _COMPUTE_ONLY and self.is_in_warmup and module_of(frame).startswith("torch."):
            return self._sandbox.exempt_call, True
        if name in self._sandbox.WATCHED:
            self._sandbox.on_call(frame)
        if name in DeferredReads.WATCHED and self._deferred_reads is not None:
            self._deferred_reads.on_call(frame)
        return self._select_tracer(frame)

    def _select_tracer(self, frame: FrameType) -> tuple[_FrameTracer, bool] | None:
        """Like ``_on_call``, but only select the frames that are on the call path or that the sandbox guards."""
        tracer = self._tracer_of(frame)  # a generator is called again after each yield
        if tracer is None:
            name = frame.f_code.co_name
            is_on_path = name in self._function_names and (module_of(frame), name) in self._functions
            if not is_on_path:
                needs_guard = self.has_call_path and self._sandbox.guards(frame)
                if not needs_guard or not self.may_trace(frame):
                    return None
            tracer = _FrameTracer(self, is_on_path=is_on_path)
        return tracer, self._is_past_setup

    def _tracer_of(self, frame: FrameType) -> _FrameTracer | None:
        handler = self._tracing.get_handler(frame)
        return handler if isinstance(handler, _FrameTracer) else None

    def may_trace(self, frame: FrameType) -> bool:
        """Count a trace event of the frame's function, and return whether it is below ``MAX_GUARDED_EVENTS``."""
        count = self._event_counts.get(id(frame.f_code), 0) + 1
        self._event_counts[id(frame.f_code)] = count
        return count < MAX_GUARDED_EVENTS

    def enter_loop(self, frame: FrameType, loop: SourceLoop) -> LoopSite | None:
        """Handle the start of a loop statement. Return the loop's site, or None if it is not on the call path."""
        site = self.find_site(frame, loop)
        if site is None:
            return None

        if not self._is_past_setup:
            self._is_past_setup = True
            self._tracing.function_filter = None
            self._untraced.stop()
            self._listener.on_first_loop(frame)
            if self._is_active:
                self._trace_opcodes_of_stack(frame)
        if self.should_skip(site):
            self._listener.on_loop_skipped(frame, loop, self.call_path.ended.index(site))
        return site

    def _trace_opcodes_of_stack(self, frame: FrameType) -> None:
        for caller, _ in traceback.walk_stack(frame):
            tracer = self._tracer_of(caller)
            if tracer is not None:
                self._tracing.trace_frame(caller, tracer, needs_opcodes=True)

    def should_skip(self, site: LoopSite) -> bool:
        """Return whether this loop had ended before the snapshot, and must not run now."""
        return site not in self.call_path.running and self._is_active and not self.is_in_warmup

    def find_site(self, frame: FrameType, loop: SourceLoop) -> LoopSite | None:
        """Return the site on the call path that corresponds to a live loop, or None. Exact callers take priority."""
        calls = calling_statements(frame)
        running = [site for site in self.call_path.running if matches_loop(site, frame, loop)]
        ended = [
            site
            for site in self.call_path.ended
            if matches_loop(site, frame, loop) and _matches_calls(calls, site.calls)
        ]

        for site in running:
            if _matches_calls(calls, site.calls):
                return site
        if ended:
            return ended[0]
        for site in running:
            if self._match_any_caller or _matches_calls(calls, site.calls, is_exact=False):
                return site
        return None

    def is_on_call_path(self, frame: FrameType) -> bool:
        """Return whether the frame's current statement leads to the captured loop head."""
        function = function_for_frame(frame)
        module = module_of(frame)
        name = frame.f_code.co_name
        statement = function.statement_at(frame.f_lineno or 0)
        if statement is None:
            return False

        for text in self.call_path.running[-1].calls:
            if text.module == module and text.function == name:
                call = function.find(text)
                if call is statement or (call is not None and call.is_exclusive_with(statement)):
                    return True
        return False


class _FrameTracer:
    """Handles the trace events of one frame: tracks its loops for the seeker and guards its calls for the sandbox."""

    def __init__(self, seeker: Seeker, *, is_on_path: bool) -> None:
        self._seeker = seeker
        self._is_on_path = is_on_path
        self._entered_loops: dict[SourceLoop, LoopSite | None] = {}
        self._visited_heads: set[SourceLoop] = set()
        self._gates: dict[int, object] = {}
        """By instruction offset, the operands to substitute so that the loop being skipped exits."""
        self.loops_to_end: set[SourceLoop] = set()
        self._pending_exit: tuple[int, SourceLoop] | None = None
        self._is_guarded = not is_on_path

    def __call__(self, frame: FrameType, event: str) -> None:
        try:
            self._on_event(frame, event)
        except Exception as error:
            self._seeker._on_error(error)
            raise

    def _on_event(self, frame: FrameType, event: str) -> None:
        seeker = self._seeker
        if not seeker._is_active or not (self._is_on_path or self.loops_to_end or seeker.may_trace(frame)):
            seeker._tracing.untrace_frame(frame)
            return
        if not seeker._is_past_setup and self._is_before_path(frame, event):
            return

        if self.loops_to_end and event == "line":
            self._end_loops(frame)
        if self._is_on_path and event == "line":
            if seeker._on_warmup_line is not None:
                seeker._on_warmup_line(frame)
            elif seeker._sandbox.skip_count:
                seeker._after_blocked_call(frame)
            self._track_loops(frame)
            self._is_guarded = not seeker.is_on_call_path(frame)

        if event in ("line", "opcode"):
            self._check_loop_heads(frame)
        if event == "opcode" and seeker._is_active:
            if frame.f_lasti in self._gates:
                frames.replace_operand(frame, self._gates[frame.f_lasti])
            elif seeker._is_abandoning and self._entered_loops:
                skip_instruction(frame, is_abandoned=True)
            elif self._is_guarded:
                seeker._sandbox.guard_call(frame)
            if self._entered_loops and seeker._on_loop_instruction is not None:
                seeker._on_loop_instruction(frame)

    def _is_before_path(self, frame: FrameType, event: str) -> bool:
        """Handle a setup event if its line cannot lead to the training loop. Return whether it was handled."""
        untraced = self._seeker._untraced
        is_covered = untraced.covers_line(frame)
        if event == "line":
            self._seeker._tracing.trace_frame(frame, self, needs_opcodes=is_covered)
        elif event == "opcode" and is_covered:
            untraced.on_instruction(frame)
        return is_covered

    def reset_loop(self, frame: FrameType, loop: SourceLoop, *, is_inside: bool) -> None:
        """Forget the progress through a loop and its nested loops, so that their heads are reported again.

        Unless ``is_inside`` is true, the start of the loop statement is also handled again.
        """
        nested_loops = {other for other in self._entered_loops if loop.contains_line(other.statement.first_line)}
        self._visited_heads = {
            other for other in self._visited_heads if not loop.contains_line(other.statement.first_line)
        }
        remaining_loops = [
            other for other in self._entered_loops if other not in nested_loops or (is_inside and other is loop)
        ]
        self._entered_loops = {other: self._seeker.find_site(frame, other) for other in remaining_loops}

    def _end_loops(self, frame: FrameType) -> None:
        for loop in list(self.loops_to_end):
            if not loop.contains_line(frame.f_lineno):
                self.loops_to_end.remove(loop)
                self._gates = {}
            elif frame.f_lineno <= loop.statement.last_line and not self._gates:
                with contextlib.suppress(ValueError):  # ``exit_values`` covers only the first copy of the loop test
                    frame.f_lineno = loop.statement.first_line  # type: ignore[misc]
                self._skip_loop(frame, loop)

    def _track_loops(self, frame: FrameType) -> None:
        """Detect the loops that the current line enters or leaves, and skip an entered loop that had finished."""
        seeker = self._seeker
        line = frame.f_lineno
        for loop in function_for_frame(frame).loops:
            if loop in self._entered_loops and not loop.contains_line(line) and loop.statement.node.end_lineno != line:
                self._gates = {}
                site = self._entered_loops.pop(loop)
                if site is not None and site in seeker.call_path.running and seeker._is_active:
                    seeker._listener.on_loop_exited(site)
            elif loop not in self._entered_loops and loop.contains_line(line) and seeker._is_active:
                site = seeker.enter_loop(frame, loop)
                self._entered_loops[loop] = site
                if site is not None and seeker.should_skip(site):
                    self._skip_loop(frame, loop)
                    return

    def _skip_loop(self, frame: FrameType, loop: SourceLoop) -> None:
        self._gates = loop.exit_values
        if not loop.exit_values:
            loop.jump_out(frame)

    def _check_loop_heads(self, frame: FrameType) -> None:
        """Notify the listener if the frame has reached the head of a running loop, or the captured loop exit."""
        seeker = self._seeker
        call_path = seeker.call_path
        for loop, site in list(self._entered_loops.items()):
            if loop in self._visited_heads or site is None or site not in call_path.running or not seeker._is_active:
                continue
            is_last = site == call_path.running[-1] and not seeker.is_in_warmup
            if is_last and call_path.exit == call_path.running[-1].loop:
                if loop.target is None or frame.f_lasti in loop.exit_values:
                    with loop_end.restoring_at_header(frame, loop):
                        seeker._listener.on_loop_head(frame, loop, is_last=True)
            elif loop.head_offset == frame.f_lasti:
                self._visited_heads.add(loop)
                if is_last and call_path.exit:
                    self._go_to_exit(frame, loop, site, call_path.exit)
                else:
                    self._pending_exit = None
                    seeker._listener.on_loop_head(frame, loop, is_last=is_last)

        if self._pending_exit is not None:
            exit_line, exit_loop = self._pending_exit
            if exit_line == frame.f_lineno and seeker._is_active:
                seeker._listener.on_loop_head(frame, exit_loop, is_last=True)

    def _go_to_exit(self, frame: FrameType, loop: SourceLoop, site: LoopSite, exit_text: StatementId) -> None:
        """Move from the loop head to the statement at which the captured process left the loop.

        Args:
            frame: The frame that runs the loop.
            loop: The innermost training loop.
            site: The loop's entry in the call path.
            exit_text: Identifies the statement that left the loop.
        """
        listener = self._seeker._listener
        line = loop_end.jump_to_exit(frame, loop, function_for_frame(frame).find(exit_text))
        if line < 0:  # the statement is unreachable
            listener.on_loop_exited(site)
        elif line == 0:  # the jump succeeded
            self._pending_exit = None
            listener.on_loop_head(frame, loop, is_last=True)
        else:  # the program must run up to that line
            self._pending_exit = (line, loop)
            listener.on_loop_head(frame, loop, is_last=False)


def matches_loop(site: LoopSite, frame: FrameType, loop: SourceLoop) -> bool:
    """Return whether a captured site refers to this loop statement, regardless of the calls that lead to it."""
    text = loop.statement.id
    is_same_function = site.loop.module == text.module and site.loop.function == text.function
    return is_same_function and function_for_frame(frame).find(site.loop) is loop.statement


def _matches_calls(
    calls: Sequence[tuple[FrameType, Statement]], expected: Sequence[StatementId], *, is_exact: bool = True
) -> bool:
    """Return whether the live call statements match the captured ones.

    If ``is_exact`` is false, a different call also matches once the expected call has become unreachable. The program
    may take another branch after it has loaded a user checkpoint.
    """
    functions = [(statement.id.module, statement.id.function) for _, statement in calls]
    if functions != [(text.module, text.function) for text in expected]:
        return False

    for (frame, statement), text in zip(calls, expected, strict=True):
        expected_call = function_for_frame(frame).find(text)
        is_unreachable = (
            expected_call is None
            or expected_call.first_line < statement.first_line
            or expected_call.is_exclusive_with(statement)
        )
        if expected_call is not statement and (is_exact or not is_unreachable):
            return False
    return True
