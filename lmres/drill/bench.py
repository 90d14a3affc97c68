"""Kill a worker and then a node of a throw-away run, and time the recoveries.

On one host the run has three agents, two active and one standby. On several hosts each has one agent, and this code
runs on each of them. The last slot is the victim, on whatever host it is. The host of slot 0 ends the run.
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
QUIET_S = 3.0
WARM_S = 20.0
"""How long to wait for warm workers. Without them the new workers start cold, which takes longer."""


class TimedRecovery(TypedDict):
    """``step_s``: from the fault to the next step. ``agents``: the phases of each active agent on this host."""

    planted_here: bool
    step_s: float | None
    agents: list[EventFields]


@dataclass(slots=True)
class Bench:
    """The run, as far as it is on this host. ``end_s``: when to give up, on the monotonic clock."""

    cluster: Cluster
    end_s: float

    def measure(self, fault: str, generation: int) -> TimedRecovery:
        """Cause the fault in this generation, and return the times of the recovery, as far as this host sees them."""
        cluster = self.cluster

        def is_in_place(node: Node) -> bool:
            is_active = node in cluster.active(generation).values()
            return bool(
                node.events("training_resumed", generation=generation) if is_active else node.events("agent_parked")
            )

        self._wait("training, or the standby role of this node", lambda: all(map(is_in_place, cluster.living())))
        with contextlib.suppress(ClusterError):
            self._wait("warm workers", lambda: cluster.is_warm(generation), WARM_S)
        time.sleep(QUIET_S)
        victim = cluster.active(generation).get(int(cluster.nnodes.split(":")[0]) - 1)
        fault_s = None
        if victim is not None and fault == "worker":
            fault_s = time.time()
            os.kill(victim.worker_pids(generation)[0], signal.SIGKILL)
        elif victim is not None:
            fault_s = victim.kill_node()
            victim.wait_exit(10)
        result: TimedRecovery = {"planted_here": fault_s is not None, "step_s": None, "agents": []}
        if not cluster.living():
            return result
        self._wait(f"the recovery from the killed {fault}", lambda: self._has_recovered(generation + 1))
        steps = [e["time"] for n in cluster.living() for e in n.events("training_resumed", generation=generation + 1)]
        if fault_s is not None and steps:
            result["step_s"] = round(min(steps) - fault_s, 3)
        for slot, node in cluster.active(generation + 1).items():
            for event in node.events("recovery_completed", generation=generation + 1):
                row = {"slot": slot, "node_id": event["node_id"], "cause": event["cause"]}
                result["agents"].append({**row, **{p: event.get(p) for p in PHASES}})
        return result

    def stop(self, generation: int) -> None:
        """End the run if slot 0 is on this host. Else wait for the end."""
        if 0 in self.cluster.active(generation):
            run = RunAddress(self.cluster.endpoint, self.cluster.run_id)
            with contextlib.suppress(LmresError), Observer(run) as observer:
                stop_run(observer, "the measurement is done", discard=True)
        with contextlib.suppress(ClusterError):
            wait_until("the agents to end", lambda: not self.cluster.living(), 20)

    def _wait(self, what: str, condition: Callable[[], T | None], longest_s: float = 1e9) -> T:
        """Wait, but not for agents that have all ended."""

        def checked() -> T | None:
            if not self.cluster.living():
                raise ClusterError(f"all agents have ended; waited for: {what}\n{ends_of_logs(self.cluster.folder)}")
            return condition()

        return wait_until(what, checked, max(0.1, min(longest_s, self.end_s - time.monotonic())))

    def _has_recovered(self, generation: int) -> bool:
        """Return whether all agents here have seen the plan, and the active ones have recovered."""
        for node in self.cluster.living():
            plans = node.events("plan_committed", to_generation=generation)
            if not plans:
                return False
            if plans[0]["action"] == "stop":
                raise ClusterError(f"the run ended instead of recovering: {plans[0]['reason']}")
            is_active = plans[0]["node_id"] in plans[0]["active"].values()
            if is_active and not node.events("recovery_completed", generation=generation):
                return False
        return True
