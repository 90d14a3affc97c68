"""Define the input and the output of an agent's round: facts go in, orders come out.

A *fact* is a record (``records``) that this host reports. The agent publishes every fact that the store does not have
yet, and the rules that read the record decide what it means. An *order* is carried out by the part of the agent that
owns its class. So a new detector needs one record, one rule and one handler.
"""

from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias, TypeVar

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.policy.schema import Quorum, Recovery
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.preemption import Notice
from lmres.rendezvous.protocol.planner.resume import CHECKPOINT_SCAN_TIMEOUT_MS, Checkpointing
from lmres.rendezvous.protocol.records import Formed, Lease, Member, RunConfig, RunKeys, SaveResult
from lmres.store.api import Txn, TxnResult

StoreRequests: TypeAlias = Generator[Txn, TxnResult, None]
StoreAttempt: TypeAlias = Generator[Txn, TxnResult, bool]
AgentStatus = Literal["joining", "standby", "quarantined", "active", "ended"]
"""The state of an agent in its run. ``README.md`` has the transitions."""
T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentSettings:
    """Settings that do not change while an agent runs, except that ``me.incarnation`` is only the first one.

    ``watched``: agents can report what their workers are doing. ``files_timeout_ms``: how long a job waits to learn
    what is in the durable directory. ``store_exits_with_agent``: the store ends with this agent. ``order_wait_ms``: how long the
    first start waits for nodes that may come first in the scheduler's order. ``quorum``: None in ``mode: restart``.
    ``may_overlap_previous_run``: a script may start this agent while the agents of its previous launch are still ending.
    In an elastic run, ``order_wait_ms`` is the last call for more nodes.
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
    may_overlap_previous_run: bool = False
    quorum: Quorum | None = None


# -- in ---------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaveRun:
    """This agent leaves the run. ``planned``: it was told to leave."""

    reason: str
    planned: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class HostCheckStatus:
    """What the checks between hosts allow. ``is_trusted``: this host needs none, unless a plan asks for one.

    ``generation``: the newest for which it has passed. ``wanted``: the keys of the ``PairCheck`` records that it needs.
    """

    is_trusted: bool
    generation: int
    needed_pairs: tuple[tuple[str, str], ...] = ()

    def allows(self, plan: Plan) -> bool:
        needs_check = plan.checks_hosts or (plan.from_generation and not self.is_trusted)
        return self.generation == plan.generation or not needs_check


@dataclass(frozen=True, slots=True, kw_only=True)
class CycleInputs:
    """The state of this host at the start of a round.

    ``facts``: records to publish, in this order. A fact stays here as long as it is true; the agent fills in its own
    node id and incarnation. ``lease``: sent with the next heartbeat.

    - ``waiting``: torch's agent is inside ``next_rendezvous``.
    - ``workers_generation``: the generation whose workers were last started here, 0 for none.
    - ``workers_alive``: at least one process of these workers still exists.
    - ``succeeded``: the generation in which all local workers ended with exit code 0. ``has_stopped_itself``: see
      ``Done``.
    - ``holdings``: what the vault held when ``FreezeVault`` stopped it; None again after workers of that generation start.
    - ``saved``: the result of the last ``SaveStep``, None until it is known.
    - ``checked``: None if hosts are not checked with each other.
    - ``notice``: a signal told this agent to end.
    """

    now_ms: int
    waiting: bool
    workers_generation: int = 0
    workers_alive: bool = False
    succeeded: int = 0
    has_stopped_itself: bool = False
    restarts_left: int | None = None
    master_port: int = 0
    lease: Lease = field(default_factory=lambda: Lease(incarnation="", counter=0))
    reports: tuple[object, ...] = ()
    inventory: SnapshotInventory | None = None
    saved: SaveResult | None = None
    host_check: HostCheckStatus | None = None
    notice: Notice | None = None
    leave: LeaveRun | None = None


# -- out --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class StopWorkers:
    """Stop the workers of this generation, but not newer ones that were started during the round.

    ``skip_grace``: other nodes may train in their place by now, so they get no time to save anything.
    """

    generation: int
    skip_grace: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportSuccess:
    """Let torch see that the workers ended with exit code 0, because the whole run has succeeded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FreezeVault:
    """Let the vault report what it holds in this generation and keep that unchanged, because a plan is coming.

    ``list_all_ranks``: it reports the files of all ranks, not only those of its own.
    """

    generation: int
    list_all_ranks: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class UnfreezeVault:
    """Let the vault store new states again, because no plan is coming."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InspectWorkers:
    """Report what the workers of this generation are doing, because an agent has raised an alarm."""

    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseWorkers:
    """Stop the workers of this generation at the boundary of ``step`` (1: the next boundary). None: let them
    continue. ``ahead``: the step may be far away, so nothing is reported until a worker is there.
    ``beyond``: they save that step, and stop so many steps later."""

    generation: int
    step: int | None
    is_scheduled: bool = False
    extra_steps: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveStep:
    """Let the vault save the state of one step and these ranks outside this host, before the agent ends.

    ``sharing``: ranks whose shared part is in the file of another rank. ``shared_by``, ``is_finished``: see ``Plan``.
    """

    step: int
    origin: int
    ranks: tuple[int, ...]
    sharing: tuple[int, ...] = ()
    shared_by: tuple[int, ...] = ()
    is_finished: bool = False


NodeCommand: TypeAlias = (
    StopWorkers | ReportSuccess | FreezeVault | UnfreezeVault | InspectWorkers | PauseWorkers | SaveStep
)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentExit:
    """The exit code and the reason with which this agent ends. ``cause``: the first cause of a failed run.

    ``by_signal``: the run is over only because agents were told to end.
    """

    exit_code: int
    reason: str
    cause: Cause | None = None
    run_over: bool = False
    by_signal: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingEvent:
    """An event to report, with its name and its fields. ``is_report_only``: a finding that causes no action."""

    event: str
    fields: dict[str, Any]
    is_report_only: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CycleOutcome:
    """The result of a round: the state of this agent, and the orders for its host.

    ``orders`` are repeated in each round as long as they apply. ``next_cycle_ms``: the longest time until the next round.
    ``charged``: torch's agent here spends a restart. ``alert``: tell a person about ``waiting_for``.

    In ``mode: quorum`` all is about one ``group``: that of this node, or else the one whose states its vault keeps.
    ``plan`` is then the group's part, and ``slot`` counts within it.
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
    end: AgentExit | None = None
    commands: tuple[NodeCommand, ...] = ()
    events: tuple[PendingEvent, ...] = ()

    def find_command(self, kind: type[T]) -> T | None:
        """Return the order of this class, or None."""
        return next((command for command in self.commands if isinstance(command, kind)), None)
