"""The inputs and outputs of an agent's control cycle (``Agent.run_cycle``): reports go in, and commands come out.

A *report* is a record from ``records.py`` about the local node. The agent publishes each report that the store does not
have yet, and the planner's rules interpret it. A *command* is executed by the agent component that handles its type.
Adding a detector therefore takes one record, one planner rule and one command handler.
"""

from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Literal, TypeAlias, TypeVar

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.policy.schema import Quorum, Recovery
from lmres.rendezvous.protocol.events import PendingEvent
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.preemption import Notice
from lmres.rendezvous.protocol.planner.resume import CHECKPOINT_SCAN_TIMEOUT_MS, Checkpointing
from lmres.rendezvous.protocol.records import Formed, Lease, Member, QuorumHistory, RunConfig, RunKeys, SaveResult
from lmres.store.api import Txn, TxnResult

StoreRequests: TypeAlias = Generator[Txn, TxnResult, None]
"""A generator that yields store transactions and receives their results."""
StoreAttempt: TypeAlias = Generator[Txn, TxnResult, bool]
"""Like ``StoreRequests``, but the generator returns whether the operation succeeded."""
AgentStatus = Literal["joining", "standby", "quarantined", "active", "ended"]
"""The state of an agent in its run. ``README.md`` has the transitions."""
T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentSettings:
    """The settings that stay fixed while an agent runs.

    Attributes:
        me: The agent's initial registration. An agent that rejoins uses a new incarnation.
        join_timeout_ms: How long the agent waits for enough nodes, or for a standby.
        form_timeout_ms: How long the active nodes of a plan may take to become ready.
        files_timeout_ms: How long a job waits for the scan of the durable directory.
        can_inspect_workers: Whether agents can report what their workers are doing (``HangReport``).
        store_exits_with_agent: Whether the store exits when this agent does.
        order_wait_ms: How long the first plan waits for nodes that may come earlier in the scheduler's order. In an
            elastic run, this is the last-call timeout for additional nodes.
        substitute_wait_ms: How long the first plan waits for a node that can train instead of the store's host.
        may_overlap_previous_run: Whether a script may start this agent while the agents of its previous launch are
            still exiting.
        quorum: The quorum settings, or None in ``mode: restart``.
    """

    keys: RunKeys
    me: Member
    config: RunConfig
    recovery: Recovery
    join_timeout_ms: int
    form_timeout_ms: int
    files_timeout_ms: int = CHECKPOINT_SCAN_TIMEOUT_MS
    checkpointing: Checkpointing = field(default_factory=Checkpointing)
    can_inspect_workers: bool = False
    store_exits_with_agent: bool = False
    order_wait_ms: int = 0
    substitute_wait_ms: int = 0
    may_overlap_previous_run: bool = False
    quorum: Quorum | None = None


# -- inputs -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaveRun:
    """Tells the control cycle to deregister this agent.

    Attributes:
        planned: Whether the agent was asked to leave.
    """

    reason: str
    planned: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class HostCheckStatus:
    """This host's progress in the pairwise host checks.

    Attributes:
        is_trusted: Whether the host may skip the check unless a plan requests it.
        generation: The newest generation for which the host has passed the check.
        needed_pairs: The key parts of the ``PairCheck`` records that the host needs to read.
    """

    is_trusted: bool
    generation: int
    needed_pairs: tuple[tuple[str, str], ...] = ()

    def allows(self, plan: Plan) -> bool:
        """Return whether this host may start workers for ``plan``, because it passed the check or needs none."""
        needs_check = plan.checks_hosts or (plan.from_generation and not self.is_trusted)
        return self.generation == plan.generation or not needs_check


@dataclass(frozen=True, slots=True, kw_only=True)
class CycleInputs:
    """The state of the local node at the start of a control cycle.

    Attributes:
        now_ms: The time on the agent's monotonic clock.
        waiting: Whether torch's agent is blocked in ``next_rendezvous``.
        workers_generation: The generation of the most recently started local workers, or 0 if none were started.
        workers_alive: Whether any process of those workers still exists.
        succeeded: The generation in which all local workers exited with code 0.
        has_stopped_itself: See ``Done``.
        address: The address that the site check has chosen, if it may differ from the registered one.
        lease: The status data to send with the next heartbeat.
        reports: The records to publish, in order. The caller repeats a report for as long as it applies. The agent
            fills in its node id and incarnation.
        inventory: The vault's inventory as of ``FreezeVault``. Reset to None once the workers of that generation start.
        saved: The result of the latest ``SaveStep``, or None until it is known.
        host_check: The status of the pairwise host checks, or None if they are disabled.
        notice: The preemption notice, if the agent received a termination signal.
        leave: If set, the cycle only leaves the run.
    """

    now_ms: int
    waiting: bool
    workers_generation: int = 0
    workers_alive: bool = False
    succeeded: int = 0
    has_stopped_itself: bool = False
    restarts_left: int | None = None
    master_port: int = 0
    address: str = ""
    lease: Lease = field(default_factory=lambda: Lease(incarnation="", counter=0))
    reports: tuple[object, ...] = ()
    inventory: SnapshotInventory | None = None
    saved: SaveResult | None = None
    host_check: HostCheckStatus | None = None
    notice: Notice | None = None
    leave: LeaveRun | None = None


# -- outputs ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class StopWorkers:
    """Stop the workers of ``generation``, but not newer workers that were started during the control cycle.

    Attributes:
        skip_grace: Whether the workers get no time to save anything, for example because other nodes may already be
            training in their place.
    """

    generation: int
    skip_grace: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class EvictWorkers:
    """Stop the workers of ``generation``, as this node has lost its slot. Torch learns of it with the next plan."""

    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportSuccess:
    """Let torch see that the workers exited with code 0, because the whole run has succeeded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FreezeVault:
    """Freeze the vault and have it report its inventory, because a new plan is being prepared.

    Attributes:
        list_all_ranks: Whether the inventory covers the checkpoint files of all ranks, not only the local ranks.
    """

    generation: int
    list_all_ranks: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class UnfreezeVault:
    """Let the vault accept new snapshots again, because no plan is being prepared."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InspectWorkers:
    """Produce a ``HangReport`` on the workers of ``generation``, because an agent has raised an alarm."""

    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseWorkers:
    """Pause the workers of ``generation`` at a step boundary, or let them continue.

    Attributes:
        step: The step to pause at. 1 means the next step boundary, and None lets the workers continue.
        is_scheduled: Whether the step may be far in the future. Nothing is then reported until a worker reaches it.
        extra_steps: The number of steps that workers run between taking the snapshot of ``step`` and pausing.
    """

    generation: int
    step: int | None
    is_scheduled: bool = False
    extra_steps: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveStep:
    """Have the vault save a snapshot of ``ranks`` outside this host before the agent exits.

    ``sharing``, ``shared_by`` and ``is_finished`` have the same meaning as in ``Plan``. ``is_final`` means that the run
    is over, so no other node keeps the state.
    """

    step: int
    origin: int
    ranks: tuple[int, ...]
    sharing: tuple[int, ...] = ()
    shared_by: tuple[int, ...] = ()
    is_finished: bool | None = None
    is_final: bool = False


NodeCommand: TypeAlias = (
    StopWorkers | EvictWorkers | ReportSuccess | FreezeVault | UnfreezeVault | InspectWorkers | PauseWorkers | SaveStep
)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentExit:
    """The exit code and the reason with which this agent exits.

    Attributes:
        cause: The root cause, if the exit is due to a failure.
        run_over: Whether the whole run has ended, not just this agent.
        by_signal: Whether the run ended only because agents were preempted.
        starts_over: Whether the process stays, and joins the run at the endpoint like a newly launched agent.
    """

    exit_code: int
    reason: str
    cause: Cause | None = None
    run_over: bool = False
    by_signal: bool = False
    starts_over: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CycleOutcome:
    """The result of a control cycle: the agent's status and the commands for its node.

    Attributes:
        waiting_for: A human-readable description of what the agent is waiting for.
        next_cycle_ms: The maximum delay before the next cycle.
        plan: The newest plan. In quorum mode, the sub-plan of ``group``.
        slot: This node's slot in ``plan``, if any.
        group: In quorum mode, this node's replica group. For a node without a slot, the group whose snapshots its vault
            holds.
        uses_restart: Whether restarting the local workers uses up one of ``--max-restarts``.
        alert: Whether ``waiting_for`` needs the operator's attention.
        needs_standby: Whether the alert is about an empty slot that no standby can fill.
        quorum_history: In quorum mode, how many replicas have trained the steps.
        end: Set if the agent must exit.
        commands: The commands to execute. Each cycle repeats a command for as long as it applies.
    """

    status: AgentStatus
    waiting_for: str
    next_cycle_ms: int
    plan: Plan | None = None
    formed: Formed | None = None
    slot: int | None = None
    group: int | None = None
    uses_restart: bool = False
    alert: bool = False
    needs_standby: bool = False
    quorum_history: QuorumHistory | None = None
    end: AgentExit | None = None
    commands: tuple[NodeCommand, ...] = ()
    events: tuple[PendingEvent, ...] = ()

    def find_command(self, kind: type[T]) -> T | None:
        """Return the command of the given type, or None."""
        return next((command for command in self.commands if isinstance(command, kind)), None)
