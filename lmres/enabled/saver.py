"""Capture the state of ``lmres.enable`` at the ends of iterations, at SIGTERM and at the exit.

A thread writes each capture to files. If any of this fails, training continues without the checkpoint. The state at the
end of the latest iteration is kept in a bookmark, because one from the middle of the next would change the training.
"""

import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

import torch
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.state import CollectedState, TrainingState
from lmres.adapters.declared.bookmark import Bookmark
from lmres.adapters.snapshots.destination import Urgency
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.steps.guard import Guard
from lmres.enabled.files import CheckpointFiles
from lmres.enabled.state import EnabledState
from lmres.enabled.termination import DeferredTermination
from lmres.enabled.waits import log_once


class Iterations(Protocol):
    """Knows where the program's iterations end, and tells the ``Saver``."""

    @property
    def is_in_loop(self) -> bool:
        """Whether the end of an iteration is to be expected."""

    def before_update(self, *, is_last: bool) -> None:
        """Handle the start of an optimizer step. ``is_last`` tells whether that optimizer counts the steps."""

    def after_update(self) -> None:
        """Handle a step of the last optimizer."""

    def save_last_step(self) -> None:
        """Save the latest step if its state is known, because a signal or the exit interrupts the program."""

    def stop(self) -> None: ...


class Saver:
    """Takes the checkpoints of one process.

    Attributes:
        step: The number of completed steps.
        iterations: Set when the training begins.
        is_stopping: Whether the step at which SIGTERM ends the process has been saved.
    """

    def __init__(self, state: EnabledState, files: CheckpointFiles) -> None:
        self.step = state.step
        self.state = state
        self.files = files
        self.iterations: Iterations | None = None
        self.is_stopping = False
        self._collector = Collector()
        self._guard = Guard(self)
        self.driver = SnapshotDriver(self._guard, files, self._collector.clear_cache)
        self.termination = DeferredTermination(
            files.ranks.world_size, files.token, may_defer=self._may_defer_signal, on_overdue=self._on_overdue_signal
        )
        self._bookmark = Bookmark(state.objects, state.added, copies_buffers=True)
        self.is_marked = False
        """Whether no optimizer has stepped since the bookmark."""
        self._is_ddp = all(map(_contains_ddp, state.tracked.roots))
        self._thread: threading.Thread | None = None
        self._is_busy = False
        self._is_detached = False

    @property
    def is_enabled(self) -> bool:
        return self._guard.is_protected and not self._is_detached

    @property
    def is_working(self) -> bool:
        return self.is_enabled and not self._guard.retry.reason

    def run(self, work: Callable[[], object]) -> None:
        """Run internal code. If it raises, disable checkpointing and let training continue."""
        if not self.is_enabled:
            return
        was_busy = self._is_busy
        self._is_busy = True
        try:
            self._guard.run(work)
        finally:
            self._is_busy = was_busy

    def report_protection_off(self, reason: str, *, is_final: bool = True) -> None:
        """Tell the user of a failure. The guard calls this."""
        if is_final and self.iterations is not None:
            self.iterations.stop()
        ending = "; training continues, but no more checkpoints will be saved" if is_final else ""
        log_once(f"checkpointing failed: {reason}{ending}")

    def detach(self) -> None:
        """Save nothing more, as in a forked child."""
        self._is_detached = True
        if self.iterations is not None:
            self.iterations.stop()
        self.termination.uninstall()
        self.files.abandon_lock()

    # -- the events of a step ------------------------------------------------------------------------------------------

    def before_update(self) -> None:
        if self.is_stopping:  # nothing has shown the start of this iteration
            self.terminate()
        self.run(self.driver.finish)
        self.is_marked = False

    def on_step(self) -> None:
        if self._thread is None:  # the setup has installed the program's handlers by now
            self._thread = threading.current_thread()
            self.termination.install()

    def end_iteration(self) -> None:
        """Keep the state at the end of an iteration, and save it if SIGTERM ends the process here."""
        self._bookmark.set()
        self.is_marked = True
        self.is_stopping = self.termination.is_due(self.step)
        if self.is_stopping:
            self.save_now()

    def is_capture_due(self) -> bool:
        """Return whether a checkpoint was requested or the interval is reached."""
        driver = self.driver
        driver.on_boundary(self.step)
        if driver.is_requested:
            driver.is_requested = self.files.admit_request()
        return (driver.is_requested or not driver.is_copying) and driver.urgency(self.step) is not Urgency.NONE

    def capture(self, urgency: Urgency = Urgency.BEST_EFFORT, snapshot: CollectedState | None = None) -> None:
        """Start copying the training state. A second call, at the end of an outer iteration, replaces the copy."""

        def collect(_: object) -> CollectedState:
            return _with_shared_gradients(snapshot or self._collector.collect(self.state.whole), is_ddp=self._is_ddp)

        driver = self.driver
        was_requested = driver.is_requested
        driver.discard()
        driver.take(self.step, collect, urgency)
        if was_requested:  # finish now, because the loop may exit before another optimizer step
            driver.finish(block=True)

    # -- the last step -------------------------------------------------------------------------------------------------

    def save_now(self, state: TrainingState | None = None) -> None:
        """Capture the whole current state, or a given one without its gradients, even if the previous write is slow."""
        self.driver.finish(block=True)
        self.capture(Urgency.FORCED, None if state is None else self._collector.collect(state, discard_gradients=True))

    def save_marked(self) -> bool:
        """Save the state at the end of the latest iteration. Return False if that is no longer known."""
        self.driver.finish(block=True)
        if self.files.captured_step == self.step:
            return True
        if not self.is_marked or self._bookmark.is_lost():
            return False
        with self._bookmark.applied() as states:
            self.save_now(replace(self.state.tracked, states={**self.state.added, **states}))
        return True

    def on_exit(self) -> None:
        """Save what the program has left unsaved, and wait for the files. Python calls this at its exit."""
        thread = self._thread or threading.current_thread()
        if self._is_detached or (thread is not threading.current_thread() and thread.is_alive()):
            return
        if self.iterations is not None:
            self.run(self.iterations.save_last_step)
            self.iterations.stop()
        if self.files.captured_step < self.step and not hasattr(sys, "last_value"):  # else an exception has ended it
            self.run(self.files.mark_ended_later)
        self.files.finish()

    def _may_defer_signal(self) -> bool:
        return self._is_busy or (self.is_enabled and self.iterations is not None and self.iterations.is_in_loop)

    def _on_overdue_signal(self) -> None:
        if not self._is_busy:  # otherwise the next event of the loop ends the process
            if self.iterations is not None:
                self.run(self.iterations.save_last_step)
            self.terminate()

    def terminate(self) -> None:
        self._is_busy = True
        self.files.finish()
        self.termination.terminate()
        self._is_busy = False  # the first process of a container survives the default action
        self.is_stopping = False


def _contains_ddp(model: torch.nn.Module) -> bool:
    return any(isinstance(module, DistributedDataParallel) for module in model.modules())


def _with_shared_gradients(snapshot: CollectedState, *, is_ddp: bool) -> CollectedState:
    """Move the gradients that DDP or HSDP has synchronized across replicas into the snapshot's shared part.

    Many loops still hold their gradients at the end of an iteration, and the gradients are as large as the model.
    """
    item_metadata = snapshot.meta["changing_items"]
    gradient_names = {item for item in snapshot.meta["grads"].values() if isinstance(item, str)}
    shared_names = {name for name in gradient_names if is_ddp or "shard" in item_metadata.get(name, ())}
    gradients = (replace(item, is_volatile=True) for item in snapshot.own if item.name in shared_names)
    rank_local = tuple(item for item in snapshot.own if item.name not in shared_names)
    return replace(snapshot, shared=(*snapshot.shared, *gradients), own=rank_local)
