"""The context of an agent's parts, and its group of workers, without the agent."""

from __future__ import annotations

import sys
import threading
import time
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import msgspec

from lmres.policy.schema import Policy
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.records import RunKeys
from lmres.rendezvous.workers.guardian import Guardian
from tests.support.memory_store import MemoryStore
from tests.support.samples import member_of

SLEEPER = [sys.executable, "-S", "-c", "import time; time.sleep(120)"]
ME = member_of("n", incarnation="i", address="127.0.0.1", host="h", boot_id="b")
QUICK = replace(Policy(), workers=replace(Policy().workers, stop_grace_s=2.0))


def context(**parts: Any) -> AgentContext:
    """What an agent's parts share, as far as a test needs it."""
    usual: dict[str, Any] = {
        "run_id": "r",
        "policy": Policy(),
        "attaches_to_workers": True,
        "agent": SimpleNamespace(me=ME, keys=RunKeys(run="r"), view=SimpleNamespace(open_trial=lambda: None)),
        "events": None,
        "guardian": None,
        "state_dir": None,
        "local_world_size": 1,
        "wake": lambda: None,
    }
    return AgentContext(**{**usual, **parts})


class Harness:
    """A group of workers, with what it reports."""

    def __init__(self) -> None:
        self.errors: list[BaseException] = []
        self.notes: list[dict[str, Any]] = []
        self.changed = threading.Event()
        self.guardian = Guardian(token="t" * 16, timeout_s=30)
        self.worker_group = WorkerGroup(
            context(guardian=self.guardian, attaches_to_workers=False, policy=QUICK, wake=self.changed.set),
            MemoryStore(),
            token=f"token-{time.monotonic_ns()}",
            fork_server=None,
            on_message=lambda worker, message: self.notes.append(msgspec.to_builtins(message)),
            on_error=self.errors.append,
        )
        self.worker_group.monitor.start()

    def launch(self, command: list[str], local_rank: int = 0) -> Any:
        return self.worker_group.monitor.launch(command, {"RANK": str(local_rank)}, local_rank=local_rank)
