"""What all parts of one agent share."""

import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from lmres.policy.schema import Policy
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.workers.guardian import Guardian
from lmres.scout.failures import RecordedFailureClass
from lmres.system.listen import ANY_PORT, PortRange


class MetricsSink(Protocol):
    """Computes and offers the metrics of one agent. Any thread may call it."""

    def add_event(self, event: Mapping[str, object]) -> None: ...

    def add_cycle(self, outcome: CycleOutcome, inputs: CycleInputs, slot: int | None) -> None: ...

    def close(self) -> None: ...


class Notifier(Protocol):
    """Posts what a person must know to ``observe.webhook``, once for the whole run. Any thread may call it. No method
    raises, and only the last two wait. ``token``: that of the run's ``RunConfig``."""

    def add_event(self, event: Mapping[str, object], token: str) -> None: ...

    def add_wait(self, reason: str, generation: int, token: str) -> None:
        """After each round: why training has stopped until a node joins, or ""."""

    def add_agents(self, usable: Collection[str], num_slots: int, token: str) -> None:
        """The incarnations of the agents that may train, and how many are needed. Empty while the run may be ending."""

    def set_peers(self, agents: Mapping[str, tuple[str, int]]) -> None:
        """Name the living agents, each with an address at which it accepts connections."""

    def wait_for_claims(self) -> None:
        """Wait until it is known which agent posts the messages so far, for a limited time. Call it before leaving
        the run, whose last agent deletes the records."""

    def close(self) -> None:
        """Wait for this agent's last messages, for a limited time, and end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Extensions:
    """What an agent needs from the packages that are built on this one. ``lmres.assembly`` provides it.

    ``start_metrics(node_id, address)``: returns None if neither the policy nor the environment asks for metrics.
    ``replica_env(address, group)``: in ``mode: quorum``, the variables that make the workers of this host a replica.
    """

    start_metrics: Callable[[str, str], MetricsSink | None] = lambda node_id, address: None
    replica_env: Callable[[str, int], Mapping[str, str]] = lambda address, group: {}
    notifier: Notifier | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentContext:
    """What all parts of one agent share.

    ``attach``: the workers run with the bootstrap, because the user gave a policy. ``poke`` wakes the control thread.
    ``agent`` is for that thread, except for ``me``.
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
    ports: PortRange = ANY_PORT
    is_from_lmres_run: bool = False
    """As in ``RunConfig``."""
    check_identity: bool = False
    start_time_s: float = field(default_factory=time.time)
    """When this agent began, in Unix seconds."""

    @property
    def is_quorum_mode(self) -> bool:
        return self.policy.mode == "quorum"

    def first_rank(self, plan: Plan) -> int:
        """Return the ``RANK`` of the first worker of this plan. A program may see only its own replica."""
        if self.policy.quorum.world == "fixed":
            return plan.first_slot * self.local_world_size
        return 0

    def world_nodes(self, plan: Plan) -> int:
        """Return the number of nodes that the program of this plan sees."""
        sees_all_replicas = self.is_quorum_mode and self.policy.quorum.world == "fixed"
        if sees_all_replicas:
            return self.agent.settings.config.min_nodes
        return len(plan.active)

    def vault_name(self, group: int | None) -> str:
        """Return the name under which states are kept. Each replica has files of its own."""
        if group is None:
            return self.run_id
        return f"{self.run_id}.{group}"

    @property
    def me(self) -> Member:
        """This agent's registration. Its incarnation changes when it registers again."""
        return self.agent.me

    def make_cause(self, failure_class: RecordedFailureClass, detail: str) -> Cause:
        """Return the cause of a fault of this node."""
        me = self.me
        return Cause(
            failure_class=failure_class, node_id=me.node_id, incarnation=me.incarnation, host=me.host, detail=detail
        )


def now_ms() -> int:
    """Return the milliseconds of CLOCK_MONOTONIC."""
    return time.monotonic_ns() // 1_000_000


def rank_log_extra(generation: int, rank: int) -> dict[str, tuple[int, int]]:
    """Return the ``extra`` of a log line that each rank may cause, for ``log_output.RankDedupFilter``."""
    return {"worker": (generation, rank)}


def start_thread(name: str, body: Callable[[], object], on_error: Callable[[BaseException], None]) -> threading.Thread:
    """Run ``body`` in a daemon thread. ``on_error`` gets the error that ends it, or that keeps it from starting."""

    def run() -> None:
        try:
            body()
        except BaseException as error:
            on_error(error)

    thread = threading.Thread(target=run, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:  # the system allows no more threads
        on_error(error)
    return thread
