"""Construct the engine, the checkpointer and the resumer, and install their patches before the program runs."""

import atexit
import os
from collections.abc import Callable
from dataclasses import dataclass

from lmres.adapters.capture import rng
from lmres.adapters.frameworks import builtin
from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.program.engine import ProgramEngine, ResumeListener
from lmres.adapters.program.loaders.passes import LoaderTracker
from lmres.adapters.program.outputs import tensorboard
from lmres.adapters.program.outputs.trackers import ExperimentTrackers
from lmres.adapters.resume.resumer import Failure, Resumer
from lmres.adapters.runtime import agent_link, cuda_graphs
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.snapshots.pause import SNAPSHOTS_PER_PAUSE
from lmres.adapters.snapshots.signal_changes import SignalChangeTracker
from lmres.adapters.snapshots.training_end import TrainingEndHandler
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks
from lmres.adapters.steps.graphed_steps import GraphedSteps
from lmres.adapters.steps.limits import InternalTimeLimit
from lmres.adapters.steps.patches import ForwardPatch, patch_steps
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.gemini.client.worker import WorkerVault
from lmres.link.settings import ResumeSettings

INTERNAL_CALL_TIMEOUT_S = 30.0
"""The base limit on how long one internal call may block the program. Like a pause, it is extended for large states."""


@dataclass(slots=True)
class Attachment:
    """The components that protect this worker, as created by ``build``."""

    engine: ProgramEngine
    checkpointer: Checkpointer
    contents: ProgramContents
    user_checkpoints: UserCheckpointHooks
    hashes: StepHashes
    verifier: ResumeVerifier
    training_end: TrainingEndHandler
    resumer: ResumeListener | None = None

    def on_crash(self, *, is_program_error: bool = False) -> None:
        """Stop any resume in progress and finish the pending capture after an uncaught exception.

        The capture shows whether the state is finite, which must be known before the crash is reported.

        Args:
            is_program_error: Whether the exception originated in the program, rather than in a failed peer or server.
        """
        self.training_end.has_failed = True
        self._stop_seeking()
        if cuda_graphs.is_recording():
            return
        if is_program_error:
            self.checkpointer.check_last_losses()
            self.checkpointer.withdraw_failed_batch()
        self.engine.before_step()
        if self.engine.is_protected:
            self.checkpointer.flush()
            if is_program_error:
                self.checkpointer.check_numerics_at_end("when the program raises an exception")

    def finish_capture(self) -> None:
        """Seal the pending capture, because the worker is about to wait for a recovery."""
        if self.engine.is_protected and self.engine.phase == "live" and not cuda_graphs.is_recording():
            self.engine.before_step()
            self.checkpointer.flush()

    def start_at_step(self) -> None:
        """Record that the program starts its loop at the resume step itself, so that no seeking is needed."""
        self.checkpointer.captures_at_forward = True
        if self.resumer is not None:
            self.resumer.on_explicit_start()

    def detach_in_child(self) -> None:
        """Disable protection in a child process that the worker has forked."""
        self._stop_seeking()
        self.engine.disable()
        atexit.unregister(self.engine.on_program_end)
        atexit.unregister(self.training_end.on_exit)

    def _stop_seeking(self) -> None:
        if self.resumer is not None and self.engine.resumer is not None:
            self.resumer.stop()
            self.engine.set_resumer(None)


def build(
    settings: ResumeSettings,
    vault: WorkerVault,
    restored: RestoredSnapshot | None,
    reporter: Reporter,
    on_step: Callable[[int], None],
    *,
    on_failure: Callable[[Failure], None],
    on_protection_stopped: Callable[[], None] | None = None,
    before_fault_exit: Callable[[], None] = lambda: None,
) -> Attachment:
    """Create and connect the components that protect this worker, and install their patches.

    Args:
        settings: How this worker takes snapshots, and from which step it resumes.
        vault: The connection to this node's vault.
        restored: The snapshot to resume from, or None to start from the beginning.
        reporter: Sends status messages to the agent.
        on_step: Called with the number of each completed step.
        on_failure: Called with the reason if the resume fails. It must end the process.
        on_protection_stopped: If given, protection ends after the first step that follows the restore, and this
            function is called.
        before_fault_exit: Called before the worker exits because of a numerical fault.

    Raises:
        StateError: The snapshot is damaged.
        ReshardRefused: The snapshot cannot be resharded for this world size.
    """
    builtin.register()

    def after_last_protected_step(step: int) -> None:
        on_step(step)
        if on_protection_stopped is not None:
            engine.disable_at_next_forward(on_protection_stopped)

    engine = ProgramEngine(
        resume_step=settings.resume_step if restored is not None else 0,
        on_step=on_step if on_protection_stopped is None or restored is None else after_last_protected_step,
        on_problem=reporter.report_protection_off,
        limit=InternalTimeLimit(INTERNAL_CALL_TIMEOUT_S, lambda: SNAPSHOTS_PER_PAUSE * vault.snapshot_timeout_s),
        skipped_ranges=settings.skipped,
    )
    for method in (ProgramEngine.on_forward, ProgramEngine.attempted, ProgramEngine.before_step):
        skip_compilation(method.__code__, recursive=True)
    forward_patch = ForwardPatch(engine)
    patch_steps(engine)
    GraphedSteps(engine).install()
    tensorboard.install(engine)
    ExperimentTrackers(engine)

    contents = ProgramContents(engine, LoaderTracker(engine), rng.pack(rng.get_rng()))
    tracks_inputs = settings.check_identity and (ranks.env_rank() == 0 or settings.is_of_replica)
    on_load = contents.inputs.record_load if tracks_inputs else None
    user_checkpoints = UserCheckpointHooks(engine, reporter, settings.job_began_s, on_load=on_load)
    contents.has_loaded_checkpoint = lambda: user_checkpoints.variables_before_load is not None
    hashes = StepHashes(vault.step_hashes)
    if tracks_inputs:
        contents.inputs.start()
    verifier = ResumeVerifier(engine, hashes, settings, reporter, on_failure)

    session = agent_link.current()
    signals = session.signals if session else None
    handlers = SignalChangeTracker(engine, contents, signals)
    checkpointer = Checkpointer(
        engine,
        settings,
        vault,
        reporter,
        contents,
        user_checkpoints,
        hashes,
        verifier,
        handlers,
        before_fault_exit=before_fault_exit,
    )
    engine.set_checkpointer(checkpointer)
    if not settings.is_of_replica:
        engine.watch_other_forwards(checkpointer.on_other_forward)
    if signals is not None:
        signals.register_program(handlers)
    training_end = TrainingEndHandler(engine, checkpointer, contents, reporter, signals, handlers)
    engine.set_end_listener(training_end)

    attachment = Attachment(engine, checkpointer, contents, user_checkpoints, hashes, verifier, training_end)
    if restored is not None:
        attachment.resumer = Resumer(
            engine,
            contents,
            user_checkpoints,
            verifier,
            hashes,
            settings,
            restored,
            reporter,
            on_restored=checkpointer.reserve_for,
            fail=on_failure,
        )
        engine.set_resumer(attachment.resumer)

    for framework in builtin.FRAMEWORKS:
        framework.install(engine, forward_patch)
    if settings.adapter is not None:
        builtin.add_user_adapter(settings.adapter, engine, forward_patch)

    atexit.register(training_end.on_exit)  # atexit runs this after ``on_program_end``
    atexit.register(engine.on_program_end)
    os.register_at_fork(after_in_child=attachment.detach_in_child)
    return attachment
