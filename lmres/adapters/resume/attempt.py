"""One attempt to resume: its snapshot, the parts of the worker, and the interface of what writes the variables.

The variables of formats 5 and later are a graph (``program_writer``), those of formats 1 to 4 are paths (``old``). The
resume chooses a ``VariableWriter`` once, and knows the format only through it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any, ClassVar

import torch

from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.restore import OUT_OF_MEMORY_ERRORS
from lmres.adapters.program.engine import ForwardArguments, ProgramEngine
from lmres.adapters.program.loaders.mover import LoaderRestorer
from lmres.adapters.resume.deferred_reads import DeferredReads
from lmres.adapters.resume.resizing import ResizeRules
from lmres.adapters.resume.sandbox import Sandbox
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.resume.setup_changes import SetupChanges
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.captured import SnapshotReader
from lmres.adapters.snapshots.contents import ENDED_LOOPS_ROOT, ProgramContents
from lmres.adapters.snapshots.stop_cause import LoopStop
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.variables.write import TooShort
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.adapters.verification.verifier import ResumeVerifier
from lmres.errors import ResumeError, VaultError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.link.settings import ResumeSettings
from lmres.system.torch_support import explain_error

MAX_ITEMS_PER_STEP = 256
"""A loop that cannot be seen into gives up after so many items for each step of the run."""
VARIABLES_LABEL = "the program's variables"
"""The name of that part in messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeAttempt:
    """What all steps of one resume work with. It holds the snapshot, so it is dropped at the arrival."""

    engine: ProgramEngine
    contents: ProgramContents
    user_checkpoints: UserCheckpointHooks
    verifier: ResumeVerifier
    hashes: StepHashes
    settings: ResumeSettings
    reporter: Reporter
    sandbox: Sandbox
    deferred_reads: DeferredReads
    restored: RestoredSnapshot
    captured: SnapshotReader
    writer_class: type[VariableWriter]
    resharding: Resharding | None
    """Set if another number of ranks has taken the snapshot."""
    resize_rules: ResizeRules | None
    """The rules for the graph of such a snapshot."""
    is_snapshot_shared: bool
    """Another rank continues from this snapshot too."""

    @property
    def follows_rank0(self) -> bool:
        """Whether rank 0 says where the program begins. Often only that rank loads the program's checkpoint."""
        return not (ranks.is_primary() or self.verifier.is_local_only)

    @property
    def must_use_snapshot(self) -> bool:
        """Whether the snapshot counts although the program has saved a later step."""
        return self.settings.distrusts_log or self.settings.is_rehearsal or self.settings.reruns_numerical_fault

    @property
    def stop(self) -> LoopStop:
        """Why an earlier job has left its loop at the step of the snapshot."""
        learned = self.engine.learned if self.settings.is_new_job else {}
        return LoopStop.from_learned(learned, self.captured.step)

    @contextlib.contextmanager
    def best_effort(self, label: str, *, required: bool = False) -> Iterator[None]:
        """Go on at the level ``state`` if the part of the restore fails that the user knows as ``what``.

        Errors that the next attempt may not have are raised: it may have more memory, or reach other ranks' shards.
        ``is_needed``: the loop would begin again without this part, so only the last attempt goes on.
        """
        try:
            yield
        except Exception as error:
            reraise_if_from_signal(error)
            if isinstance(error, (*OUT_OF_MEMORY_ERRORS, VaultError, ResumeError, TooShort)):
                raise
            has_fallback = self.writer_class.HAS_FALLBACK and not self.settings.direct
            if required and has_fallback:
                raise
            self.verifier.findings.differences.append(f"{label} could not be restored ({explain_error(error):.300})")


class VariableWriter:
    """Writes the variables of a snapshot into the program. Each family of formats has a subclass.

    This class itself writes nothing. It stands in if the writer cannot be made, so that the models are still restored.
    """

    HAS_FALLBACK: ClassVar[bool] = False
    """Whether a later attempt would write in another way. The last attempt (``direct``) never has one."""

    def __init__(self, captured: SnapshotReader, mover: LoaderRestorer) -> None:
        self.setup_differences: Sequence[VariableDifference] = ()
        """How the variables after this process's set-up differ from the captured ones."""
        self.has_new_settings = False
        self.renames: Mapping[str, str] = {}
        """The new name of each output that has another one now."""
        self.has_reread_data = False
        """A source of data was read up to its place."""
        self.can_reread_data = False
        """Another attempt could read the data up to their place, which this one has set."""
        self.stepped_optimizers = captured.metadata.stepped
        """See ``SnapshotMetadata.stepped``."""
        self.shards: dict[str, torch.Tensor] = {}
        """The tensors in the variables that are filled together with the models, by name."""
        self.mover = mover

    # -- during the set-up ---------------------------------------------------------------------------------------------

    @classmethod
    def prepare(cls, attempt: ResumeAttempt, seeker: Seeker, *, move_iterators: bool) -> None:
        """Begin to follow the program, before any of its code runs. ``moves``: see ``write``."""

    @classmethod
    def trains_without_loop(cls, engine: ProgramEngine, frame: FrameType) -> bool:
        """Return whether this training forward ends the set-up although it is in no loop."""
        return False

    @classmethod
    def after_setup(
        cls, attempt: ResumeAttempt, frame: FrameType, setup_walk: WalkResult, changes: SetupChanges
    ) -> VariableWriter:
        """Return the writer. ``fresh``: the walk at the end of this process's set-up. Raises StateMismatch."""
        return cls(attempt.captured, LoaderRestorer(attempt.contents.passes, []))

    # -- until the arrival ---------------------------------------------------------------------------------------------

    def compare_jobs(self, job_began_s: float) -> Sequence[VariableDifference]:
        """Return the data and settings in which a new job differs from the earlier one. Print the other data."""
        return ()

    def is_restore_point(self, frame: FrameType, *, move_iterators: bool) -> bool:
        """Return whether a snapshot without a route belongs to this training forward. Raises StateMismatch."""
        return True

    def may_step(self) -> bool:
        """Return whether the step that a loop has just made is part of the resume. Raises StateMismatch."""
        return False

    # -- at the arrival, in this order ---------------------------------------------------------------------------------

    def save_rank_local_rng(self) -> list[Callable[[], object]]:
        """Return what sets those random generators to their present state that this rank must keep."""
        return []

    def reread_sources(self, frame: FrameType, user_checkpoint_step: int, on_progress: Callable[[], None]) -> None:
        """Take the items that lie between the counted sources and their places, and call ``alive`` after each.
        ``own_step``: that of the checkpoint which the program has loaded, or 0."""

    def write(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> dict[str, Any]:
        """Write the variables, and return what stands in the place of each root of the snapshot.

        ``frame`` is the innermost one of the program. ``arguments``: those of the forward that begins; None at the head
        of a loop. ``moves``: False if the program's iterators stay where they are."""
        return {ENDED_LOOPS_ROOT: []}

    def is_matched(self, obj: object) -> bool:
        """Return whether this object of the program already stands for a captured one."""
        return False

    def write_optimizer_states(
        self, frame: FrameType, arguments: ForwardArguments | None, optimizers: Sequence[object]
    ) -> None:
        """Let variables hold the restored state of ``optimizers``: the program's object for each captured one."""

    def check(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> None:
        """Add to the findings what is not as it was captured."""

    def release(self) -> None:
        """Drop the references to the program's objects."""
        self.shards = {}
