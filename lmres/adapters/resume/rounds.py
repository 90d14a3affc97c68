"""Let the program make real steps on its way to the captured one, and bring it back to where the seeker goes on.

The steps count for nothing: the restore overwrites what they compute. They are made for what they build on the way.

1. A round ends when its loop is about to begin the next one, or to be left. So the end of an epoch does not run.
2. From there the program goes on at the head of that loop. Or it begins its outermost loop again: an exception ends the
   functions that this loop has called, and a jump leads to the loop's first line.
3. An evaluation in a round is cut short after a few forwards. All ranks count them alike.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from types import CodeType, FrameType, GeneratorType

import torch

from lmres.adapters.interpose.patches import untraced
from lmres.adapters.program import loop_end
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.program.route import WITHIN_A_STEP, Route, Running, Site
from lmres.adapters.program.source import SourceLoop, function_of
from lmres.adapters.resume.sandbox import NOTHING, nothing_for, wrap_call
from lmres.adapters.resume.seeker import Seeker, is_loop
from lmres.adapters.variables import frames
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.scopes import stack
from lmres.errors import ResumeError

EVALUATIONS = 3
"""So many forwards without gradients of one trained model in a row are an evaluation."""
FEW_ITEMS = 4
"""A loop with no more items left is not cut: it may be the one over the names of the evaluations."""
SPARE_STEPS = 64
"""A round may have further steps, of other optimizers."""


class _Back(BaseException):
    """Ends the functions between the outermost loop and the innermost one."""


class RoundRunner:
    """Runs rounds in the seeker's sandbox. ``on_over`` gets the loops of the last step, each with its frame. It sets
    the seeker's route, and returns whether the next head is in the present round of all outer loops."""

    def __init__(
        self,
        engine: ProgramEngine,
        seeker: Seeker,
        route: Route,
        on_over: Callable[[Sequence[tuple[FrameType, Running]]], bool],
    ) -> None:
        self._sites = (*route.running, *route.ended)
        self._engine, self._seeker, self._on_over = engine, seeker, on_over
        self._last_step = 0
        self._until: Site | None = None
        self._loops: Sequence[Running] = ()
        self._outermost: Running | None = None
        """Set while the program returns to this loop."""
        self._evaluations: Counter[int] = Counter()
        untraced(RoundRunner._catching.__code__)

    def begin(self, steps: int = 1, until: Site | None = None) -> None:
        """Let the program make so many steps. With ``until`` it then runs on to the head of that loop."""
        self._last_step, self._until, self._loops = self._engine.rounds.count + steps, until, ()
        self._engine.ours.watch(self._seeker.keep_tracing)
        self._seeker.let_run(self._follow)

    def stepped(self) -> None:
        """Note an optimizer step in a loop. Raises ResumeError."""
        beyond = self._engine.rounds.count - self._last_step
        if beyond > SPARE_STEPS:
            raise ResumeError(
                "the program has not come back to the head of its loop after the round that it had to run"
            )
        self._loops = self._engine.loops.training if beyond >= 0 else ()

    # -- going back ----------------------------------------------------------------------------------------------------

    def _follow(self, frame: FrameType) -> None:
        """Handle the beginning of a line in a function on the route."""
        if self._outermost is None and self._loops and self._is_over(frame):
            running = self._running(frame)
            if self._on_over(running) and running[-1][0] is frame and running[-1][1].loop.has(frame.f_lineno):
                loop = running[-1][1].loop
                if frame.f_lasti != loop.head and _head_line(frame, loop) > loop.statement.last:
                    _jump(frame, _head_line(frame, loop))
                self._seeker.seek_again(frame, loop, is_at_head=True)
                return
            self._outermost = running[0][1]
        if self._outermost is None:
            return
        if frame.f_code is not self._outermost.code:
            raise _Back
        loop = self._outermost.loop
        if loop.has(frame.f_lineno):  # else it was the loop's last round
            for line in (_head_line(frame, loop), loop.statement.first):  # a direct jump could end behind the loop
                if not _is_between_statements(frame):
                    return  # the next line tries again
                _jump(frame, line)
        self._outermost = None
        self._seeker.seek_again(frame, loop, is_at_head=False)

    def _is_over(self, frame: FrameType) -> bool:
        if self._until is not None:
            heads = (loop for loop in function_of(frame).loops if loop.head == frame.f_lasti)
            return any(is_loop(self._until, frame, loop) for loop in heads)
        *outer, inner = self._loops
        if frame.f_code is not inner.code:
            return any(frame.f_code is each.code for each in outer)
        is_in_body = inner.loop.statement.last < frame.f_lineno <= inner.loop.end and frame.f_lasti != inner.loop.head
        return not is_in_body or loop_end.leaves_at(frame, inner.loop)

    def _running(self, frame: FrameType) -> list[tuple[FrameType, Running]]:
        """Return the loops in which the rounds end, each with its frame if that still runs."""
        loops = self._loops if self._until is None else self._engine.loops.place(frame).loops
        by_code = {each.f_code: each for each in stack(frame)}
        return [(by_code[each.code], each) for each in loops if each.code in by_code]

    def guard_call(self, frame: FrameType) -> None:
        """If this frame of a loop is about to make a call, let the return to the loop end that call."""
        wrap_call(frame, functools.partial(self._catching, frame.f_code))

    def _catching(self, code: CodeType, called: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        try:
            result = called(*args, **kwargs)
        except _Back as back:
            self._come_back(code, back)
            return nothing_for(sys._getframe())
        if type(result) is GeneratorType and _yields_from(sys._getframe(1)):
            return self._delegating(code, result)
        return result

    def _delegating(
        self, code: CodeType, generator: Generator[object, object, object]
    ) -> Generator[object, object, object]:
        try:
            return (yield from generator)
        except _Back as back:
            self._come_back(code, back)
            return NOTHING

    def _come_back(self, code: CodeType, back: _Back) -> None:
        if self._outermost is None or self._outermost.code is not code:
            raise back
        self._seeker.keep_tracing()  # Python has dropped the trace function that has raised

    # -- evaluations ---------------------------------------------------------------------------------------------------

    def before_module(self, module: torch.nn.Module, frame: FrameType) -> None:
        """End the loops of an evaluation with their present rounds."""
        if torch.is_grad_enabled():
            self._evaluations.clear()
            return
        self._evaluations[id(module)] += 1
        if self._evaluations[id(module)] < EVALUATIONS or not any(each.requires_grad for each in module.parameters()):
            return
        is_in_training = False
        for each in stack(frame):
            loops, flow = function_of(each).running(each), flow_of(each.f_code)
            of_training = (at for at, loop in enumerate(loops, 1) for site in self._sites if is_loop(site, each, loop))
            outer = max(of_training, default=0)
            is_in_training |= outer > 0
            if not is_in_training or each.f_code in WITHIN_A_STEP:
                continue
            is_asking = flow.instructions[flow.index(each.f_lasti)].opname in ("FOR_ITER", "SEND")
            slots = flow.iterators(each.f_lasti)[sum(loop.target is not None for loop in loops[:outer]) :]
            for slot in slots[:-1] if is_asking else slots:  # a running instruction has taken the last one
                if operator.length_hint(frames.on_stack(each, slot), FEW_ITEMS + 1) > FEW_ITEMS:
                    frames.put_on_stack(each, slot, iter(()))
            for loop in (loop for loop in loops[outer:] if loop.target is None):
                self._seeker.end_loop(each, loop)


def _yields_from(frame: FrameType) -> bool:
    """Return whether the call that this frame makes is that of a ``yield from``."""
    flow = flow_of(frame.f_code)
    following = flow.instructions[flow.index(frame.f_lasti) + 1 :][:2]
    return any(each.opname == "GET_YIELD_FROM_ITER" for each in following)


def _head_line(frame: FrameType, loop: SourceLoop) -> int:
    flow = flow_of(frame.f_code)
    return flow.lines[flow.index(loop.head)]


def _open_blocks(frame: FrameType) -> dict[int, Callable[..., object]]:
    """Return the ``__exit__`` of each ``with`` block that this frame is in, by its slot on the stack."""
    flow, found = flow_of(frame.f_code), {}
    held = [frames.on_stack(frame, slot) for slot in range(flow.depths[flow.index(frame.f_lasti)])]
    for at, each in enumerate(held):
        if getattr(each, "__name__", "") == "__exit__":  # since Python 3.14 its object has a slot of its own
            found[at] = each if hasattr(each, "__self__") else functools.partial(each, held[at + 1])
    return found


def _is_between_statements(frame: FrameType) -> bool:
    """Return whether the stack has only what loops and unfinished ``with`` blocks keep there. From other places Python
    3.10 jumps with a wrong stack, and 3.12 to the end of the loop."""
    flow, blocks = flow_of(frame.f_code), _open_blocks(frame)
    depth = flow.depths[flow.index(frame.f_lasti)]
    kept = len(flow.iterators(frame.f_lasti)) + len(blocks) * (2 if sys.version_info >= (3, 14) else 1)
    is_leaving_block = any(slot >= flow.depths[flow.lines.index(frame.f_lineno)] for slot in blocks)
    return depth <= kept and not is_leaving_block


def _jump(frame: FrameType, line: int) -> None:
    """Jump to a line, and leave the ``with`` blocks on the way. Of the places of a line, Python takes the one with the
    deepest stack that fits."""
    flow, blocks = flow_of(frame.f_code), _open_blocks(frame)
    with warnings.catch_warnings(), contextlib.suppress(ValueError):  # the seeker then finds the next head, or fails
        warnings.simplefilter("ignore")  # of variables that are not assigned yet
        frame.f_lineno = line  # type: ignore[misc]
    for slot, leave in reversed(blocks.items()):
        if slot >= flow.depths[flow.index(frame.f_lasti)]:
            leave(None, None, None)
