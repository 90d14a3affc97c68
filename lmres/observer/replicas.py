"""A run in ``mode: quorum``, where each slot is a run of its own."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TypeVar

from lmres.observer.client import NoSuchRun, Observer, RunAddress
from lmres.observer.incidents import Incident, incident_of_loss, incidents_of_run
from lmres.observer.requests import (
    HoldResult,
    Kind,
    StopResult,
    how_parked,
    no_such_node,
    stop_run,
    wait_for_end,
)
from lmres.observer.run import Unreadable, run_policy, unreadable
from lmres.observer.status import RunStatus, status_of_replicas, total_losses
from lmres.policy.schema import Policy
from lmres.quorum.epoch import Epoch, ReplicaLoss, held, loss_key
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.plan import Plan

T = TypeVar("T")


@dataclass(slots=True)
class ReplicaGroup:
    """``observer`` reads the whole run. ``agents``: its agents; those without a slot of their own are standbys."""

    observer: Observer
    agents: Epoch

    @property
    def slots(self) -> range:
        return range(max(self.agents.slots, default=0) + 1)

    def address(self, slot: int) -> RunAddress:
        """Return the address of the run of this slot."""
        run = self.observer.run
        return RunAddress(run.endpoint, f"{run.run_id}.{slot}", run.conf)

    def each(self, work: Callable[[Observer], T], slots: range | None = None) -> dict[int, T]:
        """Return what ``work`` returns for the run of each slot."""
        slots = slots or self.slots

        def in_slot(slot: int) -> T | None:
            with Observer(self.address(slot)) as observer:
                try:
                    return work(observer)
                except NoSuchRun:
                    return None

        with ThreadPoolExecutor(len(slots)) as pool:  # all at once, so that a time limit holds for all together
            found = dict(zip(slots, pool.map(in_slot, slots), strict=True))
        return {slot: value for slot, value in found.items() if value is not None}

    def status(self) -> RunStatus:
        """Return the status of the run and all its nodes. Raises NoSuchRun if no slot was ever taken."""
        return self.combined(self.each(lambda observer: observer.status()))

    def incidents(self) -> tuple[list[Incident], tuple[Unreadable, ...]]:
        """Return the incidents of all replicas, also of those that have no agent now, and the unreadable records."""
        slots = range(self.agents.config.max_nodes) if self.agents.config else self.slots
        found = self.each(Observer.read, slots)
        by_revision = [
            (snapshot.view.revision_of(Plan, incident.id) or math.inf, incident.of_replica(slot))
            for slot, snapshot in found.items()
            for incident in incidents_of_run(snapshot.view)
        ]
        for slot in slots:
            if (entry := self.observer.get(loss_key(self.observer.keys.quorum, slot))) is not None:
                loss = decode(ReplicaLoss, entry.value)
                incident = incident_of_loss(loss.cause, loss.generation, loss.reporter, loss.heir)
                by_revision.append((entry.mod_revision, incident.of_replica(slot)))
        incidents = [incident for _, incident in sorted(by_revision, key=lambda pair: pair[0])]
        return incidents, tuple(u for snapshot in found.values() for u in unreadable(snapshot))

    def combined(self, found: dict[int, RunStatus]) -> RunStatus:
        """Return the status of the run, given that of each slot. Raises NoSuchRun if there is none."""
        if not found:
            raise NoSuchRun(f"no replica of the run {self.observer.run.run_id!r} runs now")
        taken = {node.node_id for status in found.values() for node in status.nodes if node.role == "active"}
        hosts = {member.node_id: member.heartbeat(0).partition(" ")[0] for member in self.agents.members}
        drained = {node_id: (hosts.get(node_id, ""), reason) for node_id, reason in self.agents.drained.items()}
        losses = total_losses(run_policy(self.agents.config), self.observer.run.store_host)
        return status_of_replicas(found, standbys=len(self._standbys(taken)), drained=drained, losses=losses)

    def _standbys(self, taken: Collection[str]) -> list[str]:
        """Return the agents that wait for a slot. ``taken``: the nodes that have one."""
        return [
            member.node_id
            for member in self.agents.members
            if member.node_id not in taken and member.node_id not in self.agents.drained
        ]

    def hold(self, node_id: str, kind: Kind, reason: str) -> HoldResult:
        """Drain or readmit a node. Raises ConfigError (no such node) or NoSuchRun (run over)."""
        known = sorted({member.node_id for member in self.agents.members} | self.agents.drained.keys())
        if node_id not in known:
            raise no_such_node(node_id, known)
        if self.agents.is_last:
            raise NoSuchRun(f"the run {self.observer.run.run_id!r} is over")
        views = self.each(lambda observer: observer.read().view)  # first: a drained node may leave its slot at once
        changed = self._change(lambda epoch: held(epoch, node_id, reason if kind == "drain" else None))
        slots = {member.node_id: slot for slot, view in views.items() for member in view.live_members()}
        slot, policy = slots.get(node_id), next((run_policy(view.config) for view in views.values()), None)
        others = len({*slots.values()} - {slot})
        is_replaced = kind == "drain" and slot is not None and others > 0
        standby = next(iter(self._standbys(slots)), None) if is_replaced else None
        if kind == "readmit":
            message = f"{node_id} may be used again" if changed else f"nothing to do: {node_id} is not drained"
        else:
            message = _drained(node_id, slot, standby, others=others, policy=policy)
            message = message if changed else f"{node_id} is already being drained: {message}"
        return HoldResult(
            node_id=node_id,
            kind=kind,
            changed=changed,
            role="active" if slot is not None else "drained" if node_id in self.agents.drained else "standby",
            generation=max((view.generation for view in views.values()), default=0),
            message=message,
            replaced_by=standby,
        )

    def stop(self, reason: str) -> StopResult:
        """End all agents. Raises NoSuchRun if the run is over."""
        self._dismiss_standbys(reason)
        found = self.each(lambda observer: stop_run(observer, reason))
        if not found:
            raise NoSuchRun(f"the run {self.observer.run.run_id!r} has ended")
        results = tuple(found.values())
        running = [result for result in results if not result.over]
        agents = tuple(agent for result in results for agent in result.agents)
        return replace(
            (running or results)[0],
            run_id=self.observer.run.run_id,
            changed=any(result.changed for result in results),
            over=not running,
            agents=agents,
            ended=not agents,
            message="; ".join(f"replica {slot}: {result.message}" for slot, result in found.items()),
        )

    def wait_for_end(self, timeout_s: float) -> float:
        """Wait until the last agent has left. Returns the seconds waited. Raises NotEnded."""
        return max(self.each(lambda observer: wait_for_end(observer, timeout_s)).values(), default=0.0)

    def _dismiss_standbys(self, reason: str) -> None:
        """End the standbys, which would take the slots of agents that end."""
        self._change(lambda epoch: replace(epoch, number=epoch.number + 1, finished=epoch.slots, stopped=reason))

    def _change(self, change: Callable[[Epoch], Epoch | None]) -> bool:
        """Change the list of the agents. Return whether that was needed."""
        while (entry := self.observer.get(self.observer.keys.quorum_agents)) is not None:
            self.agents = decode(Epoch, entry.value)
            wanted = change(self.agents)
            if wanted is None:
                return False
            if self.observer.replace(entry, encode(wanted)):
                self.agents = wanted
                return True
        raise NoSuchRun(f"the run {self.observer.run.run_id!r} has ended")


def _drained(node_id: str, slot: int | None, standby: str | None, *, others: int, policy: Policy | None) -> str:
    """Say what happens to the drained node, and to its slot if it has one. ``others``: the number of other replicas."""
    parked, least = how_parked(node_id, policy), policy.quorum.min_replicas if policy is not None else 1
    if slot is None:
        return f"{node_id} gets no slot from now on; {parked}"
    if standby is not None:
        return f"{node_id} leaves slot {slot} after a step, and standby {standby} takes it; {parked}"
    if others >= least:
        return f"there is no standby: slot {slot} is empty after a step, and the other replicas go on; {parked}"
    why = f"training needs {least} other replicas" if others else "no other replica has the training state"
    return f"{node_id} keeps slot {slot}, because {why}; once they are there, it leaves, and then {parked}"


def find_replicas(observer: Observer) -> ReplicaGroup | None:
    """Return the replicas of the run, None if it is not in ``mode: quorum``."""
    entry = observer.get(observer.keys.quorum_agents)
    return ReplicaGroup(observer, decode(Epoch, entry.value)) if entry is not None else None
