"""The cluster of ``lmres.drill``, with forked agents, a policy that captures every step, and a strict look at what is
left behind.

``close`` ends every process of the cluster. ``assert_nothing_left`` finds those that should have ended before.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

import psutil
import yaml

from lmres.cli.main import main
from lmres.drill import cluster as drill
from lmres.drill.cluster import AgentProcess, Node, free_port, wait_until
from tests.e2e.kit.forked import AGENT, IN_NETWORK, start_torchrun

__all__ = ["DEBUG", "PROGRAM", "Cluster", "Node", "cluster", "free_port", "starts", "wait_until", "without_numpy"]

PROGRAM = Path(__file__).parents[1] / "programs" / "ddp.py"
DEBUG = "observe: {log_level: debug}\n"
"""For the policy of a test that reads details in the log."""
STORE_S = 45
"""The store waits 30 s for a host that was cut off, and then 5 s for its agent to come back."""
WITHOUT_TORCH = """heartbeat: {interval_s: 0.3, timeout_s: 3.0}
checkpoint: {enabled: false}
workers: {warm: false, preload: false}
"""
"""The policy for a program that does not import torch, such as ``clock.py``."""


def policy_text(more: str, *, preload: bool) -> str:
    """Return a policy with a state after each step, unless ``more`` says something else. Forked workers save processor
    time; tests of an ordinary first start do without ``preload``."""
    if "checkpoint" not in more and "workers" not in more:  # as it is written: messages name its lines
        workers = f"{{preload: {str(preload).lower()}}}"
        return f"schema_version: 1\n{more}\ncheckpoint: {{interval_steps: 1}}\nworkers: {workers}\n"
    policy = {"schema_version": 1, **(yaml.safe_load(more) or {})}
    policy["checkpoint"] = {"interval_steps": 1, **policy.get("checkpoint", {})}
    policy["workers"] = {"preload": preload, **policy.get("workers", {})}
    return yaml.safe_dump(policy)


def without_numpy(folder: Path) -> dict[str, str]:
    """Return the environment of a program for which NumPy is not installed, as in an environment with torch alone."""
    hidden = folder / "hidden"
    hidden.mkdir()
    (hidden / "numpy.py").write_text("raise ModuleNotFoundError('No module named numpy', name='numpy')\n")
    return {"PYTHONPATH": str(hidden)}


def starts(node: Node) -> list[tuple[str, str, str]]:
    """Return generation, torch's restart count and rank of each worker start, as the program printed them."""
    return [tuple(line.split()[1:4]) for line in node.log_lines() if line.startswith("start ")]  # type: ignore[misc]


@dataclass
class Cluster(drill.Cluster):
    """``policy``: what differs from the defaults of these tests. None: no policy file."""

    max_restarts: int = 3
    program: Sequence[str] = (str(PROGRAM),)
    own_tmp: bool = False  # with another TMPDIR, the agents would not be forked
    policy: str | Path | None = ""
    preload: bool = True
    is_forked: bool = True  # else agents and workers start as a user's do, which takes some seconds more
    conf: Mapping[str, str] = field(default_factory=dict)  # for --rdzv-conf of all agents
    imported: tuple[str, ...] = ()  # modules that agents and their fork servers have from the start

    def __post_init__(self) -> None:
        self.preload &= self.is_forked
        if isinstance(self.policy, str):
            self.policy = policy_text(self.policy, preload=self.preload)
        super().__post_init__()

    def start(
        self, name: str, *, policy: str | None = None, conf: Mapping[str, str | None] | None = None, **more: Any
    ) -> Node:
        """``policy``: another one than that of the other agents."""
        if policy is not None:
            path = self.folder / f"policy-{len(self.nodes)}.yaml"
            path.write_text(policy_text(policy, preload=self.preload))
            conf = {"lm_resiliency_worker_config": str(path), **(conf or {})}
        return super().start(name, conf={**self.conf, **(conf or {})}, **more)

    def spawn(self, command: list[str], env: dict[str, str], output: int) -> AgentProcess:
        """Fork the agent, also into another network. With another prefix before its command it is a new process."""
        network = command[len(IN_NETWORK)] if command[: len(IN_NETWORK)] == IN_NETWORK else ""
        agent = command[len(IN_NETWORK) + 1 :] if network else command
        if not self.is_forked or agent[: len(AGENT) + 1] != [self.python, *AGENT]:
            return super().spawn(command, env, output)
        return start_torchrun(
            agent[len(AGENT) + 1 :], env, output, network=network, python=self.python, imported=self.imported
        )

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            print(drill.ends_of_logs(self.folder))  # pytest shows it with the failure
        super().__exit__(kind, error, trace)

    def status_text(self) -> str:
        """Return the output of ``lmres status --verbose``, with each run of white space as one space."""
        with contextlib.redirect_stdout(io.StringIO()) as output:
            assert main(["status", "-v", f"--rdzv-endpoint={self.endpoint}", f"--rdzv-id={self.run_id}"]) == 0
        return " ".join(output.getvalue().split())

    def store_pid(self) -> int:
        pids = [pid for node in self.nodes.values() if (pid := node.store_pid()) is not None]
        assert len(pids) == 1, f"exactly one agent hosts the store, found {pids}"
        return pids[0]

    def assert_nothing_left(self, within_s: float = 0) -> None:
        """Check that no process of this run lives ``within_s`` after its agents. The store may need a moment more."""
        began = time.monotonic()
        while left := self._living():
            is_only_store = all("store.tcp.server" in each for each in left)
            assert time.monotonic() < began + (STORE_S if is_only_store else within_s), left
            time.sleep(0.1)

    def _living(self) -> list[str]:
        """Processes of this run that still live: its agents, and all whose command line or environment names it."""
        found = [f"{n.process.pid}: agent {n.name}" for n in self.living()]
        for process in psutil.process_iter(["pid", "cmdline"]):
            with contextlib.suppress(psutil.Error):
                if process.pid == os.getpid() or process.status() == psutil.STATUS_ZOMBIE:
                    continue
                # All processes inherit the mark. The forked agents, which do not show it, are already in the list.
                marks = " ".join(process.info["cmdline"] or []) + " ".join(process.environ().values())
                if str(self.folder) in marks or self.mark in marks:
                    found.append(f"{process.pid}: {' '.join(process.info['cmdline'] or [])[:400]}")
        return found


def cluster(folder: Path, **settings: Any) -> Cluster:
    return Cluster(folder, **settings)


def printed_at(node: Node, *generations: int) -> list[float]:
    """Return when the node's workers of these generations have printed a line (``clock.py``)."""
    lines = [line.split() for line in node.log_lines()]
    return [float(words[2]) for words in lines if words[:1] == ["generation"] and int(words[1]) in generations]


def printed_steps(node: Node) -> list[int]:
    """Return the steps that the node's workers have printed, in order."""
    return [int(m[1]) for m in re.finditer(r"^rank \d+ step (\d+)$", node.log, re.MULTILINE)]


def signal_all(nodes: list[Node], number: signal.Signals) -> None:
    """Signal the agents with their workers, vaults and store, as some schedulers do it."""
    agents = [psutil.Process(node.process.pid) for node in nodes]
    for process in [p for agent in agents for p in (agent, *agent.children(recursive=True))]:
        with contextlib.suppress(psutil.NoSuchProcess):  # it has ended with one that got the signal before
            process.send_signal(number)


def vaults_of(node: Node) -> list[psutil.Process]:
    """The vault is in a session of its own; its state folder tells whose it is."""
    found = []
    for process in psutil.process_iter(["cmdline"]):
        words = " ".join(process.info["cmdline"] or [])
        if "gemini.vault.main" in words and str(node.folder) in words:
            found.append(process)
    assert found, f"no vault of {node.name}"
    return found
