"""Drive the ``NumericsMonitor``: take its readings in every step, and evaluate them when that is due."""

from collections.abc import Callable, Sequence

import torch

from lmres.adapters.detectors.numbers.monitor import NumericsMonitor
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.listeners import NEVER, StepListener


class NumericsReadings(StepListener):
    """Begins to read the loss and a parameter sample, and wakes the checks if either is known not to be finite."""

    is_always_due = True

    def __init__(self, engine: StepEngine, guard: Guard, monitor: NumericsMonitor) -> None:
        self._engine = engine
        self._guard = guard
        self._monitor = monitor

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        suspended = self._guard.suspended
        if not accumulates_grad or self._engine.phase != "live" or (suspended and Activity.NUMERICS in suspended):
            return
        try:
            if not self._monitor.read_loss(tensors):
                self._engine.listeners.wake()
        except Exception as error:
            self._guard.handle_error(error, Activity.NUMERICS)

    def after_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        suspended = self._guard.suspended
        if suspended and Activity.NUMERICS in suspended:
            return
        try:
            if not self._monitor.read_update(self._engine.steps, optimizer, is_new_step=is_new_step):
                self._engine.listeners.wake()
        except Exception as error:
            self._guard.handle_error(error, Activity.NUMERICS)


class NumericsChecks(StepListener):
    """Evaluates the readings, and exits the worker if they show a numerical fault.

    Args:
        engine: Tracks the program's steps.
        guard: Keeps errors away from the program.
        monitor: Holds the readings and judges them.
        reporter: Reports a fault to the agent.
        before_fault_exit: Called before the worker exits because of a fault.
    """

    def __init__(
        self,
        engine: StepEngine,
        guard: Guard,
        monitor: NumericsMonitor,
        reporter: Reporter,
        before_fault_exit: Callable[[], None],
    ) -> None:
        self.monitor = monitor
        self._engine = engine
        self._guard = guard
        self._reporter = reporter
        self._before_fault_exit = before_fault_exit

    @property
    def _second_step(self) -> int:
        return (self._engine.started_at or 0) + 2

    def next_due_step(self, step: int) -> float:
        return NEVER if step >= self._second_step and self.monitor.is_calm(step) else step

    def poll(self) -> None:
        if cuda_graphs.recording is not None:
            return
        if not self.monitor.is_model_inspected and self._engine.phase == "live":
            self._guard.run(self.monitor.inspect_new_model, Activity.NUMERICS)
        if self.monitor.is_check_due:
            self.check()

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        if accumulates_grad and self._engine.phase == "live":
            self._run(self.monitor.review_loss)

    def after_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        self._run(lambda: self.monitor.review_update(self._engine.steps, optimizer))

    def on_step(self, step: int) -> None:
        if step == self._second_step and self._engine.notes.has_inferred_forwards:
            self._guard.run(self.monitor.report_missing_loss)

    def on_new_model(self) -> None:
        self.monitor.on_new_model()

    def on_drop(self) -> None:
        self.monitor.readings.drop_references()

    def check(self) -> None:
        """Exit the worker if non-finite values have damaged the model. Call it before the program uses the model."""
        if self._engine.is_protected:
            self._run(self.monitor.check)

    def check_arrived(self) -> None:
        """Like ``check``, but without waiting for the device, which may hang."""
        self._run(lambda: self.monitor.check(block=False))

    def check_at_end(self, when: str) -> None:
        """Exit the worker with a numerical fault if the program is ending with a model that is still damaged.

        Args:
            when: A phrase that completes the error message, such as "at the end of the program".
        """
        if self._engine.is_protected and self._engine.phase == "live":
            self._run(lambda: self.monitor.check_at_end(when))

    def check_last_losses(self) -> None:
        """Report a numerical fault if the device has failed after a loss that is not finite. Call it after a crash."""
        if self._engine.phase == "live":
            self._guard.suspended.discard(Activity.NUMERICS)  # an earlier check may have met the device's error
            self._run(self.monitor.check_failed_device)

    def check_before_save(self, is_in_background: bool) -> None:
        """Check the model for non-finite values before the program saves a user checkpoint."""
        if self._engine.is_protected and self._engine.phase == "live" and self._engine.outside():
            self._run(self.monitor.before_save)

    def record_saved_contents(self, contents: Sequence[object]) -> None:
        recovery = self.monitor.recovery
        if recovery.is_pending and self._engine.is_protected and self._engine.outside():
            self._guard.run(lambda: recovery.record_save(contents), Activity.NUMERICS)

    def _run(self, work: Callable[[], None]) -> None:
        """Run a call of the monitor. If it finds a fault, report the fault and exit the worker."""
        self._guard.run(work, Activity.NUMERICS)
        fault = self.monitor.pop_fault()
        if fault is not None:
            self._guard.run(self._before_fault_exit)
            self._reporter.report_and_exit(fault)
