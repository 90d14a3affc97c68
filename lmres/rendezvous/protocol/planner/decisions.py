"""What a decision takes (``PlannerContext``) and what it returns (``Decision``). The rules are in ``decide.py``."""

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
    """What this agent knows from its own clock, as facts.

    - ``unconfirmed``: active nodes without a heartbeat since the evidence arrived.
    - ``silent``: nodes whose heartbeat is late, but whose lease has not expired.
    - ``unreadable``: nodes whose registration can not be read, but whose lease has not expired.
    - ``late``: active nodes that did not become ready in time.
    - ``generation_ms``: how long the newest generation has lasted.
    - ``wait_over``: the time limit for a standby to join is over.
    - ``holdings_overdue``: members that did not report in time what state they hold.
    - ``state_overdue``: the time limit for learning whether there is any state is over.
    - ``files_overdue``: the time limit for learning whether files hold a newer state is over.
    - ``inspections_overdue``: nodes that did not report in time what their workers are doing.
    - ``pause_overdue``: the time limit for pausing the workers is over.
    - ``step``: the newest step in the leases of active nodes.
    - ``abandoned``: an optional replacement that was given up a moment ago.
    - ``leaving``: the part of leaving that there is still time for, where nodes were told to end.
    - ``healthy_overdue``: healthy nodes did not join in time for the first generation.
    - ``awaits_order``: the first generation may still wait for nodes that come first in the scheduler's order.
    - ``standby_ms``: in a group that has shrunk, how long each standby has been healthy.
    - ``reconnects``: in ``mode: quorum``, how often and how long the same replicas have connected without a step.
    """

    unconfirmed: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    unreadable: frozenset[str] = frozenset()
    late: frozenset[str] = frozenset()
    generation_ms: int = 0
    wait_over: bool = False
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
    standby_ms: Mapping[str, int] = field(default_factory=dict)
    reconnects: Outage | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Wait:
    """Commit no plan yet.

    - ``for_standby``: training has stopped until a standby joins.
    - ``needs_operator``: a slot is empty, and a person could fill it by readmitting a node.
    - ``for_state``: a node or the directory may have a state that is not known, and has not answered.
    - ``freeze``: a plan is coming, so vaults must report what they hold. ``unreported``: nodes that have not done so.
    - ``uninspected``: nodes that have not reported what their workers are doing.
    - ``pause``: workers must pause at ``pausing.target_step``. ``pause_at``: they must pause when they come to this step.
      ``beyond``: they save that step, and pause so many steps later.
    - ``record``: is to be written. It declines a restart, begins a growth, or lets workers get their signals.
    - ``abandoned``: this optional replacement would lose too many steps, as all nodes have reported.
    - ``going``: nodes that were told to end, and may end now.
    - ``takes``: the nodes without a slot that this group will get. ``leave``: this record is to be written.
    - ``is_steady``: the decision holds until a record changes, whatever the clocks and leases say.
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
        | records.SignalDelivery
        | None
    ) = None
    abandoned: str = ""
    may_exit: tuple[str, ...] = ()
    claimed_nodes: tuple[str, ...] = ()
    leave_request: records.LeaveRequest | None = None
    is_steady: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Commit:
    """Commit this plan. ``pause``: workers stay paused until then.

    ``request``: what the plan answers. It is not committed if another agent has declined that.
    """

    plan: Plan
    settle: EvidenceWait
    pause: bool = False
    request: records.RestartRequest | None = None


Decision: TypeAlias = Wait | Commit | Finished


@dataclass(frozen=True, slots=True)
class PlannerContext:
    """The input of a decision, and what follows from it alone."""

    view: StoreView
    config: RunConfig
    policy: Recovery
    observed: ClockObservations
    checkpointing: Checkpointing
    is_monitored: bool

    @property
    def reports(self) -> InventoryReports:
        return InventoryReports.from_view(self.view)

    @property
    def donors(self) -> tuple[int, ...]:
        """The other groups that can give this one the training state."""
        return ()

    @property
    def has_state_elsewhere(self) -> bool:
        """Whether another group trains, or has a saved state from which this one can be healed."""
        return False

    def wait_for_other_groups(self) -> Wait | None:
        """Return a ``Wait`` if another group has failed too, and has not yet reported what state it holds."""
        return None

    @property
    def is_pause_overdue(self) -> bool:
        return self.observed.pause_overdue

    def wait_for_inventories(self, silent: frozenset[str] = frozenset()) -> Wait | None:
        """Return a ``Wait`` if a node, except those in ``silent``, has not yet reported what state it holds."""
        if not self.checkpointing.enabled:
            return None
        names = unreported_nodes(self.view, self.observed.holdings_overdue | silent)
        if not names:
            return None
        reason = f"waiting for the list of available snapshots from {format_names(names)}"
        return Wait(reason=reason, freeze=True, unreported=names)

    def wait_for_checkpoint_scan(self, newest: Plan, state: ResumePoint | None) -> Wait | None:
        """Return a ``Wait`` if files that no vault has read may have a state that is newer or more trusted."""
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
        """Return a ``Wait`` if some workers have not yet stopped at the common step."""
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
        """Return what these nodes can restore, None where states are not kept.

        ``by_itself``: the program starts by itself, and no captured state is used, now or later.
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
        """Return whether the workers may get a state of another number of ranks. Only they can tell whether it fits."""
        checkpointing = self.checkpointing
        was_refused = newest is not None and newest.reshard_refused
        return checkpointing.enabled and not (checkpointing.exact or was_refused) and self.view.group is None

    def steps_made(self, newest: Plan, first_fault: blame.ObservedFault | None) -> int:
        """Return the number of steps that the run has completed."""
        step = max(self.observed.step, newest.recovery_step)
        failed_step = first_fault.cause.step if first_fault is not None else None
        return max(step, failed_step or 0)
