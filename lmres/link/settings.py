"""The snapshot and resume settings that the agent passes to a worker, in an environment variable only it can see."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Literal

from lmres.link import attempts
from lmres.link.environment import CHECKPOINT_VARIABLE, WATCH_VARIABLE

ResumeMode = Literal["auto", "declared"]
Acceptance = Literal["equivalent", "exact", "any"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeSettings:
    """The settings that control how a worker takes snapshots, and from which step and how it resumes."""

    vault: str
    """The path of the vault's socket."""
    run_id: str
    """The id under which the vault stores the run's snapshots."""
    generation: int
    """The worker's generation, which becomes the origin of its snapshots."""
    resume: ResumeMode
    """The policy's ``workers.resume``."""
    resume_step: int
    """The step to restore, or 0 to start from the beginning."""
    interval_steps: int
    """The snapshot interval, or 0 to derive the interval from the cost of a snapshot and the risk of a failure."""
    overhead_budget: float
    """The fraction of the step time that snapshots and replay may cost."""
    topology: str
    """The layout of nodes and ranks. A snapshot can be restored as is only if it has the same topology."""
    max_interval_s: float | None = None
    """The maximum training time between two snapshots. See ``gemini.protocol.interval.IntervalConfig``."""
    files_s: float | None = None
    """The time between two checkpoints."""
    files_steps: int | None = None
    """The number of steps between two checkpoints."""
    run_folder: str = ""
    """The run's folder in the checkpoint directory, or in the state from which this job continues."""
    launch_folder: str = ""
    """The agent's working directory."""
    run_s: float = 0.0
    """The duration of the run before this worker started."""
    run_failures: int = 0
    """The number of failures during ``run_s``."""
    failure_ages_s: Sequence[float] = ()
    """How long ago the latest failures occurred. Empty if the budget must not yield to them."""
    slowdown_s: Sequence[float] = ()
    """The mean and the margin of the slowdown after a capture, if earlier workers of the run have measured it."""
    is_of_replica: bool = False
    """Whether the worker belongs to a replica group in quorum mode."""
    replay_every: int = 0
    """The number of steps between two replays of a model part, or 0 to disable replay."""
    keep_every: int = 0
    """Multiples of this step number are captured regardless of the snapshot interval. 0 disables that."""
    steps_made: int = 0
    """The number of steps that the run had completed, if the program restarts without lmres restoring them."""
    reached_step: int = 0
    """The step that the run had reached before this restart."""
    required_step: int = 0
    """A step that the resumed program must reach, because it repeats steps that it has made before. Otherwise 0."""
    hands_off: bool = False
    """Whether to end protection once the program has resumed."""
    withheld_steps: Sequence[int] = ()
    """The first and the last step without scheduled snapshots and replay. Empty if there are none."""
    adapter: str | None = None
    """The user's framework adapter, as ``package.module:Class``."""
    accept: Acceptance = "equivalent"
    """The policy's ``recovery.accept``."""
    ignore: Sequence[str] = ()
    """The policy's ``recovery.ignore``."""
    direct: bool = False
    """Whether to restore the state at the first training forward pass, wherever the loop is, because seeking failed."""
    distrusts_log: bool = False
    """Whether the steps logged after ``resume_step`` may be corrupted, and so cannot be used for verification."""
    is_new_job: bool = False
    """Whether this job found the state in a checkpoint and has not completed a step yet."""
    is_finished: bool = False
    """Whether an earlier job finished successfully with this state."""
    check_identity: bool = False
    """Whether a new job must check that the stored state belongs to its training, because the user gave no run id."""
    job_began_s: float = 0.0
    """When this job began, in Unix seconds."""
    failures: int = 0
    """The number of consecutive failed resumes. With the cause of the last one, it selects the next attempt."""
    is_managed: bool = False
    """Whether the program's ``lmres.quorum.Manager`` captures and restores the state, so no engine is installed."""
    hides_own_checkpoints: bool = False
    """Whether to hide user checkpoints from the program's setup. See ``errors.ErrorHint``."""
    had_internal_error: bool = False
    """Whether lmres itself has raised or stalled in an earlier attempt."""
    has_set_up_failed: bool = False
    """Whether the program raised an exception, or exited with an error, during setup in the previous attempt."""
    failed_step: int = 0
    """The step in which the program raised an exception, or 0. Its batch may have been misread, or repaired since."""
    is_rehearsal: bool = False
    """Whether this is a rehearsal, in which the previous worker ran past ``resume_step`` only to allow verification."""
    on_nonfinite: str = "report"
    """The policy's ``recovery.on_nonfinite``."""
    on_spike: str = "report"
    """The policy's ``recovery.on_spike``."""
    nonfinite_timeout_s: float = 900.0
    """The policy's ``recovery.nonfinite_timeout_s``."""
    program_causes_nonfinite: bool = False
    """Whether an earlier rerun showed that the data or the program itself produces NaNs."""
    retries_nonfinite: bool = False
    """Whether NaN that recurs in the repeated steps ends the worker again, so that another node can repeat them."""
    careful_since: int = 0
    """The last numerical fault that caused a rollback began after this step."""
    careful_until: int = 0
    """The last numerical fault that caused a rollback began at or before this step."""
    skipped: Sequence[Sequence[int]] = ()
    """The ranges of steps whose optimizer updates are skipped, each as its first and last step."""
    detection: Mapping[str, object] = field(default_factory=dict)
    """The policy's section ``detection``, as plain data. A missing key has its default."""
    differed_at_step: int | None = None
    """The step at which the replicas diverged before this restart. It is captured so that it can be compared again."""
    code_version: int = 1
    """The number of the code version that the worker runs, for the history in its snapshots."""
    trial_until_step: int = 0
    """After ``lmres update``, the first step to capture. Until then the run can return to the old code. Otherwise 0."""
    may_lose_state: bool = False
    """Whether the update may discard state (``lmres update --allow-state-loss``)."""
    must_repeat_results: bool = False
    """Whether the update fails unless the repeated steps have the same results (``lmres update --same``)."""
    follows_rejected_update: bool = False
    """Whether the previous worker ran a code version that has been rolled back."""
    repeats_rejected_steps: bool = False
    """Whether a user checkpoint from ``resume_step`` on may come from steps or code that were rolled back."""

    @property
    def run_key(self) -> str:
        """Tells this run from the user's other runs with the same id, which keep their state or start elsewhere."""
        return f"{self.run_id} {self.run_folder or self.launch_folder}"

    @property
    def detection_enabled(self) -> bool:
        return bool(self.detection.get("enabled", True))

    @property
    def is_update(self) -> bool:
        """Whether the worker is the first to run a new code version, which may have new settings."""
        return self.trial_until_step > 0

    @property
    def is_last_attempt(self) -> bool:
        """Whether the snapshot is abandoned if this resume fails."""
        return attempts.is_last_attempt(self.failures)

    @property
    def may_give_up(self) -> bool:
        """Whether this attempt may prefer a user checkpoint to a snapshot that the earlier ones could not restore."""
        return self.is_last_attempt and (self.accept == "any" or not self.had_internal_error)

    @property
    def reruns_numerical_fault(self) -> bool:
        """Whether the worker will repeat steps in which a numerical fault may have begun."""
        return self.resume_step < self.careful_until

    @property
    def must_use_snapshot(self) -> bool:
        """Whether the snapshot must be restored even if a user checkpoint of a later step exists."""
        is_planned = self.is_rehearsal or self.is_update or self.repeats_rejected_steps
        return is_planned or self.distrusts_log or self.reruns_numerical_fault

    def withholds(self, step: int) -> bool:
        """Return whether ``step`` is one of ``withheld_steps``."""
        return bool(self.withheld_steps) and self.withheld_steps[0] <= step <= self.withheld_steps[1]

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> ResumeSettings:
        """Parse the output of ``encode``. Raises ValueError if the text is invalid."""
        try:
            return cls(**json.loads(text))
        except TypeError as error:
            raise ValueError(f"{CHECKPOINT_VARIABLE}: {error}") from None


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchSettings:
    """The settings that control in which steps a worker records each collective."""

    counts_always: bool = False
    """Whether the policy's ``detection.record_collectives`` is ``always``."""
    counts_until_step: int = 0
    """A step up to which collectives are counted, because a hang that named no rank may recur there."""
    straggler_windows: int = 3
    """The policy's ``detection.straggler.windows``."""
    overhead_budget: float = 0.01
    """The policy's ``checkpoint.overhead_budget``, of which recorded steps may take a share."""
    is_of_replica: bool = False
    """Whether the worker belongs to a replica group in quorum mode."""

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> WatchSettings:
        """Parse the output of ``encode``. Raises ValueError if the text is invalid."""
        try:
            return cls(**json.loads(text))
        except TypeError as error:
            raise ValueError(f"{WATCH_VARIABLE}: {error}") from None
