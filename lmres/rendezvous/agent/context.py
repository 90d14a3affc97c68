"""The state, extension interfaces and helper functions that the components of an agent share."""

import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from lmres.policy.schema import Policy
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.recovery_cost import RecoveryCost
from lmres.rendezvous.agent.set_aside import Launch
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.workers.guardian import Guardian
from lmres.scout.failures import RecordedFailureClass
from lmres.store.address import StoreAddress
from lmres.store.api import Store
from lmres.system.auth import Secret
from lmres.system.listen import ANY_PORT, PortRange


class MetricsSink(Protocol):
    """Computes and exports an agent's metrics from its events and control cycles. Must be thread-safe."""

    def add_event(self, event: Mapping[str, object]) -> None: ...

    def add_cycle(self, outcome: CycleOutcome, inputs: CycleInputs, slot: int | None) -> None: ...

    def set_reports_state(self, reports_state: bool) -> None:
        """Say whether this agent is the one that reports the state of the run."""

    def close(self) -> None: ...


class Notifier(Protocol):
    """Posts notifications to ``observe.webhook``, deduplicated across the agents of the run.

    All methods are thread-safe and never raise. Only ``wait_for_claims`` and ``close`` block. The ``token`` arguments
    are the run's ``RunConfig.token``.
    """

    def add_event(self, event: Mapping[str, object], token: str) -> None: ...

    def add_wait(self, reason: str, generation: int, token: str, *, needs_standby: bool) -> None:
        """Record after each control cycle whether training is blocked.

        Args:
            reason: Why training is blocked, or an empty string if it is not.
            generation: The current generation.
            token: The run's token.
            needs_standby: Whether a standby would end the wait.
        """

    def add_agents(self, usable: Collection[str], num_slots: int, token: str) -> None:
        """Record the incarnations of the agents that are eligible to train, and the number of slots to fill.

        The collection is empty while the run may be shutting down.
        """

    def set_peers(self, agents: Mapping[str, tuple[str, int]]) -> None:
        """Set the address and port at which each live agent accepts connections, by node id."""

    def wait_for_claims(self) -> None:
        """Wait, with a timeout, until it is decided which agent posts each pending notification.

        Call this before leaving the run, because the last agent to leave deletes the run's records.
        """

    def close(self) -> None:
        """Flush this agent's pending notifications, with a timeout, and shut down."""


class HistorySink(Protocol):
    """Records the job's status and incidents beside its checkpoints. Thread-safe, and never raises."""

    def add_event(self, event: Mapping[str, object]) -> None: ...

    def set_writer(self, is_writer: bool) -> None:
        """Say whether this agent is the one that keeps the record."""

    def finish(self, timeout_s: float) -> None:
        """Begin the last write, and disconnect. Call this before leaving the run, whose records are then deleted."""

    def close(self, timeout_s: float) -> None:
        """Wait for the last write."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Extensions:
    """Hooks into higher-level packages, which the agent cannot import. ``lmres.assembly`` provides them.

    Attributes:
        start_metrics: Starts the metrics sink, given the node id and address. Returns None if neither the policy nor
            the environment enables metrics.
        replica_env: In quorum mode, returns the environment variables that make the local workers part of a replica
            group, given the store, the host's address, the group's sub-plan and the host's further addresses.
        start_history: Starts the record of the job, given the checkpoint directory and a connection for it to keep.
        notifier: The webhook notifier, if any.
        launch: Describes the agent's command and the scheduler's job.
        job_hosts: The hosts that the scheduler lists for the job, if any.
    """

    start_metrics: Callable[[str, str], MetricsSink | None] = lambda node_id, address: None
    replica_env: Callable[[StoreAddress, str, Plan, tuple[str, ...]], Mapping[str, str]] = lambda *_: {}
    start_history: Callable[[str, Store], HistorySink] | None = None
    notifier: Notifier | None = None
    launch: Launch = field(default_factory=Launch)
    job_hosts: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentContext:
    """The configuration and services that all components of one agent share.

    Attributes:
        policy: The effective policy, which exists even if the user gave none.
        attaches_to_workers: Whether the workers run with the lmres bootstrap, which requires a policy from the user.
        agent: The protocol state. Reserved for the control thread, except for ``me``.
        wake: Wakes the control thread, so that the next control cycle starts early.
        ports: The range from which listening ports are chosen.
        is_from_lmres_run: Whether ``lmres run`` launched this agent.
        check_identity: Whether workers refuse this run id's checkpoints if the program sets up a different training.
        launch: Describes the agent's command and the scheduler's job.
        start_time_s: When this agent started, in Unix seconds.
        recovery_cost: What a recovery costs in this run.
    """

    run_id: str
    policy: Policy
    attaches_to_workers: bool
    agent: Agent
    events: EventLog
    guardian: Guardian
    state_dir: Path
    local_world_size: int
    wake: Callable[[], None]
    secret_file: str | None = None
    secret: Secret | None = None
    ports: PortRange = ANY_PORT
    is_from_lmres_run: bool = False
    check_identity: bool = False
    launch: Launch = field(default_factory=Launch)
    start_time_s: float = field(default_factory=time.time)
    recovery_cost: RecoveryCost = field(default_factory=RecoveryCost)

    @property
    def is_quorum_mode(self) -> bool:
        return self.policy.mode == "quorum"

    def first_rank(self, plan: Plan) -> int:
        """Return the ``RANK`` of the plan's first worker. It is 0 if the program sees only its own replica group."""
        if self.policy.quorum.world == "fixed":
            return plan.first_slot * self.local_world_size
        return 0

    def world_nodes(self, plan: Plan) -> int:
        """Return the number of nodes in the world that the plan's workers see."""
        sees_all_replicas = self.is_quorum_mode and self.policy.quorum.world == "fixed"
        if sees_all_replicas:
            return self.agent.settings.config.min_nodes
        return len(plan.active)

    def vault_name(self, group: int | None) -> str:
        """Return the name under which snapshots and checkpoints are stored. Each replica group has a separate name."""
        if group is None:
            return self.run_id
        return f"{self.run_id}.{group}"

    @property
    def me(self) -> Member:
        """This agent's registration record. The incarnation changes when the agent registers again."""
        return self.agent.me

    def make_cause(self, failure_class: RecordedFailureClass, detail: str) -> Cause:
        """Build a ``Cause`` that attributes a fault to this node."""
        me = self.me
        return Cause(
            failure_class=failure_class, node_id=me.node_id, incarnation=me.incarnation, host=me.host, detail=detail
        )


def now_ms() -> int:
    """Return the CLOCK_MONOTONIC time in milliseconds."""
    return time.monotonic_ns() // 1_000_000


def rank_log_extra(generation: int, rank: int) -> dict[str, tuple[int, int]]:
    """Return the logging ``extra`` that lets ``log_output.RankDedupFilter`` deduplicate a line across ranks."""
    return {"worker": (generation, rank)}


def start_thread(name: str, body: Callable[[], object], on_error: Callable[[BaseException], None]) -> threading.Thread:
    """Run ``body`` in a daemon thread. Its exception, or a failure to start the thread, is passed to ``on_error``."""

    def run() -> None:
        try:
            body()
        except BaseException as error:
            on_error(error)

    thread = threading.Thread(target=run, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:  # The system's thread limit is reached.
        on_error(error)
    return thread
