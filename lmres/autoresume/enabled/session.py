"""The session behind ``lmres.enable``, which checkpoints the training loop in the background.

A capture starts at the end of a loop iteration, and the copy overlaps with the next forward and backward pass. The
program waits for the rest of the copy before its next optimizer step. A thread then writes the copy to files
(``files``). If any of this fails, training continues without the checkpoint.

The last step is captured when the program leaves its loop (``iterations``), or at SIGTERM (``termination``). After an
exception, it is saved from a ``bookmark``, because a state from the middle of an iteration would change the training.

Once the program has called ``restore``, nothing is traced, and each ``end_step`` is the end of an iteration.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import FrameType
from typing import Any, TypeVar

import torch
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.capture import restore, rng_seeds
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.fingerprint import fingerprint
from lmres.adapters.capture.state import CollectedState, TrainingState
from lmres.adapters.declared import steps
from lmres.adapters.declared.loaders import TorchLoaderState
from lmres.adapters.declared.states import prepare_resize, register
from lmres.adapters.frameworks import builtin
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime import agent_link
from lmres.adapters.session import Session, step_number
from lmres.adapters.snapshots.destination import Urgency
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.steps.guard import Guard
from lmres.autoresume.enabled.bookmark import Bookmarks
from lmres.autoresume.enabled.declared import DeclaredSteps
from lmres.autoresume.enabled.files import (
    CheckpointFiles,
    RankCheckpoint,
    RankCollectives,
    log_once,
)
from lmres.autoresume.enabled.iterations import IterationTracker, Place
from lmres.autoresume.enabled.termination import DeferredTermination
from lmres.autoresume.enabled.undo import RestoreUndo
from lmres.autoresume.interpose.tracing import TraceHandler, Tracing
from lmres.errors import CallError, CaptureError
from lmres.gemini.files.storage_path import to_storage_path
from lmres.gemini.protocol.inventory import donor_rank
from lmres.policy import paths

T = TypeVar("T")
_STATE_FIELDS = ("roots", "optimizers", "schedulers", "scalers", "generators", "extra_tensors", "states")


def enable(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    directory: str | os.PathLike[str],
) -> Session:
    """Restore the newest checkpoint in ``directory`` and start saving checkpoints there. See ``lmres.enable``."""
    models = _as_tuple(torch.nn.Module, "model", model)
    optimizers = list(_as_tuple(torch.optim.Optimizer, "optimizer", optimizer))
    for index in range(len(optimizers)):
        while not hasattr(optimizers[index], "_optimizer_step_pre_hooks"):  # Accelerate's wrapper has no hooks
            optimizers[index] = optimizers[index].optimizer

    if Session.enabled is not None:
        raise ValueError("lmres.enable was already called: pass all models and optimizers in one call")

    location = to_storage_path(paths.resolve_directory(directory, what="lmres.enable: directory"))
    builtin.register()
    parameters = (parameter for module in models for parameter in module.parameters())
    device = next(parameters, torch.empty(0)).device
    files = CheckpointFiles(location, RankCollectives(device), models)
    try:
        session = EnabledSession(models, optimizers, files)
    except BaseException:
        files.abandon_lock()
        raise
    Session.enabled = session
    os.register_at_fork(after_in_child=session.detach)
    # Writing needs thread pools, which Python shuts down before ``atexit``. Only this hook runs early enough.
    threading._register_atexit(session.on_exit)  # type: ignore[attr-defined]
    return session


def _as_tuple(item_type: type[T], name: str, value: object) -> tuple[T, ...]:
    """Normalize the argument called ``name`` to a non-empty tuple of ``item_type``, or raise TypeError."""
    items: tuple[T, ...] = ()
    if isinstance(value, item_type):
        items = (value,)
    elif isinstance(value, (list, tuple)):
        items = tuple(value)
    if not items or not all(isinstance(item, item_type) for item in items):
        raise TypeError(f"{name}: expected {item_type.__name__} or a list of them, found {value!r:.80}")
    return items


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


def trace_iteration_end(
    tracing: Tracing, on_iteration_end: Callable[[], None], on_stop: Callable[[], object] = tuple
) -> None:
    """Trace the calling frames, and call ``on_iteration_end`` when the current loop iteration ends.

    A checkpoint is exact only if it is captured between two iterations. Any earlier, a scheduler may not have stepped
    yet. Any later, the program has already fetched the next batch. No function is called at that point, but Python's
    trace function sees the program jump backward over its call of ``optimizer.step()``::

        for step in range(first, last):     ◀─┐ the iteration has ended: ``on_iteration_end`` is called
            batch = next(batches)             │ the next iteration has begun: tracing stops
            optimizer.step()                  │ this function is called: tracing begins
            schedule.step()                  ─┘

    If an iteration of an outer loop (an epoch) ends too, the callback runs again, because the program may have changed
    more state. Python evaluates the condition of a ``while`` loop before it jumps back, so there the callback runs
    after the condition, and not at all for the last iteration. It does not run after ``break`` either. ``on_stop`` is
    called when tracing has stopped.
    """

    def trace_frame(frame: FrameType) -> tuple[TraceHandler, bool] | None:
        package, _, _ = str(frame.f_globals.get("__name__")).partition(".")
        if package in ("torch", "lmres"):
            return None
        call_offset = frame.f_lasti
        is_after_call = True

        def on_event(frame: FrameType, event: str) -> None:
            nonlocal is_after_call
            if event != "line":
                return
            was_after_call = is_after_call
            is_after_call = frame.f_lasti > call_offset
            if is_after_call:
                return
            if was_after_call:
                on_iteration_end()
            else:
                tracing.stop()
                on_stop()

        return on_event, False

    tracing.start(trace_frame)


class EnabledSession(Session):
    """A ``Session`` that writes checkpoints directly to files, without an agent or a vault.

    The constructor restores the newest complete checkpoint and installs hooks on the optimizers.

    Args:
        models: The models to save and restore.
        optimizers: The optimizers to save and restore. Steps of the last optimizer count as training steps.
        files: Reads and writes this rank's checkpoints.

    Raises:
        ConfigError: The directory cannot be read, or its checkpoints cannot be restored.
    """

    def __init__(
        self, models: Sequence[torch.nn.Module], optimizers: Sequence[torch.optim.Optimizer], files: CheckpointFiles
    ) -> None:
        self._state = TrainingState(roots=tuple(models), optimizers=tuple(optimizers))
        self._added_states: dict[str, object] = {}
        self._files = files
        self._is_ddp = all(_contains_ddp(model) for model in models)
        self._tracing = Tracing()
        self._collector = Collector()
        self._guard = Guard(self)
        self._driver = SnapshotDriver(self._guard, files, self._collector.clear_cache)
        self._has_iteration_ended = False
        self._restored: RankCheckpoint | None = None
        self._rng_resets: list[Callable[[], object]] = []
        """Functions that undo the restore of those random number generators that must keep this rank's seed."""

        self._declared: DeclaredSteps | None = None
        self._undo = RestoreUndo(is_needed=any(optimizer.state for optimizer in optimizers))
        self._resume_step = self._restore()
        self._step = self._resume_step
        self._restored_weights = self._read_weights() if self._restored is not None else None
        if files.ranks.world_size > 1:
            try:
                replica_key = fingerprint(models)
            except CaptureError:  # the first capture reports the error
                replica_key = files.ranks.rank
            files.find_replicas(replica_key)

        files.start_interval(self._step)
        self._is_busy = False
        self._is_stopping = False
        self._is_detached = False
        self._thread = threading.current_thread()
        self._iterations = IterationTracker(self)
        self._bookmarks = Bookmarks(models, optimizers)
        self._termination = DeferredTermination(
            files.ranks.world_size, files.token, may_defer=self._may_defer_signal, on_overdue=self._on_overdue_signal
        )
        self._install_hooks(optimizers)

    def _read_weights(self) -> object:
        """Return a fingerprint of the models, or None if they have none."""
        with contextlib.suppress(CaptureError):
            return fingerprint(self._state.roots)
        return None

    def _restore(self) -> int:
        """Restore the newest complete checkpoint and return its step, or return 0 if there is no checkpoint."""
        ranks = self._files.ranks
        initial_rng_states = rng_seeds.collect_states({})

        def apply_checkpoint(checkpoint: RankCheckpoint) -> None:
            if self._restored is None:
                self._undo.keep(self._state)
            self._restored = checkpoint
            self._apply_restored(self._state)

        step = self._files.load(apply_checkpoint)
        if self._restored is None:
            return 0

        if ranks.rank == 0:
            log_once(f"restored the checkpoint of step {step}")
        resharding = self._restored.resharding
        if resharding is not None and resharding.world_size > resharding.old_world_size:
            # A new rank must not draw the same random numbers as its donor, unless the program seeded both alike.
            local_digests = rng_seeds.state_digests(initial_rng_states)
            donor_digests = ranks.all_gather(local_digests)[donor_rank(ranks.rank, resharding.old_world_size)]
            self._rng_resets = [
                reset_rng
                for name, (_, reset_rng) in initial_rng_states.items()
                if not rng_seeds.has_same_seed(name, local_digests, donor_digests)
            ]
            for reset_rng in self._rng_resets:
                reset_rng()
        if resharding is not None and ranks.rank == 0:
            log_once(f"{resharding.summary()}. The learning rate is not scaled, and follows its schedule")
        return step

    def _apply_restored(self, state: TrainingState) -> None:
        """Load the checkpoint into the objects in ``state`` and the RNGs. Errors from ``restore.apply`` propagate."""
        assert self._restored is not None
        loaded, resharding = self._restored
        selected_meta = {kind: loaded.meta[kind] if getattr(state, kind) else [] for kind in _STATE_FIELDS}
        selected_meta["states"] = [(name, value) for name, value in loaded.meta["states"] if name in state.states]
        selected = replace(loaded, meta={**loaded.meta, **selected_meta})
        for warning in restore.apply(state, selected, resharding=resharding):
            log_once(warning)
        for reset_rng in self._rng_resets:
            reset_rng()

    def _install_hooks(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Hook into the optimizers and ``GradScaler.step``. Only the last optimizer advances the step count."""
        last_optimizer = optimizers[-1]
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(self._before_step)
        last_optimizer.register_step_post_hook(self._after_step)
        original = torch.amp.GradScaler.step

        def step(scaler: torch.amp.GradScaler, optimizer: object, *args: object, **kwargs: object) -> object:
            previous_step = self._step
            result = original(scaler, optimizer, *args, **kwargs)
            if optimizer is last_optimizer and self._step == previous_step and self._declared is None:
                self._after_step()  # the scaler has skipped this step, but the program's loop counts it
            return result

        patches.set_attribute(table.SKIPPED_STEPS, torch.amp.GradScaler, "step", patches.as_wrapper(original, step))
        for hook in (EnabledSession._before_step, EnabledSession._after_step):
            skip_compilation(hook.__code__, recursive=True)
            hook._torchdynamo_disable = True  # type: ignore[union-attr]  # also if the step itself is compiled

    # -- public API

    @property
    def step(self) -> int:
        return self._step

    @property
    def resume_step(self) -> int:
        return self._resume_step

    @property
    def generation(self) -> int:
        """The number of times that the run has resumed from a checkpoint."""
        return self._files.resume_count

    @property
    def protected(self) -> bool:
        return self._is_enabled and not self._guard.retry.reason

    @property
    def _is_enabled(self) -> bool:
        return self._guard.is_protected and not self._is_detached

    def mark_progress(self) -> None:
        worker = agent_link.current()
        if worker is not None:
            worker.mark_progress()

    def add_state(self, name: str, obj: Any, *, fields: Sequence[str] | None = None) -> None:
        if self._declared is not None:
            raise CallError(steps.LATE_STATE)
        register(self._added_states, name, obj, fields)
        state = self._added_states[name]
        if isinstance(state, TorchLoaderState):
            state.track(name, log_once)
        if self._restored is None:
            return
        if name in dict(self._restored.loaded.meta["states"]):
            self._undo.keep(TrainingState(states={name: state}))
            self._apply_restored(TrainingState(states={name: state}))
        else:
            log_once(f"the checkpoint of step {self._resume_step} has no {name!r}, so this object is not restored")

    def restore(self, step: int = 0) -> int:
        own_step = step_number("restore", step)
        if self._declared is not None:
            raise CallError(steps.SECOND_RESTORE)
        own_step = steps.agree_on_own_step(own_step, has_snapshot=self._restored is not None)
        if own_step > self._resume_step and self._restored is not None:
            self._undo_restore(own_step)
        self._undo.drop()
        self._tracing.stop()
        self._iterations.stop()
        self._files.copier.blocking = True  # the program may swap its weights directly after ``end_step``
        self._declared = DeclaredSteps(self._state.roots, self._state.optimizers, self._added_states)
        if self._restored is not None:  # the setup may have changed the state since ``enable``
            stored = dict(self._restored.loaded.meta["states"])
            if self._restored.resharding is not None:
                prepare_resize(self._added_states, stored, self._restored.resharding)
            states = {name: state for name, state in self._added_states.items() if name in stored}
            self._apply_restored(replace(self._state, states=states))

        self._resume_step = max(self._resume_step, own_step)
        self._step = self._resume_step
        self._files.start_interval(self._step)
        self._declared.look(sys._getframe(1), self._step)
        return self._step

    def _undo_restore(self, own_step: int) -> None:
        """Return to the newer checkpoint that the program has loaded, unless it has done so after ``enable``."""
        if self._read_weights() == self._restored_weights:
            if not self._undo.is_complete:
                raise CallError(
                    f"session.restore({own_step}): lmres.enable has replaced that checkpoint with the older one of step"
                    f" {self._resume_step}. Load your checkpoint after lmres.enable and session.add_state"
                )
            self._undo.apply()
        self._restored = None

    def end_step(self, step: int) -> None:
        step = step_number("end_step", step)
        declared = self._declared
        has_updated = declared is not None and declared.updates > 0
        steps.check_step(step, self._step, has_restored=declared is not None, has_updated=has_updated)
        if declared is None:
            return
        declared.has_ended_step = True
        declared.updates = 0
        if step > self._step:
            self._step = step
            self._run_guarded(functools.partial(self._end_declared_step, declared, sys._getframe(1)))
            if self._is_stopping:
                self._terminate()

    def _end_declared_step(self, declared: DeclaredSteps, frame: FrameType) -> None:
        self._thread = threading.current_thread()
        if not declared.has_bookmark:  # the setup has installed the program's handlers by now
            self._termination.install()
        declared.has_bookmark = True
        declared.bookmark.set()
        self._driver.finish()
        self._is_stopping = self._termination.is_due(self._step)
        if self._is_stopping:
            self._save_now()
        elif self._is_capture_due():
            declared.look(frame, self._step)
            self._capture()
            self._driver.finish()

    def checkpoint(self) -> None:
        """Request a checkpoint at the end of the iteration that contains the next optimizer step.

        All ranks must call this in the same step.
        """
        declared = self._declared
        if declared is not None and declared.has_bookmark and not declared.updates:
            self._run_guarded(lambda: self._save_declared_step(declared))
        self._driver.is_requested = True

    def detach(self) -> None:
        """Disable checkpointing in a forked child process, which does not train."""
        self._is_detached = True
        Session.enabled = None
        self._tracing.stop()
        self._iterations.stop()
        self._termination.uninstall()
        self._files.abandon_lock()

    # -- the last step

    def on_iteration_end(self) -> None:
        self._run_guarded(self._end_iteration)

    def _end_iteration(self) -> None:
        self._is_stopping = self._termination.is_due(self._step)
        if self._is_stopping:
            self._save_now()
        else:
            self._bookmarks.set(lambda: self._collect(discard_gradients=True))

    def on_iteration_start(self) -> None:
        if self._is_stopping:
            self._terminate()

    def on_loop_exit(self, *, is_raising: bool) -> None:
        self._run_guarded(lambda: self._save_last_step(is_interrupted=is_raising))
        if self._termination.is_pending:
            self._terminate()

    def on_exit(self) -> None:
        """Save what the program has left unsaved, and wait for the files. Python calls this at its exit."""
        is_training_over = self._thread is threading.current_thread() or not self._thread.is_alive()
        if not self._is_detached and is_training_over:  # a forked child has no writer thread
            self._run_guarded(lambda: self._save_last_step(is_interrupted=True))
            self._iterations.stop()
            self._files.finish()

    def _may_defer_signal(self) -> bool:
        is_in_loop = self._declared is not None or self._iterations.place is not Place.OUTSIDE
        return self._is_busy or (self._is_enabled and is_in_loop)

    def _on_overdue_signal(self) -> None:
        if not self._is_busy:  # otherwise the next event of the loop ends the process
            self._run_guarded(lambda: self._save_last_step(is_interrupted=True))
            self._terminate()

    def _terminate(self) -> None:
        self._is_busy = True
        self._files.finish()
        self._termination.terminate()
        self._is_busy = False  # the first process of a container survives the default action
        self._is_stopping = False

    def _save_last_step(self, *, is_interrupted: bool) -> None:
        """Save the latest step if the state at the end of its iteration is known. Write any pending capture.

        Args:
            is_interrupted: Whether an exception or a signal has ended the loop, instead of the program's own logic.
        """
        if self._declared is not None:
            self._save_declared_step(self._declared)
            return
        place = self._iterations.place
        bookmark = self._bookmarks.get()
        has_only_weights = not self._added_states
        self._driver.finish(block=True)
        if place is Place.TAIL:
            is_idle = has_only_weights and self._bookmarks.is_tail_idle
            if not is_interrupted or self._iterations.has_completed_body:
                self._save_now()
            elif is_idle:
                self._save_now(self._collect(discard_gradients=True))
        elif place is Place.OUTSIDE or self._files.captured_step == self._step:
            return
        elif place is Place.HEADER and not is_interrupted:
            self._save_now()
        elif bookmark is not None:
            self._save_now(bookmark)
        elif has_only_weights and not is_interrupted:  # the loop was left at the top of its body
            self._save_now(self._collect(discard_gradients=True))

    def _save_declared_step(self, declared: DeclaredSteps) -> None:
        self._driver.finish(block=True)
        if self._files.captured_step == self._step:
            return
        if declared.updates or declared.bookmark.is_lost():
            log_once(f"the last step, {self._step}, is not saved, because the weights have changed since its end_step")
            return
        with declared.bookmark.applied() as states:
            state = replace(self._state, states={**self._added_states, **states})
            self._save_now(self._collector.collect(state, discard_gradients=True))

    def _save_now(self, snapshot: CollectedState | None = None) -> None:
        """Capture the current state or a given one, even if the previous write is slow, and start writing it."""
        self._driver.finish(block=True)
        self._capture(Urgency.FORCED, snapshot)

    # -- capturing

    def _run_guarded(self, work: Callable[[], None]) -> None:
        """Run internal code. If it raises, disable checkpointing and let training continue."""
        if not self._is_enabled:
            return
        was_busy = self._is_busy
        self._is_busy = True
        try:
            self._guard.run(work)
        finally:
            self._is_busy = was_busy

    def report_protection_off(self, reason: str, *, is_final: bool = True) -> None:
        """Tell the user of a failure. The guard calls this."""
        if is_final:
            self._tracing.stop()
            self._iterations.stop()
            reason += "; training continues, but no more checkpoints will be saved"
        log_once(f"checkpointing failed: {reason}")

    def _after_step(self, *_: object) -> None:
        if self._declared is not None:
            self._declared.on_update()
            return
        self._undo.drop()
        self._step += 1
        self._run_guarded(self._follow_iteration)

    def _follow_iteration(self) -> None:
        if self._step == self._resume_step + 1:  # the setup has installed the program's handlers by now
            self._thread = threading.current_thread()
            self._termination.install()
        self._bookmarks.on_step()
        self._iterations.on_step()
        self._trace_if_due()
        self._iterations.rearm()

    def _is_capture_due(self) -> bool:
        """Return whether a checkpoint was requested or the interval is reached."""
        driver = self._driver
        driver.on_boundary(self._step)
        if driver.is_requested:
            driver.is_requested = self._files.admit_request()
        return (driver.is_requested or not driver.is_copying) and driver.urgency(self._step) is not Urgency.NONE

    def _trace_if_due(self) -> None:
        """Schedule a capture for the end of this iteration if one is due."""
        if not self._is_capture_due():
            return
        self._has_iteration_ended = False
        trace_iteration_end(self._tracing, lambda: self._run_guarded(self._capture), self._iterations.rearm)

    def _collect(self, *, discard_gradients: bool = False) -> CollectedState:
        state = replace(self._state, states=self._added_states)
        return self._collector.collect(state, discard_gradients=discard_gradients)

    def _capture(self, urgency: Urgency = Urgency.BEST_EFFORT, snapshot: CollectedState | None = None) -> None:
        """Start copying the training state. A second call, at the end of an outer iteration, replaces the copy."""
        self._has_iteration_ended = True
        self._restored = None  # this capture overwrites the buffers of the restored checkpoint
        driver = self._driver
        was_requested = driver.is_requested
        driver.discard()
        driver.take(
            self._step, lambda _: _with_shared_gradients(snapshot or self._collect(), is_ddp=self._is_ddp), urgency
        )
        if was_requested:  # finish now, because the loop may exit before another optimizer step
            driver.finish(block=True)

    def _before_step(self, optimizer: object, *_: object) -> None:
        self._run_guarded(self._driver.finish)
        self._bookmarks.drop()
        if optimizer is self._state.optimizers[-1] and self._tracing.is_active:
            self._tracing.stop()
            if not self._has_iteration_ended:
                log_once(
                    "no checkpoint is saved: optimizer.step() must be called in a for or while loop"
                    " whose body starts on its own line"
                )
