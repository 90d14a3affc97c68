"""The session that ``lmres.enable`` returns in a program without an agent."""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Sequence
from pkgutil import resolve_name
from types import FrameType
from typing import Any, TypeVar

import torch

from lmres.adapters.capture.fingerprint import fingerprint
from lmres.adapters.declared import steps
from lmres.adapters.declared.audit import Audit, describe_unregistered
from lmres.adapters.declared.states import register, track_loaders
from lmres.adapters.frameworks import builtin
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.loaders.passes import LoaderTracker
from lmres.adapters.runtime import agent_link
from lmres.adapters.session import Session, step_number
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.verification import ranks
from lmres.enabled.attached import AttachedSession
from lmres.enabled.collectives import RankCollectives
from lmres.enabled.files import CheckpointFiles
from lmres.enabled.saver import Iterations, Saver
from lmres.enabled.state import EnabledState, unwrapped
from lmres.enabled.waits import log_once
from lmres.errors import CallError, CaptureError
from lmres.gemini.files.storage_path import to_storage_path
from lmres.policy import paths

T = TypeVar("T")
_LOOP_FOLLOWER = "lmres.autoresume.enabled.follower:LoopFollower"
"""The entry point of the layer that traces a program without the two calls."""


def enable(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    directory: str | os.PathLike[str],
) -> Session:
    """Restore the newest checkpoint in ``directory`` and start saving checkpoints there. See ``lmres.enable``."""
    models = _as_tuple(torch.nn.Module, "model", model)
    optimizers = list(map(unwrapped, _as_tuple(torch.optim.Optimizer, "optimizer", optimizer)))
    if Session.enabled is not None:
        raise ValueError("lmres.enable was already called: pass all models and optimizers in one call")

    location = to_storage_path(paths.resolve_directory(directory, what="lmres.enable: directory"))
    builtin.register()
    parameters = (parameter for module in models for parameter in module.parameters())
    collectives = functools.partial(RankCollectives, next(parameters, torch.empty(0)).device)
    worker = agent_link.current()
    if worker is not None and worker.attachment is not None:
        state = EnabledState(models, optimizers, worker.attachment.contents.added_states)
        Session.enabled = AttachedSession(worker, state, location, collectives)
        os.register_at_fork(after_in_child=lambda: setattr(Session, "enabled", None))
        return Session.enabled

    files = CheckpointFiles(location, collectives(), models)
    try:
        session = EnabledSession(EnabledState(models, optimizers, {}), files)
    except BaseException:
        files.abandon_lock()
        raise
    Session.enabled = session
    os.register_at_fork(after_in_child=session.detach)
    # Writing needs thread pools, which Python shuts down before ``atexit``. Only this hook runs early enough.
    threading._register_atexit(session.saver.on_exit)  # type: ignore[attr-defined]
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


class _DeclaredIterations:
    """The ``Iterations`` of a program that calls ``Session.end_step``."""

    is_in_loop = True

    def __init__(self, saver: Saver) -> None:
        self._saver = saver
        self._audit = Audit(saver.state.objects, saver.state.added)
        self._updates = 0
        """The number of optimizer steps since the latest ``end_step``."""
        self._has_ended_step = False

    def before_update(self, *, is_last: bool) -> None: ...

    def stop(self) -> None: ...

    def after_update(self) -> None:
        self._updates += 1
        if self._updates > 1 and not self._has_ended_step:
            raise steps.missing_calls(has_restored=True)

    def end_step(self, step: int, frame: FrameType) -> None:
        saver = self._saver
        steps.check_step(step, saver.step, has_restored=True, has_updated=self._updates > 0)
        self._has_ended_step = True
        self._updates = 0
        if step > saver.step:
            saver.step = step
            saver.run(lambda: self._end_iteration(frame))
            if saver.is_stopping:
                saver.terminate()

    def _end_iteration(self, frame: FrameType) -> None:
        saver = self._saver
        saver.on_step()
        saver.driver.finish()
        saver.end_iteration()
        if not saver.is_stopping and saver.is_capture_due():
            self.look(frame)
            saver.capture()
            saver.driver.finish()

    def look(self, frame: FrameType) -> None:
        """Warn of state that the program has not registered."""
        self._audit.look_if_due(frame, self._saver.step)
        if self._audit.unregistered:
            log_once(f"checkpoints are incomplete: {describe_unregistered(self._audit.unregistered)}")

    def save_last_step(self) -> None:
        if not self._saver.save_marked():
            step = self._saver.step
            log_once(f"the last step, {step}, is not saved, because the weights have changed since its end_step")


class EnabledSession(Session):
    """A ``Session`` that writes checkpoints directly to files, without an agent or a vault.

    The constructor restores the newest complete checkpoint and installs hooks on the optimizers.

    Raises:
        ConfigError: The directory cannot be read, or its checkpoints cannot be restored.
    """

    def __init__(self, state: EnabledState, files: CheckpointFiles) -> None:
        self._state = state
        self._files = files
        state.load(files.load, files.ranks)
        self._resume_step = state.step
        if files.ranks.world_size > 1:
            try:
                replica_key = fingerprint(state.tracked.roots)
            except CaptureError:  # the first capture reports the error
                replica_key = files.ranks.rank
            files.find_replicas(replica_key)

        files.start_interval(state.step)
        self.saver = Saver(state, files)
        self._declared: _DeclaredIterations | None = None
        self._follower: Iterations = resolve_name(_LOOP_FOLLOWER)(self.saver)
        self._engine = StepEngine(resume_step=0, on_step=lambda _: None, on_problem=log_once)
        """It gets no events. The tracking of loaders and saves needs one."""
        self._passes = functools.cache(lambda: LoaderTracker(self._engine))
        self._install_hooks(state.tracked.optimizers)
        models = state.tracked.roots if state.has_checkpoint else ()
        self._forward_hooks = [model.register_forward_pre_hook(self._on_forward) for model in models]

    def _on_forward(self, *_: object) -> None:
        if torch.is_grad_enabled():  # a scaler is used before the first step
            self._remove_forward_hooks()
            self._state.restore_late_helpers()

    def _remove_forward_hooks(self) -> None:
        while self._forward_hooks:
            self._forward_hooks.pop().remove()

    def _install_hooks(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Hook into the optimizers and ``GradScaler.step``. Only the last optimizer advances the step count."""
        last_optimizer = optimizers[-1]
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(self._before_step)
        last_optimizer.register_step_post_hook(self._after_step)
        original = torch.amp.GradScaler.step

        def step(scaler: torch.amp.GradScaler, optimizer: object, *args: object, **kwargs: object) -> object:
            previous_step = self.saver.step
            result = original(scaler, optimizer, *args, **kwargs)
            if optimizer is last_optimizer and self.saver.step == previous_step and self._declared is None:
                self._after_step()  # the scaler has skipped this step, but the program's loop counts it
            return result

        patches.set_attribute(table.SKIPPED_STEPS, torch.amp.GradScaler, "step", patches.as_wrapper(original, step))
        for hook in (EnabledSession._before_step, EnabledSession._after_step, EnabledSession._on_forward):
            skip_compilation(hook.__code__, recursive=True)
            hook._torchdynamo_disable = True  # type: ignore[union-attr]  # also if the step itself is compiled

    def _before_step(self, optimizer: object, *_: object) -> None:
        iterations = self._begin_training(self._follower)
        self.saver.before_update()
        iterations.before_update(is_last=optimizer is self._state.tracked.optimizers[-1])

    def _after_step(self, *_: object) -> None:
        self._begin_training(self._follower).after_update()

    def _begin_training(self, iterations: Iterations) -> Iterations:
        if self.saver.iterations is None:
            self._remove_forward_hooks()
            self._state.end_setup()
            self.saver.iterations = iterations
        return self.saver.iterations

    def detach(self) -> None:
        """Disable checkpointing in a forked child process, which does not train."""
        Session.enabled = None
        self.saver.detach()

    # -- public API

    @property
    def step(self) -> int:
        return self.saver.step

    @property
    def resume_step(self) -> int:
        self._state.restore_late_helpers()  # the loop may begin with them
        return self._resume_step

    @property
    def generation(self) -> int:
        """The number of times that the run has resumed from a checkpoint."""
        return self._files.resume_count

    @property
    def protected(self) -> bool:
        return self.saver.is_working

    def mark_progress(self) -> None:
        worker = agent_link.current()
        if worker is not None:
            worker.mark_progress()

    def add_state(self, name: str, obj: Any, *, fields: Sequence[str] | None = None) -> None:
        if self._declared is not None:
            raise CallError(steps.LATE_STATE)
        register(self._state.added, name, obj, fields)
        track_loaders(self._state.added, self._passes, log_once)
        self._state.restore_added(name)

    def restore(self, step: int = 0) -> int:
        own_step = step_number("restore", step)
        if self._declared is not None:
            raise CallError(steps.SECOND_RESTORE)
        state = self._state
        saver = self.saver
        own_step = steps.agree_on_own_step(own_step, has_snapshot=state.has_checkpoint)
        record = self._files.open_record()
        is_newer = own_step > state.step and ranks.is_primary() and not record.is_of_run(state.step, own_step)
        (is_newer,) = ranks.reduce_any([is_newer], "newer checkpoint")
        if is_newer:
            record.record_adoption(own_step)
        saver.step = state.choose(own_step, is_own_newer=is_newer)
        self._resume_step = state.step
        UserCheckpointHooks(self._engine, None, 0).register_save_hook(lambda _: record.record_save(saver.step + 1))

        self._follower.stop()
        saver.iterations = None  # the setup may have made steps
        self._files.copier.blocking = True  # the program may swap its weights directly after ``end_step``
        self._files.start_interval(saver.step)
        self._declared = _DeclaredIterations(saver)
        self._begin_training(self._declared)
        self._declared.look(sys._getframe(1))
        return saver.step

    def end_step(self, step: int) -> None:
        step = step_number("end_step", step)
        if self._declared is None:
            steps.check_step(step, self.saver.step, has_restored=False, has_updated=False)
        else:
            self._declared.end_step(step, sys._getframe(1))

    def checkpoint(self) -> None:
        """Request a checkpoint at the end of the iteration that contains the next optimizer step.

        All ranks must call this in the same step.
        """
        if self._declared is not None and self.saver.is_marked:
            self.saver.run(self._declared.save_last_step)
        self.saver.driver.is_requested = True
