"""The interface through which ``lmres.quorum`` observes and controls an unchanged program."""

import traceback
from collections.abc import Callable
from dataclasses import replace
from types import FrameType
from typing import NoReturn

import torch

from lmres.adapters.bootstrap.assemble import build
from lmres.adapters.bootstrap.crash import fail_worker
from lmres.adapters.bootstrap.install import open_vault
from lmres.adapters.detectors.replay.player import Replayer
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.call_stack import is_user_file, module_of
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.steps import StepCounter
from lmres.adapters.schema.notes import Notes
from lmres.adapters.snapshots.user_checkpoints import optimizer_step_count
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.autoresume.attachment import ProgramAttachment
from lmres.autoresume.replica.boundary import DonorState, StepBoundary
from lmres.autoresume.replica.checks import ReplayControl
from lmres.autoresume.replica.evaluations import EvaluationDetector
from lmres.autoresume.replica.joining import Donors, JoiningReplica
from lmres.autoresume.replica.rank_local_variables import Peers, RankLocalVariables
from lmres.autoresume.replica.source_lines import current_call
from lmres.autoresume.replica.variable_store import VariableStore
from lmres.autoresume.resume.restoring.program_writer import ProgramWriter
from lmres.autoresume.resume.restoring.writers import choose_writer
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.errors import LmresError, ResumeError, StateError
from lmres.gemini.client.worker import NoVault, WorkerVault
from lmres.link.settings import Acceptance, ResumeSettings
from lmres.scout.corruption.program_changes import ProgramChanges

_NO_VAULT_SETTINGS = ResumeSettings(
    vault="",
    run_id="",
    generation=1,
    resume="auto",
    resume_step=0,
    interval_steps=1 << 40,
    overhead_budget=0.01,
    topology="",
)
"""The settings for a worker that stores no snapshots in a vault."""


class ReplicaEngine:
    """Tracks the program on one rank in quorum mode, and captures and restores its state.

    ``lmres.quorum`` accesses the program only through this class. Create the engine before any program code runs.

    Args:
        encoded_settings: The encoded ``ResumeSettings``, or None if no snapshots are stored.
        rank: The worker's rank within its replica group.
        adapter: The user's framework adapter, as ``package.module:Class``, if any.
        session: The connection to the agent.
        counter: Publishes the number of completed steps.
        before_fault_exit: Called before the worker exits because of a numerical fault.

    Attributes:
        internal_code: A context manager that marks code as internal, so that it does not count as the program's.
        roots: The outermost modules that the program has called.
        optimizers: The optimizers that have stepped.
        stored_snapshot: The newest snapshot in the vault, from which the run resumes if no replica is training.
    """

    def __init__(
        self,
        encoded_settings: str | None,
        rank: int,
        adapter: str | None,
        session: WorkerSession,
        counter: StepCounter,
        *,
        before_fault_exit: Callable[[], None] = lambda: None,
    ) -> None:
        self._session = session
        self._counter = counter
        self.reporter = Reporter(session)

        vault: WorkerVault = NoVault()
        settings = _NO_VAULT_SETTINGS
        self.stored_snapshot = None
        resume_step = 0
        try:
            if encoded_settings is not None:
                decoded = ResumeSettings.decode(encoded_settings)
                resume_step = decoded.resume_step
                # No resume is exact, because no replica trains the batches of a missing one.
                accept: Acceptance = "any" if decoded.accept == "any" else "equivalent"
                settings = replace(settings, accept=accept, ignore=decoded.ignore)  # also without a vault
                vault, self.stored_snapshot = open_vault(decoded, rank, self.reporter)
                settings = replace(decoded, accept=accept, steps_made=0)
        except StateError as error:  # the next plan falls back to an older snapshot
            fail_worker(session, "lmres.errors.StateError", str(error))
        except LmresError as error:
            if resume_step:  # the snapshot may be the only one
                self._fail(ResumeError(f"the snapshot of step {resume_step} cannot be opened: {error}"))
            self.reporter.report_protection_off(str(error))

        counter.use_external_count(0)
        self._settings = replace(settings, adapter=adapter)
        attachment = build(
            self._settings,
            vault,
            None,
            self.reporter,
            self._on_step,
            on_failure=self._fail,
            before_fault_exit=before_fault_exit,
        )
        assert isinstance(attachment, ProgramAttachment)
        self._attachment = attachment
        session.set_attachment(attachment)
        self._attachment.training_end.has_vault = not isinstance(vault, NoVault)
        self._attachment.verifier.verify_locally()

        self._engine = self._attachment.engine
        self.internal_code = self._engine.ours
        self.roots = self._engine.objects.roots
        self.optimizers = self._engine.objects.optimizers
        self._variables: RankLocalVariables | None = None
        self._loop_exit_callback: Callable[[], None] = lambda: None
        self._evaluations = EvaluationDetector()
        self._is_updating = False
        self._engine.callbacks.on_evaluation_forward = self._evaluations.on_forward
        attachment.user_checkpoints.register_training_save_hook(self._evaluations.on_save)

    def _fail(self, error: Exception) -> None:
        hint = error.hint if isinstance(error, ResumeError) else ""
        fail_worker(self._session, f"lmres.errors.{type(error).__name__}", str(error), hint)

    def _on_step(self, step: int) -> None:
        """Publish a completed step. After the first step of a fresh start, also report where the program began."""
        engine = self._engine
        self._is_updating = False
        if step == 1 and not engine.resume_step:  # no replica had a state: the agent reports the lost steps
            has_loaded = self._attachment.user_checkpoints.variables_before_load is not None
            optimizer_step = None
            with engine.ours:
                if has_loaded:
                    optimizer_step = optimizer_step_count(engine.objects, engine.objects.roots)
            start_step = optimizer_step - 1 if optimizer_step else 0
            self.reporter.report_program_start(start_step, loaded=has_loaded and optimizer_step != 1)
        self._counter.advance_to(step)

    @property
    def steps(self) -> int:
        """The number of completed steps, or 0 until the program is training."""
        if self._engine.phase == "live":
            return self._engine.steps
        return 0

    @property
    def is_seeking(self) -> bool:
        """Whether the program has finished its setup, and is being moved to the step from which it continues."""
        return self._engine.phase == "seek"

    @property
    def is_evaluating(self) -> bool:
        """Whether the program has evaluated a model since its last step. See ``EvaluationDetector``."""
        return self._engine.step_state.is_evaluating

    @property
    def has_other_forward(self) -> bool:
        """Whether the program has called a model without training it since the last boundary, even as in every step."""
        return self._evaluations.has_other_forward

    @property
    def has_written_file(self) -> bool:
        """Whether the program has written a file since the last boundary that it does not write in every step."""
        return self._evaluations.files.has_occasional

    def record_barrier(self) -> bool:
        """Record the barrier that the program is calling, and return whether it belongs to every step."""
        return self._evaluations.barriers.record(current_call())

    @property
    def knows_training_step(self) -> bool:
        """Whether this process has run enough steps to tell an evaluation from the model calls of every step."""
        return self._evaluations.knows_training_step

    @property
    def is_computing_gradients(self) -> bool:
        """Whether the program is between the first training forward of a step and its update."""
        return self._engine.step_state.has_forward

    @property
    def is_updating(self) -> bool:
        """Whether an optimizer step is running."""
        return self._is_updating and self._engine.step_state.has_forward

    @property
    def notes(self) -> Notes:
        """The notes that are stored with each snapshot, and that a donor sends along."""
        return self._engine.notes

    @property
    def lost_samples(self) -> str:
        """The name of rank-local samples that a missing replica cannot get any more, or an empty string."""
        return "" if self._variables is None else self._variables.lost_samples

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer has stepped in this process."""
        return self._engine.attempts > 0

    @property
    def is_protected(self) -> bool:
        """Whether snapshots can be taken."""
        return self._engine.is_protected

    @property
    def replicas_may_diverge(self) -> bool:
        """Whether the program itself allows its replicas to diverge, so that their states must not be compared."""
        divergence = self._attachment.divergence
        divergence.check_frameworks()
        return bool(divergence.reason)

    @property
    def changes(self) -> ProgramChanges:
        """The changes made by the program so far that could cause its replicas to diverge."""
        return self._attachment.divergence.changes.totals()

    def drop_garbage(self) -> None:
        """Remove what the program has discarded from ``roots`` and ``optimizers``."""
        self._engine.objects.drop_garbage(self._engine.steps)

    def call_site(self) -> str:
        """Format the current call stack, starting at the outermost user frame and omitting lmres frames."""
        stack = [
            (frame, line) for frame, line in traceback.walk_stack(None) if not module_of(frame).startswith("lmres.")
        ]
        while stack:
            outermost_frame, _ = stack[-1]
            if is_user_file(outermost_frame.f_code.co_filename):
                break
            stack.pop()
        return " > ".join(f"{frame.f_code.co_name}:{line}" for frame, line in reversed(stack))

    def set_callbacks(
        self,
        on_boundary: Callable[[int, StepBoundary], None],
        before_update: Callable[[torch.optim.Optimizer | None], None],
    ) -> None:
        """Register quorum mode's callbacks. They are called even if the worker is not protected.

        Args:
            on_boundary: Called after each step, with the step number and the step boundary.
            before_update: Called before the parameters change, with the optimizer if it is known.
        """
        self._boundary_callback = on_boundary
        self._update_callback = before_update
        self._engine.set_replica(self)

    def on_boundary(self, step: int, frame: FrameType, arguments: ForwardArguments | None) -> None:
        """Scan the variables if that is due, then run the boundary callback. Called by the engine."""
        self._evaluations.on_boundary()
        if self.has_stepped:
            self._evaluations.watch_files(self._engine.outside)
        boundary = StepBoundary(self._attachment, frame, arguments, self._variables)
        if self._variables is not None and self.is_protected and boundary.is_reachable:
            self._variables.on_boundary(step, frame)
        self._boundary_callback(step, boundary)

    def on_outer_head(self, frame: FrameType) -> None:
        if self._variables is not None and self.is_protected:
            self._variables.on_outer_head(frame)

    def on_loop_exit(self) -> None:
        self._loop_exit_callback()

    def set_loop_exit_callback(self, callback: Callable[[], None]) -> None:
        """Run a function when the program leaves its outermost training loop, before the final snapshot."""
        self._loop_exit_callback = callback

    def defer_reason(self, frame: FrameType) -> str:
        return "" if self._variables is None else self._variables.defer_reason(frame)

    def before_update(self, optimizer: torch.optim.Optimizer | None) -> None:
        self._is_updating = True
        self._update_callback(optimizer)

    def reset_loss_level(self) -> None:
        """Let spike detection start anew, because the loss may have another scale from now on."""
        self._attachment.numerics.monitor.reset_loss_level()

    def refuse(self, reason: str) -> NoReturn:
        """End the run, because quorum mode cannot train this program."""
        fail_worker(self._session, "lmres.errors.ConfigError", reason)

    def add_state(self, name: str, owner: object) -> None:
        """Add an object with ``state_dict`` and ``load_state_dict`` to the snapshots."""
        self._attachment.contents.added_states[name] = owner

    def track_local_variables(self, store: VariableStore, peers: Peers) -> None:
        """Start finding and saving the variables that differ between ranks. See ``RankLocalVariables``."""
        is_strict = self._settings.accept != "any"
        self._variables = RankLocalVariables(self._attachment, store, peers, requires_own_samples=is_strict)

    def check_numerics(self) -> None:
        """Terminate this worker if a numerical fault has corrupted its parameters."""
        self._attachment.numerics.check()

    def disable_protection(self, reason: str) -> None:
        """Stop taking snapshots, and report the reason to the agent."""
        if self.is_protected:
            self._engine.give_up(reason)

    @property
    def saved_step(self) -> int:
        """The step of the newest snapshot in the vault, or -1 if there is none."""
        if self.is_protected:
            return self._attachment.checkpointer.saved_step
        return -1

    @property
    def snapshot_interval(self) -> int | None:
        """The number of steps between two snapshots, or None if the worker is not protected."""
        if not self.is_protected:
            return None
        return self._attachment.checkpointer.interval

    def invalidate_snapshots(self, after: int) -> None:
        """Prevent future workers from restoring the snapshots of steps later than ``after``."""
        if self.is_protected:
            self._attachment.checkpointer.withdraw(range(after + 1, self._engine.steps + 1))

    def start_replays(self, interval_steps: int, on_result: Callable[..., None]) -> ReplayControl:
        """Replay a model part every ``interval_steps`` steps, passing the ``ReplayResult`` fields to ``on_result``."""
        replayer = Replayer(
            interval_steps, calibrates_from=None, on_result=on_result, on_coverage=self.reporter.report_replay_coverage
        )
        self._attachment.replays.set_player(replayer)
        return ReplayControl(replayer)

    def read_stored_timeline_id(self) -> int | None:
        """Return the timeline id in ``stored_snapshot``, or None if there is no snapshot or it has no id."""
        if self.stored_snapshot is None:
            return None
        return SnapshotReader(self.stored_snapshot).metadata.notes.timeline_id

    def set_timeline_id(self, timeline_id: int) -> None:
        """Store this id with all later snapshots. Call this after ``resume_together`` or ``catch_up``."""
        self._engine.notes.timeline_id = timeline_id

    def ignore_snapshot_until(self, step: int) -> None:
        """Heal without the stored snapshot if it is not newer than ``step``, because another code version took it."""
        if self.stored_snapshot is not None and self.stored_snapshot.step <= step:
            self.stored_snapshot = None

    def resume_together(self, donors: Donors, received: DonorState | None) -> None:
        """Prepare to resume from a stored snapshot, when all replicas start together.

        Args:
            donors: The other replicas.
            received: Another replica's stored snapshot. If None, this worker's stored snapshot is used, if it has one.
        """
        stored = self.stored_snapshot
        state = received.as_restored() if received is not None else stored

        if received is not None and choose_writer(SnapshotReader(received.as_restored())) is ProgramWriter:
            self.catch_up(donors, received)
        elif state is not None:  # as after a restart
            self._engine.set_resume_step(state.step)
            distrusts_log = not self._settings.must_repeat_results
            self._attachment.resume(state, replace(self._settings, distrusts_log=distrusts_log))
        self.stored_snapshot = None

    def catch_up(self, donors: Donors, received: DonorState | None = None) -> None:
        """Prepare to heal the program from the running replicas, or from ``received`` if that is given."""
        stored = self.stored_snapshot
        self.stored_snapshot = None
        self._attachment.resumer = JoiningReplica(
            self._attachment,
            donors,
            self.reporter,
            stored,
            received,
            self._fail,
            self._variables,
            self._settings,
        )
        self._engine.set_resumer(self._attachment.resumer)

    def require_equal_batch_counts(self, problem: str) -> None:
        """Make a heal in progress fail with the message ``problem`` if the donor has a different number of batches."""
        if isinstance(self._attachment.resumer, JoiningReplica):
            self._attachment.resumer.require_equal_batch_counts(problem)
