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
from lmres.adapters.capture.restore import OUT_OF_MEMORY
from lmres.adapters.program.engine import Arguments, ProgramEngine
from lmres.adapters.program.loaders.mover import Mover
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import ResumeProof
from lmres.adapters.proof.step_hashes import StepHashes
from lmres.adapters.resume.changes import Changes
from lmres.adapters.resume.resizing import OldRank
from lmres.adapters.resume.sandbox import Sandbox
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.resume.unread import UnreadTensors
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import LEFT, ProgramContents
from lmres.adapters.snapshots.own_checkpoint import OwnCheckpoints
from lmres.adapters.snapshots.self_stop import Stop
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.walk import Walk
from lmres.adapters.variables.write import TooShort
from lmres.errors import ResumeError, VaultError
from lmres.gemini.client.mapped import Restored
from lmres.link.settings import ResumeSettings
from lmres.system.torch_names import describe

MAX_ITEMS_A_STEP = 256
"""A loop that cannot be seen into gives up after so many items for each step of the run."""
VARIABLES = "the program's variables"
"""The name of that part in messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeAttempt:
    """What all steps of one resume work with. It holds the snapshot, so it is dropped at the arrival."""

    engine: ProgramEngine
    contents: ProgramContents
    own: OwnCheckpoints
    proof: ResumeProof
    hashes: StepHashes
    settings: ResumeSettings
    report: Reporter
    sandbox: Sandbox
    unread: UnreadTensors
    restored: Restored
    captured: Captured
    writer_class: type[VariableWriter]
    resharding: Resharding | None
    """Set if another number of ranks has taken the snapshot."""
    old_rank: OldRank | None
    """The rules for the graph of such a snapshot."""
    is_shared: bool
    """Another rank continues from this snapshot too."""

    @property
    def asks_rank_0(self) -> bool:
        """Whether rank 0 says where the program begins. Often only that rank loads the program's checkpoint."""
        return not (ranks.decides() or self.proof.is_alone)

    @property
    def keeps_step(self) -> bool:
        """Whether the snapshot counts although the program has saved a later step."""
        return self.settings.distrusts_log or self.settings.is_rehearsal or self.settings.repeats_trouble

    @property
    def stop(self) -> Stop:
        """Why an earlier job has left its loop at the step of the snapshot."""
        learned = self.engine.learned if self.settings.is_new_job else {}
        return Stop.of(learned, self.captured.step)

    @contextlib.contextmanager
    def part(self, what: str, *, is_needed: bool = False) -> Iterator[None]:
        """Go on at the level ``state`` if the part of the restore fails that the user knows as ``what``.

        Errors that the next attempt may not have are raised: it may have more memory, or reach other ranks' shards.
        ``is_needed``: the loop would begin again without this part, so only the last attempt goes on.
        """
        try:
            yield
        except Exception as error:
            pass_on(error)
            if isinstance(error, (*OUT_OF_MEMORY, VaultError, ResumeError, TooShort)):
                raise
            has_fallback = self.writer_class.HAS_OTHER_WAYS and not self.settings.direct
            if is_needed and has_fallback:
                raise
            self.proof.findings.differences.append(f"{what} could not be restored ({describe(error):.300})")


class VariableWriter:
    """Writes the variables of a snapshot into the program. Each family of formats has a subclass.

    This class itself writes nothing. It stands in if the writer cannot be made, so that the models are still restored.
    """

    HAS_OTHER_WAYS: ClassVar[bool] = False
    """Whether a later attempt would write in another way. The last attempt (``direct``) never has one."""

    def __init__(self, captured: Captured, mover: Mover) -> None:
        self.at_set_up: Sequence[VariableDifference] = ()
        """How the variables after this process's set-up differ from the captured ones."""
        self.has_new_settings = False
        self.renames: Mapping[str, str] = {}
        """The new name of each output that has another one now."""
        self.has_read = False
        """A source of data was read up to its place."""
        self.can_read_again = False
        """Another attempt could read the data up to their place, which this one has set."""
        self.stepped = captured.notes.stepped
        """See ``SnapshotNotes.stepped``."""
        self.shards: dict[str, torch.Tensor] = {}
        """The tensors in the variables that are filled together with the models, by name."""
        self.mover = mover

    # -- during the set-up ---------------------------------------------------------------------------------------------

    @classmethod
    def prepare(cls, attempt: ResumeAttempt, seeker: Seeker, *, moves: bool) -> None:
        """Begin to follow the program, before any of its code runs. ``moves``: see ``write``."""

    @classmethod
    def trains_without_loop(cls, engine: ProgramEngine, frame: FrameType) -> bool:
        """Return whether this training forward ends the set-up although it is in no loop."""
        return False

    @classmethod
    def after_set_up(cls, attempt: ResumeAttempt, frame: FrameType, fresh: Walk, changes: Changes) -> VariableWriter:
        """Return the writer. ``fresh``: the walk at the end of this process's set-up. Raises StateMismatch."""
        return cls(attempt.captured, Mover(attempt.contents.passes, []))

    # -- until the arrival ---------------------------------------------------------------------------------------------

    def compare_jobs(self, job_began_s: float) -> Sequence[VariableDifference]:
        """Return the data and settings in which a new job differs from the earlier one. Print the other data."""
        return ()

    def is_due(self, frame: FrameType, *, moves: bool) -> bool:
        """Return whether a snapshot without a route belongs to this training forward. Raises StateMismatch."""
        return True

    def may_step(self) -> bool:
        """Return whether the step that a loop has just made is part of the resume. Raises StateMismatch."""
        return False

    # -- at the arrival, in this order ---------------------------------------------------------------------------------

    def own_generators(self) -> list[Callable[[], object]]:
        """Return what sets those random generators to their present state that this rank must keep."""
        return []

    def read_again(self, frame: FrameType, own_step: int, alive: Callable[[], None]) -> None:
        """Take the items that lie between the counted sources and their places, and call ``alive`` after each.
        ``own_step``: that of the checkpoint which the program has loaded, or 0."""

    def write(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> dict[str, Any]:
        """Write the variables, and return what stands in the place of each root of the snapshot.

        ``frame`` is the innermost one of the program. ``arguments``: those of the forward that begins; None at the head
        of a loop. ``moves``: False if the program's iterators stay where they are."""
        return {LEFT: []}

    def has_taken(self, thing: object) -> bool:
        """Return whether this object of the program already stands for a captured one."""
        return False

    def write_states(self, frame: FrameType, arguments: Arguments | None, optimizers: Sequence[object]) -> None:
        """Let variables hold the restored state of ``optimizers``: the program's object for each captured one."""

    def check(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> None:
        """Add to the findings what is not as it was captured."""

    def release(self) -> None:
        """Drop the references to the program's objects."""
        self.shards = {}
