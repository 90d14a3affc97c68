"""What all parts of one agent share."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from lmres.policy.schema import Policy
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.records import Member, RunConfig
from lmres.rendezvous.protocol.rounds import Inputs, Outcome
from lmres.rendezvous.workers.guardian import Guardian
from lmres.store.api import Store
from lmres.system.listen import ANY, Ports


class MetricsSink(Protocol):
    """Computes and offers the metrics of one agent. Any thread may call it."""

    def add_event(self, event: Mapping[str, Any]) -> None: ...

    def add_round(self, outcome: Outcome, inputs: Inputs, slot: int | None) -> None: ...

    def close(self) -> None: ...


class StartMetrics(Protocol):
    def __call__(self, *, run_id: str, node_id: str, port: int, address: str, ports: Ports) -> MetricsSink: ...


class Notifier(Protocol):
    """Posts what a person must know to ``observe.webhook``, once for the whole run. Any thread may call it. No method
    raises, and only the last two wait. ``token``: that of the run's ``RunConfig``."""

    def add_event(self, event: Mapping[str, Any], token: str) -> None: ...

    def add_wait(self, reason: str, generation: int, token: str) -> None:
        """In restart mode, after each round: why training has stopped until a node joins, or ""."""

    def add_agents(self, usable: Collection[str], places: int, token: str) -> None:
        """The incarnations of the agents that may train, and how many are needed. Empty while the run may be ending."""

    def add_last_agent(self, reason: str, token: str) -> None:
        """In quorum mode: this agent has left, and no other is there."""

    def set_peers(self, agents: Mapping[str, tuple[str, int]]) -> None:
        """Name the living agents, each with an address at which it accepts connections."""

    def settle(self) -> None:
        """Wait until it is known which agent posts the messages so far, for a limited time. Call it before leaving
        the run, whose last agent deletes the records."""

    def close(self) -> None:
        """Wait for this agent's last messages, for a limited time, and end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Extensions:
    """What an agent needs from the packages that are built on this one. ``lmres.assembly`` provides it.

    ``watch_other_mode(store, run_id, config)`` returns a check for a job in ``mode: quorum`` with the same run id. The
    check raises ConfigError if that job lives, deletes its records if it is dead, and returns whether the id is free.
    """

    start_metrics: StartMetrics
    watch_other_mode: Callable[[Store, str, RunConfig], Callable[[], bool]]
    notifier: Notifier | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaPart:
    """In ``mode: quorum``, the place of a replica's run within the whole run. Users see the names of the whole run.

    ``nodes``: those of this replica. ``world_nodes``: those that the program sees, None if it sees only its replica.
    ``first_interval_steps``: the steps between two captures until their cost is measured.
    """

    run_id: str
    number: int
    nodes: int
    world_nodes: int | None
    first_interval_steps: int = 1

    def slot(self, own: int) -> int:
        """Return the slot in the whole run for one of this replica."""
        return self.number * self.nodes + own

    def by_slot(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values with the slots of the whole run as keys."""
        return {str(self.slot(int(own))): value for own, value in values.items()}

    def first_rank(self, local_world_size: int) -> int:
        """Return the ``RANK`` of this replica's first worker."""
        return self.slot(0) * local_world_size if self.world_nodes is not None else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentContext:
    """``attach``: the workers run with the bootstrap, because the user gave a policy. ``poke`` wakes the control
    thread. ``agent`` is for that thread, except for ``me``."""

    run_id: str
    policy: Policy
    attach: bool
    agent: Agent
    events: EventLog
    guardian: Guardian
    state_dir: Path
    local_world_size: int
    poke: Callable[[], None]
    secret_file: str | None = None
    ports: Ports = ANY
    replica: ReplicaPart | None = None

    @property
    def me(self) -> Member:
        """This agent's registration. Its incarnation changes when it registers again."""
        return self.agent.me
