"""A full run stays closed while its hosts are only slow."""

from lmres.rendezvous.protocol.demand import demand_for_hosts
from lmres.store.tcp.admission import DESERTED_MS, Admission, Demand, Refusal
from lmres.store.tcp.engine import StoreEngine
from tests.unit.rendezvous.kit import INTERVAL, Node, let


def test_late_heartbeats_leave_no_place_vacant():
    engine = StoreEngine()
    decider, slow = (Node(engine, name, min_nodes=2, max_nodes=2) for name in "ab")
    let(decider, slow, ms=4 * INTERVAL, step_ms=INTERVAL)
    cache = decider.agent.cache

    let(decider, ms=4 * INTERVAL, step_ms=INTERVAL)
    assert cache.leases.is_silent("b", decider.now_ms)
    assert demand_for_hosts(cache, decider.now_ms) is Demand.FULL
    assert demand_for_hosts(cache, decider.now_ms + cache.leases.timeout_ms) is Demand.NEEDED


def test_agents_that_all_reconnect_leave_no_place_vacant():
    admission = Admission(["store"], Demand.FULL)
    for _ in range(2):
        admission.on_agent_connect(["agent"])
        admission.advance_time(DESERTED_MS)
        admission.on_agent_disconnect(["agent"])
        admission.advance_time(DESERTED_MS - 1)
        assert admission.decide("stranger") is Refusal.FULL
    admission.advance_time(1)
    assert admission.decide("next job") is None
