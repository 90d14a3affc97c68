"""Run agents against one store, request by request, with clocks that only the test moves."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.control_cycle import AgentSettings, CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Evidence, Lease, Member, RunKeys
from lmres.store.api import Put, Range, Txn, TxnResult
from lmres.store.tcp.engine import StoreEngine
from tests.support.samples import config_of, member_of

INTERVAL, TIMEOUT = 500, 3000
KEYS = RunKeys(run="unit")
IN_LEASE = ("clock_s", "step", "warm", "keeping", "paces", "timeout_ms")
FACTS = ("banned", "faults", "recovered", "paused", "health", "hang_report", "parted", "stepped")


class Node:
    """One agent and the inputs from its host. ``see`` sets inputs for all later control cycles."""

    def __init__(
        self,
        engine: StoreEngine,
        name: str,
        *,
        process: str = "",
        dead: Callable[[Member], bool] | None = None,
        **config: Any,
    ) -> None:
        self.engine = engine
        self.name = name
        self.now_ms = 0
        self.inputs: dict[str, Any] = {"waiting": True, "master_port": 29500, "restarts_left": 3}
        self.outcome: CycleOutcome | None = None
        self._count = 0
        self._process = process or name
        recovery = config.pop("recovery", Recovery())
        checkpointing = config.pop("checkpointing", Checkpointing())
        watched = config.pop("watched", False)
        quorum = config.pop("quorum", None)
        ends_store = config.pop("store_host", "") == name
        values = {"min_nodes": 2, "max_nodes": 3, "policy": None, **config}
        self.agent = Agent(
            settings=AgentSettings(
                keys=KEYS,
                me=member_of(name, incarnation=self._incarnation(), address=f"addr-{self._process}"),
                config=config_of(
                    heartbeat_interval_ms=INTERVAL, heartbeat_timeout_ms=TIMEOUT, written_by=name, **values
                ),
                recovery=recovery,
                join_timeout_ms=20_000,
                form_timeout_ms=8_000,
                checkpointing=checkpointing,
                can_inspect_workers=watched,
                store_exits_with_agent=ends_store,
                quorum=quorum,
            ),
            new_incarnation=self._incarnation,
            process_is_dead=dead or (lambda member: False),
        )

    def _incarnation(self) -> str:
        self._count += 1
        return f"{self._process}.{self._count}"

    def see(self, **inputs: Any) -> Node:
        self.inputs.update(inputs)
        return self

    def begin(self) -> Generator[Txn, TxnResult, CycleOutcome]:
        return self.agent.run_cycle(CycleInputs(now_ms=self.now_ms, **_sorted(self.inputs)))

    def round(self, *, after_ms: int = 0) -> CycleOutcome:
        """Run one complete control cycle."""
        self.now_ms += after_ms
        outcome = self.cut(10**6)
        assert outcome is not None
        return outcome

    def cut(self, requests: int, *, answered: bool = True) -> CycleOutcome | None:
        """Abandon a control cycle after so many requests. The last answer may be lost."""
        steps = self.begin()
        try:
            txn = next(steps)
            for number in range(1, requests + 1):
                result = self.engine.apply(txn)
                if number == requests and not answered:
                    break
                txn = steps.send(result)
        except StopIteration as stop:
            self.outcome = stop.value
            return self.outcome
        steps.close()
        return None

    def starts(self) -> None:
        """Start the workers of the formed group, as torch does."""
        assert self.outcome is not None and self.outcome.formed is not None
        self.see(waiting=False, workers_alive=True, workers_generation=self.outcome.formed.generation)

    def returns(self) -> None:
        """Stop the workers and call ``next_rendezvous`` again, as torch does."""
        self.see(waiting=True, workers_alive=False)


def _sorted(seen: Mapping[str, Any]) -> dict[str, Any]:
    """Turn a test's description of the host into facts, lease and other inputs."""
    faults = [replace(fault, number=number) for number, fault in enumerate(seen.get("faults", ()))]
    lists = (*seen.get("banned", ()), *faults, *seen.get("recovered", ()), *seen.get("parted", ()))
    single = [seen[name] for name in ("paused", "health", "hang_report", "stepped") if seen.get(name) is not None]
    lease = Lease(incarnation="", counter=0, **{name: seen[name] for name in IN_LEASE if name in seen})
    rest = {name: value for name, value in seen.items() if name not in (*IN_LEASE, *FACTS)}
    return {**rest, "lease": lease, "reports": (*lists, *single)}


def let(*nodes: Node, ms: int, step_ms: int = 250) -> None:
    """Let time pass for these nodes. The others are stopped."""
    for _ in range(0, ms, step_ms):
        for node in nodes:
            node.round(after_ms=step_ms)


def running(engine: StoreEngine, *names: str, standbys: tuple[str, ...] = (), **config: Any) -> list[Node]:
    """Return nodes that train in their first generation."""
    config = {"min_nodes": len(names), "max_nodes": len(names) + len(standbys) + 1, **config}
    nodes = [Node(engine, name, **config) for name in (*names, *standbys)]
    for node in nodes:
        node.round()
    let(*nodes, ms=1500)
    for node in nodes[: len(names)]:
        node.starts()
    let(*nodes, ms=500)
    return nodes


def finish(engine: StoreEngine, steps: Generator[Txn, TxnResult, CycleOutcome], result: TxnResult) -> None:
    """Run the rest of a control cycle that was held back before it got this answer."""
    with suppress(StopIteration):
        while True:
            result = engine.apply(steps.send(result))


def put(engine: StoreEngine, key: str, record: object) -> None:
    engine.apply(Txn(success=(Put(key=key, value=record if isinstance(record, str) else encode(record)),)))


def stored(engine: StoreEngine) -> dict[str, str]:
    """Return all keys of the run with their values."""
    reads = engine.apply(Txn(success=(Range(prefix=KEYS.base),))).reads[0]
    return {e.key: e.value for e in reads}


def evidence(node: Node, *, generation: int, weight: Any = "primary", status: int = -9, **more: Any) -> Evidence:
    """Return the evidence that a worker of this node was killed."""
    me = node.agent.me
    cause = Cause(
        failure_class="process_crash",
        node_id=me.node_id,
        incarnation=me.incarnation,
        host=me.host,
        detail="killed by SIGKILL",
        rank=0,
        exit_status=status,
    )
    return Evidence(
        generation=generation,
        reporter=me.node_id,
        incarnation=me.incarnation,
        weight=weight,
        cause=cause,
        boot_id=me.boot_id,
        at_ms=node.now_ms,
        **more,
    )


def head(node: Node) -> Plan:
    """Return the newest plan that the node has read."""
    plan = node.agent.view.newest_plan()
    assert plan is not None
    return plan


def generation(node: Node) -> int:
    """Return the newest generation that the node has read, or 0."""
    head = node.agent.view.newest_plan()
    return head.generation if head is not None else 0


def crash(node: Node) -> None:
    """Let a worker of this node be killed."""
    node.see(faults=(evidence(node, generation=head(node).generation),))
