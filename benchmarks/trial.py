"""A cluster that may run any product, and what its program prints (see ``lmres/drill/program.py``)."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from dataclasses import dataclass, replace

import psutil

from lmres.drill.cluster import Cluster, ClusterError, GrowingFile, Node, ends_of_logs, exit_on_signals, wait_until


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramLine:
    """One line that the program printed. ``kind`` is life, group, step or share; ``number`` is the rank or the step."""

    kind: str
    number: int
    pid: int
    at_s: float
    more: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Resumed:
    """When training continued, in seconds after the fault.

    ``step_s``: first new step. ``life_s``: the last new process ran its first line. ``group_s``: the last new process
    had its process group. ``past_s``: first step that the run had not made before; ``again``: the steps that were
    computed a second time until then. All but ``step_s`` are None if they were not measured.
    """

    step_s: float
    life_s: float | None = None
    group_s: float | None = None
    past_s: float | None = None
    again: int | None = None


def parse_line(line: str) -> ProgramLine | None:
    """Return what the program said. A launcher may have put a prefix before it."""
    words = line.split()
    start = next((i for i, word in enumerate(words) if word in ("life", "group", "step", "share")), None)
    if start is not None:
        with contextlib.suppress(ValueError, IndexError):
            kind, number, pid, at_s, *more = words[start:]
            return ProgramLine(kind=kind, number=int(number), pid=int(pid), at_s=float(at_s), more=tuple(more))
    return None


@dataclass
class Trial(Cluster):
    """One run of a product. All its processes are ended on exit, also after a signal."""

    def __post_init__(self) -> None:
        super().__post_init__()
        exit_on_signals()
        self.env = {"PYTHONUNBUFFERED": "1", **self.env}
        self._printed: dict[str, GrowingFile] = {}

    def set_policy(self, text: str) -> None:
        """Give the agents that start from now on this policy."""
        self.policy = self.folder / "policy.yaml"
        self.policy.write_text(text)

    @property
    def port(self) -> int:
        return int(self.endpoint.rpartition(":")[2])

    @property
    def agents(self) -> list[Node]:
        return list(self.nodes.values())

    def lines(self, kind: str, node: Node | None = None) -> list[ProgramLine]:
        """Return the lines of a kind that the program has printed so far, on this node or on all."""
        found = []
        for key, each in self.nodes.items():
            if node is None or each is node:
                printed = self._printed.setdefault(key, GrowingFile(each.log_path, parse_line))
                found += [line for line in printed.lines() if line is not None and line.kind == kind]
        return found

    def kill_worker(self, node: Node) -> float:
        """Kill the newest worker. Returns the time in Unix seconds. Raises ClusterError."""
        pid = next((line.pid for line in reversed(self.lines("life", node)) if psutil.pid_exists(line.pid)), None)
        if pid is None:
            raise ClusterError(f"{node.name} has no worker\n{ends_of_logs(node.folder)}")
        when = time.time()
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        return when

    def wait_training(self, workers: int, timeout_s: float) -> None:
        """Wait until so many workers have made a step. Raises ClusterError if an agent ends before that."""

        def training() -> bool:
            for node in self.nodes.values():
                if not node.is_alive:
                    raise ClusterError(f"{node.name} has ended\n{ends_of_logs(node.folder)}")
            return len({t.pid for t in self.lines("step")}) >= workers

        wait_until(f"the first step of {workers} workers", training, timeout_s)

    def wait_step(self, step: int, timeout_s: float) -> None:
        wait_until(f"step {step}", lambda: self.lines("step", self.agents[0])[-1].number >= step, timeout_s)

    def wait_warm(self, timeout_s: float) -> None:
        """Wait until every ``lmres`` agent has reported that its warm workers are ready."""
        wait_until("warm workers everywhere", lambda: self.is_warm(1), timeout_s)

    def resumed(self, fault_s: float, timeout_s: float) -> Resumed | None:
        """Wait for the first step of a new process after the fault. Returns None if there is none in time.

        All ranks make their steps together, so the first step of any rank counts.
        """
        before = {t.pid for t in self.lines("step") if t.at_s <= fault_s}

        def next_step() -> ProgramLine | None:
            new = [t for t in self.lines("step") if t.pid not in before and t.at_s > fault_s]
            return min(new, key=lambda t: t.at_s, default=None)

        try:
            step = wait_until("the next step", next_step, timeout_s)
        except ClusterError:
            return None
        spans = [
            max((t.at_s - fault_s for t in self.lines(kind) if fault_s < t.at_s <= step.at_s), default=None)
            for kind in ("life", "group")
        ]
        return Resumed(step_s=step.at_s - fault_s, life_s=spans[0], group_s=spans[1])

    def caught_up(self, fault_s: float, timeout_s: float) -> Resumed | None:
        """Wait until new processes are past the last step of the old ones. Returns None if they are not in time."""
        if (resumed := self.resumed(fault_s, timeout_s)) is None:
            return None
        before = {t.pid for t in self.lines("step") if t.at_s <= fault_s}
        reached = max(t.number for t in self.lines("step") if t.pid in before)
        first = min(t.number for t in self.lines("step") if t.pid not in before)

        def past() -> float | None:
            return min((t.at_s for t in self.lines("step") if t.number > reached), default=None)

        try:
            past_s = wait_until(f"step {reached + 1}", past, timeout_s) - fault_s
        except ClusterError:
            return None
        return replace(resumed, past_s=past_s, again=max(0, reached + 1 - first))
