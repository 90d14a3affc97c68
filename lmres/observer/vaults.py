"""Reach the vaults of a run from outside, by the addresses in its records."""

from __future__ import annotations

from dataclasses import dataclass

from lmres.errors import VaultAway
from lmres.gemini.client.source import StepHold
from lmres.gemini.protocol.messages import VaultPeer
from lmres.observer.client import RunAddress
from lmres.rendezvous.protocol.groups import group_view, training
from lmres.rendezvous.protocol.vault_orders import vault_plan_of
from lmres.rendezvous.protocol.view import View
from lmres.system.auth import Secret, read_secret


@dataclass(frozen=True, slots=True, kw_only=True)
class RunVaults:
    """The vaults of one group of workers. In ``mode: quorum`` that is the first replica that trains.

    ``name``: the id under which they keep states. ``nodes``: the node of each slot.
    """

    name: str
    secret: Secret | None
    peers: tuple[VaultPeer, ...]
    nodes: tuple[str, ...]
    local_world_size: int

    @staticmethod
    def of(run: RunAddress, view: View) -> RunVaults:
        """Raises VaultAway if the run has no workers, ConfigError if the secret can not be read."""
        newest = view.newest_plan()
        if newest is not None and newest.generations:
            group = min(training(view), default=0)
        else:
            group = None
        own = group_view(view, group)
        plan = own.newest_plan()
        if plan is None or view.config is None:
            raise VaultAway("the run has not started yet")
        return RunVaults(
            name=run.run_id if group is None else f"{run.run_id}.{group}",
            secret=read_secret(run.store.secret_file),
            peers=vault_plan_of(plan, None, own).places,
            nodes=tuple(node.node_id for node in plan.active),
            local_world_size=view.config.local_world_size,
        )

    def home_of(self, rank: int) -> tuple[str, ...]:
        """Return the node of this rank, if the group has it."""
        return self.nodes[rank // self.local_world_size :][:1]

    def hold(self, step: int | None, *, in_memory: bool = True) -> StepHold:
        """Have the vaults keep a step, None for the newest in memory. Raises VaultAway."""
        coordinator = next((peer for peer in self.peers if peer.node_id == self.nodes[0]), None)
        if coordinator is None:
            raise VaultAway(f"the node of slot 0 ({self.nodes[0]}) has no vault at present")
        return StepHold(coordinator, step, run_id=self.name, secret=self.secret, in_memory=in_memory)
