"""Connect to a run's vaults from outside the run, using the addresses in its store records."""

from __future__ import annotations

from dataclasses import dataclass

from lmres.errors import VaultAway
from lmres.gemini.client.source import StepHold
from lmres.gemini.protocol.messages import VaultPeer
from lmres.observer.client import RunAddress, secret_of
from lmres.rendezvous.protocol.groups import group_view, training_groups
from lmres.rendezvous.protocol.vault_commands import build_vault_plan
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.auth import Secret


@dataclass(frozen=True, slots=True, kw_only=True)
class RunVaults:
    """The addresses and secret of one worker group's vaults. In quorum mode, the group is the first training replica.

    Attributes:
        name: The run id under which the vaults store snapshots.
        nodes: The id of the node in each slot.
    """

    name: str
    secret: Secret | None
    peers: tuple[VaultPeer, ...]
    nodes: tuple[str, ...]
    local_world_size: int

    @staticmethod
    def from_view(run: RunAddress, view: StoreView) -> RunVaults:
        """Look up the vaults in the run's records.

        Raises:
            VaultAway: If the run has not started yet.
            ConfigError: If the secret file cannot be read.
            NoSuchRun: If the store is unreachable.
        """
        run_plan = view.newest_plan()
        if run_plan is not None and run_plan.generations:
            group = min(training_groups(view), default=0)
            name = f"{run.run_id}.{group}"
        else:
            group = None
            name = run.run_id

        group_records = group_view(view, group)
        plan = group_records.newest_plan()
        if plan is None or view.config is None:
            raise VaultAway("the run has not started yet")

        return RunVaults(
            name=name,
            secret=secret_of(run).secret,
            peers=build_vault_plan(plan, None, group_records).peer_addresses,
            nodes=tuple(node.node_id for node in plan.active),
            local_world_size=view.config.local_world_size,
        )

    def nodes_of_rank(self, rank: int) -> tuple[str, ...]:
        """Return a tuple with the node that runs ``rank``, or an empty tuple if the group has no such rank."""
        slot = rank // self.local_world_size
        return self.nodes[slot:][:1]

    def hold(self, step: int | None, *, in_memory: bool = True) -> StepHold:
        """Prevent the vaults from discarding a step until the returned ``StepHold`` is closed.

        Args:
            step: The step to retain, or None for the newest step in memory.
            in_memory: Whether to retain the snapshot too, rather than only the checkpoint files.

        Raises:
            VaultAway: If the coordinator is unavailable.
        """
        coordinator = next((peer for peer in self.peers if peer.node_id == self.nodes[0]), None)
        if coordinator is None:
            raise VaultAway(f"the first node ({self.nodes[0]}) currently has no snapshot process")
        return StepHold(coordinator, step, run_id=self.name, secret=self.secret, in_memory=in_memory)
