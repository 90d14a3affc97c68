"""Count the program's steps, and call the other parts at the moments that concern them.

======= ================================================================ ==========================================
phase   ends                                                             what the program does
======= ================================================================ ==========================================
setup   at the first training forward, or the first loop of the route    it runs as in any start
seek    when the snapshot is restored                                    its first round and the heads of its loops
                                                                         run, in a sandbox
live    with the process                                                 it trains
======= ================================================================ ==========================================

A step that a gradient scaler skips counts too, since the program counts it. With several optimizers a new step begins
when an optimizer steps that has already stepped in the current one. After each step comes one *boundary*: at the head
of the loop if something is due there, else at the next training forward.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import Any, Protocol, TypeVar

import torch

from lmres.adapters.interpose import training_thread
from lmres.adapters.program.boundaries import CROSSED, STEPLESS, STEPLESS_BACKWARDS, Boundaries
from lmres.adapters.program.loop_end import Exit
from lmres.adapters.program.registry import ProgramObjects, Roots, WeakRegistry
from lmres.adapters.program.route import LoopWatch
from lmres.adapters.program.setup_loops import would_handle_errors
from lmres.adapters.program.skips import SkippedSteps
from lmres.adapters.runtime import device_waits, graphs, peer_errors
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.profiling import profiled
from lmres.adapters.runtime.steps import Rounds
from lmres.adapters.spi.engine import Phase
from lmres.adapters.spi.released import ReleasedEngine
from lmres.adapters.variables.scopes import stack
from lmres.errors import ResumeError
from lmres.system.torch_names import describe

_R = TypeVar("_R")

ROUND_BEGAN = "steps before the present round of the outermost loop"
SETUP_DEPTH = "frames that run only setup loops"
"""Keys of ``learned``."""
BLIND_STEPS = 3
BLIND = (
    "optimizer steps ran without a detectable forward pass. The program calls no nn.Module, or calls it inside a"
    " compiled or transformed function. Call or compile the module itself, or let the program save checkpoints"
)
SEVERAL_THREADS = (
    "the training is spread over several threads, whose positions cannot be restored together. Run the whole training"
    " loop in one thread, or let the program save checkpoints"
)
_LOOP_INSPECTION_FAILED = "failed to inspect the training loop"
_NO_OPTIMIZER = -1
ASIDE = 1 << 30  # more than any depth of calls
Arguments = tuple[Sequence[object], Mapping[str, object]]
"""The positional and the named arguments of a forward."""
Moment = tuple[FrameType, Arguments | None]
"""The innermost frame at a boundary, and the arguments of the forward if the boundary is at one."""


class Protection(Protocol):
    """What the engine tells the ``Checkpointer``, which documents the methods."""

    is_at_forwards: bool

    @property
    def states(self) -> dict[str, Any]: ...
    def at_forward(self, frame: FrameType, arguments: Arguments, *, is_in_loop: bool) -> None: ...
    def note_difference(self, reason: str) -> None: ...
    def at_work(self) -> None: ...
    def at_backward(self, tensors: Sequence[torch.Tensor], *, is_of_loss: bool) -> None: ...
    def updated(self, optimizer: torch.optim.Optimizer | None, *, is_new: bool) -> None: ...
    def check_numbers(self) -> None: ...
    def stepped(self, step: int) -> None: ...
    def wants_head(self, step: int) -> bool: ...
    def at_boundary(self, step: int, moment: Moment | None) -> None: ...
    def before_step(self, void: Sequence[int]) -> None: ...
    def forget(self) -> None: ...
    def release(self) -> None: ...


class ResumeListener(Protocol):
    """Leads a new process to its step. The engine tells it what the program does, until it has called ``go_on``."""

    def before_module(self, module: torch.nn.Module) -> None:
        """The program calls a module, to train or not."""

    def at_forward(self, frame: FrameType, arguments: Arguments, *, is_in_loop: bool) -> None:
        """A training forward begins."""

    def stepped_in_loop(self) -> None:
        """An optimizer has stepped in a loop with training forwards."""

    def ended(self) -> None:
        """The program has ended without an error."""

    def starts_at_step(self) -> None:
        """The program has said that it starts its loop at the step by itself."""

    def stop(self) -> None:
        """The program has failed, or this is a forked child."""


class Replica(Protocol):
    """Quorum mode. It is called at each boundary, at the head of the loop if there is one, also without protection."""

    def at_boundary(self, step: int, frame: FrameType, arguments: Arguments | None) -> None: ...
    def before_change(self, optimizer: torch.optim.Optimizer | None) -> None: ...


class Ending(Protocol):
    """Is told of each training forward, and of the ends of the loops: ``training_end.TrainingEnd``."""

    def set_empty_loop_callback(self, callback: Callable[[], None]) -> None: ...

    def notify_empty_loop(self) -> None: ...

    def at_forward(self, frame: FrameType) -> None: ...

    def left_loop(self, frame: FrameType, found: Exit) -> None: ...


class _Ours:
    """Marks code of the training thread as not the program's own while entered. ``limit`` bounds its time."""

    __slots__ = ("_engine", "limit", "on_change")

    def __init__(self, engine: ProgramEngine, limit: AbstractContextManager[None]) -> None:
        self._engine = engine
        self.limit = limit
        self.on_change: Callable[[], None] | None = None

    def watch(self, on_change: Callable[[], None] | None) -> None:
        """Call this function whenever our code begins or ends. None ends that."""
        self.on_change = on_change

    def __enter__(self) -> None:
        if threading.get_ident() == training_thread.ident:
            self._engine.inside += 1
            if self.on_change is not None:
                self.on_change()

    def __exit__(self, *error: object) -> None:
        if threading.get_ident() == training_thread.ident:
            self._engine.inside -= 1
            if self.on_change is not None:
                self.on_change()

    def changed(self) -> None:
        if self.on_change is not None and training_thread.is_current():
            self.on_change()


class StepCount(Rounds):
    """How the program's steps are counted, and how far the present one is."""

    __slots__ = ("attempts", "evaluation_counts", "has_forward", "started_at", "stepped_by")

    def __init__(self) -> None:
        super().__init__()
        self.attempts = 0
        self.started_at: int | None = None
        self.evaluation_counts = False
        """Count forwards in evaluation mode as training, because the program steps without any other forwards."""
        self.stepped_by: int | None = None
        """The optimizer that has stepped since the last boundary."""
        self.has_forward = False
        """A training forward has begun since the last optimizer step."""

    def start_at(self, step: int, stepped: Iterable[int]) -> None:
        self.count = step
        self.started_at = step
        self.stepped = set(stepped)
        self.stepped_by = None
        self.has_forward = False


class ProgramEngine(ReleasedEngine):
    """Knows the program's phase and step, and tells the checkpointer, the resumer and the replica what it does.

    It is the ``spi.engine.Engine`` of the adapters, which describes the members that have no description here.

    Args:
        resume_step: The step to return to, 0 for a start from the beginning.
        on_step: Gets each new step.
        on_problem: Gets why protection ends.
        limit: Bounds the time of everything that ``guarded`` runs.
        skipped: The first and the last step of each stretch whose updates are left out.
    """

    def __init__(
        self,
        *,
        resume_step: int,
        on_step: Callable[[int], None],
        on_problem: Callable[[str], None],
        limit: AbstractContextManager[None] | None = None,
        skipped: Iterable[Sequence[int]] = (),
    ) -> None:
        self.resume_step = resume_step
        self.learned: dict[str, Any] = {}
        self.lost_times: Sequence[tuple[float, float]] = []
        self.inside = 0
        self.ours = _Ours(self, limit if limit is not None else nullcontext())
        self.phase: Phase = "setup"
        self.steps = 0
        self.rounds = StepCount()
        self.objects = ProgramObjects()
        self.loops = LoopWatch(self._left_loop, lambda: self.learned.update({ROUND_BEGAN: self.steps}))
        self.boundaries = Boundaries()
        self.skips = SkippedSteps(skipped, self.objects)
        self._counted: weakref.ref[torch.optim.Optimizer] | None = None
        self.checkpointer: Protection | None = None
        self.resumer: ResumeListener | None = None
        self.replica: Replica | None = None
        self.ending: Ending | None = None
        self.refused: str | None = None
        """Why protection ends as soon as the program is live."""
        self._on_step = on_step
        self._on_problem = on_problem
        self._on_aside: Callable[[], None] | None = None

    @property
    def is_protected(self) -> bool:
        return self.checkpointer is not None

    @property
    def is_followed(self) -> bool:
        return self.replica is not None

    @property
    def attempts(self) -> int:
        return self.rounds.attempts

    @property
    def started_at(self) -> int | None:
        """The step at which the program's loop began in this process, None before that."""
        return self.rounds.started_at

    def outside(self) -> bool:
        return self.inside == 0 and threading.get_ident() == training_thread.ident

    def meet_thread(self, *, builds_optimizer: bool = False) -> None:
        """Handle a training forward, or the creation of an optimizer, outside the training thread.

        That thread takes over if no training loop has begun. A forward counts only in the main thread or in code that
        names a backward, so that a thread which only evaluates or acts with the model is left alone.
        """
        if device_waits.is_in_backward():  # activation checkpointing repeats forwards in autograd's thread
            return
        has_begun = self.loops.has_begun or self.phase == "seek" or self.steps > 1
        if self.inside >= ASIDE:
            return
        if has_begun and (training_thread.is_main() or builds_optimizer):
            return

        is_main = threading.current_thread() is threading.main_thread()
        is_training = builds_optimizer or (is_main and not has_begun) or _names_backward(sys._getframe())
        if not is_training:
            return
        if not has_begun:
            if not self.inside:
                training_thread.claim()
            return

        self.refused = SEVERAL_THREADS  # the training thread acts on it after its next step
        if all(thread.ident != training_thread.ident for thread in threading.enumerate()):
            training_thread.claim()

    @property
    def roots(self) -> Roots:
        return self.objects.roots

    @property
    def optimizers(self) -> WeakRegistry:
        return self.objects.optimizers

    @property
    def schedulers(self) -> WeakRegistry:
        return self.objects.schedulers

    def recall(self, learned: dict[str, Any], lost_times: Sequence[tuple[float, float]]) -> None:
        """Take over what the earlier process knew."""
        self.learned = learned
        self.lost_times = lost_times
        self.loops.setup.max_depth = learned.get(SETUP_DEPTH, 0)

    def aim_at(self, step: int) -> None:
        self.resume_step = step

    def is_lost(self, path: str) -> bool:
        try:
            modified_s = os.stat(path).st_mtime  # noqa: PTH116
        except OSError:
            return False
        return any(snapshot_s < modified_s < restart_s for snapshot_s, restart_s in self.lost_times)

    def protect_with(self, checkpointer: Protection) -> None:
        self.checkpointer = checkpointer
        self.objects.report_drops(checkpointer.release)

    def lead_with(self, resumer: ResumeListener | None) -> None:
        """Tell ``resumer`` what the program does until it has arrived. None: it has given up."""
        self.resumer = resumer

    def end_with(self, ending: Ending) -> None:
        self.ending = ending

    def follow_with(self, replica: Replica) -> None:
        self.replica = replica

    def count_evaluations(self, *, counts: bool) -> None:
        self.rounds.evaluation_counts = counts

    def end_set_up(self) -> None:
        self.phase = "seek"

    def go_on(self, step: int, stepped: Sequence[int] = ()) -> None:
        """Let the program train from this step on. ``stepped``: the optimizers that have made it, by their numbers."""
        needs_verification = self.resumer is not None  # after the next step, which needs protection until then
        self.phase = "live"
        self.resumer = None
        self.steps = step
        self.rounds.start_at(step, stepped)
        self.loops.setup.remember_variables(sys._getframe())
        if not needs_verification:
            self._give_up_if_refused()
        elif self.checkpointer is not None:
            self.loops.watch_end()

    def _give_up_if_refused(self) -> None:
        if self.refused is not None and self.checkpointer is not None:
            self.give_up(self.refused)

    def forward(self, module: torch.nn.Module, arguments: Arguments) -> None:
        """Handle the start of a training forward of a module that the program calls. May raise ResumeError."""
        if graphs.is_recording():
            return
        if self._on_aside is not None:
            self.step_aside()
            self._on_aside()
            return
        if self.ending is not None:
            self.ending.at_forward(sys._getframe(1))

        roots = self.objects.roots
        is_new_root = module not in roots and not roots.contain(module)
        if is_new_root or module in roots:
            roots.use(module, self.steps)
        if is_new_root and self.checkpointer is not None:
            for parameter in module.parameters():
                device_waits.note_device(parameter.device)
            self.checkpointer.forget()

        if not self.rounds.has_forward:
            self._first_forward(sys._getframe(1), arguments)
        if self.checkpointer is not None:
            self.checkpointer.at_work()
        if self.skips and self.phase == "live":
            self.tried("failed to back up the module buffers for a skipped step", self.skips.at_forward, self.steps)

    def backward(self, tensors: Sequence[torch.Tensor], *, is_of_loss: bool) -> None:
        """Handle the start of a backward from these tensors. ``is_of_loss``: it adds to the gradients."""
        is_before_steps = is_of_loss and self.is_protected and not self.rounds.attempts
        if is_before_steps and self.boundaries.count_stepless() >= STEPLESS_BACKWARDS:
            self.give_up(STEPLESS)
        if self.checkpointer is not None:
            self.checkpointer.at_backward(tensors, is_of_loss=is_of_loss)

    def _first_forward(self, frame: FrameType, arguments: Arguments) -> None:
        is_in_loop = bool(self.tried(_LOOP_INSPECTION_FAILED, self.loops.at_forward, frame))
        if self.resumer is not None:
            self.resumer.at_forward(frame, arguments, is_in_loop=is_in_loop)
            if self.resumer is not None:
                return
        elif self.phase == "setup":
            self.go_on(self.steps)
            self._tell_replica(frame, arguments)

        self.rounds.has_forward = is_in_loop or self.rounds.stepped_by is not None  # else it may be one of the set-up
        if is_in_loop and self.rounds.attempts == 1:
            self.loops.excuse_set_up_step()
        self.loops.stop_tracing()
        self._boundary(frame, arguments)
        if self.checkpointer is not None:
            self.checkpointer.at_forward(frame, arguments, is_in_loop=is_in_loop)

    def _boundary(self, frame: FrameType, arguments: Arguments | None = None) -> None:
        """``arguments``: those of the forward that begins, None at the head of the loop."""
        optimizer_number = self.rounds.stepped_by
        self.rounds.stepped_by = None
        if optimizer_number is None:
            return
        self._tell_replica(frame, arguments)
        if self.checkpointer is None:
            return

        # A new process can be brought to a head. It gets the snapshot at a forward only if it cannot be.
        may_capture = arguments is None or bool(self.loops.problem) or self.checkpointer.is_at_forwards
        should_capture = self.boundaries.begin(self.steps, optimizer_number, may_capture=may_capture)
        if self.boundaries.hopeless:
            self.give_up(CROSSED)
        elif should_capture:
            self.checkpointer.at_boundary(self.steps, (frame, arguments))
        else:
            self.checkpointer.at_boundary(self.steps, None)

    def _left_loop(self, frame: FrameType, found: Exit) -> None:
        if self.ending is not None and self.is_protected:
            self.ending.left_loop(frame, found)

    def _tell_replica(self, frame: FrameType, arguments: Arguments | None) -> None:
        if self.replica is not None:
            with self.ours:
                self.replica.at_boundary(self.steps, frame, arguments)

    def attempted(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Count an outermost optimizer step, even if it changed nothing. ``optimizer`` is None when the program changes
        its parameters without one."""
        if graphs.is_recording() and graphs.with_replays(functools.partial(self.attempted, optimizer)):
            self.refuse("an optimizer step is part of a CUDA graph, where the state cannot be captured")
            return

        self.rounds.attempts += 1
        is_in_loop = self.tried(_LOOP_INSPECTION_FAILED, self._locate_step, sys._getframe(1))
        if self.resumer is not None:
            if is_in_loop:
                self.rounds.add(id(optimizer))
                self.resumer.stepped_in_loop()
            if self.ours.on_change is None:  # no round runs, so the set-up steps without a training forward
                self.rounds.evaluation_counts = True
            return

        had_forward = self.rounds.has_forward
        self.rounds.has_forward = False
        if optimizer is None:
            self.rounds.stepped_by = _NO_OPTIMIZER
        else:
            self.rounds.stepped_by = self.objects.optimizers.use(optimizer, self.steps)
        self.boundaries.note_step(self.rounds.stepped_by, had_forward=had_forward)
        is_new_step = self.rounds.add(self.rounds.stepped_by)
        if is_new_step:
            self.steps = self.rounds.count

        if self.skips:
            self.tried("failed to restore the module buffers after a skipped step", self.skips.stepped, self.steps)
        if self.checkpointer is not None and self.phase == "live":
            self.checkpointer.updated(optimizer, is_new=is_new_step)

        if is_new_step:
            if self.phase == "setup" or not had_forward:
                self.rounds.evaluation_counts = True
            if self.phase == "setup" and self.checkpointer is not None and self.steps >= BLIND_STEPS:
                self.give_up(f"{self.steps} {BLIND}")
            if self.checkpointer is not None and self.phase == "live":
                self.tried(f"failed to record step {self.steps}", self.checkpointer.stepped, self.steps)
                self._give_up_if_refused()
            self._on_step(self.steps)

        if self.replica is not None or (self.checkpointer is not None and self.checkpointer.wants_head(self.steps)):
            self.stop_at_head()
        self.loops.end.renew()

    def _locate_step(self, frame: FrameType) -> bool:
        """Return whether the step that ends in this frame is in a training loop."""
        loops = self.loops
        if self.phase != "seek":
            loops.check_setup_loops(frame, is_at_step=True)
        should_watch_exit = self.is_protected and self.resumer is None
        is_in_loop = loops.at_step(frame, should_watch_exit)

        is_first_step = self.steps == self.started_at and self.is_protected and not self.is_followed
        if is_first_step and would_handle_errors(frame):
            peer_errors.delay_next()
        if not self.resume_step and loops.end.is_watching:
            self.learned.setdefault(ROUND_BEGAN, self.steps)

        is_loop_elsewhere = loops.is_driven_from_outside or not loops.has_begun
        if is_loop_elsewhere and self.steps and not training_thread.is_main():
            self.refused = SEVERAL_THREADS
        return is_in_loop

    def is_skipped(self, optimizer: torch.optim.Optimizer | None) -> bool:
        """Return whether the step that this optimizer is about to make is skipped. None: it is inside a framework's."""
        if not self.skips or self.resumer is not None or self.inside >= ASIDE:
            return False
        if optimizer is None and self.phase != "live":  # a framework builds its state
            return False

        stepped = self.rounds.stepped
        if not optimizer:
            optimizer = self._counted() if self._counted is not None else None
        step = self.steps
        if optimizer is None or not stepped or self.objects.optimizers.use(optimizer, self.steps) in stepped:
            step += 1
        return step in self.skips

    def stop_at_head(self) -> None:
        """Let the boundary after the last step be at the head of the loop, if it is still to come."""
        if self.rounds.stepped_by is not None and self.phase == "live" and not self.loops.problem and self.outside():
            self.loops.stop_at_head(self._boundary)

    def before_step(
        self, optimizer: torch.optim.Optimizer | None = None, *, counted: torch.optim.Optimizer | None = None
    ) -> None:
        if counted is not None and self.skips:
            self._counted = weakref.ref(counted)
        else:
            self._counted = None

        if self.replica is not None and self.phase == "live":
            self.replica.before_change(optimizer)
        if self.checkpointer is not None and not graphs.is_recording():
            self.checkpointer.before_step(self.boundaries.take_void())

    def guarded(self, call: Callable[..., _R], *arguments: object) -> _R:
        with self.ours.limit, self.ours, profiled("lmres"):
            return call(*arguments)

    def tried(self, problem: str, call: Callable[..., _R], *arguments: object) -> _R | None:
        """Run internal code. If it fails, protection ends."""
        try:
            return self.guarded(call, *arguments)
        except ResumeError:
            raise
        except Exception as error:
            pass_on(error)
            if self.checkpointer is not None:
                self.give_up(f"{problem}: {describe(error)}")
            return None

    def as_program(self, call: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        saved_depth = self.inside
        self.inside = 0
        self.ours.changed()
        try:
            return call(*args, **kwargs)
        finally:
            self.inside = saved_depth
            self.ours.changed()

    def step_aside(self) -> None:
        """Switch all patches off for the rest of this process."""
        self.inside = ASIDE
        self.checkpointer = None
        self.resumer = None
        self.loops.end.stop()
        self.loops.stop_tracing()

    def step_aside_at_forward(self, then: Callable[[], None]) -> None:
        """Take no more snapshots. At the next training forward, switch all patches off and call ``then``."""
        self.checkpointer = None
        self._on_aside = then

    def ended(self) -> None:
        """Handle the end of the program."""
        if self.checkpointer is not None and self.phase == "live":
            self.checkpointer.check_numbers()
        self.objects.report_drops(None)  # from now on Python drops everything
        self.loops.end.stop()
        self.loops.stop_tracing()
        if self.resumer is not None:
            self.resumer.ended()

    def refuse(self, reason: str) -> None:
        if self.phase == "setup":
            self.refused = reason
        else:
            self.give_up(reason)

    def give_up(self, reason: str) -> None:
        if self.resumer is not None:  # the snapshot is restored first
            self.refused = reason
            return
        self.checkpointer = None
        self._on_problem(reason)


def _names_backward(frame: FrameType) -> bool:
    return any("backward" in name for caller in stack(frame) for name in caller.f_code.co_names)
