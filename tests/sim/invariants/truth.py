"""What invariants ask: which vaults nodes have, whom a plan blames."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Evidence

if TYPE_CHECKING:
    from tests.sim.states import Vault
    from tests.sim.world import World


LOCALIZED = ("hang", "collective_desync")


def seen_at_fault(plan: Plan) -> str | None:
    """The node that a plan names because of what workers were seen doing; ``only_the_stuck`` judges whether it is."""
    clear = plan.failure_class in LOCALIZED and plan.verdict == "attributed" and plan.cause is not None
    return plan.cause.node_id if clear and plan.cause is not None and plan.cause.node_id else None


def one_of_two(evidence: Iterable[Evidence]) -> set[str]:
    """Nodes of which one is wrong, and nobody can tell which: one of them may make room for a third opinion."""
    unclear = [e for e in evidence if e.evict and not e.attributed and e.reaction == "recover"]
    return {s.node_id for e in unclear if len(e.cause.suspects) > 1 for s in e.cause.suspects}


def vaults_of(world: World, nodes: Iterable[str]) -> list[Vault]:
    """Of the agents that hold these names."""
    view_of = {p.node_id: p for p in world.living() if p.agent.cache.registered}
    found = [world.states.vaults.get((view_of[n].host.name, n)) for n in nodes if n in view_of]
    return [v for v in found if v is not None and v.alive]


def given_back(plan: Plan, previous: Plan) -> set[str]:
    """The nodes without which a group that has failed to grow returns to the size of its state."""
    returns = plan.action == "shrink" and plan.recovery_step and previous.recovery_topology
    return {n.node_id for n in previous.active[len(plan.active) :] if returns and not plan.recovery_topology}
