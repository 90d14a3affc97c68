"""Find the step at which a program starts if it was restarted without a snapshot, and loads a user checkpoint."""

from types import FrameType

from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks, optimizer_step_count
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Guard
from lmres.adapters.steps.listeners import ForwardArguments, StepListener
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes, resolve_hash


class StartStep(StepListener):
    """Sets the engine's step at the first training forward. Only a run that has made steps before needs it.

    Args:
        engine: Tracks the program's objects and steps.
        guard: Keeps errors away from the program.
        reporter: Tells the agent where the program has started.
        contents: Samples the weights.
        user_checkpoints: Knows whether the program has loaded a checkpoint.
        hashes: The log with a sample of the weights at each save.
    """

    def __init__(
        self,
        engine: StepEngine,
        guard: Guard,
        reporter: Reporter,
        contents: StateContents,
        user_checkpoints: UserCheckpointHooks,
        hashes: StepHashes,
    ) -> None:
        self._engine = engine
        self._guard = guard
        self._reporter = reporter
        self._contents = contents
        self._user_checkpoints = user_checkpoints
        self._hashes = hashes
        self._is_pending = True
        self._has_left_start_undecided = False

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if self._is_pending:
            self._is_pending = False
            with self._engine.ours:  # the call may block on another rank
                self._find_first_step()

    def on_other_forward(self) -> None:
        """Leave the decision to the other ranks if rank 0 calls a model, but may never train."""
        if self._is_pending and not self._has_left_start_undecided and ranks.has_peers():
            parameters = self._engine.objects.parameters(())
            has_loaded = self._user_checkpoints.variables_before_load is not None
            may_train = has_loaded and any(parameter.requires_grad for parameter in parameters)
            if ranks.is_primary() and not may_train and not self._engine.resume_step:
                self._has_left_start_undecided = True
                self._guard.run(lambda: ranks.publish_start_step(ranks.UNDECIDED))

    def _find_first_step(self) -> None:
        """Determine the starting step of a program that was not restored from a snapshot.

        Rank 0 infers the step from the user checkpoint that the program loaded, and publishes it to the other ranks.
        """
        engine = self._engine
        user_checkpoints = self._user_checkpoints
        step = 0
        is_loaded = user_checkpoints.variables_before_load is not None
        if engine.resume_step or engine.is_passive:
            return

        if not ranks.is_primary():
            step = ranks.wait_for_start_step()
        is_undecided = step == ranks.UNDECIDED or self._has_left_start_undecided
        if ranks.is_primary() or is_undecided:
            step = self._loaded_step() if is_loaded else 0
        if is_undecided:
            step = ranks.propose_start_step(step)

        if step:
            user_checkpoints.assume_load()  # rank 0 may have sent the loaded values to this rank
        ranks.publish_start_step(step)
        self._reporter.report_program_start(step, loaded=step > 0)
        engine.start_training(engine.steps + step)

    def _loaded_step(self) -> int:
        objects = self._engine.objects
        saved_step = self._hashes.step_saved_with(resolve_hash(self._contents.fingerprint()))
        return saved_step or optimizer_step_count(objects, objects.roots) or 0
