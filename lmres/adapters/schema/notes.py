"""The notes: what the processes of a run have observed about the program, and pass on through their snapshots.

The engine holds the live ``Notes``. Each snapshot stores them in its metadata, and a restore replaces them before the
program starts.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from lmres.adapters.schema.databases import ConnectionState
from lmres.adapters.schema.findings import Finding, ResumeAction
from lmres.adapters.schema.packed import Packed
from lmres.adapters.schema.position import StatementId
from lmres.adapters.schema.structure import WarmupRange
from lmres.adapters.schema.variable_history import VariableHistory
from lmres.link.version_history import VersionSpan
from lmres.outputs.sizes import OutputSizes


@dataclass(frozen=True, kw_only=True)
class TrainingIdentity:
    """A summary of the initial weights and the inputs of one rank's setup.

    Attributes:
        rank: The rank that this record describes. A healed replica carries the record of another rank.
        seed: The seed of torch's default generator when the first optimizer was built. The loop may reseed it later.
        weights: A few elements from each of several trained parameters.
        variables: Digests of ``SetupInputs.variables``, or None if the inputs were not tracked.
        files: Digests of the files that the setup read, by path.
        sources: Digests of the program's source files, by path.
    """

    rank: int
    seed: int | None
    weights: Sequence[Sequence[float]]
    variables: Mapping[str, str] | None
    files: Mapping[str, str]
    sources: Mapping[str, str]


AttemptName = Literal[
    "plain",
    "loose",
    "cautious",
    "clean",
    "clean_loose",
    "clean_cautious",
    "unsaved",
    "unsaved_loose",
    "unsaved_cautious",
]
"""The rows of ``autoresume.resume.strategy.ATTEMPTS``."""


class KnownStrategy(NamedTuple):
    """The attempt with which a resume has worked.

    Attributes:
        command_digest: The digest of the command line with which it did.
        attempt: Its name.
        refused_folder: The key of a folder that it has hidden besides the checkpoints.
    """

    command_digest: int
    attempt: AttemptName
    refused_folder: str = ""


class VerifiedResume(NamedTuple):
    """The result of the last verification that confirmed a resume.

    Attributes:
        actions: The method of that resume.
        harmless: The unverified findings that have not changed the repeated steps.
    """

    actions: tuple[ResumeAction, ...] = ()
    harmless: Sequence[Finding] = ()


class LoopStop(NamedTuple):
    """The reason why a training loop ended.

    Attributes:
        step: The last completed step.
        cause: The kind of exit condition. Empty if the loop finished normally or no exit was recorded.
        names: For "clock", the clock-dependent variables. For "limit", the variables in the comparison.
    """

    step: int
    cause: Literal["", "limit", "clock", "other"] = ""
    names: Sequence[str] = ()


class PassiveRhythm(NamedTuple):
    """How a passive rank counts its steps.

    Attributes:
        calls_per_step: The number of calls in a step.
        peer: The rank that is followed.
        loop: The loop of which one iteration is a step.
        call: The statement whose calls are counted.
    """

    calls_per_step: int
    peer: int
    loop: StatementId
    call: StatementId


class RunStart(NamedTuple):
    """The digest of the latest command line, and the Unix time at which the run was first started."""

    command_digest: int
    began_s: float


class LoweredCounter(NamedTuple):
    """The Unix time at which a resize has lowered a counter, and the range of the numbers that therefore recur."""

    resized_s: float
    lowest: int
    highest: int


class LossHistory(NamedTuple):
    """What ``scout.spikes.SpikeDetector`` continues from, and explains. It is stored by position."""

    baseline_losses: list[float]
    episode_losses: list[float]
    has_outlier_update: bool
    level: float
    outlier_distance: float
    learning_rate: float
    highest_level: float
    largest_update: float
    highest_learning_rate: float
    stable_steps: int
    last_reported: tuple[int, float]


class LoggedStep(NamedTuple):
    """The highest step in a TensorBoard directory, and its events in hexadecimal. None if they are too large."""

    step: int
    events: Sequence[str] | None


@dataclass(slots=True, kw_only=True)
class Notes:
    """The notes of one rank. Each default means that nothing has been observed."""

    adapter_values: dict[str, Any] = field(default_factory=dict)
    """The plain values of the user's own adapters, which see them as ``engine.learned``."""

    # -- the training --------------------------------------------------------------------------------------------------

    identity: TrainingIdentity | None = None
    code_versions: list[VersionSpan] = field(default_factory=list)
    """Which code version made which steps."""
    first_batch_hash: int = 0
    loss_history: LossHistory | None = None
    """Only on the rank that looks for spikes."""

    # -- the loop ------------------------------------------------------------------------------------------------------

    drops_gradients: bool | None = None
    """Whether the loop discards its gradients between its head and the first forward pass."""
    has_inferred_forwards: bool = False
    """Whether steps run without a visible forward pass."""
    iteration_start_step: int | None = None
    """The step count at the start of the outermost loop's current iteration."""
    setup_depth: int | None = None
    """The number of outer frames that run only setup loops."""
    warmup_ranges: Packed[list[WarmupRange]] | None = None
    """The iterations that have changed the structure of the model."""
    passive_rhythm: PassiveRhythm | None = None
    loop_stop: LoopStop | None = None
    """Why a training loop has last ended."""

    # -- earlier resumes -----------------------------------------------------------------------------------------------

    known_strategy: KnownStrategy | None = None
    verified: VerifiedResume = field(default_factory=VerifiedResume)
    rereads_data: bool = False
    """Whether a resume must read the data again up to its position."""
    skips_warmup: bool = False
    """Whether a resume must not run warm-up iterations."""
    is_nondeterministic: bool = False
    """Whether two attempts have deviated in different ways."""
    varying_paths: list[str] = field(default_factory=list)
    """The locations whose values have differed between two starts with the same inputs."""
    repeats_no_steps: bool = False
    """Whether this process has continued from a newer user checkpoint. A restore clears it."""

    # -- the program's files -------------------------------------------------------------------------------------------

    run_start: RunStart | None = None
    loop_start_s: float | None = None
    """The Unix time at which the loop first began."""
    setup_intervals: list[tuple[float, float]] = field(default_factory=list)
    """When each later setup began and ended, in Unix seconds."""
    setup_record: str = ""
    """What the first setup has found on the disk: the lines of a ``SetupRecord``, as in the file on its host."""
    output_journal: str = ""
    """Which files this rank has written: a ``Journal``, in the text that its agent and the other ranks get too."""
    output_sizes: OutputSizes | None = None
    environment_paths: dict[str, str] = field(default_factory=dict)
    """The environment variables that the program mentions and whose values are paths."""
    working_dirs: tuple[str, str] | None = None
    """The working directories at the start of the process and in the loop."""
    created_dirs: list[str] = field(default_factory=list)
    """The directories that the setup has named and the loop has created."""
    linked_folders: dict[str, list[str]] = field(default_factory=dict)
    """For each present output folder, the earlier ones with which it shares files."""
    lowered_counter: LoweredCounter | None = None
    has_changed_hosts: bool = False
    """Whether a restore has left the files on a local disk behind."""
    transactions: Packed[list[ConnectionState]] | None = None

    # -- loggers and trackers ------------------------------------------------------------------------------------------

    tensorboard_steps: dict[str, LoggedStep] = field(default_factory=dict)
    """By log directory."""
    tensorboard_writers: dict[str, int] = field(default_factory=dict)
    """The Unix time at which each process of rank 0 imported the writer, by "hostname.pid"."""
    tracker_runs: dict[str, str] = field(default_factory=dict)
    """The id of each run of W&B or MLflow, by the "function: statement" that started it."""
    lightning_versions: dict[str, int] = field(default_factory=dict)
    """The version that each of Lightning's loggers has chosen, by the logger's number."""
    lightning_rows: dict[str, int] = field(default_factory=dict)
    """The number of rows in each file of Lightning's ``CSVLogger``, by path."""

    # -- quorum mode ---------------------------------------------------------------------------------------------------

    timeline_id: int | None = None
    evaluation_steps: list[int] = field(default_factory=list)
    """The last step boundaries that preceded an evaluation. A healed replica takes its donor's."""
    variable_history: Packed[VariableHistory] | None = None
    donor_weights: int = 0
    """Only in a state that a donor sends: the fingerprint with which the healed replica compares its weights."""

    def read_variable_history(self) -> VariableHistory:
        return self.variable_history.unpack(VariableHistory) if self.variable_history else VariableHistory()
