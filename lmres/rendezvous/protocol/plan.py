"""The plan: the store record that specifies what each node does in a generation.

Each generation has exactly one plan, which is committed with a compare-and-set. Generations are numbered consecutively.
A slot corresponds to torchelastic's group rank. Slots are stable: a replacement node inherits the slot of the node that
it replaces.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from lmres.errors import ErrorHint
from lmres.gemini.protocol.inventory import SuspectStepRange
from lmres.link.messages import NumericalFault
from lmres.scout.failures import RecordedFailureClass, failure_traits
from lmres.scout.hangs.localize import Suspect
from lmres.system.formatting import join_truncated
from lmres.system.rank_ranges import RankRanges, check_rank_ranges

_CONTROL_CHARS = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_MAX_RANKS_PER_SLOT = 4096

Action = Literal["start", "restart", "replace", "shrink", "stop"]


def sanitize_text(text: str) -> str:
    """Replace control characters, so that text from a program cannot control a terminal or forge log lines."""
    return _CONTROL_CHARS.sub(" ", text)


def format_names(names: Sequence[object]) -> str:
    """Join names for use in a message, truncating a long list."""
    return join_truncated(names, 32) if names else ""


def format_incident(generation: int) -> str:
    """Name a generation for users, who know it by the incident that began it (see ``lmres incidents``)."""
    return f"incident {generation}" if generation > 1 else "job start"


@dataclass(frozen=True, slots=True, kw_only=True)
class ExceptionInfo:
    """A serializable summary of an exception that a worker raised."""

    type_name: str
    message: str
    last_lines: tuple[str, ...] = ()
    hint: ErrorHint = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cause:
    """The root cause of a failure.

    Attributes:
        node_id: The node at fault. Empty if no node is identified.
        rank: The rank at fault, or None if the cause is a whole node.
        exit_status: As in ``Popen.returncode``, so negative for a signal. 0 means that a signal interrupted training.
        step: The number of steps that the rank had completed, or None if unknown. For a numerical fault, the step at
            which the fault began.
        least_step: After a hang of GPU workers, the lowest step among their hosts. A host that appears to be ahead has
            only enqueued its later steps.
        detect_ms: The time from the failure to its detection, as far as the reporter knows.
        suspects: The ranks that ``detail`` names, if the cause was found by comparing all ranks.
        on_way_back: Whether the worker had restored a snapshot but not yet completed a new step.
        in_set_up: Whether the program raised an exception or exited before its first forward pass.
        after_loop: Whether the program had left its training loop, with a snapshot taken at that point.
        output: The worker's last lines of output, if torchrun redirects them to a file.
        has_leaked: Whether the worker's memory grew with its steps until it was killed or an allocation failed.
        cold_start_ms: How long the node's first workers took to reach their first step or failure.
        trouble: The numerical fault, if the failure class is ``bad_numbers``.
        is_early: Whether a hang is acted on before its timeout has expired (see ``planner/early_restarts.py``).
        places: The lines of the program at which nothing has moved in a hang.
        wants_replacement: What a detector in the worker has requested, or None if the policy decides by the class.
    """

    failure_class: RecordedFailureClass
    node_id: str
    incarnation: str
    host: str
    detail: str
    rank: int | None = None
    local_rank: int | None = None
    pid: int | None = None
    exit_status: int | None = None
    exception: ExceptionInfo | None = None
    step: int | None = None
    least_step: int | None = None
    detect_ms: int | None = None
    suspects: tuple[Suspect, ...] = ()
    on_way_back: bool = False
    in_set_up: bool = False
    after_loop: bool = False
    output: tuple[str, ...] = ()
    has_leaked: bool = False
    cold_start_ms: int = 0
    trouble: NumericalFault | None = None
    wants_replacement: bool | None = None
    is_early: bool | None = None
    places: tuple[str, ...] = ()

    def headline(self) -> str:
        """Return the rank or node and what happened to it, in one line."""
        if not self.node_id or self.suspects or self.trouble:  # the detail already names any suspects
            return sanitize_text(self.detail)

        if self.rank is not None:
            location = f"rank {self.rank} on {self.node_id}"
        else:
            location = f"node {self.node_id}"

        is_lmres_error = self.exception is not None and self.exception.type_name.startswith("lmres.errors.")
        if self.step is None or is_lmres_error:
            step_suffix = ""
        elif self.in_set_up:  # ``step`` is the step that the worker was going to restore
            step_suffix = ", in the program's setup"
        elif self.failure_class == "node_lost":  # the node may have advanced after its last heartbeat
            step_suffix = f"; last seen at step {self.step}"
        else:
            step_suffix = f" after step {self.step}"
        return sanitize_text(f"{location} (host {self.host}): {self.detail}{step_suffix}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveNode:
    """The node that holds a slot. For an empty slot in quorum mode, ``node_id`` and ``incarnation`` are empty."""

    slot: int
    node_id: str
    incarnation: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Quarantined:
    """A node that is excluded from training until it is readmitted.

    Attributes:
        generation: The generation of the plan that quarantined the node.
        is_reserve: Whether the node was quarantined only for crashes and hangs. Such a node may still take a slot that
            would otherwise stay empty.
        is_for_strikes: Whether the reason is the node's repeated faults, which may prove to be the program's.
    """

    node_id: str
    generation: int
    reason: str
    is_reserve: bool = False
    is_for_strikes: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Strike:
    """A process fault that is attributed to a node.

    Attributes:
        at_run_ms: The run's accumulated running time (``Plan.run_ms``) at the fault.
        is_hardware: Whether the fault indicates bad hardware, such as an uncorrectable ECC error.
    """

    node_id: str
    at_run_ms: int
    is_hardware: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlyRestart:
    """A restart for a pause that had not reached its hang timeout.

    Attributes:
        place: The line of the program at which the worker paused.
        node_id: The node that was spared a strike for it. Empty if no node was blamed, or it has got the strike since.
    """

    place: str
    node_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureStreak:
    """Counts how often the same failure has recurred at the same step in consecutive generations.

    The count resets when the run makes progress, that is, when a plan restores a later step than the previous plan.

    Attributes:
        signature: Identifies the failure across generations.
        after_restore: Whether the failure has occurred only after a restore, so that the restore may be its cause.
        is_late: Whether the failure occurred after a new step, so that the resume itself had completed.
    """

    signature: str = ""
    count: int = 0
    after_restore: bool = False
    is_late: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Fallback:
    """How a generation degrades its resume strategy so that the run can continue (see ``planner/fallback.py``).

    Attributes:
        reason: Why no snapshot is restored. The program then starts normally, from its newest user checkpoint if it
            loads one. Empty if no snapshot was abandoned.
        begins_again: Whether nothing is restored although the run had already completed steps.
        steps_made: With ``begins_again``, the number of steps to repeat, or 0 if unknown. Unlike ``Plan.steps_made``,
            this is 0 in a plan that restores a snapshot.
        direct: Whether workers restore the snapshot at the first training forward pass, because seeking failed to find
            the loop.
        hands_off: Whether snapshots and replay are disabled in the workers, because they may cause the failure.
        withheld_steps: The first and the last step that get no scheduled snapshot. ``hands_off`` ends after them.
        failures: The number of consecutive failed resumes. The workers choose their attempt by it.
        hides_checkpoints: Whether the last of them has blamed a user checkpoint, which the setup then must not find.
        had_internal_error: Whether lmres itself has raised or stalled in one of the attempts.
        own_failure: The ``FailureStreak.signature`` of the latest failure that is not attributed to a restore.
    """

    reason: str = ""
    begins_again: bool = False
    steps_made: int = 0
    direct: bool = False
    hands_off: bool = False
    failures: int = 0
    hides_checkpoints: bool = False
    had_internal_error: bool = False
    own_failure: str = ""
    withheld_steps: tuple[int, int] | None = None

    @property
    def stays_unprotected(self) -> bool:
        """Whether the workers take no snapshots until their next restart."""
        return self.hands_off and self.withheld_steps is None

    @property
    def hands_off_text(self) -> str:
        """Describes ``hands_off`` to the user."""
        until = "" if self.withheld_steps is None else f" until step {self.withheld_steps[1] + 1}"
        return f"the workers run without snapshots{until}, to rule out lmres as the cause"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    """The network failures since the run last made progress (see ``planner/network.py``).

    Attributes:
        failures: The number of failures.
        lasted_ms: The total time of the attempts and delays since the first failure.
        pause_ms: The plan's start delay, if the outage is the reason for that delay.
        is_outside: Whether the latest failure involved an external server or file system that the program uses.
    """

    failures: int
    lasted_ms: int = 0
    pause_ms: int = 0
    is_outside: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CodeVersion:
    """One version of the program's files and arguments.

    Attributes:
        number: Identifies the version within the job. The job starts with version 1, and never reuses a number.
        from_step: The step that was restored when the version took over, so its first step is the next one.
        arguments: The program's arguments, or None for those of the job's command.
        changed: The files that differ from the previous version. A long list is truncated.
        request: The number of the ``Update`` for which the nodes copied the files, or 0 if they are read from the disk.
    """

    number: int = 1
    from_step: int = 0
    arguments: tuple[str, ...] | None = field(default=None, repr=False)
    changed: tuple[str, ...] = ()
    request: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateTrial:
    """Marks the plan that starts a new code version, which is rolled back if it fails before it is accepted.

    Attributes:
        previous: The version that continues if the trial fails.
        until_step: The trial has passed when a snapshot of this step or a later one is safe.
        same: Whether the repeated steps must have the same results as with the previous version.
        start_timeout_ms: How long the workers may take to complete their first step, or 0 for no limit.
        step_timeout_ms: How long they may take for each later step, or 0 for no limit.
        follows_wait: Whether the run was waiting for this update, and waits again if the trial fails.
        allow_state_loss: Whether the new version may discard state, such as that of an optimizer.
    """

    previous: CodeVersion
    until_step: int
    same: bool = False
    start_timeout_ms: int = 0
    step_timeout_ms: int = 0
    follows_wait: bool = False
    allow_state_loss: bool | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Abbreviation:
    """What is needed to expand the stored form of a stop plan (see ``abbreviated_plans.py``).

    Attributes:
        ranks_per_slot: How many ranks each node writes, unless ``Plan.writers`` names another node for a rank.
        sharing: ``Plan.sharing``, as ranges.
    """

    ranks_per_slot: int
    sharing: RankRanges

    def __post_init__(self) -> None:
        if not 0 <= self.ranks_per_slot <= _MAX_RANKS_PER_SLOT:
            raise ValueError(f"plan: a slot must have 0 to {_MAX_RANKS_PER_SLOT} ranks, found {self.ranks_per_slot}")
        check_rank_ranges(self.sharing)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The committed decision for one generation: which node holds each slot, what is restored, and why.

    In quorum mode, a plan affects only some replica groups and has a sub-plan for each of them in ``parts`` (see
    ``groups.py``).

    Attributes:
        from_generation: The previous generation. In a sub-plan, the last generation that affected the group.
        recovery_step: The step of the snapshot that all ranks restore, or 0 if nothing is restored.
        recovery_origin: The origin of that snapshot, or 0 if nothing is restored.
        recovery_source: Where each slot restores the snapshot from.
        cause: The root cause. Set for a recovery, and for a ``stop`` after a failure.
        charged: The nodes that use up one of their ``--max-restarts``, because a local worker was at fault.
        dismissed: The nodes whose agents must exit, each with the reason. Their exit code defaults to 1.
        run_ms: The total running time of all earlier generations.
        origin: The origin of the snapshots captured under this plan. It increases with each generation, and is raised
            further if snapshots of an earlier run with this id were found, so that keys never collide.
        exit_code: The agents' exit code. Set for ``stop``.
        doubts: The suspect steps, which neither this plan nor a later plan may restore, even if their checkpoints still
            exist.
        steps_made: The number of steps that the run had completed before this plan, or 0 if unknown.
        set_aside: The key (step, origin) of a snapshot that the vaults persist because it would otherwise be lost.
        is_new_job: Whether the restored state comes from an earlier job and this job has not yet completed a step.
        rehearsal: Whether the workers restart only to test the resume.
        rollback: Whether the workers restart only because the operator requested ``recovery_step``.
        is_finished: Whether a job finished successfully at ``recovery_step``. False if it finished at a later
            step. The ``writers`` mark the checkpoint accordingly.
        writers: For ``stop``, maps each rank to the node that persists its snapshot of ``recovery_step`` before
            exiting.
        sharing: The ranks in ``writers`` whose shared part is stored in another rank's files.
        shared_by: That other rank for each entry of ``sharing``, if readers need the hint (see
            ``inventory.writer_hints``).
        holders: Maps each slot to the other nodes whose inventories and vaults it needs for the restore. If the
            snapshot has a different world size, maps each slot of the old group to the nodes that hold its snapshots.
        copy_holders: For each slot, the slots or standbys (by node id) that hold its peer copies in this generation.
            Empty if the vaults place the copies (see ``copy_holders.py``).
        parts: The sub-plans of the affected replica groups. Slots and ranks start at 0 in each sub-plan.
        generations: For each replica group of the run, the newest generation that affects it.
        group: In a sub-plan, the index of the replica group.
        starts: In a sub-plan, how many times the group's workers have been started.
        recovery_topology: The topology of the group that captured the restored snapshot, if it differs from this plan's
            topology.
        reshard_refused: Whether workers have reported that their state cannot be resharded to another world size.
        growth_refused: Whether workers refused to reshard in a group that had grown. Shrinking may still work.
        newcomers: The nodes that are added, if the workers restart only because the group grows.
        pause_ms: How long nodes wait before they start their workers.
        checks_hosts: Whether nodes run pairwise host checks before they start their workers.
        crawls: The number of consecutive failures that each occurred only a step or two after the previous failure.
        run_failures: The number of failures within ``run_ms``. The snapshot interval adapts to this failure rate.
        failed_at_ms: The values of ``run_ms`` at the latest of these failures.
        restarts_without_state: The number of restarts counted against ``RunConfig.restarts_without_state``.
        has_stopped_itself: Whether the program exited successfully before its last step, so that the next job continues
            the training.
        is_preempted: For ``stop``, whether a node had published a preemption notice, which only the deciders read.
        skipped: The first and last step of each range whose optimizer updates are skipped, across all plans and jobs.
        troubles: The recent numerical faults for which the run rolled back (see ``planner/numerical_faults.py``).
        suspected_node: The only node that had the NaN whose steps are repeated, if a standby could repeat them again.
        corrupt_nodes: The nodes that have computed wrong results, and were not quarantined for lack of a standby.
        early_restarts: The job's early restarts (see ``planner/early_restarts.py``).
        code: The code version that the workers run, or None for the version with which the job started.
        trial: Set if this plan starts ``code`` because of ``lmres update``.
        rejected_code: The code version that this plan rolls back, because it failed its trial.
        rejected_until_step: The last step for which any rejected code version may have written a user checkpoint.
        refusal: For a plan that ends the run, why the next job may not continue from the state that it saves.
        abbreviation: Set only in the stored form of a large run's stop plan, never in a ``StoreView``.
        time: The Unix time on the committing agent's host, for display only.
    """

    generation: int
    from_generation: int
    action: Action
    active: tuple[ActiveNode, ...]
    reason: str
    plan_id: str = ""
    failure_class: RecordedFailureClass = "none"
    standby: tuple[str, ...] = ()
    quarantined: tuple[Quarantined, ...] = ()
    recovery_step: int = 0
    recovery_origin: int = 0
    recovery_source: dict[str, str] = field(default_factory=dict)
    trust: str = "none"
    verdict: Literal["attributed", "inconclusive"] = "attributed"
    cause: Cause | None = None
    charged: tuple[str, ...] = ()
    dismissed: dict[str, str] = field(default_factory=dict)
    strikes: tuple[Strike, ...] = ()
    streak: FailureStreak = FailureStreak()
    run_ms: int = 0
    origin: int = 0
    exit_code: int | None = None
    doubts: tuple[SuspectStepRange, ...] = ()
    fallback: Fallback = Fallback()
    steps_made: int = 0
    set_aside: tuple[int, int] | None = None
    is_new_job: bool = False
    rehearsal: bool = False
    rollback: bool | None = None
    is_finished: bool | None = None
    writers: dict[str, str] = field(default_factory=dict)
    sharing: tuple[int, ...] = ()
    shared_by: tuple[int, ...] = ()
    holders: dict[str, tuple[str, ...]] = field(default_factory=dict)
    copy_holders: tuple[tuple[int | str, ...], ...] = ()
    parts: tuple[Plan, ...] = ()
    generations: tuple[int, ...] = ()
    group: int | None = None
    starts: int | None = None
    recovery_topology: str | None = None
    reshard_refused: bool | None = None
    growth_refused: bool | None = None
    newcomers: tuple[str, ...] = ()
    outage: Outage | None = None
    pause_ms: int = 0
    checks_hosts: bool | None = None
    crawls: int | None = None
    run_failures: int | None = None
    failed_at_ms: tuple[int, ...] | None = None
    restarts_without_state: int | None = None
    has_stopped_itself: bool | None = None
    is_preempted: bool | None = None
    skipped: tuple[tuple[int, int], ...] = ()
    troubles: tuple[NumericalFault, ...] = ()
    suspected_node: str | None = None
    corrupt_nodes: tuple[str, ...] | None = None
    early_restarts: tuple[EarlyRestart, ...] | None = None
    code: CodeVersion | None = None
    trial: UpdateTrial | None = None
    rejected_code: CodeVersion | None = None
    rejected_until_step: int | None = None
    refusal: str | None = None
    abbreviation: Abbreviation | None = None
    time: float | None = None

    def __post_init__(self) -> None:
        slots = [node.slot for node in self.active]
        if not slots:
            raise ValueError(f"plan {self.generation}: has no active node")
        if slots != list(range(len(slots))):
            raise ValueError(f"plan {self.generation}: slots must be 0 to {len(slots) - 1} in order, found {slots}")

        node_ids = [node.node_id for node in self.active if node.node_id]
        if len(set(node_ids)) != len(node_ids):
            raise ValueError(f"plan {self.generation}: a node holds two slots")
        if self.generation != self.from_generation + 1 and self.group is None:
            raise ValueError(f"plan {self.generation}: must follow generation {self.generation - 1}")

        holding_slots = {holder for holders in self.copy_holders for holder in holders if isinstance(holder, int)}
        if not holding_slots.issubset(range(len(self.copy_holders))):
            raise ValueError(f"plan {self.generation}: a peer copy is placed on a slot that does not exist")

        group_count = len(self.generations)
        total_sizes = {len(part.active) * group_count for part in self.parts if part.generation == self.generation}
        groups_exist = all(part.group in range(group_count) for part in self.parts)
        parts_match = total_sizes == {len(slots)} and groups_exist
        if (self.parts or self.generations) and not parts_match:
            raise ValueError(
                f"plan {self.generation}: its parts do not match the number and size of its replica groups"
            )

    @property
    def first_slot(self) -> int:
        """The run-wide number of this plan's slot 0. Nonzero only in a replica group's sub-plan."""
        return (self.group or 0) * len(self.active)

    @property
    def has_all_nodes(self) -> bool:
        """Whether each slot has a node. A replica group with an empty slot does not start."""
        return all(node.node_id for node in self.active)

    @property
    def code_version(self) -> CodeVersion:
        """The code version that the workers run."""
        return self.code or CodeVersion()

    @property
    def has_new_arguments(self) -> bool:
        """Whether this plan starts an update that changes the program's arguments."""
        return self.trial is not None and self.trial.previous.arguments != self.code_version.arguments

    @property
    def repeats_abandoned_steps(self) -> bool:
        """Whether the steps after the restored snapshot were executed before and then abandoned as suspect."""
        restored = (self.recovery_step, self.recovery_origin)
        return self.recovery_step > 0 and any(restored <= (suspect.step, suspect.origin) for suspect in self.doubts)

    @property
    def repeats_same_steps(self) -> bool:
        """Whether the workers restore a snapshot in order to make the steps after it exactly as before."""
        has_other_code = self.trial is not None or self.rejected_code is not None
        has_bad_steps = self.repeats_abandoned_steps or any(self.recovery_step < fault.step for fault in self.troubles)
        is_invalidated = failure_traits(self.failure_class).invalidates_state and not self.rehearsal
        is_other_run = self.rollback or self.recovery_topology or self.group is not None
        return self.recovery_step > 0 and not (has_other_code or has_bad_steps or is_invalidated or is_other_run)

    @property
    def repeats_rejected_steps(self) -> bool:
        """Whether a user checkpoint of the restored step or a later one may come from a rejected code version."""
        return self.rejected_until_step is not None and self.recovery_step <= self.rejected_until_step

    def slot_of(self, node_id: str, incarnation: str) -> int | None:
        for node in self.active:
            if node.node_id == node_id and node.incarnation == incarnation:
                return node.slot
        return None

    def active_map(self) -> dict[str, str]:
        """Return the node id in each occupied slot, keyed by the slot number as a string."""
        return {str(node.slot): node.node_id for node in self.active if node.node_id}
