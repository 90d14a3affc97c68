"""Cause faults on the nodes of a drill, and repair them later, as an operator or a scheduler would do."""

from __future__ import annotations

import contextlib
import random
import shlex
import signal
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from lmres.drill.cluster import Cluster, ClusterError, Node, wait_until
from lmres.drill.faults import KINDS
from lmres.drill.score import Planted
from lmres.drill.watch import DrillWatch
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.requests import hold_node
from lmres.observer.run import Role, RunSnapshot, all_members, node_role

START_S = 180.0
CAUSE_S = 60.0
"""How long the built-in program may take to cause a fault."""
PATIENCE_S = 60.0
"""A living node is repaired after the run has recovered from its fault, or at the latest after this time."""
LETHAL = ("kill_agent", "kill_node", "kill_standby")
"""These faults spare the last agent, because the store, and so the run, ends with it."""
SLOW_TICKS = 3
"""A slow worker runs in one of so many ticks."""
LAST_CHARS = 3000

_HELPERS = {"kill_vault": "lmres.gemini.vault.main", "kill_guardian": "guardian_main"}
"""What the command line of each helper process contains, by the fault that kills it."""


class RunFailed(ClusterError):
    """The run has ended or makes no progress, although it could recover from every fault."""


def health_command(folder: Path, own: str | None) -> str:
    """Return a health command that fails on the nodes that the drill makes unhealthy. ``own``: that of the policy."""
    sick = f"{shlex.quote(str(folder))}/unhealthy-$LMRES_NODE_ID"
    command = f"if test -e {sick}; then cat {sick}; exit 1; fi"
    return command if own is None else f"{command}; {own}"


@dataclass(slots=True, kw_only=True)
class DrillNodes:
    """``agents``: the newest agent of each node. Call ``tend`` often.

    ``_hit``: the nodes with a fault from which the run has not recovered yet.
    """

    cluster: Cluster
    watch: DrillWatch
    names: tuple[str, ...]
    chance: random.Random
    observer: Observer
    agents: dict[str, Node] = field(default_factory=dict)
    _repairs: dict[str, float] = field(default_factory=dict)
    _hit: set[str] = field(default_factory=set)
    _killed: set[int] = field(default_factory=set)
    _slow: dict[str, psutil.Process] = field(default_factory=dict)
    _ticks: int = 0

    def start(self) -> None:
        """Start all nodes. The first one hosts the store, so the others wait for it."""
        for name in self.names:
            self._start_node(name)
            if len(self.agents) == 1:
                self.agents[name].wait_event("agent_joined", START_S)

    def _start_node(self, name: str) -> None:
        """Start the agent of a node, for the first time or again. It finds the state folder as it left it."""
        state_dir = str(self.cluster.folder / name / "state")
        conf = {"is_host": "false" if self.agents else "true", "state_dir": state_dir}
        self.agents[name] = self.cluster.start(name, conf=conf)

    # -- reading ------------------------------------------------------------------------------------------------------

    def _roles(self, snapshot: RunSnapshot | None = None) -> dict[str, Role]:
        """Return the roles of the nodes whose agents live."""
        view = (snapshot or self.observer.read()).view
        return {m.node_id: node_role(view, m) for m in all_members(view) if self.agents[m.node_id].is_alive}

    def newest_step(self) -> int | None:
        """Return the newest step in the heartbeats of the agents."""
        with contextlib.suppress(NoSuchRun):
            leases = [entry.lease for entry in self.observer.read_leases().values()]
            return max((lease.step for lease in leases if lease is not None and lease.step is not None), default=None)
        return None

    def all_joined(self) -> bool:
        """Return whether all living agents are in the run, also those that were started again."""
        roles = self._roles()
        return all(name in roles and roles[name].name != "gone" for name, a in self.agents.items() if a.is_alive)

    def is_complete(self) -> bool:
        """Return whether each node is active or a healthy standby, and has warm workers."""
        snapshot = self.observer.read()
        roles = self._roles(snapshot)
        if self._repairs or len(roles) < len(self.names):
            return False
        is_warm = all(e.lease is not None and e.lease.warm != 0 for e in snapshot.leases.values())
        return is_warm and all(role.name in ("active", "standby") and not role.reason for role in roles.values())

    # -- repairs ------------------------------------------------------------------------------------------------------

    def tend(self, *, has_recovered: bool) -> bool:
        """Repair what is due. Return False if the run has ended well. Raises RunFailed."""
        self._ticks += 1
        for worker in self._slow.values():
            with contextlib.suppress(psutil.Error):
                worker.resume() if self._ticks % SLOW_TICKS == 0 else worker.suspend()
        ended = [agent for agent in self.agents.values() if not agent.is_alive]
        for agent in ended:
            code = agent.process.poll()
            if code != 0 and agent.process.pid not in self._killed:
                raise RunFailed(f"{agent.name} ended with exit code {code}; its log ends:\n{agent.log[-LAST_CHARS:]}")
        if any(agent.process.poll() == 0 for agent in ended):
            return False
        if has_recovered:
            self._hit.clear()
        now = time.monotonic()
        for name, due_s in list(self._repairs.items()):
            # A lost agent comes back in any case: the run may wait for it.
            waits = name in self._hit and self.agents[name].is_alive and now < due_s + PATIENCE_S
            if now >= due_s and not waits:
                del self._repairs[name]
                self._repair(name)
        return True

    def repair_later(self, name: str, seconds: float) -> None:
        self._repairs.setdefault(name, time.monotonic() + seconds)

    def repair_quarantined(self, seconds: float) -> None:
        """Readmit the nodes that were quarantined, after so many seconds."""
        for name, role in self._roles().items():
            if role.name in ("quarantined", "drained"):
                self.repair_later(name, seconds)

    def repair_living(self) -> None:
        """Repair the nodes whose agents live at once, so that they can end. The others stay away."""
        for name in list(self._repairs):
            del self._repairs[name]
            if self.agents[name].is_alive:
                self._repair(name)

    def _repair(self, name: str) -> None:
        """Bring a node back, whatever was done to it."""
        (self.cluster.folder / f"unhealthy-{name}").unlink(missing_ok=True)
        slow = self._slow.pop(name, None)
        if slow is not None:
            with contextlib.suppress(psutil.Error):
                slow.resume()
        if self.agents[name].is_alive:
            self.agents[name].signal(signal.SIGCONT)
        with contextlib.suppress(NoSuchRun):
            hold_node(self.observer, name, "readmit", "repaired by lmres drill")
        if not self.agents[name].is_alive:
            self._start_node(name)

    # -- faults -------------------------------------------------------------------------------------------------------

    def plant(self, kind: str, burst: int, back_s: float) -> Planted | None:
        """Cause a fault on a random node, to be repaired after ``back_s``. Returns None if no node is suitable."""
        wanted = "standby" if kind == "kill_standby" else "active"
        joined = {name: role for name, role in sorted(self._roles().items()) if role.name != "gone"}
        there = [name for name, role in joined.items() if role.name == wanted]
        if not there or (kind in LETHAL and len(joined) == 1):
            return None
        name = self.chance.choice(there)
        at_s, rank, pid = time.time(), None, None
        if kind in ("kill_worker", "stop_worker", "slow") or KINDS[kind].inside:
            worker = self._pick_worker(name)
            if worker is None:
                return None
            rank, process = worker
            pid = process.pid
            if KINDS[kind].inside:
                at_s = self._ask_program(kind, rank)
            else:
                self._hurt_worker(kind, name, process)
        elif kind in _HELPERS:
            self._kill_helpers(_HELPERS[kind], name)
        else:
            self._hurt_node(kind, name)
        self._hit.add(name)
        if kind not in ("kill_worker", "kill_vault", "kill_guardian"):
            self.repair_later(name, back_s)
        return Planted(kind=kind, node=name, rank=rank, at_s=at_s, burst=burst, slot=joined[name].slot, pid=pid)

    def _pick_worker(self, name: str) -> tuple[int, psutil.Process] | None:
        """Return the rank and the process of a worker, None while there is none."""
        self.watch.read()
        started = self.watch.newest("generation_started", node_id=name)
        if started is None:
            return None
        rank, pid = self.chance.choice(list(zip(started["ranks"], started["pids"], strict=True)))
        with contextlib.suppress(psutil.Error):
            return rank, psutil.Process(pid)
        return None

    def _hurt_worker(self, kind: str, name: str, worker: psutil.Process) -> None:
        if kind == "slow":
            self._slow[name] = worker
            return
        with contextlib.suppress(psutil.Error):  # it has just ended
            worker.kill() if kind == "kill_worker" else worker.suspend()

    def _ask_program(self, kind: str, rank: int) -> float:
        """Let the built-in program cause the fault. Returns the time."""
        folder = self.cluster.folder
        when = folder / f"fault-{rank}.when"
        when.unlink(missing_ok=True)
        replace_text(folder / f"fault-{rank}", kind)
        wait_until(f"{kind} on rank {rank}", lambda: when.exists() and when.read_text(), CAUSE_S)
        return float(when.read_text())

    def _hurt_node(self, kind: str, name: str) -> None:
        agent = self.agents[name]
        match kind:
            case "unhealthy":
                # An agent reports each reason once, so a host that becomes unhealthy again needs another one.
                reason = f"made unhealthy by lmres drill at {time.strftime('%H:%M:%S')}\n"
                replace_text(self.cluster.folder / f"unhealthy-{name}", reason)
            case "drain":
                hold_node(self.observer, name, "drain", "lmres drill")
            case "stop_agent":
                agent.signal(signal.SIGSTOP)
            case _:
                self._killed.add(agent.process.pid)
                if kind == "kill_agent":
                    agent.kill()
                else:
                    agent.kill_node()
                    self._kill_helpers(_HELPERS["kill_vault"], name)
                agent.wait_exit(30)

    def _kill_helpers(self, module: str, name: str) -> None:
        """Kill the helper processes of a node. Their command lines contain the agent's pid or state folder."""
        agent, folder = str(self.agents[name].process.pid), f"{self.cluster.folder / name}/"
        for process in self.cluster.processes():
            with contextlib.suppress(psutil.Error):
                words = process.cmdline()
                if module in " ".join(words) and (agent in words or folder in " ".join(words)):
                    process.kill()

    # -- the end ------------------------------------------------------------------------------------------------------

    def exit_codes(self) -> Mapping[str, int | None]:
        """Return the exit code of each node's newest agent, except those that the drill has killed."""
        agents = self.agents.items()
        return {name: a.process.poll() for name, a in agents if a.process.pid not in self._killed}


def replace_text(path: Path, text: str) -> None:
    """Write the file so that a reader sees all of it or nothing."""
    draft = path.with_name(f".{path.name}")
    draft.write_text(text)
    draft.replace(path)
