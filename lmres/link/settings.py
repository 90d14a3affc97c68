"""The settings that the agent passes to a worker, in one environment variable that only this process sees."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Literal

from lmres.link.environment import CHECKPOINT_VARIABLE

ResumeMode = Literal["auto", "env", "none"]

USER_CHECKPOINT_MOVED_DATA = "the program's own checkpoint may have started its data loader elsewhere"
"""If a failed verification says this, the next setups of all ranks run without that checkpoint."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeSettings:
    """How one worker takes snapshots, and from which step it resumes."""

    vault: str
    """The path of the vault's socket."""
    run_id: str
    """The name under which the vault keeps the states."""
    generation: int
    """The origin of the snapshots that this worker takes."""
    resume: ResumeMode
    """The policy's ``workers.resume``."""
    resume_step: int
    """The step to restore; 0 for a start from the beginning."""
    interval_steps: int
    """The steps between two snapshots; 0: they follow from the cost and the risk."""
    overhead_budget: float
    """The share of the step time that protection may cost."""
    topology: str
    """The nodes and their ranks. A state is used as it is only if it has the same."""
    max_interval_s: float | None = None
    files_s: float | None = None
    files_steps: int | None = None
    run_s: float = 0.0
    run_failures: int = 0
    is_of_replica: bool = False
    """These six are explained in ``gemini.protocol.interval.IntervalConfig``."""
    replay_every: int = 0
    """The steps between two replays of a part of the model; 0 for none."""
    keep_every: int = 0
    """The multiples of this step are captured whatever the interval; 0 for none."""
    steps_made: int = 0
    """The completed steps of the run that are not restored, because the program starts by itself."""
    hands_off: bool = False
    """Protection ends once the program is back at its step."""
    adapter: str | None = None
    """The user's own adapter, as ``package.module:Class``."""
    exact_only: bool = False
    """Fail rather than continue at the level ``state``."""
    direct: bool = False
    """Restore the state at the first training forward, wherever the loop is, because seeking has failed."""
    distrusts_log: bool = False
    """The steps after ``resume_step`` may have been computed wrongly before the restart, so they prove nothing."""
    is_new_job: bool = False
    """This job has found the state in files, and has not made a step yet."""
    is_finished: bool = False
    """An earlier job has ended well with this state."""
    check_identity: bool = False
    """Nobody has named the run, so a new job must verify that the state under its id belongs to its training."""
    job_began_s: float = 0.0
    """When this job began, in Unix seconds."""
    failures: int = 0
    """How often the resume has failed in a row. After a failure it finds a loop whatever calls lead to it."""
    is_managed: bool = False
    """The program's ``lmres.quorum.Manager`` captures and restores the state, so the engine is not installed."""
    hides_own_checkpoints: bool = False
    """See ``USER_CHECKPOINT_MOVED_DATA``."""
    has_set_up_failed: bool = False
    """The program has raised in the set-up of the last attempt."""
    is_rehearsal: bool = False
    """The earlier process has gone on beyond ``resume_step`` only to leave steps that can be compared."""
    on_nonfinite: str = "report"
    on_spike: str = "report"
    nonfinite_timeout_s: float = 900.0
    """These three are those of the policy's ``recovery``."""
    program_causes_nonfinite: bool = False
    """An earlier repeat has shown that the data or the program causes NaN."""
    careful_since: int = 0
    careful_until: int = 0
    """The last bad numbers for which the run has gone back began after the first of these steps, and by the second."""
    skipped: Sequence[Sequence[int]] = ()
    """The first and the last step of each stretch whose updates are left out."""
    compares_replicas: bool = True
    """Whether the states of replicas are compared to find silent corruption."""
    differed_at_step: int | None = None
    """The step at which the replicas differed before this restart. It gets a snapshot, to be compared again."""

    @property
    def reruns_numerical_fault(self) -> bool:
        return self.resume_step < self.careful_until

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> ResumeSettings:
        """Return the settings in ``text``. Raises ValueError when it is not what ``encode`` writes."""
        try:
            return cls(**json.loads(text))
        except TypeError as error:
            raise ValueError(f"{CHECKPOINT_VARIABLE}: {error}") from None
