"""Injects faults into a drill's nodes, and later repairs the nodes as an operator or a scheduler would."""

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
from lmres.drill.faults import FAULT_KINDS
from lmres.drill.score import InjectedFault, ObservedStep
from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.events import EventFields
from lmres.observer.requests import hold_node
from lmres.observer.run import Role, RunSnapshot, all_members, node_role
from lmres.system.atomic_files import write_atomically

START_TIMEOUT_S = 180.0
INJECTION_TIMEOUT_S = 60.0
"""How long the built-in program may take to inject a requested fault."""
MAX_REPAIR_DELAY_S = 60.0
"""How long the repair of a live node may be postponed while the run has not recovered from its fault."""
AGENT_KILLING_FAULTS = ("kill_agent", "kill_node", "kill_standby")
"""Faults that never target the last live agent, because the store and the run would end with it."""
SLOW_TICKS = 3
"""A throttled worker runs for one out of every ``SLOW_TICKS`` ticks."""

_SCORED_EVENTS = ("fault_detected", "plan_committed", "generation_started", "training_resumed", "resume_degraded")
_HELPER_BY_FAULT = {"kill_vault": "lmres.gemini.vault.main", "kill_guardian": "guardian_main"}
"""For each fault that kills a helper process, a substring of that process's command line."""


class RunFailed(ClusterError):
    """The run ended or stalled, although every injected fault was recoverable."""


@dataclass(slots=True, kw_only=True)
class DrillNodes:
    """Starts a drill's nodes, injects and repairs their faults, and collects their output.

    The caller must call ``tick`` frequently.

    Attributes:
        prints_steps: Whether the program prints its steps. If not, they are read from the agents' leases.
        rng: The random generator that picks the targets of faults.
        agents: The most recently started agent of each node.
        events: The collected events that are relevant for scoring.
        steps: The training steps observed so far.
        _repair_times: When each node's repair is due, on the monotonic clock.
        _faulted_nodes: The nodes with a fault from which the run has not recovered yet.
    """

    cluster: Cluster
    prints_steps: bool
    names: tuple[str, ...]
    rng: random.Random
    observer: Observer
    agents: dict[str, Node] = field(default_factory=dict)
    events: list[EventFields] = field(default_factory=list)
    steps: list[ObservedStep] = field(default_factory=list)
    _files: dict[Path, GrowingFile[str]] = field(default_factory=dict)
    _repair_times: dict[str, float] = field(default_factory=dict)
    _faulted_nodes: set[str] = field(default_factory=set)
    _killed_pids: set[int] = field(default_factory=set)
    _throttled_workers: dict[str, psutil.Process] = field(default_factory=dict)
    _ticks: int = 0

    def start(self) -> None:
        """Start all nodes. The first node hosts the store, so it must join before the rest are started."""
        for name in self.names:
            self._start_node(name)
            if len(self.agents) == 1:
                self.agents[name].wait_event("agent_joined", START_TIMEOUT_S)

    def _start_node(self, name: str) -> None:
        """Start or restart a node's agent. A restarted agent reuses the node's state folder."""
        state_dir = str(self.cluster.folder / name / "state")
        conf = {"is_host": "false" if self.agents else None, "state_dir": state_dir}
        self.agents[name] = self.cluster.start(name, conf=conf)

    def read_output(self) -> None:
        """Append the nodes' new output to ``events`` and ``steps``."""
        for node in self.cluster.nodes.values():
            self._read_events(node)
            if self.prints_steps:
                self._read_steps_from_log(node)
        if not self.prints_steps:
            self._read_step_from_leases()

    def _read_events(self, node: Node) -> None:
        for line in self._new_lines(node.state_dir / "events.jsonl"):
            with contextlib.suppress(ValueError):  # a killed agent may leave a truncated line
                event = json.loads(line)
                if event["event"] in _SCORED_EVENTS:
                    self.events.append(event)

    def _read_steps_from_log(self, node: Node) -> None:
        for line in self._new_lines(node.log_path):
            with contextlib.suppress(ValueError):
                keyword, number, at_s, *optional_fields = line.split(" ")  # step NUMBER TIME [PID DIGEST]
                pid, digest = optional_fields or ("0", "")
                if keyword == "step":
                    self.steps.append(ObservedStep(at_s=float(at_s), number=int(number), pid=int(pid), digest=digest))

    def _read_step_from_leases(self) -> None:
        with contextlib.suppress(NoSuchRun):
            leases = [entry.lease for entry in self.observer.read_leases().values() if entry.lease is not None]
            newest_step = max((lease.step for lease in leases if lease.step is not None), default=None)
            if newest_step is None:
                return
            if not self.steps or self.steps[-1].number != newest_step:
                self.steps.append(ObservedStep(at_s=time.time(), number=newest_step))

    def _new_lines(self, path: Path) -> list[str]:
        return self._files.setdefault(path, GrowingFile(path, str)).new()

    def exit_codes(self) -> dict[str, int | None]:
        """Return the exit code of each node's newest agent, except those that the drill has killed."""
        return {
            name: agent.process.poll()
            for name, agent in self.agents.items()
            if agent.process.pid not in self._killed_pids
        }

    def _roles(self, snapshot: RunSnapshot | None = None) -> dict[str, Role]:
        """Return the role of each node whose agent is alive."""
        view = (snapshot or self.observer.read()).view
        return {
            member.node_id: node_role(view, member)
            for member in all_members(view)
            if self.agents[member.node_id].is_alive
        }

    def all_joined(self) -> bool:
        """Return whether all live agents, including restarted ones, have joined the run."""
        roles = self._roles()
        live_nodes = (name for name, agent in self.agents.items() if agent.is_alive)
        return all(name in roles and roles[name].name != "gone" for name in live_nodes)

    def all_ready(self) -> bool:
        """Return whether each node is active or a healthy standby, and has warm workers."""
        snapshot = self.observer.read()
        roles = self._roles(snapshot)
        if self._repair_times or len(roles) < len(self.names):
            return False
        is_warm = all(entry.lease is not None and entry.lease.warm != 0 for entry in snapshot.leases.values())
        return is_warm and all(role.name in ("active", "standby") and not role.reason for role in roles.values())

    def tick(self, *, has_recovered: bool) -> bool:
        """Throttle the slow workers, check for exited agents, and perform the repairs that are due.

        Args:
            has_recovered: Whether the run has recovered from all faults so far.

        Returns:
            True while the run continues, and False once it has finished successfully.

        Raises:
            RunFailed: If an agent that the drill did not kill has exited with an error.
        """
        self._ticks += 1
        for worker in self._throttled_workers.values():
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
            self._faulted_nodes.clear()
        now_s = time.monotonic()
        for name, due_s in list(self._repair_times.items()):
            # A dead agent is restarted even before the recovery, because the run may be waiting for it.
            awaits_recovery = (
                name in self._faulted_nodes and self.agents[name].is_alive and now_s < due_s + MAX_REPAIR_DELAY_S
            )
            if now_s >= due_s and not awaits_recovery:
                del self._repair_times[name]
                self._repair(name)
        return True

    def repair_quarantined(self) -> None:
        """Schedule an immediate repair for each quarantined or drained node that has no repair pending."""
        for name, role in self._roles().items():
            if role.name in ("quarantined", "drained"):
                self._repair_times.setdefault(name, time.monotonic())

    def repair_live_nodes(self) -> None:
        """Perform the pending repairs of live nodes now, so that they can exit. Dead nodes are not restarted."""
        for name in list(self._repair_times):
            del self._repair_times[name]
            if self.agents[name].is_alive:
                self._repair(name)

    def _repair(self, name: str) -> None:
        """Undo all faults on a node, readmit it, and restart its agent if necessary."""
        (self.cluster.folder / f"unhealthy-{name}").unlink(missing_ok=True)
        with contextlib.suppress(KeyError, psutil.Error):
            self._throttled_workers.pop(name).resume()
        if self.agents[name].is_alive:
            self.agents[name].signal(signal.SIGCONT)
        with contextlib.suppress(NoSuchRun):
            hold_node(self.observer, name, "readmit", "repaired by lmres drill")
        if not self.agents[name].is_alive:
            self._start_node(name)

    def inject(self, kind: str, burst: int, repair_delay_s: float) -> InjectedFault | None:
        """Inject a fault into a random node.

        Args:
            kind: A key of ``FAULT_KINDS``.
            burst: The number of the burst that the fault belongs to.
            repair_delay_s: The delay until the node is repaired.

        Returns:
            The record of the fault, or None if no node is suitable.
        """
        target_role = "standby" if kind == "kill_standby" else "active"
        roles = {name: role for name, role in sorted(self._roles().items()) if role.name != "gone"}
        candidates = [name for name, role in roles.items() if role.name == target_role]
        if not candidates or (kind in AGENT_KILLING_FAULTS and len(roles) == 1):
            return None

        name = self.rng.choice(candidates)
        at_s = time.time()
        rank = None
        pid = None
        if kind in ("kill_worker", "stop_worker", "slow") or FAULT_KINDS[kind].in_program:
            self.read_output()
            starts = [
                event for event in self.events if event["event"] == "generation_started" and event["node_id"] == name
            ]
            if not starts:
                return None
            latest_start = max(starts, key=lambda event: float(event["time"]))
            rank, pid = self.rng.choice(list(zip(latest_start["ranks"], latest_start["pids"], strict=True)))
            try:
                at_s = self._inject_worker_fault(kind, name, rank, psutil.Process(pid))
            except psutil.Error:  # the worker has just exited
                return None
        elif kind in _HELPER_BY_FAULT:
            self._kill_helpers(_HELPER_BY_FAULT[kind], name)
        else:
            self._inject_node_fault(kind, name)

        self._faulted_nodes.add(name)
        if kind not in ("kill_worker", "kill_vault", "kill_guardian"):
            self._repair_times.setdefault(name, time.monotonic() + repair_delay_s)
        return InjectedFault(kind=kind, node=name, rank=rank, at_s=at_s, burst=burst, slot=roles[name].slot, pid=pid)

    def _inject_worker_fault(self, kind: str, name: str, rank: int, worker: psutil.Process) -> float:
        """Inject a fault into a worker, either with signals or by a request to the built-in program.

        Args:
            kind: A key of ``FAULT_KINDS``.
            name: The worker's node.
            rank: The worker's global rank.
            worker: The worker's process.

        Returns:
            The Unix time of the fault.
        """
        at_s = time.time()
        timestamp_file = self.cluster.folder / f"fault-{rank}.when"
        if FAULT_KINDS[kind].in_program:
            timestamp_file.unlink(missing_ok=True)
            write_atomically(self.cluster.folder / f"fault-{rank}", kind.encode())
            wait_until(
                f"{kind} on rank {rank}",
                lambda: timestamp_file.exists() and timestamp_file.read_text(),
                INJECTION_TIMEOUT_S,
            )
            return float(timestamp_file.read_text())
        if kind == "slow":
            self._throttled_workers[name] = worker
        else:
            worker.send_signal(signal.SIGKILL if kind == "kill_worker" else signal.SIGSTOP)
        return at_s

    def _inject_node_fault(self, kind: str, name: str) -> None:
        agent = self.agents[name]
        match kind:
            case "unhealthy":
                # An agent reports each reason only once, so the timestamp keeps repeated faults distinct.
                reason = f"made unhealthy by lmres drill at {time.strftime('%H:%M:%S')}\n"
                write_atomically(self.cluster.folder / f"unhealthy-{name}", reason.encode())
            case "drain":
                hold_node(self.observer, name, "drain", "lmres drill", force=True)
            case "stop_agent":
                agent.signal(signal.SIGSTOP)
            case _:
                self._killed_pids.add(agent.process.pid)
                if kind == "kill_agent":
                    agent.kill()
                else:
                    agent.kill_node()
                    self._kill_helpers(_HELPER_BY_FAULT["kill_vault"], name)
                agent.wait_exit(30)

    def _kill_helpers(self, module: str, name: str) -> None:
        """Kill the helper processes of node ``name`` that run ``module``.

        A helper belongs to the node if its command line contains the agent's pid or the node's folder.
        """
        agent_pid = str(self.agents[name].process.pid)
        folder = f"{self.cluster.folder / name}/"
        for process in self.cluster.processes():
            with contextlib.suppress(psutil.Error):
                argv = process.cmdline()
                command_line = " ".join(argv)
                belongs_to_node = agent_pid in argv or folder in command_line
                if module in command_line and belongs_to_node:
                    process.kill()
