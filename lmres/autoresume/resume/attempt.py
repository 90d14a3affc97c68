"""The shared context of one resume attempt, and the interface for writing a snapshot's variables into the program.

A resume selects a ``VariableWriter`` subclass once (``writers``), so no other code knows how the variables are stored.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any, ClassVar

import torch

from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.restore import OUT_OF_MEMORY_ERRORS
from lmres.adapters.loaders.mover import LoaderRestorer
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.schema.notes import LoopStop
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.variables.write import TooShort
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.resume.checkpoint_reads.deferred_reads import DeferredReads
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.other_ranks.resizing import ResizeRules
from lmres.autoresume.resume.seeking.seeker import Seeker
from lmres.autoresume.resume.side_effects.sandbox import Sandbox
from lmres.autoresume.snapshots.captured import ArrivingSnapshot, SnapshotReader
from lmres.autoresume.snapshots.contents import ENDED_LOOPS_ROOT, ProgramContents
from lmres.autoresume.snapshots.stop_cause import recorded_stop
from lmres.errors import ResumeError, VaultError
from lmres.link.settings import ResumeSettings
from lmres.system.torch_support import explain_error

MAX_ITEMS_PER_STEP = 256
"""Maximum number of items, per completed step, that are consumed from an opaque iterator to find its position."""
VARIABLES_LABEL = "the program's variables"
"""How messages to the user refer to the variables; a label for ``ResumeAttempt.best_effort``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeAttempt:
    """The snapshot and the worker's components that all stages of a resume attempt use.

    This object keeps the snapshot in memory, so it is dropped when training starts.
    """

    engine: ProgramEngine
    contents: ProgramContents
    user_checkpoints: UserCheckpointHooks
    verifier: ResumeVerifier
    hashes: StepHashes
    settings: ResumeSettings
    reporter: Reporter
    sandbox: Sandbox
    deferred_reads: DeferredReads
    captured: ArrivingSnapshot
    writer_class: type[VariableWriter]
    resharding: Resharding | None
    """Set if the snapshot was taken with a different world size."""
    resize_rules: ResizeRules | None
    """The rules that adapt the snapshot's object graph to the new world size, if it has changed."""
    is_snapshot_shared: bool
    """Whether another rank continues from the same snapshot."""

    @property
    def follows_rank0(self) -> bool:
        """Whether this rank takes its start step from rank 0, often the only rank that loads a user checkpoint."""
        return not (ranks.is_primary() or self.verifier.is_local_only)

    @property
    def stop(self) -> LoopStop:
        """Why the previous job left its training loop at the snapshot's step."""
        step = self.captured.step
        return recorded_stop(self.engine.notes, step) if self.settings.is_new_job else LoopStop(step)

    @contextlib.contextmanager
    def best_effort(self, label: str, *, required: bool = False) -> Iterator[None]:
        """Run one part of the restore, whose error fails the attempt.

        Only if the policy accepts any difference is the error recorded as one instead. Errors that the next attempt may
        avoid propagate even then. That attempt may have more memory, or may be able to reach other ranks' shards.

        Args:
            label: The name of the part in the message to the user.
            required: Whether the loop would start from the beginning without this part. If so, errors propagate unless
                no fallback is left.
        """
        try:
            yield
        except Exception as error:
            reraise_if_from_signal(error)
            if isinstance(error, (*OUT_OF_MEMORY_ERRORS, VaultError, ResumeError, TooShort)):
                raise
            has_fallback = self.writer_class.HAS_FALLBACK and not self.settings.direct
            if self.verifier.accept != "any" or (required and has_fallback):
                raise
            self.verifier.findings.differences.append(f"{label} could not be restored ({explain_error(error):.300})")


class VariableWriter:
    """Writes the variables of a snapshot into the program. Each way to store them has a subclass.

    The base class writes nothing. It is used if a subclass cannot be constructed, so that the models are still
    restored.
    """

    HAS_FALLBACK: ClassVar[bool] = False
    """Whether a later attempt would use another strategy. The last attempt (``direct``) never has a fallback."""

    def __init__(self, captured: SnapshotReader, mover: LoaderRestorer) -> None:
        self.setup_differences: Sequence[VariableDifference] = ()
        """How the variables after this process's setup differ from the captured variables."""
        self.has_new_settings = False
        self.renames: Mapping[str, str] = {}
        """Maps the old name of each renamed output to its new name."""
        self.has_reread_data = False
        """Whether a data source was reread up to its captured position."""
        self.can_reread_data = False
        """Whether this attempt set a data position directly, which another attempt could reach by rereading."""
        self.stepped_optimizers = captured.metadata.stepped
        """See ``SnapshotMetadata.stepped``."""
        self.shards: dict[str, torch.Tensor] = {}
        """The tensors in the variables that are filled together with the models, by name."""
        self.mover = mover

    # -- during the setup ----------------------------------------------------------------------------------------------

    @classmethod
    def resize_rules(
        cls, captured: SnapshotReader, contents: ProgramContents, resharding: Resharding, verifier: ResumeVerifier
    ) -> ResizeRules | None:
        """Create the rules that adapt the variables to a new world size. Return None if the writer uses none.

        Args:
            captured: The snapshot.
            contents: Gives access to the live variables.
            resharding: Describes the change of the world size.
            verifier: Receives the findings.
        """
        return None

    @classmethod
    def prepare(cls, attempt: ResumeAttempt, seeker: Seeker, *, move_iterators: bool) -> None:
        """Start following the program, before any of its code runs. See ``write`` for ``move_iterators``."""

    @classmethod
    def trains_without_loop(cls, engine: ProgramEngine, frame: FrameType) -> bool:
        """Return whether this training forward pass ends the setup although it is outside any loop."""
        return False

    @classmethod
    def after_setup(
        cls, attempt: ResumeAttempt, frame: FrameType, setup_walk: WalkResult, changes: SetupChanges
    ) -> VariableWriter:
        """Create the writer at the end of the setup.

        Args:
            attempt: The current resume attempt.
            frame: The program's innermost frame.
            setup_walk: The object graph at the end of this process's setup.
            changes: Classifies the differences from the captured setup.

        Raises:
            StateMismatch: If the snapshot does not fit the program.
        """
        return cls(attempt.captured, LoaderRestorer(attempt.contents.passes, []))

    # -- before the restore point --------------------------------------------------------------------------------------

    def compare_jobs(self, job_began_s: float, own_paths: Collection[str]) -> Sequence[VariableDifference]:
        """Return the data and settings in which a new job differs from the previous job, and log changed data."""
        return ()

    def is_restore_point(self, frame: FrameType, *, move_iterators: bool) -> bool:
        """Return whether a snapshot without a call path should be restored at this training forward pass.

        Raises:
            StateMismatch: If the snapshot's loop cannot be identified or reached.
        """
        return True

    def may_step(self) -> bool:
        """Return whether the optimizer step that just ran in a loop is an expected part of the resume.

        Raises:
            StateMismatch: If the step shows that a finished loop cannot be skipped.
        """
        return False

    # -- at the restore point, in this order ---------------------------------------------------------------------------

    def save_rank_local_rng(self) -> list[Callable[[], object]]:
        """Save the RNG states that this rank must keep, and return callbacks that restore them."""
        return []

    def reread_sources(self, frame: FrameType, user_checkpoint_step: int, on_progress: Callable[[], None]) -> None:
        """Advance the counted data sources to their captured positions by consuming items.

        Args:
            frame: The program's innermost frame.
            user_checkpoint_step: The step of the user checkpoint that the program has loaded, or 0.
            on_progress: Called after each item, to show that the worker is not hanging.
        """

    def write(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> dict[str, Any]:
        """Write the captured variables into the program.

        Args:
            frame: The program's innermost frame.
            arguments: The arguments of the forward pass that is starting, or None at a loop head.
            move_iterators: Whether to move the program's iterators to their captured positions.

        Returns:
            The live object for each root of the snapshot, by the root's name.
        """
        return {ENDED_LOOPS_ROOT: []}

    def is_matched(self, obj: object) -> bool:
        """Return whether a live object has already been matched to a captured object."""
        return False

    @classmethod
    def is_needed(cls, captured: SnapshotReader, name: str) -> bool:
        """Return whether the program may still use the captured training object with this root name."""
        return True

    def write_optimizer_states(
        self, frame: FrameType, arguments: ForwardArguments | None, optimizers: Sequence[object]
    ) -> None:
        """Rebind the variables that alias optimizer state to the restored state tensors.

        Args:
            frame: The program's innermost frame.
            arguments: The arguments of the forward pass that is starting, or None at a loop head.
            optimizers: The live optimizer for each captured optimizer, or ``MISSING``.
        """

    def check(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> None:
        """Compare the restored program with the snapshot, and add the differences to the verifier's findings."""

    def has_same_iterators(self, frame: FrameType) -> bool:
        """Return whether the iterator of each captured ``for`` loop is known to be where it was."""
        return False

    def release(self) -> None:
        """Drop the references to the program's objects."""
        self.shards = {}
