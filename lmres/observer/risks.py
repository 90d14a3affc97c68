"""Say what a failure would lose at this moment.

The figures are estimates and no bounds: the step in a heartbeat is up to a heartbeat old, and the restorable step up to
a few seconds. A failure that makes recent snapshots suspect, such as silent corruption, returns further.
"""

from dataclasses import dataclass

from lmres.system.formatting import format_duration, pluralize


@dataclass(frozen=True, slots=True, kw_only=True)
class Risk:
    """The training that one kind of failure would lose now.

    Attributes:
        steps: The number of steps that would be lost, or None if that is not known.
        work_s: The usual duration of that many steps, or None if that is not known.
        outcome: What the run would continue from, or why it could not continue.
    """

    steps: int | None = None
    work_s: float | None = None
    outcome: str

    def describe(self) -> str:
        """Return the rest of a sentence whose subject is the failure."""
        if self.steps is None:
            return f"loses an unknown number of steps: {self.outcome}"
        if not self.steps:
            return f"loses no step: {self.outcome}"
        work = "" if self.work_s is None else f" ({format_duration(self.work_s)})"
        return f"loses about {pluralize(self.steps, 'step')}{work}: {self.outcome}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Risks:
    """What the failure of a worker or of one host, and what the loss of the whole job would lose now."""

    failure: Risk
    lost_job: Risk


@dataclass(frozen=True, slots=True, kw_only=True)
class Protection:
    """What a run could continue from. A step is None if there is no such state.

    Attributes:
        has_snapshots: Whether the policy enables snapshots.
        has_directory: Whether the policy names a checkpoint directory.
        is_refused: Whether a resume would refuse the snapshots, because they lack state.
        memory_step: The newest safe step.
        files_step: The newest step in a complete checkpoint.
        copies: The lowest number of hosts that have a rank's state of ``memory_step``.
        replicas: The number of replicas that train, in quorum mode.
    """

    has_snapshots: bool
    has_directory: bool
    is_refused: bool
    memory_step: int | None
    files_step: int | None
    copies: int
    replicas: int


def assess_risks(protection: Protection, step: int | None, step_s: float | None) -> Risks:
    """Return the risks of a run at ``step``, whose steps take ``step_s`` seconds. Either may be unknown."""

    def back_to(kept_step: int, outcome: str) -> Risk:
        if step is None:
            return Risk(outcome=outcome)
        steps = max(0, step - kept_step)
        return Risk(steps=steps, work_s=round(steps * step_s, 3) if step_s else None, outcome=outcome)

    if protection.is_refused or not protection.has_snapshots:
        lost_job = Risk(outcome="the snapshots are incomplete" if protection.has_snapshots else "snapshots are off")
        failure = lost_job
    else:
        if protection.files_step:
            lost_job = back_to(protection.files_step, f"step {protection.files_step} is in files")
        elif protection.has_directory:
            lost_job = back_to(0, "no checkpoint is written yet")
        else:
            lost_job = back_to(0, "no checkpoint directory is set")

        if protection.memory_step:
            where = "on one host only" if protection.copies == 1 else "in memory"
            failure = back_to(protection.memory_step, f"step {protection.memory_step} is {where}")
        else:
            failure = lost_job if protection.files_step else back_to(0, "no snapshot is safe yet")

    if protection.replicas > 1:
        failure = Risk(steps=0, work_s=0.0, outcome="the other replicas continue")
    return Risks(failure=failure, lost_job=lost_job)
