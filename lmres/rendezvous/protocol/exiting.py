"""Tell from the leases which nodes are waiting for their killed workers to exit."""

from lmres.rendezvous.protocol.plan import ActiveNode, Plan
from lmres.rendezvous.protocol.store_cache import StoreCache


def is_exiting(cache: StoreCache, node: ActiveNode) -> bool:
    """Return whether the node's agent is alive, and reports that its killed workers still hold memory."""
    is_reported = bool(cache.leases.last_seen(node.node_id).lease.is_exiting)
    return is_reported and cache.view.is_live(node.node_id, node.incarnation)


def are_peers_exiting(cache: StoreCache, plan: Plan) -> bool:
    """Return whether at least half of the other nodes that ran the workers of ``plan`` are waiting for them to exit.

    An agent that is no decider sees only the deciders' leases, which serve as a sample. A lost node is not counted.
    """
    watched = {member.node_id for member in cache.watched_members()}
    slow = 0
    prompt = 0
    for node in plan.active:
        gone = cache.view.gone(node.node_id)
        if node.node_id in watched and is_exiting(cache, node):
            slow += 1
        elif node.node_id in watched or (gone is not None and gone.how == "left"):
            prompt += 1
    return slow >= max(1, prompt)
