"""An agent's controller of its vault, and two plans for it."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from lmres.gemini import vault_events
from lmres.gemini.client.agent import SOCKET_NAME, Vault
from lmres.gemini.client.worker import WorkerVault
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.vault_controller import VaultController
from lmres.rendezvous.protocol.vault_commands import VaultPlan
from tests.contract.gemini.vault_kit import RUN
from tests.contract.rendezvous.agent_kit import context
from tests.support.samples import member_of, plan_of
from tests.support.waiting import BOUND_S, until

ME = member_of("n0", incarnation="i0", address="127.0.0.1", host="h", boot_id="b")
FIRST = plan_of(1, {"n0": "i0"}, plan_id="p1", recovery_source={"0": "none"}, origin=1)
SECOND = replace(
    FIRST, plan_id="p2", generation=2, from_generation=1, action="restart", recovery_step=1, recovery_origin=1, origin=2
)


class Agent:
    """Stands for the agent of n0."""

    def __init__(self, folder: Path, policy: Policy | None = None) -> None:
        self.folder = folder
        folder.mkdir()
        self.told: list[type[vault_events.VaultEvent]] = []
        me: Any = SimpleNamespace(me=ME)
        self.safe = VaultController(
            context(policy=policy or Policy(), run_id=RUN, agent=me, state_dir=folder),
            on_event=lambda event: self.told.append(type(event)),
        )
        self.safe.start()
        until(lambda: self.safe._supervisor.vault, "the vault is there")

    def pid(self) -> int:
        return self.vault().pid

    def vault(self) -> Vault:
        return until(lambda: self.safe._supervisor.vault, "there is a vault")  # type: ignore[no-any-return]

    def kill_vault(self) -> None:
        os.kill(self.pid(), signal.SIGKILL)
        until(lambda: vault_events.VaultUnavailable in self.told, "the agent hears of it")

    def begin(self, vault_plan: VaultPlan) -> WorkerVault:
        """A worker of the plan."""
        self.safe.begin_generation(vault_plan)
        self.settle()
        path = self.folder / SOCKET_NAME
        return WorkerVault.connect(path, rank=0, generation=vault_plan.plan.origin, run_id=RUN, timeout_s=BOUND_S)

    def settle(self) -> None:
        """All orders so far are carried out."""
        done: list[bool] = []
        self.safe._commands.put(lambda: done.append(True))
        until(lambda: done, "the orders are carried out")

    def copies_wanted(self) -> int:
        self.settle()
        return int(self.vault().status()["copies"]["wanted"])
