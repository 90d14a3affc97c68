"""Capture the state at the end of a round of the training loop, while the program continues with the next one.

The state is copied during the next forward and backward. The program waits for the rest of the copy before its next
optimizer step. After that, a thread writes the copy to files. If any of this fails, training continues without it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import FrameType
from typing import Any, TypeVar

import torch
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.capture import restore
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.copy import Copier, PendingCopy
from lmres.adapters.capture.fingerprint import fingerprint
from lmres.adapters.capture.layout import plan_layout
from lmres.adapters.capture.state import CollectedState, TrainingState
from lmres.adapters.enabled.files import FoundState, Ranks, StateFiles, interval, say
from lmres.adapters.frameworks import builtin
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.patches import untraced
from lmres.adapters.interpose.tracing import OnEvent, Tracing
from lmres.adapters.numbers.inspection import has_nan
from lmres.adapters.program import generators
from lmres.adapters.runtime import agent_link as attached
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.session import Session, check_addable
from lmres.errors import CaptureError
from lmres.gemini.files.place import place_of
from lmres.gemini.memory import MemoryRefused, host_room
from lmres.gemini.protocol.inventory import donor_of
from lmres.policy import paths

T = TypeVar("T")
_KINDS = ("roots", "optimizers", "schedulers", "scalers", "generators", "extra_tensors", "states")
MEMORY_FRACTION = 0.5
"""Of the host's free memory."""


def enable(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    directory: str | os.PathLike[str],
) -> Session:
    """See ``lmres.enable``."""
    models = _all_of(torch.nn.Module, "model", model)
    optimizers = list(_all_of(torch.optim.Optimizer, "optimizer", optimizer))
    for index in range(len(optimizers)):
        while not hasattr(optimizers[index], "_optimizer_step_pre_hooks"):  # Accelerate's wrapper has no hooks
            optimizers[index] = optimizers[index].optimizer

    worker = attached.current()
    if worker is not None and worker.attachment is not None:
        worker.attachment.start_at_step()
        return Session(worker)
    if Session.enabled is not None:
        raise ValueError("lmres.enable was already called: pass all models and optimizers in one call")

    location = place_of(paths.directory(directory, what="lmres.enable: directory"))
    builtin.register()
    parameters = (parameter for module in models for parameter in module.parameters())
    device = next(parameters, torch.empty(0)).device
    session = EnabledSession(models, optimizers, StateFiles(location, Ranks(device)))
    Session.enabled = session
    os.register_at_fork(after_in_child=session.detach)
    return session


def _all_of(kind: type[T], name: str, given: object) -> tuple[T, ...]:
    items: tuple[T, ...] = ()
    if isinstance(given, kind):
        items = (given,)
    elif isinstance(given, (list, tuple)):
        items = tuple(given)
    if not items or not all(isinstance(item, kind) for item in items):
        raise TypeError(f"{name}: expected {kind.__name__} or a list of them, found {given!r:.80}")
    return items


def _contains_ddp(model: torch.nn.Module) -> bool:
    return any(isinstance(module, DistributedDataParallel) for module in model.modules())


def _with_shared_gradients(snapshot: CollectedState, *, is_ddp: bool) -> CollectedState:
    """Move the gradients that DDP or HSDP has made equal on replicas to the shared part. Many loops still have them at
    the end of a round, and they are as large as the model."""
    item_metadata = snapshot.meta["changing_items"]
    gradient_names = {item for item in snapshot.meta["grads"].values() if isinstance(item, str)}
    shared_names = {name for name in gradient_names if is_ddp or "shard" in item_metadata.get(name, ())}
    gradients = (replace(item, is_fleeting=True) for item in snapshot.own if item.name in shared_names)
    rank_local = tuple(item for item in snapshot.own if item.name not in shared_names)
    return replace(snapshot, shared=(*snapshot.shared, *gradients), own=rank_local)


def watch_round(tracing: Tracing, ended: Callable[[], None]) -> None:
    """Follow each loop around the current call until its next round begins, and call ``ended`` when this one ends.

    A state is exact only if it is captured between two rounds. Before that moment a schedule may not have advanced yet.
    After it, the program has already drawn the next batch. No function is called at this moment, but Python's trace
    function shows it: the program jumps back, over its call of the optimizer's step::

        for step in range(first, last):     ◀─┐ the round has ended: ``ended`` is called
            batch = next(batches)             │ the next round has begun: tracing stops
            optimizer.step()                  │ this function is called: tracing begins
            schedule.step()                  ─┘

    When an outer loop ends its round too (an epoch), ``ended`` is called again, since the program may have done more.
    Python evaluates the condition of a ``while`` loop before it jumps back. So there ``ended`` is called after that,
    and not at all in the last round. It is not called after ``break`` either.
    """

    def trace_frame(frame: FrameType) -> tuple[OnEvent, bool] | None:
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
                ended()
            else:
                tracing.stop()

        return on_event, False

    tracing.start(trace_frame)


class EnabledSession(Session):
    """The session of a program that saves its state by itself."""

    def __init__(
        self, models: Sequence[torch.nn.Module], optimizers: Sequence[torch.optim.Optimizer], files: StateFiles
    ) -> None:
        """Restore the newest state. Raises ConfigError."""
        self._state = TrainingState(roots=tuple(models), optimizers=tuple(optimizers))
        self._added: dict[str, object] = {}
        self._files = files
        self._is_ddp = all(_contains_ddp(model) for model in models)
        self._tracing = Tracing()
        self._collector = Collector()
        self._copier = Copier()
        self._capture_now = False
        self._has_ended = False
        self._pending: PendingCopy | None = None
        self._found: FoundState | None = None
        self._own: list[Callable[[], object]] = []
        """What sets the random generators that are not restored."""

        self._resume_step = self._restore()
        self._step = self._resume_step
        if files.ranks.count > 1:
            try:
                replica_key = fingerprint(models)
            except CaptureError:  # the first capture reports it
                replica_key = files.ranks.rank
            files.find_replicas(replica_key)

        self._last_capture_step = self._step
        self._last_capture_s = time.monotonic()
        self._is_on = True
        self._install(optimizers)

    def _restore(self) -> int:
        ranks = self._files.ranks
        initial_rng_states = generators.states({})

        def apply_checkpoint(checkpoint: FoundState) -> None:
            self._found = checkpoint
            self._put(self._state)

        step = self._files.load(apply_checkpoint)
        if self._found is None:
            return 0

        if ranks.rank == 0:
            say(f"restored the checkpoint of step {step}")
        resharding = self._found.resharding
        if resharding is not None and resharding.count > resharding.old_count:
            # An added rank must not repeat the numbers of its donor, unless the program has seeded both alike.
            local_digests = generators.digests(initial_rng_states)
            donor_digests = ranks.gather(local_digests)[donor_of(ranks.rank, resharding.old_count)]
            self._own = [
                reset_rng
                for name, (_, reset_rng) in initial_rng_states.items()
                if not generators.began_alike(name, local_digests, donor_digests)
            ]
            for reset_rng in self._own:
                reset_rng()
        if resharding is not None and ranks.rank == 0:
            say(f"{resharding.meaning()}. The learning rate is not scaled, and follows its schedule")
        return step

    def _put(self, state: TrainingState) -> None:
        """Restore the objects in ``state``, and the random generators. Raises what ``restore.apply`` does."""
        assert self._found is not None
        loaded, resharding = self._found
        selected_meta = {kind: loaded.meta[kind] if getattr(state, kind) else [] for kind in _KINDS}
        selected_meta["states"] = [(name, value) for name, value in loaded.meta["states"] if name in state.states]
        selected = replace(loaded, meta={**loaded.meta, **selected_meta})
        for warning in restore.apply(state, selected, resharding=resharding):
            say(warning)
        for reset_rng in self._own:
            reset_rng()

    def _install(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Install the hooks. The last optimizer counts the steps."""
        last_optimizer = optimizers[-1]
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(self._before_step)
        last_optimizer.register_step_post_hook(self._after_step)
        original = torch.amp.GradScaler.step

        def step(scaler: torch.amp.GradScaler, optimizer: object, *args: object, **kwargs: object) -> object:
            previous_step = self._step
            result = original(scaler, optimizer, *args, **kwargs)
            if optimizer is last_optimizer and self._step == previous_step:
                self._after_step()  # the scaler has skipped this step, but the program's loop counts it
            return result

        patches.put(table.SKIPPED_STEPS, torch.amp.GradScaler, "step", patches.layer(original, step))
        for hook in (EnabledSession._before_step, EnabledSession._after_step):
            untraced(hook.__code__, all_below=True)
            hook._torchdynamo_disable = True  # type: ignore[union-attr]  # also if the step itself is compiled

    # -- for the program

    @property
    def step(self) -> int:
        return self._step

    @property
    def resume_step(self) -> int:
        return self._resume_step

    @property
    def generation(self) -> int:
        """How often the program has continued from a saved state."""
        return self._files.starts

    @property
    def protected(self) -> bool:
        return self._is_on

    def mark_progress(self) -> None:
        worker = attached.current()
        if worker is not None:
            worker.mark_progress()

    def add_state(self, name: str, obj: Any) -> None:
        check_addable(name, obj)
        if self._added.setdefault(name, obj) is not obj:
            raise ValueError(f"add_state({name!r}): this name is already used for another object")
        if self._found is None:
            return
        if name in dict(self._found.loaded.meta["states"]):
            self._put(TrainingState(states={name: obj}))
        else:
            say(f"the checkpoint of step {self._resume_step} has no {name!r}, so this object is not restored")

    def checkpoint(self) -> None:
        """Save the state after the next optimizer step, at the end of its round. Call this in the same step on all
        ranks."""
        self._capture_now = True

    def detach(self) -> None:
        """Detach a forked child: it does not train."""
        self._is_on = False
        Session.enabled = None
        self._tracing.stop()

    # -- capturing

    def _guarded(self, work: Callable[[], None]) -> None:
        """Run our own code. If it fails, no more states are saved, but training continues."""
        if not self._is_on:
            return
        try:
            work()
        except Exception as error:
            pass_on(error)
            self._is_on = False
            self._tracing.stop()
            say(f"checkpointing failed: {error}; training continues, but no more checkpoints will be saved")

    def _after_step(self, *_: object) -> None:
        self._step += 1
        self._guarded(self._watch_if_due)

    def _watch_if_due(self) -> None:
        if self._capture_now:
            self._capture_now = self._files.takes_request()
        if not self._capture_now:
            if self._pending is not None or self._files.is_writing:
                return
            step_s = (time.monotonic() - self._last_capture_s) / (self._step - self._last_capture_step)
            if self._step % interval(write_s=self._files.write_s, step_s=step_s):
                return

        self._has_ended = False
        watch_round(self._tracing, lambda: self._guarded(self._capture))

    def _capture(self) -> None:
        """Begin to copy the state. If an outer loop has ended its round too, begin again."""
        self._has_ended = True
        self._found = None  # its memory is used again
        if self._pending is not None:
            self._pending.finish()
            self._pending = None
        if not self._files.wait_for_turn():
            self._capture_now = False
            return

        snapshot = self._collector.collect(replace(self._state, states=self._added))
        snapshot = _with_shared_gradients(snapshot, is_ddp=self._is_ddp)
        layout = plan_layout(snapshot)
        memory = self._files.memory(layout.shared_bytes, layout.own_bytes, before_growing=self._make_room)
        self._pending = self._copier.start(snapshot, layout, shared=memory["shared"], own=memory["own"])
        self._last_capture_step = self._step
        self._last_capture_s = time.monotonic()
        if self._capture_now:  # the program may end its loop now
            self._capture_now = False
            self._hand_over(waits=True)

    def _make_room(self, size: int) -> None:
        self._copier.forget()
        budget = host_room(0, MEMORY_FRACTION)
        if not budget.fits(size):
            raise MemoryRefused(
                f"a copy of the state needs {size} bytes of memory, and only {budget.limit} may be used"
            )

    def _before_step(self, optimizer: object, *_: object) -> None:
        self._guarded(self._hand_over)
        if optimizer is self._state.optimizers[-1] and self._tracing.is_on:
            self._tracing.stop()
            if not self._has_ended:
                say(
                    "no checkpoint is saved: optimizer.step() must be called in a for or while loop"
                    " whose body starts on its own line"
                )

    def _hand_over(self, *, waits: bool = False) -> None:
        """Wait until the parameters may change, or for the whole copy. If the copy is finished, let it be written."""
        pending = self._pending
        if pending is None:
            return
        pending.before_step()
        if not waits and not pending.done:  # a copy from a device may end later
            return

        self._pending = None
        copy_result = pending.finish()
        if not copy_result.finite and has_nan(self._state.roots):  # infinity alone may be a mask
            say("a parameter is NaN; skipping checkpoints while the model contains NaN")
        elif not copy_result.torn:
            self._files.write(self._last_capture_step)
