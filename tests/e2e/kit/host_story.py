"""One job on ``separate_hosts`` that gets a series of faults, with the checks that follow each of them.

It reads only what an operator can read: each host's events, and the output of ``lmres status``.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.e2e.kit.separate_hosts import Host, Site

STORE_HOST = "host0"
_STATUS_PAUSE_S = 1.0
"""Each ``lmres status`` starts a Python process, which competes with the job for the processor."""


@dataclass
class HostStory:
    """The hosts of one job. The job's endpoint is on ``STORE_HOST``.

    Attributes:
        run_options: The options with which ``lmres status`` finds the run. It needs none under ``lmres run``.
        hosts: The hosts in the order of their arrival, including lost ones.
        generation: The generation that trains.
        safe_step: A step that the next recovery must not go behind.
    """

    site: Site
    run_options: str = ""
    hosts: list[Host] = field(default_factory=list)
    generation: int = 1
    safe_step: int = 0

    def add(self, name: str) -> Host:
        self.hosts.append(self.site.add(name))
        return self.hosts[-1]

    def host(self, name: str) -> Host:
        """Return the latest host with this name."""
        return next(host for host in reversed(self.hosts) if host.name == name)

    def events(self, name: str, **fields: Any) -> list[dict[str, Any]]:
        found = [event for host in self.hosts for event in host.events(name, **fields)]
        return sorted(found, key=lambda event: event["time"])

    def plan(self) -> dict[str, Any]:
        """Wait for the plan of the current generation, and return it."""
        what = f"the plan of generation {self.generation}"
        return self.site.wait(what, lambda: self.events("plan_committed", to_generation=self.generation))[0]

    def active(self) -> list[str]:
        """Return the names of the hosts that train, in the order of their slots."""
        return [self.name_of(node_id) for node_id in self.plan()["active"].values()]

    def name_of(self, node_id: str) -> str:
        """Return the name of the host on which this node runs."""

        def find() -> str | None:
            return next((host.name for host in self.hosts if host.events("agent_joined", node_id=node_id)), None)

        return self.site.wait(f"the first event of {node_id}", find)

    def victim(self) -> Host:
        """Return the host with the lowest ranks, unless the run cannot do without it because it has the store."""
        return self.host(next(name for name in self.active() if name != STORE_HOST))

    def wait_protected(self, *, standbys: int = 0) -> None:
        """Wait until the run has these standbys, and a step of this generation would survive the loss of a host."""
        restored_step = self.plan()["recovery_step"]
        self.site.wait("a first step", lambda: self.events("training_resumed", generation=self.generation))

        def new_safe_step() -> int | None:
            time.sleep(_STATUS_PAUSE_S)
            status = self.host(STORE_HOST).ask(f"status {self.run_options}")
            assert "nodes" in status, status
            vaults = [node["state"] for node in status["nodes"] if node["role"] == "active"]
            step = min(map(_safe_step, vaults), default=0)
            return step if step > restored_step and status["standbys"] == standbys else None

        self.safe_step = self.site.wait(f"a safe step of generation {self.generation}", new_safe_step)

    def recovers(self, failure_class: str, active: Sequence[str], *, level: str = "exact") -> list[dict[str, Any]]:
        """Wait until these hosts train in the next generation, and return the ``recovery_completed`` of each."""
        self.generation += 1
        plan = self.plan()
        assert (plan["failure_class"], self.active()) == (failure_class, list(active)), plan["reason"]
        assert plan["recovery_step"] >= self.safe_step > 0, plan["reason"]

        def all_recoveries() -> list[dict[str, Any]] | None:
            found = self.events("recovery_completed", generation=self.generation)
            return found if len(found) == len(active) else None

        recoveries = self.site.wait(f"the recovery of generation {self.generation}", all_recoveries)
        assert {each["level"] for each in recoveries} == {level}, recoveries
        resumed = self.events("training_resumed", generation=self.generation)
        assert {each["step"] for each in resumed} == {plan["recovery_step"] + 1}
        return recoveries

    def replaces(self, lost: Host, newcomer: str) -> None:
        """Wait until another host has resumed exactly with the ranks of a lost one."""
        self.recovers("node_lost", [newcomer if name == lost.name else name for name in self.active()])

    def standby(self) -> str:
        (name,) = {host.name for host in self.hosts} - set(self.active())
        return name

    def assert_no_other_recovery(self) -> None:
        """Check that the run has had only the recoveries that the story has waited for."""
        plans = [plan for plan in self.events("plan_committed") if plan["action"] != "stop"]
        assert max(plan["to_generation"] for plan in plans) == self.generation, plans[-1]["reason"]


def _safe_step(vault: dict[str, Any] | None) -> int:
    if vault is None or vault["copies"] < vault["copies_wanted"]:
        return 0
    return vault["safe_step"] or 0
