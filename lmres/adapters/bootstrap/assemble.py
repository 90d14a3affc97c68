"""Install the engine, its patches and the checkpointer in this process, before any code of the program runs."""

import atexit
import os
from collections.abc import Callable
from dataclasses import dataclass

from lmres.adapters.capture import rng
from lmres.adapters.frameworks import builtin
from lmres.adapters.interpose import patches
from lmres.adapters.interpose.patches import untraced
from lmres.adapters.program.engine import ProgramEngine, ResumeListener
from lmres.adapters.program.limits import Limits
from lmres.adapters.program.loaders.passes import Passes
from lmres.adapters.program.outputs import tensorboard
from lmres.adapters.program.outputs.trackers import Trackers
from lmres.adapters.program.patches import ForwardPatch, patch_steps
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import ResumeProof
from lmres.adapters.proof.step_hashes import StepHashes
from lmres.adapters.resume.resumer import Failure, Resumer
from lmres.adapters.runtime import agent_link, graphs
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.snapshots.handlers import HandlerChanges
from lmres.adapters.snapshots.own_checkpoint import OwnCheckpoints
from lmres.adapters.snapshots.pause import PAUSE_ROUNDS
from lmres.adapters.snapshots.training_end import TrainingEnd
from lmres.gemini.client.mapped import Restored
from lmres.gemini.client.worker import WorkerVault
from lmres.link.settings import ResumeSettings

LIMIT_S = 30.0
"""The longest that one internal call may block the program. A large state gets more, as in a pause."""


@dataclass(slots=True)
class Attachment:
    """Holds what was installed in this process."""

    engine: ProgramEngine
    checkpointer: Checkpointer
    contents: ProgramContents
    saves: OwnCheckpoints
    hashes: StepHashes
    proof: ResumeProof
    end: TrainingEnd
    resumer: ResumeListener | None = None

    def settle(self, *, is_program_error: bool = False) -> None:
        """Clean up after the program has failed, and finish the current capture. A capture shows whether the state is
        finite, and that must be known before the failure is reported.

        ``is_program_error``: the program itself has raised, and not because a peer or a server has failed.
        """
        self.end.has_failed = True
        self._stop_seeking()
        self.engine.before_step()
        if self.engine.is_protected and not graphs.is_recording():
            self.checkpointer.settle()
            if is_program_error:
                self.checkpointer.check_numbers_at_end("when the program raises an exception")

    def start_at_step(self) -> None:
        """Note that the program starts its loop at the step to resume by itself."""
        self.checkpointer.is_at_forwards = True
        if self.resumer is not None:
            self.resumer.starts_at_step()

    def leave_child(self) -> None:
        """Switch protection off in a forked child, which is not the worker."""
        self._stop_seeking()
        self.engine.step_aside()
        atexit.unregister(self.engine.ended)
        atexit.unregister(self.end.at_exit)

    def _stop_seeking(self) -> None:
        if self.resumer is not None and self.engine.resumer is not None:
            self.resumer.stop()
            self.engine.lead_with(None)


def build(
    settings: ResumeSettings,
    vault: WorkerVault,
    restored: Restored | None,
    report: Reporter,
    on_step: Callable[[int], None],
    *,
    on_failure: Callable[[Failure], None],
    on_aside: Callable[[], None] | None = None,
    before_bad_end: Callable[[], None] = lambda: None,
) -> Attachment:
    """Create and connect the components that protect this worker, and install their patches.

    Args:
        settings: How this worker takes snapshots, and from which step it resumes.
        vault: The connection to this node's vault.
        restored: The snapshot to resume from, or None to start from the beginning.
        report: Sends status messages to the agent.
        on_step: Called with the number of each completed step.
        on_failure: Called with the reason if the resume fails. It must end the process.
        on_aside: If given, protection ends after the first step that follows the restore, and this is called.
        before_bad_end: Called before a numerical fault ends this worker.

    Raises:
        StateError: The snapshot is damaged.
        ReshardRefused: The snapshot cannot be resharded for this world size.
    """
    builtin.register()

    def after_step(step: int) -> None:
        patches.end_set_up()
        on_step(step)
        if on_aside is not None and restored is not None:
            engine.step_aside_at_forward(on_aside)

    engine = ProgramEngine(
        resume_step=settings.resume_step if restored is not None else 0,
        on_step=after_step,
        on_problem=report.off,
        limit=Limits(LIMIT_S, lambda: PAUSE_ROUNDS * vault.round_s),
        skipped=settings.skipped,
    )
    for method in (ProgramEngine.forward, ProgramEngine.attempted, ProgramEngine.before_step):
        untraced(method.__code__, all_below=True)
    forward_patch = ForwardPatch(engine)
    patch_steps(engine)
    tensorboard.install(engine)
    Trackers(engine)

    contents = ProgramContents(engine, Passes(engine), rng.pack(rng.get_rng()))
    tracks_inputs = settings.check_identity and (ranks.own() == 0 or settings.is_of_replica)
    on_load = contents.inputs.note_load if tracks_inputs else None
    user_checkpoints = OwnCheckpoints(engine, report, settings.job_began_s, on_load=on_load)
    hashes = StepHashes(vault.step_hashes)
    if tracks_inputs:
        contents.inputs.watch()
    verifier = ResumeProof(engine, hashes, settings, report, on_failure)

    session = agent_link.current()
    signals = session.signals if session else None
    handlers = HandlerChanges(engine, contents, signals)
    checkpointer = Checkpointer(
        engine,
        settings,
        vault,
        report,
        contents,
        user_checkpoints,
        hashes,
        verifier,
        handlers,
        before_bad_end=before_bad_end,
    )
    engine.protect_with(checkpointer)
    if signals is not None:
        signals.register_program(handlers)
    training_end = TrainingEnd(engine, checkpointer, contents, report, signals, handlers)
    engine.end_with(training_end)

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
            report,
            on_arrival=checkpointer.reserve_like,
            fail=on_failure,
        )
        engine.lead_with(attachment.resumer)

    for framework in builtin.FRAMEWORKS:
        framework.install(engine, forward_patch)
    if settings.adapter is not None:
        builtin.add_own(settings.adapter, engine, forward_patch)

    atexit.register(training_end.at_exit)  # runs after the next one
    atexit.register(engine.ended)
    os.register_at_fork(after_in_child=attachment.leave_child)
    return attachment
