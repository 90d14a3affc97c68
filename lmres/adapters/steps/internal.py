"""Distinguish the program's code from *internal* code, whose forwards and optimizer steps do not count.

Internal code is that of lmres, and that of torch below a wrapped call, such as the submodules of a model.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

from torch.autograd import profiler

from lmres.adapters.interpose import patches, training_thread
from lmres.adapters.runtime import step_hooks
from lmres.adapters.steps.listeners import ListenerSchedule

_R = TypeVar("_R")
DISABLED_DEPTH = 1 << 30  # a value of ``inside`` that no real nesting depth reaches


class _InternalScope:
    """A context manager that marks code in the training thread as internal, so its forwards and steps are ignored.

    Attributes:
        limit: The time limit that ``InternalCode.guarded`` applies to internal code.
    """

    __slots__ = ("_owner", "limit", "on_change")

    def __init__(self, owner: InternalCode, limit: AbstractContextManager[None]) -> None:
        self._owner = owner
        self.limit = limit
        self.on_change: Callable[[], None] | None = None

    def set_change_callback(self, on_change: Callable[[], None] | None) -> None:
        """Call ``on_change`` whenever internal code is entered or left. None removes the callback."""
        self.on_change = on_change

    def __enter__(self) -> None:
        if threading.get_ident() == training_thread.ident:
            self._owner.inside += 1
            if self.on_change is not None:
                self.on_change()

    def __exit__(self, *error: object) -> None:
        if threading.get_ident() == training_thread.ident:
            self._owner.inside -= 1
            if self.on_change is not None:
                self.on_change()

    def notify_change(self) -> None:
        if self.on_change is not None and training_thread.is_current():
            self.on_change()


class InternalCode:
    """The base class of the engine that tracks whose code the training thread is running.

    Args:
        limit: A context manager that limits the duration of the code that ``guarded`` runs.

    Attributes:
        inside: The nesting depth of internal code.
    """

    def __init__(self, limit: AbstractContextManager[None] | None) -> None:
        self.inside = 0
        self.ours = _InternalScope(self, limit if limit is not None else nullcontext())
        self.listeners = ListenerSchedule()

    def outside(self) -> bool:
        """Return whether the training thread is calling from the program's code rather than from internal code."""
        return self.inside == 0 and threading.get_ident() == training_thread.ident

    def guarded(self, call: Callable[..., _R], *arguments: object) -> _R:
        """Run a function as internal code, under the time limit. This wakes all listeners."""
        self.listeners.wake()
        with self.ours.limit, self.ours:
            if not profiler._is_profiler_enabled:
                return call(*arguments)
            with profiler.record_function("lmres"):
                return call(*arguments)

    def call_torch(
        self,
        phase: int,
        function: Callable[..., _R],
        args: Sequence[object],
        kwargs: Mapping[str, object],
        *,
        may_hide_modules: bool = False,
    ) -> _R:
        """Call the original of a wrapped function, like internal code. Call it only from the training thread.

        Args:
            phase: The phase to record, or 0 if the caller has recorded it.
            function: The original function. Its time does not count as the cost of the hooks.
            args: The positional arguments for ``function``.
            kwargs: The keyword arguments for ``function``.
            may_hide_modules: Whether a quiet step may ignore the module calls meanwhile.
        """
        submodules = step_hooks.submodules
        hides_modules = may_hide_modules and self.listeners.is_quiet and not profiler._is_profiler_enabled
        start_ns = time.perf_counter_ns()
        self.inside += 1
        try:
            if self.ours.on_change is not None:
                self.ours.on_change()
            if hides_modules:
                submodules.are_hidden = submodules.can_hide
            result: _R = step_hooks.run_phase(phase, function, args, kwargs) if phase else function(*args, **kwargs)
            return result
        finally:
            self.inside -= 1
            if hides_modules:
                submodules.are_hidden = False
            if self.ours.on_change is not None:
                self.ours.on_change()
            step_hooks.cost.steps_ns -= time.perf_counter_ns() - start_ns

    def as_program(self, call: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Call back into the program from internal code, so that the callee's forwards and steps count."""
        saved_depth = self.inside
        self.inside = 0
        self.ours.notify_change()
        try:
            return call(*args, **kwargs)
        finally:
            self.inside = saved_depth
            self.ours.notify_change()


patches.skip_compilation(InternalCode.call_torch.__code__)
