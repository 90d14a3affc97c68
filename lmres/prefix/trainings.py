"""Decide whether a launch continues an earlier training with its id, or begins a new one. Pure.

- A host joins the training that its own group is running.
- A training that another group is running is never shared.
- A training that has finished is not continued, unless the command that ran it has failed later or was requeued. That
  command's next attempt passes through it, and so reaches its unfinished training.
- Otherwise the launch is a retry of the most similar training. The worker verifies that against its real setup.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Literal

from lmres.link.referenced_env import changed_names

Outcome = Literal["unfinished", "stopped", "finished"]
"""``stopped``: the program has exited with 0 before its last step, for example at a time limit."""


@dataclass(slots=True, kw_only=True)
class LedgerEntry:
    """One entry of a ledger.

    Attributes:
        run_id: The id of its checkpoints.
        digest: That of its worker's command.
        task: The scheduler's index of its host, if each host of the job trains alone.
        inputs: The ``command_inputs`` that are equal on all its hosts.
        per_host: The names of the other inputs.
        launches: How often it has been launched.
        group: The ``HostLaunch.group`` that is running it. Empty if none is.
        command: The ``HostLaunch.command`` that has launched it last.
        attempt: The ``HostLaunch.attempt`` of that launch.
        outcome: How that launch has ended.
        is_closed: That whole command has succeeded.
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
    """One host's launch. ``digest``, ``task`` and ``inputs`` are as in ``LedgerEntry``.

    Attributes:
        run_id: The id that the user has given (``is_explicit``), or that was derived from the command.
        group: Names of its group. The hosts of one launch share a name, and launches beside each other do not.
        command: Identifies the ``lmres run`` above this launch.
        attempt: Empty, or a text that changes each time the scheduler requeues the job.
        earlier: The ids that this ``lmres run`` has launched before.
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
        return training.command == self.command or training.run_id in self.earlier_run_ids

    def changed_inputs(self, training: LedgerEntry) -> list[str]:
        return [name for name in changed_names(training.inputs, self.inputs) if name not in training.per_host]


def find_training(launch: HostLaunch, trainings: Sequence[LedgerEntry], running: Collection[str]) -> LedgerEntry | None:
    """Return the training that a launch continues, or None for a new one. ``running``: the ids with a live agent."""
    for training in trainings:
        if training.run_id in running and set(training.group) & set(launch.group):
            return training

    def dissimilarity(entry: LedgerEntry) -> tuple[bool, int]:
        has_other_command = entry.digest != launch.digest
        return has_other_command, len(launch.changed_inputs(entry))

    candidates = [entry for entry in trainings if entry.run_id not in running and _may_continue(launch, entry)]
    return min(candidates, key=dissimilarity, default=None)


def _may_continue(launch: HostLaunch, training: LedgerEntry) -> bool:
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
    """Return an id that none of these trainings has."""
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
