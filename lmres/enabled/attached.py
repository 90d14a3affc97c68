"""The session that ``lmres.enable`` returns in a worker that an agent protects.

The agent takes the snapshots and writes the checkpoints. A job first continues from what the program has saved without
an agent, if that is a newer state from elsewhere (``own_checkpoints``).
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

from lmres.adapters.declared.loader_marks import LoaderMark
from lmres.adapters.declared.loaders import LoaderState
from lmres.adapters.declared.states import track_loaders, with_position
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.session import Session, step_number
from lmres.adapters.snapshots.own_checkpoints import OwnCheckpoints
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import ForwardArguments, StepListener
from lmres.enabled.collectives import RankCollectives
from lmres.enabled.reading import RUN_ID, CheckpointReader, read_record
from lmres.enabled.state import EnabledState
from lmres.enabled.waits import log_once
from lmres.errors import ConfigError
from lmres.gemini.files import layout
from lmres.gemini.files.storage_path import StoragePath
from lmres.system.advice import option_names


class _Steps(StepListener):
    """Ends the setup, and marks the loaders of a program without the two calls."""

    def __init__(self, engine: StepEngine, state: EnabledState) -> None:
        self._engine = engine
        self._state = state

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if is_in_loop and self._state.has_checkpoint:
            with self._engine.ours:
                self._state.end_setup()

    def on_step(self, step: int) -> None:
        for state in self._state.added.values():
            if isinstance(state, LoaderMark):
                state.set()


class AttachedSession(Session):
    """The worker's session, for a program that starts its loop at the resume step.

    Args:
        worker: Has the attachment.
        state: The objects that the program has passed to ``lmres.enable``.
        directory: The directory that it has passed.
        collectives: Creates the means by which the ranks agree.

    Raises:
        ConfigError: The directory cannot be read, or its checkpoints cannot be restored.
    """

    def __init__(
        self,
        worker: WorkerSession,
        state: EnabledState,
        directory: StoragePath,
        collectives: Callable[[], RankCollectives],
    ) -> None:
        super().__init__(worker)
        self._attachment: Any = worker.attachment
        self._state = state
        self._directory = directory
        self._attachment.start_at_step()
        self._attachment.engine.listeners.add(_Steps(self._attachment.engine, state))
        settings = self._attachment.context.settings
        if settings.resume_step and (settings.must_use_snapshot or not settings.is_new_job):
            return
        if settings.is_of_replica:
            if not (settings.resume_step or settings.run_s) and layout.has_steps(directory, RUN_ID):
                raise ConfigError(
                    f"quorum mode cannot continue from {directory}: use restart mode, or another directory"
                )
            return

        self._ranks = collectives()
        if self._ranks.rank == 0 and str(layout.run_folder(directory, settings.run_id)) != settings.run_folder:
            option = option_names().checkpoints
            log_once(f"this run saves nothing in {directory}; to continue there without an agent, set {option} to it")
        reader = CheckpointReader(directory, self._ranks, _allocate)
        state.load(lambda apply: reader.load(apply, with_other_runs=False, is_wanted=self._is_newer), self._ranks)
        if state.step:
            self._attachment.start_at_checkpoint(state.step)

    def _is_newer(self, step: int) -> bool:
        context = self._attachment.context
        snapshot_step = context.settings.resume_step
        return not snapshot_step or (step > snapshot_step and not context.own_checkpoints.has_saved(step, ()))

    @property
    def resume_step(self) -> int:
        self._state.restore_late_helpers()
        return self._state.step or super().resume_step

    def add_state(self, name: str, obj: object, *, fields: Sequence[str] | None = None) -> None:
        super().add_state(name, obj, fields=fields)
        states = self._state.added
        if not self._attachment.context.settings.is_of_replica:
            states[name] = with_position(states[name])
        self._state.restore_added(name)
        if isinstance(state := states[name], LoaderState) and not self._attachment.context.settings.is_of_replica:
            state.observe(name, self._attachment.calls.passes(), log_once)
            states[name] = LoaderMark(state)

    def restore(self, step: int = 0) -> int:
        state = self._state
        state.added.update({name: mark.loader for name, mark in state.added.items() if isinstance(mark, LoaderMark)})
        if not state.has_checkpoint:
            return self._restore(step, sys._getframe(1))
        own_steps = set(self._ranks.all_gather(step_number("restore", step)))
        own_step = own_steps.pop() if len(own_steps) == 1 else 0  # a checkpoint that not all ranks have does not count
        record = OwnCheckpoints(self._ranks.from_rank0(lambda: read_record(self._directory)), lambda _: None)
        track_loaders(state.added, self._attachment.calls.passes, log_once)
        step = state.choose(own_step, is_own_newer=own_step > state.step and not record.is_of_run(state.step, own_step))
        state.end_setup()
        return self._restore(step, sys._getframe(1))


def _allocate(shared_bytes: int, own_bytes: int) -> dict[str, memoryview]:
    return {"shared": memoryview(bytearray(shared_bytes)), "own": memoryview(bytearray(own_bytes))}
