"""Decide whether a run has a use for another host (see ``lmres.store.tcp.admission``)."""

from lmres.rendezvous.protocol.store_cache import StoreCache
from lmres.store.tcp.admission import Demand


def demand_for_hosts(cache: StoreCache, now_ms: int) -> Demand:
    """Return the run's demand, as a decider sees it.

    A place is vacant once its member has been silent for the heartbeat timeout, even if the run waits longer for that
    member. A few late heartbeats must not open a full run.
    """
    view = cache.view
    config = view.config
    if config is None:
        return Demand.NEEDED
    if view.is_over:  # the vaults still hold the state
        return Demand.FULL

    usable = view.memoize("usable members", view.usable_members)
    others = (member.node_id for member in usable if member.node_id != cache.me.node_id)
    leases = cache.leases
    count = len(usable) - sum(1 for node_id in others if leases.silence_ms(node_id, now_ms) >= leases.timeout_ms)
    if count < (config.min_nodes if config.elastic is None else config.max_nodes - config.elastic.standbys):
        return Demand.NEEDED
    return Demand.ROOM if count < config.max_nodes else Demand.FULL
