"""Decide whether a launch continues an earlier training run in the ledger, or starts a new one.

The rules are pure functions:

- A host joins the run that the other hosts of its group have already started.
- A run that another group is currently training is never shared.
- A finished run is not continued, unless the command that launched it later failed or was requeued. The command's next
  attempt then passes through the finished run to reach the unfinished one.
- Otherwise, the launch is a retry of the most similar run. The worker later checks this against its actual setup.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Literal

from lmres.link.referenced_env import changed_names

Outcome = Literal["unfinished", "stopped", "finished"]
"""How a launch ended. "stopped" means that the program exited with 0 before its last step, as at a time limit."""


@dataclass(slots=True, kw_only=True)
class LedgerEntry:
    """The ledger's record of one training run, which may span several launches.

    Attributes:
        run_id: The id under which the run's checkpoints are stored.
        digest: The ``command_digest`` of the worker's command line.
        task: The scheduler's task index if each task of the job trains separately, or else empty.
        inputs: The ``command_inputs`` of the first host that registered the latest launch.
        per_host: The names of the inputs that differ between hosts, which comparisons ignore.
        launches: The number of times the run has been launched.
        group: The ``HostLaunch.group`` that is currently training the run, or empty if there is none.
        command: The ``HostLaunch.command`` of the latest launch.
        attempt: The ``HostLaunch.attempt`` of the latest launch.
        outcome: How the latest launch ended.
        is_closed: Whether the whole command that contained the latest launch has succeeded.
    """

    run_id: str
    digest: str
    task: str = ""
    inputs: dict[str, str] = field(default_factory=dict)
    per_host: list[str] = field(default_factory=list)
    launches: int = 0
    group: list[str] = field(default_factory=list)
    command: str = ""
    attempt: str = ""
    outcome: Outcome = "unfinished"
    is_closed: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class HostLaunch:
    """Describes one host's launch, for matching against the ledger's entries.

    Attributes:
        run_id: The id that the user gave, or that was derived from the command.
        is_explicit: Whether the user gave the run id.
        digest: The ``command_digest`` of the worker's command line.
        task: The scheduler's task index if each task of the job trains separately, or else empty.
        inputs: The ``command_inputs`` on this host.
        group: Names for the launch's group of hosts. Its hosts share at least one name; concurrent launches share none.
        command: Identifies the ``lmres run`` invocation that contains this launch.
        attempt: Empty, or a string that changes each time the scheduler requeues the job.
        earlier_run_ids: The run ids that the same ``lmres run`` invocation has launched before.
    """

    run_id: str
    is_explicit: bool
    digest: str
    task: str
    inputs: dict[str, str]
    group: list[str]
    command: str
    attempt: str
    earlier_run_ids: Collection[str] = ()

    def has_launched(self, training: LedgerEntry) -> bool:
        """Return whether the same ``lmres run`` invocation has launched this training run before."""
        return training.command == self.command or training.run_id in self.earlier_run_ids

    def is_in_group_of(self, training: LedgerEntry) -> bool:
        """Return whether this host belongs to the group that has most recently launched the training run."""
        return not set(training.group).isdisjoint(self.group)

    def changed_inputs(self, training: LedgerEntry) -> list[str]:
        """Return the names of the inputs that differ from the entry's, except those known to vary between hosts."""
        return [name for name in changed_names(training.inputs, self.inputs) if name not in training.per_host]


def find_training(launch: HostLaunch, trainings: Sequence[LedgerEntry], running: Collection[str]) -> LedgerEntry | None:
    """Return the ledger entry that a launch should join or continue, or None if it should start a new run.

    Args:
        launch: This host's launch.
        trainings: The ledger's entries.
        running: The run ids that currently have a live agent.
    """
    for training in trainings:
        if training.run_id in running and launch.is_in_group_of(training):
            return training

    def dissimilarity(entry: LedgerEntry) -> tuple[bool, int]:
        has_other_command = entry.digest != launch.digest
        return has_other_command, len(launch.changed_inputs(entry))

    candidates = [entry for entry in trainings if entry.run_id not in running and _may_continue(launch, entry)]
    return min(candidates, key=dissimilarity, default=None)


def _may_continue(launch: HostLaunch, training: LedgerEntry) -> bool:
    """Return whether a launch qualifies as a retry of a training run that is not currently running."""
    if training.task != launch.task:
        return False

    is_same_command = training.digest == launch.digest
    if launch.has_launched(training):
        changed = launch.changed_inputs(training)
        if training.outcome == "unfinished":  # a retry may add or drop a variable, but a sweep changes its value
            changed = [name for name in changed if name in training.inputs and name in launch.inputs]
        return is_same_command and training.outcome != "finished" and not changed

    if launch.is_explicit:
        return is_same_command or training.run_id == launch.run_id
    was_requeued = bool(launch.attempt) and launch.attempt != training.attempt
    return was_requeued or not training.is_closed


def new_run_id(launch: HostLaunch, trainings: Sequence[LedgerEntry]) -> str:
    """Return the launch's run id, with a suffix if needed to distinguish it from all existing entries."""
    stem = launch.run_id
    if launch.is_explicit and trainings and trainings[0].digest != launch.digest:
        stem += f"-{launch.digest}"

    taken = {training.run_id for training in trainings}
    run_id = stem
    suffix = 2
    while run_id in taken:
        run_id = f"{stem}-{suffix}"
        suffix += 1
    return run_id
