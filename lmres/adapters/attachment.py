"""Connect the components that protect a worker in every mode of resuming, and install their patches."""

import abc
import atexit
import os
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Protocol, TypeVar

from lmres.adapters.capture.collect import Collector
from lmres.adapters.detectors.detector import DetectorContext
from lmres.adapters.detectors.divergence import DivergenceDetector
from lmres.adapters.detectors.numbers.monitor import NumericsMonitor
from lmres.adapters.detectors.numerics import NumericsChecks, NumericsReadings
from lmres.adapters.detectors.registry import DETECTORS
from lmres.adapters.detectors.replays import ReplayRunner
from lmres.adapters.frameworks import builtin
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.runtime import agent_link, cuda_graphs, loader_signals
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.checked_vault import CheckedVault
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.adapters.snapshots.collection import StateCollection
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.snapshots.hashing import StepHashing
from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.adapters.snapshots.own_checkpoints import WorkerCheckpoints
from lmres.adapters.snapshots.pause import SNAPSHOTS_PER_PAUSE
from lmres.adapters.snapshots.schedule import SnapshotSchedule, StepTiming
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.snapshots.start_step import StartStep
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.engine_guard import EngineGuard
from lmres.adapters.steps.graphed_steps import GraphedSteps
from lmres.adapters.steps.limits import InternalTimeLimit
from lmres.adapters.steps.listeners import StepListener
from lmres.adapters.steps.patches import ForwardPatch, patch_steps
from lmres.adapters.steps.resume_listener import ResumeListener
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.errors import CallError, ResumeError, VaultError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.gemini.client.worker import WorkerVault
from lmres.link.settings import ResumeSettings

INTERNAL_CALL_TIMEOUT_S = 30.0
"""The base limit on how long one internal call may block the program. Like a pause, it is extended for large states."""
_Engine = TypeVar("_Engine", bound=StepEngine)
Failure = ResumeError | VaultError | CallError


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerContext:
    """What a worker needs from its surroundings.

    Attributes:
        settings: How this worker takes snapshots, and from which step it resumes.
        own_checkpoints: Knows which user checkpoints the run has saved.
        vault: The connection to this node's vault.
        reporter: Sends status messages to the agent.
        resume_step: The step of the snapshot to restore, or 0.
        on_step: Called with the number of each completed step.
        on_failure: Called with the reason if the resume fails. It must end the process.
        before_fault_exit: Called before the worker exits because of a numerical fault.
        on_protect: Called when protection begins, before any listener that takes snapshots is added.
    """

    settings: ResumeSettings
    own_checkpoints: WorkerCheckpoints
    vault: WorkerVault
    reporter: Reporter
    resume_step: int
    on_step: Callable[[int], None]
    on_failure: Callable[[Failure], None]
    before_fault_exit: Callable[[], None]
    on_protect: Callable[["Attachment", SnapshotSchedule], None] = lambda _attachment, _schedule: None

    def create_engine(self, engine_class: type[_Engine]) -> _Engine:
        return engine_class(
            resume_step=self.resume_step,
            on_step=self.on_step,
            on_problem=self.reporter.report_protection_off,
            limit=InternalTimeLimit(
                INTERNAL_CALL_TIMEOUT_S, lambda: SNAPSHOTS_PER_PAUSE * self.vault.snapshot_timeout_s
            ),
            skipped_ranges=self.settings.skipped,
        )


class _AdapterView:
    """What a framework adapter sees as ``engine.checkpointer``. See ``spi.engine.AddedStates``."""

    def __init__(self, contents: StateContents, verifier: ResumeVerifier) -> None:
        self.states = contents.added_states
        self._verifier = verifier

    def note_difference(self, reason: str) -> None:
        self._verifier.record_difference(reason)


class ProgramCalls(Protocol):
    """Carries out the calls of ``Session`` that concern the training state. See ``declared.calls.DeclaredCalls``."""

    def before_add_state(self) -> None: ...
    def restore(self, own_step: int, frame: FrameType) -> int: ...
    def end_step(self, step: int, frame: FrameType) -> None: ...
    def checkpoint(self) -> None: ...


class Attachment(abc.ABC):
    """The components that protect this worker. Each mode of resuming has a subclass.

    A subclass takes only the context. It creates the engine and the contents, and calls ``protect`` at the end.
    """

    checkpointer: Checkpointer
    calls: ProgramCalls

    def __init__(self, context: WorkerContext, engine: StepEngine, contents: StateContents) -> None:
        settings = context.settings
        reporter = context.reporter
        builtin.register()
        for method in (StepEngine.on_forward, StepEngine.attempted, StepEngine.before_step):
            skip_compilation(method.__code__, recursive=True)
        self._forwards = ForwardPatch(engine)
        patch_steps(engine)
        GraphedSteps(engine).install()
        loader_signals.install(lambda: engine.is_protected)

        session = agent_link.current()
        self.signals = session.signals if session else None
        self.context = context
        self.engine = engine
        self.contents = contents
        self.guard = EngineGuard(engine, reporter)
        self.user_checkpoints = UserCheckpointHooks(engine, reporter, settings.job_began_s)
        contents.has_loaded_checkpoint = lambda: self.user_checkpoints.variables_before_load is not None
        contents.ignored_variables = settings.ignore
        self.hashes = StepHashes(context.vault.step_hashes)
        self.verifier = ResumeVerifier(engine, self.hashes, settings, reporter, context.on_failure)
        engine.gate.connect(lambda: self.verifier.is_verifying, context.on_failure)
        self.start_step = StartStep(engine, self.guard, reporter, contents, self.user_checkpoints, self.hashes)

        self._collector = Collector()
        monitor = NumericsMonitor(engine, settings, reporter, on_masks_changed=self._collector.clear_cache)
        self.numerics = NumericsChecks(engine, self.guard, monitor, reporter, context.before_fault_exit)
        self.divergence = DivergenceDetector(engine.objects.roots, self._report_divergence)
        self.replays = ReplayRunner(engine, settings, context.vault, reporter)
        self.outputs = OutputKeeper(engine, settings, reporter)
        self.user_checkpoints.on_saved_path = self.outputs.on_save
        contents.update_notes = self.outputs.update_notes
        self.resumer: ResumeListener | None = None
        self.has_failed = False
        """Whether the program has raised an exception that it did not catch."""

    def _report_divergence(self, reason: str) -> None:
        reason = f"the program's replicas can differ by design: {reason}"
        self.context.reporter.report_comparison_status(reason, armed=False)

    def protect(self, source: SnapshotSource, *listeners: StepListener) -> None:
        """Begin to take snapshots of ``source``. The further listeners run after it, and before the checkpointer."""
        engine = self.engine
        guard = self.guard
        settings = self.context.settings
        reporter = self.context.reporter
        schedule = SnapshotSchedule(settings, self.context.vault, replay_load=self.replays.load)
        self.replays.on_begin = schedule.on_replay_begin
        self.replays.on_cost = schedule.on_replay_end
        destination = CheckedVault(
            engine, schedule, guard, reporter, source, self.hashes, self.numerics.monitor, self.divergence
        )
        driver = SnapshotDriver(guard, destination, self._collector.clear_cache)
        collection = StateCollection(
            engine, guard, reporter, source, self.contents, self._collector, driver, destination, settings.code_version
        )
        self.checkpointer = Checkpointer(
            engine, guard, reporter, source, collection, driver, destination, self.verifier
        )
        hashing = StepHashing(engine, guard, self.contents, self.hashes, self.verifier, destination)

        self.context.on_protect(self, schedule)
        if settings.steps_made and not engine.declared.is_active:
            engine.listeners.add(self.start_step)
        engine.listeners.add(source, *listeners, collection, hashing, StepTiming(engine, guard, schedule))
        engine.dispatcher.requested_pause_step = reporter.requested_pause_step
        engine.listeners.add(NumericsReadings(engine, guard, self.numerics.monitor), self.numerics)
        engine.listeners.add(self.outputs, self.checkpointer, self.replays)
        shared = DetectorContext(
            engine=engine, guard=guard, reporter=reporter, settings=settings, divergence=self.divergence
        )
        detectors = [detector_class(shared) for detector_class in DETECTORS]
        engine.listeners.add(*(detector for detector in detectors if detector.is_enabled()))
        engine.start_protection(_AdapterView(self.contents, self.verifier))
        if self.signals is not None:
            engine.callbacks.on_training_forward = self.signals.on_forward

        self.user_checkpoints.register_training_save_hook(self.checkpointer.on_user_save)
        self.user_checkpoints.register_save_hook(lambda _: self._record_save())
        self.outputs.on_occasional_write = self._on_occasional_write
        self.user_checkpoints.register_training_save_hook(hashing.on_user_save)
        self.user_checkpoints.register_save_hook(self.numerics.check_before_save)
        self.user_checkpoints.on_saved_contents = self.numerics.record_saved_contents

    def _record_save(self) -> None:
        if self.engine.phase == "live":
            self.context.own_checkpoints.record_save(self.engine.steps)

    def _on_occasional_write(self) -> None:
        self._record_save()  # it may be a checkpoint in any format
        self.checkpointer.on_occasional_write()

    def adopt_checkpoint(self, step: int, problem: str = "") -> None:
        """Record that the program continues from a user checkpoint instead of the snapshot. ``problem`` may say why.

        Raises:
            ResumeError: If the setup has read a file as it was at the snapshot. The next attempt finds it whole.
        """
        self.engine.notes.repeats_no_steps = True
        self.context.own_checkpoints.record_adoption(step)
        if step > self.context.resume_step and (paths := self.outputs.keep_lost_steps()):
            raise ResumeError(
                f"the program continues from its own checkpoint of step {step}, but has read {paths[0]} as it was at"
                f" step {self.context.resume_step}, so the setup must run again"
            )
        self.verifier.report_user_checkpoint(step, self.context.resume_step, problem)

    def install_adapters(self) -> None:
        """Install the framework adapters and the handlers for the end of the process. Call it after ``resume``."""
        if self.resumer is not None:
            self.outputs.guard_setup()
            if self.context.own_checkpoints.has_replaced(self.context.resume_step):
                self.outputs.keep_lost_steps()
        self.outputs.install()
        for framework in builtin.FRAMEWORKS:
            framework.install(self.engine, self._forwards)
        if self.context.settings.adapter is not None:
            builtin.add_user_adapter(self.context.settings.adapter, self.engine, self._forwards)
        atexit.register(self._on_exit)
        os.register_at_fork(after_in_child=self._detach_in_child)

    # -- what depends on the mode --------------------------------------------------------------------------------------

    @abc.abstractmethod
    def resume(self, restored: RestoredSnapshot) -> None:
        """Prepare to restore a snapshot, before any code of the program runs.

        Raises:
            StateError: The snapshot is damaged.
            ReshardRefused: The snapshot cannot be resharded for this world size.
        """

    @abc.abstractmethod
    def _end_training(self) -> bool:
        """Handle the exit of a program that has not failed. Return whether its training loop ran to the end."""

    def start_at_step(self) -> None:
        """Record that the program starts its loop at the resume step itself, so that no seeking is needed."""
        if self.resumer is not None:
            self.resumer.on_explicit_start()

    def start_at_checkpoint(self, step: int) -> None:
        """Drop any snapshot, because ``lmres.enable`` has loaded this later step from its own directory."""
        engine = self.engine
        if self.resumer is None:
            self.context.own_checkpoints.record_adoption(step)
            self.context.reporter.report_program_start(step, loaded=True)
        else:
            self.resumer.hand_over()
            self.adopt_checkpoint(step)
        self.resumer = None
        engine.set_resumer(None)
        engine.count_from(step)

    def end_declared_setup(self) -> None:
        """Handle the program's call of ``Session.restore``."""
        self.outputs.end_setup()

    def prepare_repeated_steps(self) -> None:
        """Let a program that has restored its declared state work with a disk that has not returned to that step."""
        for old, new in self.outputs.replaced_folders.items():
            self.outputs.move_outputs(old, new, may_link=False, is_named=True)

    def loader_positions(self) -> dict[int, int]:
        """Return the number of batches that an unchanged program has taken from its loaders, by their lengths."""
        return {}

    def stop_following(self) -> RestoredSnapshot | None:
        """Stop finding the program's steps, because it declares them. Return a snapshot that awaits its restore."""
        return None

    # -- the end of the process ----------------------------------------------------------------------------------------

    def on_crash(self, *, is_program_error: bool = False) -> None:
        """Stop any resume in progress and finish the pending capture after an uncaught exception.

        The capture shows whether the state is finite, which must be known before the crash is reported.

        Args:
            is_program_error: Whether the exception originated in the program, rather than in a failed peer or server.
        """
        self.has_failed = True
        self._stop_resuming()
        if cuda_graphs.is_recording():
            return
        if is_program_error:
            self.numerics.check_last_losses()
            self.checkpointer.withdraw_failed_batch()
        self.engine.before_step()
        if self.engine.is_protected:
            self._flush()
            if is_program_error:
                self.numerics.check_at_end("when the program raises an exception")

    def finish_capture(self) -> None:
        """Seal the pending capture, because the worker is about to wait for a recovery."""
        if self.engine.is_protected and self.engine.phase == "live" and not cuda_graphs.is_recording():
            self.engine.before_step()
            self._flush()

    def _flush(self) -> None:
        self.checkpointer.flush()
        self.numerics.check_arrived()

    def _on_exit(self) -> None:
        """Run the final numerical checks, unless training was interrupted or has handled its NaN."""
        if self.engine.phase == "live":
            self.numerics.check()
        self.engine.on_program_end()
        has_completed = not self.has_failed and self._end_training()
        is_interrupted = self.signals is not None and self.signals.is_interrupted
        is_handled = self.numerics.monitor.recovery.is_handled(has_stopped_early=not has_completed)
        if not (is_interrupted or self.has_failed or is_handled):
            self.numerics.check_at_end("at the end of the program")

    def _detach_in_child(self) -> None:
        """Disable protection in a child process that the worker has forked."""
        self._stop_resuming()
        self.engine.disable()
        atexit.unregister(self._on_exit)

    def _stop_resuming(self) -> None:
        if self.resumer is not None and self.engine.resumer is not None:
            self.resumer.stop()
            self.engine.set_resumer(None)
