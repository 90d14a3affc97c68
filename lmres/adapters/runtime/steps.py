"""Counts the training steps of an unchanged program by wrapping each optimizer's ``step`` method.

A program may use several optimizers, for example in a GAN, one per parameter, or for a second training phase. A new
training step begins when an optimizer that has already stepped in the current step steps again. A step's timestamp is
that of its last optimizer. Steps that a gradient scaler skips are not counted. For steps inside a compiled graph, see
``compiled_steps``.
"""

import inspect
import os
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch.cuda.graphs
from torch.compiler import is_compiling
from torch.optim.optimizer import Optimizer

from lmres.adapters.interpose import compiled_steps, patches, table
from lmres.adapters.interpose.imports import remove_finder
from lmres.adapters.runtime import cuda_graphs, step_hooks
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import mark_credentials, report_modules
from lmres.link.files import files_open_for_writing, path_checksum
from lmres.link.messages import FilesKeptOpen, FirstStep
from lmres.link.page import (
    ACTIVE_SAVES_OFFSET,
    COUNTERS,
    COUNTERS_OFFSET,
    FIRST_STEP_TIME,
    FIRST_STEP_TIME_OFFSET,
    WORD,
)
from lmres.system.classes import subclasses

MAX_OPEN_FILES = 2000
_MIN_SCAN_INTERVAL_S = 0.2
_SCAN_INTERVAL_FACTOR = 5000
"""The interval between two scans of the open files, as a multiple of the CPU time of one scan."""
_step_wrappers: weakref.WeakSet[Callable[..., object]] = weakref.WeakSet()
"""The wrappers created by ``wrap_optimizer_steps``."""


def wrap_optimizer_steps(make_wrapper: Callable[[Any], Any]) -> None:
    """Replace every optimizer's ``step`` with ``make_wrapper(step)``. torch's step hooks run outside of the wrapper."""
    add_torch_hooks = Optimizer.profile_hook_step

    def wrap(step: Callable[..., object]) -> object:
        wrapper = patches.as_wrapper(step, make_wrapper(step))
        _step_wrappers.add(wrapper)
        return add_torch_hooks(wrapper)

    add_all_hooks = patches.as_wrapper(add_torch_hooks, wrap)
    patches.set_attribute(table.OPTIMIZERS, Optimizer, "profile_hook_step", staticmethod(add_all_hooks))
    for cls in subclasses(Optimizer):  # a module imported for a warm start may have already created an optimizer
        if getattr(vars(cls).get("step"), "hooked", False):
            unwrapped = inspect.unwrap(
                vars(cls)["step"].__wrapped__, stop=lambda function: function not in _step_wrappers
            )
            step = add_all_hooks(unwrapped)
            step.hooked = True
            patches.set_attribute(table.INHERITED_STEPS, cls, "step", step)


class MultiOptimizerCounter:
    """Counts training steps in a program with any number of optimizers."""

    __slots__ = ("count", "stepped_optimizers")

    def __init__(self, count: int = 0) -> None:
        self.count = count
        self.stepped_optimizers: set[int] = set()

    def record_step(self, optimizer_id: int) -> bool:
        """Record that an optimizer has stepped. Return whether this began a new step."""
        if self.stepped_optimizers and optimizer_id not in self.stepped_optimizers:
            self.stepped_optimizers.add(optimizer_id)
            return False
        self.stepped_optimizers = {optimizer_id}
        self.count += 1
        return True


class StepCounter:
    """Publishes the step count on the progress page, and reports this process's first step to the agent.

    By default, completed optimizer steps are counted. Code that restores a snapshot knows the true step number, so it
    calls ``use_external_count`` once and then ``advance_to`` after each step.

    Args:
        session: The worker's connection to its agent.
        on_step: Called with the number of every new step. Must be cheap and must not raise.
    """

    def __init__(self, session: WorkerSession, on_step: Callable[[int], None]) -> None:
        self._session = session
        self._on_step = on_step
        self._step = 0
        self._steps_in_process = 0
        self._counter = MultiOptimizerCounter()
        self._is_external = False
        self._next_scan_s = 0.0
        self._reported_open_files: FilesKeptOpen | None = None

    def install(self) -> None:
        """Count the steps in compiled functions and CUDA graphs, and those that a disabled engine passes on."""
        step_hooks.count_step = self.on_optimizer_step
        compiled_steps.listeners.append(self.on_optimizer_step)
        torch.cuda._lazy_call(lambda: cuda_graphs.install(torch.cuda.graphs))

    def wrap_optimizers(self) -> None:
        """Patch the optimizers to count their steps, in a worker without an engine."""
        wrap_optimizer_steps(self._wrap_step)

    def use_external_count(self, step: int) -> None:
        """Set the number of completed steps, and let only ``advance_to`` change it from now on."""
        self._is_external = True
        self._step = step
        COUNTERS.pack_into(self._session.page, COUNTERS_OFFSET, step, 0)

    def use_optimizer_count(self) -> None:
        """Go back to counting optimizer steps, starting from the current count."""
        self._is_external = False
        self._counter = MultiOptimizerCounter(self._step)

    def on_optimizer_step(self, optimizer: object) -> None:
        """Record that an optimizer has completed a step."""
        if cuda_graphs.defer_to_replays(lambda: self.on_optimizer_step(optimizer)) or self._is_external:
            return
        if self._counter.record_step(id(optimizer)):
            self.advance_to(self._counter.count)
        else:
            COUNTERS.pack_into(self._session.page, COUNTERS_OFFSET, self._step, time.monotonic_ns())

    def _wrap_step(self, original: Callable[..., object]) -> Callable[..., object]:
        """Wrap an optimizer's ``step`` method to count its calls.

        A global post-step hook is not used, because it would be traced as part of a compiled step and cause graph
        breaks.
        """

        def step(optimizer: Optimizer, /, *args: object, **kwargs: object) -> object:
            if is_compiling():
                result = original(optimizer, *args, **kwargs)
                compiled_steps.record_traced_step(optimizer)
            else:
                result = step_hooks.run_phase(step_hooks.OPTIMIZER, original, (optimizer, *args), kwargs)
                self.on_optimizer_step(optimizer)
            return result

        return step

    def advance_to(self, step: int) -> None:
        """Record that ``step`` steps are complete, one more than before."""
        now_ns = time.monotonic_ns()
        self._step = step
        self._steps_in_process += 1
        self._on_step(step)
        if self._steps_in_process <= 2 or time.monotonic() >= self._next_scan_s:
            self._report(step, now_ns)
        COUNTERS.pack_into(self._session.page, COUNTERS_OFFSET, step, now_ns)

    def _report(self, step: int, now_ns: int) -> None:
        """Tell the agent about the first steps, and about the open files if their scan is due."""
        session = self._session
        if not session.attached:
            return

        if time.monotonic() >= self._next_scan_s:
            (active_saves,) = WORD.unpack_from(session.page, ACTIVE_SAVES_OFFSET)
            if not active_saves:
                self._report_open_files()  # skipped while another thread is saving

        if self._steps_in_process == 1:
            FIRST_STEP_TIME.pack_into(session.page, FIRST_STEP_TIME_OFFSET, now_ns)
            session.send(FirstStep(step))
            mark_credentials(session)
        elif (
            self._steps_in_process == 2 and session.import_order in sys.meta_path
        ):  # report only now, because a program that calls exec must not be warm-started
            report_modules(session)
            remove_finder(session.import_order)

    def _report_open_files(self) -> None:
        """Report the files that the program keeps open, if they have changed."""
        start_s = time.monotonic()
        start_cpu_s = time.thread_time()
        paths = files_open_for_writing(os.getpid())[:MAX_OPEN_FILES]
        message = FilesKeptOpen(frozenset(map(path_checksum, paths)))
        scan_cpu_s = time.thread_time() - start_cpu_s
        self._next_scan_s = start_s + max(_MIN_SCAN_INTERVAL_S, _SCAN_INTERVAL_FACTOR * scan_cpu_s)

        if message != self._reported_open_files and self._session.send(message):
            self._reported_open_files = message


patches.skip_compilation(StepCounter.on_optimizer_step.__code__, recursive=True)
