"""Attach the layer that resumes unchanged programs to the core of a worker."""

import functools
import os
import sys
from collections.abc import Sequence

import torch

from lmres.adapters.attachment import Attachment, WorkerContext
from lmres.adapters.declared.calls import DeclaredCalls
from lmres.adapters.declared.metadata import DeclaredReader
from lmres.adapters.loaders.passes import LoaderTracker, get_loader_pass
from lmres.adapters.steps.guard import Activity
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.variables.scopes import scopes
from lmres.adapters.verification import ranks
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.outputs import places, repeated_file_ops, tensorboard
from lmres.autoresume.program.outputs.hidden_checkpoints import fetch_hiding_newer_files
from lmres.autoresume.program.outputs.trackers import ExperimentTrackers
from lmres.autoresume.resume import hiding
from lmres.autoresume.resume.resumer import Resumer
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.autoresume.snapshots.program_source import DataSourceCounting, ProgramSource
from lmres.autoresume.snapshots.signal_changes import SignalChangeTracker
from lmres.autoresume.snapshots.training_end import TrainingEndHandler
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.link.settings import ResumeSettings


class ProgramAttachment(Attachment):
    """The components that protect a worker whose program does not know of lmres."""

    engine: ProgramEngine
    contents: ProgramContents
    calls: DeclaredCalls

    def __init__(self, context: WorkerContext) -> None:
        settings = context.settings
        engine = context.create_engine(ProgramEngine)
        tensorboard.install(engine)
        ExperimentTrackers(engine)
        contents = ProgramContents(engine, LoaderTracker(engine, fetch_hiding_newer_files))
        super().__init__(context, engine, contents)

        self.outputs.is_earlier_output = functools.partial(places.is_loop_output, engine)
        self.user_checkpoints.read_scalars = self._before_first_load
        if settings.check_identity and (ranks.env_rank() == 0 or settings.is_of_replica):
            self.user_checkpoints.on_load = contents.inputs.record_load
            contents.inputs.start()

        handlers = SignalChangeTracker(engine, contents, self.signals)
        self.signal_changes = handlers
        self._source = ProgramSource(engine, self.guard, contents, self.hashes, handlers)
        self.user_checkpoints.register_save_hook(self._source.background.on_save)
        self.protect(self._source, DataSourceCounting(engine, self.guard, contents))
        self.user_checkpoints.on_saved_contents = self._on_saved_contents
        if not settings.is_of_replica:
            engine.callbacks.on_other_forward = self._on_other_forward
            engine.callbacks.on_evaluation_forward = contents.sources.on_evaluation_forward
        if self.signals is not None:
            self.signals.register_program(handlers)
        self.training_end = TrainingEndHandler(
            engine, self.checkpointer, self.numerics, contents, context.reporter, self.signals, handlers, self.verifier
        )
        engine.set_end_listener(self.training_end)
        self.calls = DeclaredCalls(self, lambda: contents.passes)

    def resume(self, restored: RestoredSnapshot, settings: ResumeSettings | None = None) -> None:
        """Prepare to restore a snapshot, with the context's settings unless others are given."""
        self.contents.paths.stop()
        captured = DeclaredReader(restored, self.context.reporter.mark_progress, self.context.on_failure)
        if captured.is_declared:  # it has no variables and no position in the loop
            self.calls.expect(captured.restored)
            hints = self.hashes.retry_hints
            hiding.prepare_declared(self.engine, self.context.settings, self.outputs, self.contents.paths, hints)
            return
        self.resumer = Resumer(
            self.engine,
            self.contents,
            self.user_checkpoints,
            self.outputs,
            self.verifier,
            self.hashes,
            settings or self.context.settings,
            captured.restored,
            self.context.reporter,
            own_checkpoints=self.context.own_checkpoints,
            on_restored=self.checkpointer.reserve_for,
            on_user_checkpoint_used=self.adopt_checkpoint,
            fail=self.context.on_failure,
        )
        self.engine.set_resumer(self.resumer)

    def install_adapters(self) -> None:
        if self.resumer is None:
            hiding.prepare_start(self.contents.paths, self.context.settings)
        os.register_at_fork(after_in_child=self.contents.paths.stop)
        super().install_adapters()

    def start_at_step(self) -> None:
        self.engine.capture_at_forwards()
        super().start_at_step()

    def end_declared_setup(self) -> None:
        self.contents.paths.finish()
        places.record_run_start(self.engine.notes)
        super().end_declared_setup()

    def prepare_repeated_steps(self) -> None:
        super().prepare_repeated_steps()
        repeated_file_ops.install(self.engine, is_on_new_host=bool(self.verifier.findings.host_change))

    def loader_positions(self) -> dict[int, int]:
        passes = filter(None, map(get_loader_pass, self.contents.passes))
        return {loader_pass.length: loader_pass.delivered for loader_pass in passes}

    def stop_following(self) -> RestoredSnapshot | None:
        engine = self.engine
        unrestored = None
        if isinstance(self.resumer, Resumer):
            unrestored = self.resumer.hand_over()
        if engine.steps and engine.is_protected:  # these were steps of the setup
            self.checkpointer.withdraw(range(1, engine.steps + 1))
            self.checkpointer.flush()
        self.contents.paths.finish()
        self.contents.inputs.stop()
        self.contents.passes.track_only(lambda loader: False)
        engine.listeners.clear()
        self.user_checkpoints.clear_hooks()
        self.user_checkpoints.read_scalars = set
        return unrestored

    def _before_first_load(self) -> set[tuple[str, object]]:
        """Record the packages' globals, and return the names and values of the program's scalar variables."""
        program = scopes(sys._getframe())
        self.contents.packages.watch(program)
        variables = [item for scope in program.values() for item in scope.variables().items()]
        return {(name, value) for name, value in variables if type(value) in (int, float, bool)}

    def _on_saved_contents(self, contents: Sequence[object]) -> None:
        engine = self.engine
        self.numerics.record_saved_contents(contents)
        if engine.phase == "live" and engine.is_protected and engine.outside():
            self.guard.run(lambda: self.contents.on_user_save(contents), Activity.SNAPSHOTS)

    def _on_other_forward(self, module: torch.nn.Module, arguments: ForwardArguments) -> None:
        """Handle a module call that is not a training forward, on a rank that may be passive."""
        if self.context.settings.steps_made:
            self.start_step.on_other_forward()
        self._source.on_other_forward()
        self._source.alignment.on_call(module, arguments)

    def _end_training(self) -> bool:
        return self.calls.on_exit() if self.calls.is_active else self.training_end.has_completed_loop
