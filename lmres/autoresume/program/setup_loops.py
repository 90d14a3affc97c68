"""Distinguish training loops from outer loops that only launch the training.

A command-line library or a retry loop calls ``main`` from a loop, usually once. Everything that ``main`` does before
its training loop is setup, and must run as on a first start. A loop is a *setup loop* if any of these holds:

* The call that the loop is currently making has created the optimizers.
* Only an exception can make the loop repeat.
* The loop belongs to a library that does not use torch, and encloses the program's loop.

A resume does not seek in a setup loop. A setup loop becomes a training loop once it repeats, as a loop over
cross-validation folds does.

A sweep that takes its trials from a database is a training loop from the start, because rerunning its first iteration
as setup would start another trial.
"""

from __future__ import annotations

import ast
import functools
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import FrameType, ModuleType
from typing import Any

from lmres.adapters.runtime.call_stack import is_user_file, module_of, program_stack
from lmres.adapters.variables import frames, scopes
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.nodes import ATOMS
from lmres.adapters.variables.scopes import Calls, calls_of, common_depth, scope_of
from lmres.adapters.verification import ranks
from lmres.autoresume.program.source import function_for_frame

_DATABASE_PACKAGES = frozenset({"sqlite3", "sqlalchemy"})


@dataclass(slots=True)
class _SetupFrame:
    """A frame that is running setup loops.

    Attributes:
        depth: The frame's index in the program's stack.
        variables: A fingerprint of each variable that the loops assign.
    """

    depth: int
    variables: dict[str, object] = field(default_factory=dict)


class SetupLoopDetector:
    """Finds the setup loops of this process, and reclassifies those that repeat.

    Args:
        on_change: Called when the set of setup loops changes.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.calls: Calls = ()
        """The program's outermost calls, down to the innermost frame that runs a setup loop."""
        self.max_depth = sys.maxsize
        """Loops at this depth or deeper are never setup loops. A resume sets it to the snapshot's ``len(calls)``."""
        self._on_change = on_change
        self._frames: list[_SetupFrame] = []
        self._is_classified = False
        self._may_follow_sweep = False
        self._has_rebuilt_optimizer = False
        self._first_parameter_calls: Calls | None = None
        self._optimizers: list[tuple[weakref.ref[object], Calls]] = []

    def possible_future_calls(self) -> list[Calls]:
        """Return each value that ``calls`` may take later, when a setup loop has repeated."""
        return [self._calls_down_to(self._frames[:count]) for count in range(len(self._frames))]

    def record_parameter(self) -> None:
        """Record where the first parameter is created. This locates the setup if no optimizer exists yet."""
        if self._first_parameter_calls is None:
            self._first_parameter_calls = calls_of(program_stack(sys._getframe()))

    def record_optimizer(self, optimizer: object, *, has_trained: bool) -> None:
        """Record where the program creates an optimizer.

        Args:
            optimizer: The new optimizer.
            has_trained: Whether a training loop has already started.
        """
        if self._is_classified and not self._frames:
            return
        call_stack = program_stack(sys._getframe())
        calls = calls_of(call_stack)
        if not has_trained:
            self._optimizers.append((weakref.ref(optimizer), calls))
        elif not any(map(_runs_loop, call_stack[len(self.calls) :])):
            self._has_rebuilt_optimizer |= any(calls == earlier_calls for _, earlier_calls in self._optimizers)

    def on_forward(self, frame: FrameType) -> None:
        """Find the setup loops at the first forward that is inside any loop."""
        if self._is_classified:
            return

        call_stack = program_stack(frame)
        creation_stacks = [calls for optimizer_ref, calls in self._optimizers if optimizer_ref() is not None]
        if not creation_stacks:
            creation_stacks = [self._first_parameter_calls or ()]
        creation_depth = min(common_depth(calls, call_stack) for calls in creation_stacks)
        loop_depths = [depth for depth, caller in enumerate(call_stack) if _runs_loop(caller)]

        setup_depths = []
        self._may_follow_sweep = True
        for depth in loop_depths:
            caller = call_stack[depth]
            is_launcher = _is_non_torch_library(caller) and is_user_file(call_stack[loop_depths[-1]].f_code.co_filename)
            is_outer_call = depth != loop_depths[-1] and (_is_retry_loop(caller) or is_launcher)
            is_setup_loop = depth < creation_depth or is_outer_call
            if depth >= self.max_depth or not is_setup_loop:
                break
            if not _is_retry_loop(caller) and _uses_database(caller):
                self._may_follow_sweep = False
                ranks.announce_sweep()
                break
            setup_depths.append(depth)
        self._classify(call_stack, setup_depths)

    def on_first_loop(self, frame: FrameType) -> None:
        """Classify the loops of all callers as setup loops, when a resume reaches the first loop of its call path."""
        call_stack = program_stack(frame)
        self._may_follow_sweep = False
        self._classify(call_stack, [depth for depth, caller in enumerate(call_stack[:-1]) if _runs_loop(caller)])

    def record_variables(self, frame: FrameType) -> None:
        """Record the variables of the setup loops. A later change shows that a loop has repeated."""
        if not self._frames:
            return
        call_stack = program_stack(frame)
        for setup_frame in self._frames:
            if setup_frame.depth < common_depth(self.calls, call_stack):
                setup_frame.variables = _fingerprint_loop_variables(call_stack[setup_frame.depth])

    def reclassify_repeated(self, frame: FrameType, *, is_repeated: bool = False) -> None:
        """Turn a setup loop that has repeated into a training loop, together with the loops inside it.

        Args:
            frame: The innermost frame of the program.
            is_repeated: Whether the caller already knows that one of the loops has repeated.
        """
        if not self._frames:
            return

        call_stack = program_stack(frame)
        shared_depth = common_depth(self.calls, call_stack)
        for index, setup_frame in enumerate(self._frames):
            if setup_frame.depth >= shared_depth:
                if setup_frame.depth == shared_depth < len(call_stack) and self._is_in_same_loop(
                    call_stack[shared_depth], shared_depth
                ):
                    self._set_frames(self._frames[:index])
                return
            if _fingerprint_loop_variables(call_stack[setup_frame.depth]) != setup_frame.variables:
                self._set_frames(self._frames[:index])
                return

        if is_repeated or self._has_rebuilt_optimizer:
            self._set_frames(self._frames[:-1])

    def follow_sweep(self) -> None:
        """Reclassify the innermost setup loop as a training loop if another rank has announced a sweep.

        Call this after a step. The loop is assumed to follow the other rank's trials.
        """
        if self._may_follow_sweep and self._frames and ranks.has_sweep():
            self._set_frames(self._frames[:-1])
        self._may_follow_sweep = False

    def _is_in_same_loop(self, frame: FrameType, depth: int) -> bool:
        code, line = self.calls[depth]
        return frame.f_code is code and any(
            loop.contains_line(line) for loop in function_for_frame(frame).active_loops(frame)
        )

    def _classify(self, call_stack: Sequence[FrameType], depths: Iterable[int]) -> None:
        self._is_classified = True
        self.calls = calls_of(call_stack)
        self._set_frames([_SetupFrame(depth, _fingerprint_loop_variables(call_stack[depth])) for depth in depths])

    def _set_frames(self, setup_frames: list[_SetupFrame]) -> None:
        self._frames = setup_frames
        self._has_rebuilt_optimizer = False
        self.calls = self._calls_down_to(setup_frames)
        scopes.set_setup_calls(self.calls)
        self._on_change()

    def _calls_down_to(self, setup_frames: Sequence[_SetupFrame]) -> Calls:
        if not setup_frames:
            return ()
        return self.calls[: setup_frames[-1].depth + 1]


def _runs_loop(frame: FrameType) -> bool:
    return bool(function_for_frame(frame).active_loops(frame))


def read_loop_variables(frame: FrameType) -> Mapping[str, Any]:
    """Return the current value of each variable that the frame's running loops assign."""
    assigned = control_flow(frame.f_code).assigned_and_dead(frame.f_lasti)[0]
    namespace = scope_of(frame).names
    if namespace is None:
        return frames.variables(frame, assigned)
    return {name: namespace.get(name) for name in assigned}


def _fingerprint_loop_variables(frame: FrameType) -> dict[str, object]:
    """Return the value or id of each variable that the frame's loops assign, without keeping objects alive."""
    values = read_loop_variables(frame)
    return {name: value if type(value) in ATOMS else id(value) for name, value in values.items()}


def _uses_database(frame: FrameType) -> bool:
    """Return whether the frame's loop references a database connection, or an object of a database-backed library."""
    loop = function_for_frame(frame).active_loops(frame)[0]
    names = {node.id for node in ast.walk(loop.statement.node) if isinstance(node, ast.Name)}
    variables = frame.f_globals | scope_of(frame).variables()
    modules = (str(type(variables.get(name)).__module__) for name in names)
    packages = {module.partition(".")[0] for module in modules}
    return any(package in _DATABASE_PACKAGES or _imports_any(package, _DATABASE_PACKAGES) for package in packages)


def _is_retry_loop(frame: FrameType) -> bool:
    return not control_flow(frame.f_code).repeats_without_exception(frame.f_lasti)


def _is_non_torch_library(frame: FrameType) -> bool:
    """Return whether the frame belongs to an installed library that does not import torch."""
    package = module_of(frame).partition(".")[0]
    return not is_user_file(frame.f_code.co_filename) and not _imports_any(package, frozenset({"torch"}))


@functools.cache
def _imports_any(package: str, imported: frozenset[str]) -> bool:
    """Return whether a loaded module of ``package`` imports any of ``imported``. Ignore torch and the stdlib."""
    if package in sys.stdlib_module_names or package == "torch":
        return False
    for name, module in list(sys.modules.items()):
        is_in_package = name.partition(".")[0] == package and type(module) is ModuleType
        if is_in_package and not imported.isdisjoint(vars(module)):
            return True
    return False
