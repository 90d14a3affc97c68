"""Compare the host fingerprints of the nodes, to find those whose software or hardware differs from the rest."""

from collections import Counter

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import HostFingerprint
from lmres.rendezvous.protocol.view import StoreView


def fingerprint_differences(view: StoreView) -> dict[str, dict[str, str]]:
    """Describe how each live node's host fingerprint differs from that of most active nodes.

    The lowest slot breaks ties, and a node that was just lost still votes. Unreported values are not differences. After
    a failed resume, the nodes that took the snapshot vote instead of the active nodes.

    Returns:
        By node id, a description for the name of each differing value. Nodes without differences are omitted.
    """

    def compare() -> dict[str, dict[str, str]]:
        newest = view.newest_plan()
        if newest is None:
            return {}
        if newest.fallback.failures:
            newest = plan_of_snapshot(view, newest) or newest

        fingerprints = {(record.node_id, record.incarnation): record.parts for _, record in view.scan(HostFingerprint)}
        counts: dict[str, Counter[str]] = {}
        for node in newest.active:
            for name, value in fingerprints.get((node.node_id, node.incarnation), {}).items():
                counts.setdefault(name, Counter())[value] += 1
        majority = {name: max(votes, key=votes.__getitem__) for name, votes in sorted(counts.items())}

        by_node = {}
        for (node_id, incarnation), parts in fingerprints.items():
            if not view.is_live(node_id, incarnation):
                continue
            differing = [name for name, expected in majority.items() if parts.get(name, expected) != expected]
            if differing:
                by_node[node_id] = {name: f"{name}: {parts[name]} instead of {majority[name]}" for name in differing}
        return by_node

    return view.memoize("differences", compare)


def plan_of_snapshot(view: StoreView, newest: Plan) -> Plan | None:
    """Return the plan whose workers took the snapshot that ``newest`` restores. None if an earlier job took it."""
    plan: Plan | None = newest
    while plan is not None and plan.origin != newest.recovery_origin:
        plan = view.get(Plan, plan.generation - 1)
    return plan
