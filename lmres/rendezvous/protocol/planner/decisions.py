"""The planner's input (``PlannerContext``) and result (``Decision``). ``decide.py`` applies the rules."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol import pausing, records
from lmres.rendezvous.protocol.plan import ActiveNode, Outage, Plan, format_names
from lmres.rendezvous.protocol.planner import blame, preemption
from lmres.rendezvous.protocol.planner.planning import EvidenceWait
from lmres.rendezvous.protocol.planner.resume import (
    TRUST_NOTHING,
    Checkpointing,
    InventoryReports,
    ResumePoint,
    choose_resume_point,
    newest_trusted,
    unreported_nodes,
)
from lmres.rendezvous.protocol.records import Finished, RunConfig
from lmres.rendezvous.protocol.view import StoreView


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockObservations:
    """The time-dependent inputs of the planner, as measured by one agent's local clock.

    The planner never reads a clock, so the agent evaluates the timeouts and passes in the results.

    Attributes:
        unconfirmed: Active nodes that have sent no heartbeat since the evidence arrived.
        silent: Nodes whose heartbeat is late, but whose lease has not expired.
        awaited: Silent nodes that get more time, because there is no snapshot yet.
        unreadable: Nodes whose registration cannot be read, but whose lease has not expired.
        late: Active nodes that did not become ready in time.
        generation_ms: How long the current generation has lasted.
        wait_over: Whether the wait for a standby has timed out.
        waited_ms: How long that wait has lasted.
        is_returning: Whether a node that was lost in this generation has rejoined within the heartbeat timeout.
        safe_step: The newest safe step in the leases of the active nodes.
        holdings_overdue: Members that did not report their inventory in time.
        state_overdue: Whether the wait to learn if any snapshot or checkpoint exists has timed out.
        files_overdue: Whether the search for a newer checkpoint has timed out.
        inspections_overdue: Nodes that did not publish their hang report in time.
        pause_overdue: Whether the wait for the workers to pause has timed out.
        step: The highest step in the leases of the active nodes.
        abandoned: The ``SlotChanges.signature`` of an optional replacement that was recently abandoned.
        leaving: The current phase of the grace period, if nodes are being preempted.
        healthy_overdue: Whether the first generation's wait for healthy nodes has timed out.
        awaits_order: Whether the first generation may still wait for nodes that come earlier in the scheduler's order.
        awaits_substitute: Whether the first generation may still wait for a node to train instead of the store's host.
        standby_ms: How long each standby has been healthy, if the group has shrunk.
        reconnects: In ``mode: quorum``, how often and for how long the same replica groups have reconnected without
            completing a step.
        staging_overdue: Whether the wait for the nodes to stage the files of an update has timed out.
        update_wait_over: Whether ``recovery.wait_for_update_s`` has elapsed.
    """

    unconfirmed: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    awaited: frozenset[str] = frozenset()
    unreadable: frozenset[str] = frozenset()
    late: frozenset[str] = frozenset()
    generation_ms: int = 0
    wait_over: bool = False
    waited_ms: int = 0
    is_returning: bool = False
    safe_step: int = 0
    holdings_overdue: frozenset[str] = frozenset()
    state_overdue: bool = False
    files_overdue: bool = False
    inspections_overdue: frozenset[str] = frozenset()
    pause_overdue: bool = False
    step: int = 0
    abandoned: str = ""
    leaving: preemption.Phase = "gather"
    healthy_overdue: bool = False
    awaits_order: bool = False
    awaits_substitute: bool = False
    standby_ms: Mapping[str, int] = field(default_factory=dict)
    reconnects: Outage | None = None
    staging_overdue: bool = False
    update_wait_over: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Wait:
    """The decision not to commit a plan yet, with the actions that are needed in the meantime.

    Attributes:
        reason: What the run is doing or waiting for, for display.
        for_standby: Whether training is stopped until a standby joins.
        needs_operator: Whether an operator could fill an empty slot by readmitting a node.
        for_state: Whether the run waits for a node or the checkpoint directory, which may hold unreported state.
        freeze: Whether the vaults must freeze and report their inventories, because a plan is imminent.
        unreported: Nodes whose inventories are missing.
        uninspected: Nodes whose hang reports are missing.
        pause: Whether the workers must pause at ``pausing.target_step``.
        pause_at: A future step at which the workers must pause.
        extra_steps: The number of steps that the workers run between capturing the requested step and pausing.
        record: A record to write. It declines a restart, begins a growth attempt, releases deferred signals, orders
            a checkpoint, accepts an update, or begins the wait for one.
        abandoned: The ``SlotChanges.signature`` of an optional replacement that would lose too many steps, according to
            the inventories of all nodes.
        may_exit: Preempted nodes that may exit now.
        evicted: Nodes that have lost their slots. Their workers must stop now, although no plan replaces them yet.
        claimed_nodes: Nodes without a slot that this replica group will take.
        leave_request: A request to write, which asks a replica group to leave the quorum.
        is_steady: Whether the decision stays valid until a record changes, regardless of clocks and leases.
    """

    reason: str
    for_standby: bool = False
    needs_operator: bool = False
    for_state: bool = False
    freeze: bool = False
    unreported: tuple[str, ...] = ()
    uninspected: tuple[str, ...] = ()
    pause: bool = False
    pause_at: int | None = None
    extra_steps: int = 0
    record: (
        records.RehearsalDeclined
        | records.GrowthDeclined
        | records.RollbackDeclined
        | records.Growth
        | records.SaveOrder
        | records.SignalDelivery
        | records.UpdateDeclined
        | records.UpdateAccepted
        | records.AwaitingUpdate
        | None
    ) = None
    abandoned: str = ""
    may_exit: tuple[str, ...] = ()
    evicted: tuple[str, ...] = ()
    claimed_nodes: tuple[str, ...] = ()
    leave_request: records.LeaveRequest | None = None
    is_steady: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Commit:
    """The decision to commit a plan.

    Attributes:
        plan: The proposed plan.
        settle: How long to wait for more evidence before committing.
        pause: Whether the workers stay paused until the plan is committed.
        request: The restart request that the plan fulfills. The commit fails if another agent has declined it.
        awaited: A record to commit with the plan, so that the plan starts no workers.
        failure: For a stop plan, why the run cannot continue, without what the plan does with the state.
        is_out_of_restarts: For a stop plan, whether the run ends because it has used up ``--max-restarts``.
    """

    plan: Plan
    settle: EvidenceWait
    pause: bool = False
    request: records.RestartRequest | None = None
    awaited: records.AwaitingUpdate | None = None
    failure: str = ""
    is_out_of_restarts: bool = False


Decision: TypeAlias = Wait | Commit | Finished


@dataclass(frozen=True, slots=True)
class PlannerContext:
    """The planner's inputs, with the queries that its rules share.

    The members about other replica groups have trivial defaults here. ``replicas.py`` overrides them.

    Attributes:
        view: The records read from the store.
        config: The settings that all agents of the run share.
        policy: The ``recovery`` section of the policy.
        observed: The timeouts and heartbeats that this agent has observed with its local clock.
        checkpointing: The run's snapshot and checkpoint settings.
        is_monitored: Whether agents can report what their workers are doing.
    """

    view: StoreView
    config: RunConfig
    policy: Recovery
    observed: ClockObservations
    checkpointing: Checkpointing
    is_monitored: bool

    @property
    def reports(self) -> InventoryReports:
        """The inventories that the vaults have reported for the current generation."""
        return InventoryReports.from_view(self.view)

    @property
    def donors(self) -> tuple[int, ...]:
        """The replica groups that can heal this group with their live training state."""
        return ()

    @property
    def has_state_elsewhere(self) -> bool:
        """Whether another replica group is training, or has a snapshot from which this group can be healed."""
        return False

    @property
    def do_all_groups_restart(self) -> bool:
        """Whether the replica groups have decided to restart together, for example because they need a missing one."""
        return False

    def wait_for_other_groups(self) -> Wait | None:
        """Return a ``Wait`` if another replica group has also failed and has not reported its inventories yet."""
        return None

    @property
    def is_pause_overdue(self) -> bool:
        return self.observed.pause_overdue

    def wait_for_inventories(self, silent: frozenset[str] = frozenset()) -> Wait | None:
        """Return a ``Wait`` if an inventory is still missing. Overdue nodes and those in ``silent`` are skipped."""
        if not self.checkpointing.enabled:
            return None
        names = unreported_nodes(self.view, self.observed.holdings_overdue | silent)
        if not names:
            return None
        reason = f"waiting for the list of available snapshots from {format_names(names)}"
        return Wait(reason=reason, freeze=True, unreported=names)

    def wait_for_checkpoint_scan(self, newest: Plan, state: ResumePoint | None) -> Wait | None:
        """Return a ``Wait`` if a checkpoint that no vault has read yet may be newer or more trusted than ``state``."""
        if state is None or self.observed.files_overdue or self.donors:
            return None
        if state.is_suspect and self.reports.index.unlisted:
            reason = f"searching {self.checkpointing.directory} for a checkpoint that is not suspected of corruption"
            return Wait(reason=reason, for_state=True, freeze=True)
        newer = self.reports.newer_checkpoint_candidate(self.view, newest, state)
        if newer is None:
            return None
        reason = f"searching {self.checkpointing.directory} for the missing parts of the snapshot of step {newer.step}"
        return Wait(reason=reason, for_state=True, freeze=True)

    def wait_for_pause(self, newest: Plan, purpose: str) -> Wait | None:
        """Return a ``Wait`` until all workers have paused at the same step, or the pause has timed out."""
        if self.is_pause_overdue:
            return None
        unpaused = pausing.unpaused_nodes(self.view, newest)
        if not unpaused:
            return None
        names = format_names(unpaused)
        reason = f"{purpose}; pausing all workers at the same step; waiting for the workers on {names}"
        return Wait(reason=reason, pause=True)

    def resume_point(
        self, newest: Plan | None, active: tuple[ActiveNode, ...], *, without_snapshot: bool = False
    ) -> ResumePoint | None:
        """Choose the snapshot or checkpoint that the next generation restores.

        Args:
            newest: The newest committed plan, or None before the first plan.
            active: The active nodes of the next generation.
            without_snapshot: Restore nothing, and exclude the existing snapshots from later restores too.

        Returns:
            The resume point, or None if snapshots are disabled.
        """
        if not self.checkpointing.enabled:
            return None
        trusted = None
        if without_snapshot:
            trusted = TRUST_NOTHING
        elif newest is not None:
            trusted = newest_trusted(self.view, newest)
        reshards = self.may_reshard(newest)
        return choose_resume_point(
            self.view, self.config, newest, active, self.reports, trusted=trusted, may_reshard=reshards
        )

    def may_reshard(self, newest: Plan | None) -> bool:
        """Return whether the workers may be asked to restore a snapshot from a different world size.

        Only the workers can tell whether the snapshot can actually be resharded.
        """
        checkpointing = self.checkpointing
        was_refused = newest is not None and newest.reshard_refused
        return checkpointing.enabled and not (checkpointing.exact or was_refused) and self.view.group is None

    def steps_made(self, newest: Plan, first_fault: blame.ObservedFault | None) -> int:
        """Return the number of steps that the run has completed."""
        step = max(self.observed.step, newest.recovery_step)
        failed_step = first_fault.cause.step if first_fault is not None else None
        return max(step, failed_step or 0)
