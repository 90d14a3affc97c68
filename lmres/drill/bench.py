"""The benchmark behind ``lmres bench``: kills a worker and then a node of a temporary run, and times the recoveries.

On a single host, the run has two active agents and one standby. On several hosts, each host runs this code and one
agent. Faults always target the last slot, whichever host holds it. The host of slot 0 stops the run.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypedDict

from lmres.drill.cluster import Cluster, ClusterError, Node, T, ends_of_logs, wait_until
from lmres.errors import LmresError
from lmres.observer.client import Observer, RunAddress
from lmres.observer.events import EventFields
from lmres.observer.requests import stop_run
from lmres.rendezvous.phases import PHASES

FAULTS = ("worker", "node")
SETTLE_S = 3.0
WARM_TIMEOUT_S = 20.0
"""How long to wait for warm workers. Without them the new workers start cold, which takes longer."""


class TimedRecovery(TypedDict):
    """The timings of one recovery, as observed on this host.

    Attributes:
        planted_here: Whether this host injected the fault.
        step_s: The seconds from the fault to the next step, or None unless this host observed both.
        agents: The durations of the recovery phases, for each active agent on this host.
    """

    planted_here: bool
    step_s: float | None
    agents: list[EventFields]


@dataclass(slots=True)
class RecoveryBenchmark:
    """Injects the benchmark's faults and measures the recoveries of the agents on this host.

    Attributes:
        cluster: The agents on this host.
        deadline_s: The deadline of the whole benchmark, on the monotonic clock.
    """

    cluster: Cluster
    deadline_s: float

    def measure(self, fault: str, generation: int) -> TimedRecovery:
        """Inject one of ``FAULTS`` into the given generation, and return the timings of the recovery."""
        cluster = self.cluster
        self._wait_until_steady(generation)
        fault_s = self._inject(fault, generation)
        result: TimedRecovery = {"planted_here": fault_s is not None, "step_s": None, "agents": []}
        if not cluster.living():
            return result

        next_generation = generation + 1
        self._wait(f"the recovery from the killed {fault}", lambda: self._has_recovered(next_generation))
        resume_times = []
        for node in cluster.living():
            resume_times += [event["time"] for event in node.events("training_resumed", generation=next_generation)]
        if fault_s is not None and resume_times:
            result["step_s"] = round(min(resume_times) - fault_s, 3)

        for slot, node in cluster.active(next_generation).items():
            for event in node.events("recovery_completed", generation=next_generation):
                durations = {phase: event.get(phase) for phase in PHASES}
                row = {"slot": slot, "node_id": event["node_id"], "cause": event["cause"], **durations}
                result["agents"].append(row)
        return result

    def _wait_until_steady(self, generation: int) -> None:
        """Wait until each local node is training or on standby, and has had time to start its warm workers."""
        cluster = self.cluster

        def is_ready(node: Node) -> bool:
            if node in cluster.active(generation).values():
                return bool(node.events("training_resumed", generation=generation))
            return bool(node.events("agent_parked"))

        self._wait("each node to start training or become a standby", lambda: all(map(is_ready, cluster.living())))
        with contextlib.suppress(ClusterError):
            self._wait("warm workers", lambda: cluster.is_warm(generation), WARM_TIMEOUT_S)
        time.sleep(SETTLE_S)

    def _inject(self, fault: str, generation: int) -> float | None:
        """Kill a worker or the node of the last slot. Return the Unix time, or None if the slot is on another host."""
        min_nodes = int(self.cluster.nnodes.split(":")[0])
        victim = self.cluster.active(generation).get(min_nodes - 1)
        if victim is None:
            return None

        if fault == "worker":
            fault_s = time.time()
            os.kill(victim.worker_pids(generation)[0], signal.SIGKILL)
        else:
            fault_s = victim.kill_node()
            victim.wait_exit(10)
        return fault_s

    def stop(self, generation: int) -> None:
        """Stop the run if slot 0 is on this host, and wait for the local agents to exit."""
        if 0 in self.cluster.active(generation):
            run = RunAddress(self.cluster.endpoint, self.cluster.run_id)
            with contextlib.suppress(LmresError), Observer(run) as observer:
                stop_run(observer, "the measurement is done", discard=True)
        with contextlib.suppress(ClusterError):
            wait_until("the agents to end", lambda: not self.cluster.living(), 20)

    def _wait(self, what: str, condition: Callable[[], T | None], timeout_s: float = 1e9) -> T:
        """Wait for a condition. Raises ClusterError on timeout, or as soon as all local agents have exited."""

        def check() -> T | None:
            if not self.cluster.living():
                raise ClusterError(f"all agents exited while waiting for {what}\n{ends_of_logs(self.cluster.folder)}")
            return condition()

        remaining_s = self.deadline_s - time.monotonic()
        return wait_until(what, check, max(0.1, min(timeout_s, remaining_s)))

    def _has_recovered(self, generation: int) -> bool:
        """Return whether all local agents have seen the generation's plan, and the active agents have recovered."""
        for node in self.cluster.living():
            plans = node.events("plan_committed", to_generation=generation)
            if not plans:
                return False
            plan = plans[0]
            if plan["action"] == "stop":
                raise ClusterError(f"the run ended instead of recovering: {plan['reason']}")
            is_active = plan["node_id"] in plan["active"].values()
            if is_active and not node.events("recovery_completed", generation=generation):
                return False
        return True
