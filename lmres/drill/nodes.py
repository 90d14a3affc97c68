"""Cause faults on the nodes of a drill, and repair them later, as an operator or a scheduler would do."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from lmres.drill.cluster import Cluster, ClusterError, GrowingFile, Node, wait_until
from lmres.drill.faults import KINDS
from lmres.drill.score import Planted, StepSeen
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.events import EventFields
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

_EVENTS = ("fault_detected", "plan_committed", "generation_started", "training_resumed", "resume_degraded")
_HELPERS = {"kill_vault": "lmres.gemini.vault.main", "kill_guardian": "guardian_main"}
"""What the command line of each helper process contains, by the fault that kills it."""


class RunFailed(ClusterError):
    """The run has ended or makes no progress, although it could recover from every fault."""


@dataclass(slots=True, kw_only=True)
class DrillNodes:
    """The nodes of a drill, and what they have reported so far. Call ``tend`` often.

    ``prints_steps``: the program does that; otherwise the heartbeats show its ``steps``. ``agents``: the newest agent
    of each node. ``_hit``: the nodes with a fault from which the run has not recovered yet.
    """

    cluster: Cluster
    prints_steps: bool
    names: tuple[str, ...]
    chance: random.Random
    observer: Observer
    agents: dict[str, Node] = field(default_factory=dict)
    events: list[EventFields] = field(default_factory=list)
    steps: list[StepSeen] = field(default_factory=list)
    _files: dict[Path, GrowingFile[str]] = field(default_factory=dict)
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

    def read(self) -> None:
        """Add the new events and steps."""
        for node in self.cluster.nodes.values():
            self._read_events(node)
            if self.prints_steps:
                self._read_steps_from_log(node)
        if not self.prints_steps:
            self._read_step_from_leases()

    def _read_events(self, node: Node) -> None:
        for line in self._new_lines(node.state_dir / "events.jsonl"):
            with contextlib.suppress(ValueError):  # an agent that is killed may leave half a line
                event = json.loads(line)
                if event["event"] in _EVENTS:
                    self.events.append(event)

    def _read_steps_from_log(self, node: Node) -> None:
        for line in self._new_lines(node.log_path):
            with contextlib.suppress(ValueError):
                keyword, number, at_s, *optional_fields = line.split(" ")  # step NUMBER TIME [PID DIGEST]
                pid, digest = optional_fields or ("0", "")
                if keyword == "step":
                    self.steps.append(StepSeen(at_s=float(at_s), number=int(number), pid=int(pid), digest=digest))

    def _read_step_from_leases(self) -> None:
        with contextlib.suppress(NoSuchRun):
            leases = [entry.lease for entry in self.observer.read_leases().values() if entry.lease is not None]
            newest_step = max((lease.step for lease in leases if lease.step is not None), default=None)
            if newest_step is None:
                return
            if not self.steps or self.steps[-1].number != newest_step:
                self.steps.append(StepSeen(at_s=time.time(), number=newest_step))

    def _new_lines(self, path: Path) -> list[str]:
        return self._files.setdefault(path, GrowingFile(path, str)).new()

    def exit_codes(self) -> dict[str, int | None]:
        """Return the exit code of each node's newest agent, except those that the drill has killed."""
        return {
            name: agent.process.poll() for name, agent in self.agents.items() if agent.process.pid not in self._killed
        }

    def _roles(self, snapshot: RunSnapshot | None = None) -> dict[str, Role]:
        """Return the roles of the nodes whose agents live."""
        view = (snapshot or self.observer.read()).view
        return {
            member.node_id: node_role(view, member)
            for member in all_members(view)
            if self.agents[member.node_id].is_alive
        }

    def all_joined(self) -> bool:
        """Return whether all living agents are in the run, also those that were started again."""
        roles = self._roles()
        live_nodes = (name for name, agent in self.agents.items() if agent.is_alive)
        return all(name in roles and roles[name].name != "gone" for name in live_nodes)

    def is_complete(self) -> bool:
        """Return whether each node is active or a healthy standby, and has warm workers."""
        snapshot = self.observer.read()
        roles = self._roles(snapshot)
        if self._repairs or len(roles) < len(self.names):
            return False
        is_warm = all(entry.lease is not None and entry.lease.warm != 0 for entry in snapshot.leases.values())
        return is_warm and all(role.name in ("active", "standby") and not role.reason for role in roles.values())

    def tend(self, *, has_recovered: bool) -> bool:
        """Repair what is due. Return False if the run has ended well. Raises RunFailed."""
        self._ticks += 1
        for worker in self._slow.values():
            with contextlib.suppress(psutil.Error):
                if self._ticks % SLOW_TICKS == 0:
                    worker.resume()
                else:
                    worker.suspend()

        for name, code in self.exit_codes().items():
            if code:
                log_tail = self.agents[name].log[-3000:]
                raise RunFailed(f"{name} ended with exit code {code}; the end of its log:\n{log_tail}")
        if any(agent.process.poll() == 0 for agent in self.agents.values()):
            return False

        if has_recovered:
            self._hit.clear()
        now_s = time.monotonic()
        for name, due_s in list(self._repairs.items()):
            # A lost agent comes back in any case: the run may wait for it.
            awaits_recovery = name in self._hit and self.agents[name].is_alive and now_s < due_s + PATIENCE_S
            if now_s >= due_s and not awaits_recovery:
                del self._repairs[name]
                self._repair(name)
        return True

    def repair_quarantined(self) -> None:
        for name, role in self._roles().items():
            if role.name in ("quarantined", "drained"):
                self._repairs.setdefault(name, time.monotonic())

    def repair_living(self) -> None:
        """Repair the nodes whose agents live at once, so that they can end. The others stay away."""
        for name in list(self._repairs):
            del self._repairs[name]
            if self.agents[name].is_alive:
                self._repair(name)

    def _repair(self, name: str) -> None:
        """Bring a node back, whatever was done to it."""
        (self.cluster.folder / f"unhealthy-{name}").unlink(missing_ok=True)
        with contextlib.suppress(KeyError, psutil.Error):
            self._slow.pop(name).resume()
        if self.agents[name].is_alive:
            self.agents[name].signal(signal.SIGCONT)
        with contextlib.suppress(NoSuchRun):
            hold_node(self.observer, name, "readmit", "repaired by lmres drill")
        if not self.agents[name].is_alive:
            self._start_node(name)

    def plant(self, kind: str, burst: int, back_s: float) -> Planted | None:
        """Cause a fault on a random node, to be repaired after ``back_s``. Returns None if no node is suitable."""
        target_role = "standby" if kind == "kill_standby" else "active"
        roles = {name: role for name, role in sorted(self._roles().items()) if role.name != "gone"}
        candidates = [name for name, role in roles.items() if role.name == target_role]
        if not candidates or (kind in LETHAL and len(roles) == 1):
            return None

        name = self.chance.choice(candidates)
        at_s = time.time()
        rank = None
        pid = None
        if kind in ("kill_worker", "stop_worker", "slow") or KINDS[kind].inside:
            self.read()
            starts = [
                event for event in self.events if event["event"] == "generation_started" and event["node_id"] == name
            ]
            if not starts:
                return None
            latest_start = max(starts, key=lambda event: float(event["time"]))
            rank, pid = self.chance.choice(list(zip(latest_start["ranks"], latest_start["pids"], strict=True)))
            try:
                at_s = self._hurt_worker(kind, name, rank, psutil.Process(pid))
            except psutil.Error:  # it has just ended
                return None
        elif kind in _HELPERS:
            self._kill_helpers(_HELPERS[kind], name)
        else:
            self._hurt_node(kind, name)

        self._hit.add(name)
        if kind not in ("kill_worker", "kill_vault", "kill_guardian"):
            self._repairs.setdefault(name, time.monotonic() + back_s)
        return Planted(kind=kind, node=name, rank=rank, at_s=at_s, burst=burst, slot=roles[name].slot, pid=pid)

    def _hurt_worker(self, kind: str, name: str, rank: int, worker: psutil.Process) -> float:
        """Cause the fault, or let the built-in program do that. Returns the time."""
        at_s = time.time()
        timestamp_file = self.cluster.folder / f"fault-{rank}.when"
        if KINDS[kind].inside:
            timestamp_file.unlink(missing_ok=True)
            replace_text(self.cluster.folder / f"fault-{rank}", kind)
            wait_until(
                f"{kind} on rank {rank}", lambda: timestamp_file.exists() and timestamp_file.read_text(), CAUSE_S
            )
            return float(timestamp_file.read_text())
        if kind == "slow":
            self._slow[name] = worker
        else:
            worker.send_signal(signal.SIGKILL if kind == "kill_worker" else signal.SIGSTOP)
        return at_s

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
        agent_pid = str(self.agents[name].process.pid)
        folder = f"{self.cluster.folder / name}/"
        for process in self.cluster.processes():
            with contextlib.suppress(psutil.Error):
                argv = process.cmdline()
                command_line = " ".join(argv)
                belongs_to_node = agent_pid in argv or folder in command_line
                if module in command_line and belongs_to_node:
                    process.kill()


def replace_text(path: Path, text: str) -> None:
    """Write the file so that a reader sees all of it or nothing."""
    temporary = path.with_name(f".{path.name}")
    temporary.write_text(text)
    temporary.replace(path)
