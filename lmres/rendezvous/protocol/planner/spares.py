"""Find the nodes that can take a slot: standbys and reserves.

A node that was quarantined only for crashes and hangs is a *reserve*: it takes a slot that would otherwise stay empty.
It never replaces a node that can still train, so two failing nodes cannot alternate forever.
"""

from collections.abc import Iterable

from lmres.rendezvous.protocol.plan import sanitize_text
from lmres.rendezvous.protocol.planner.vacancies import nodes_to_replace
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.protocol.view import StoreView

_MAX_NAMED = 3


def healthy_standbys(view: StoreView) -> list[Member]:
    """Return the healthy standbys in order of registration."""
    return _eligible(view, view.standbys())


def healthy_reserves(view: StoreView) -> list[Member]:
    """Return the healthy reserves, in the order in which they were quarantined."""
    return _eligible(view, view.live_among(view.reserve_ids()))


def spare_count(view: StoreView) -> int:
    """Return how many empty slots could be filled now."""
    return len(healthy_standbys(view)) + len(healthy_reserves(view))


def _eligible(view: StoreView, members: Iterable[Member]) -> list[Member]:
    """Filter out the members that are unhealthy, blamed for a fault, or preempted."""
    newest = view.newest_plan()
    faulty = nodes_to_replace(view, newest) if newest is not None else {}
    healthy = (m for m in members if view.unhealthy_reason(m.node_id) is None and m.node_id not in faulty)
    return [m for m in healthy if view.preemption_notice(m.node_id) is None]


def readmit_advice(view: StoreView) -> str:
    """Return a clause that names the live nodes that an operator could readmit to fill a slot; empty without any."""
    newest = view.newest_plan()
    excluded = set(view.reserve_ids())
    if newest is not None:
        excluded.update(node.node_id for node in newest.active)

    clauses = []
    for member in view.live_members():
        name = member.node_id
        reason = view.quarantine_reason(name)
        if reason is not None and name not in excluded:
            clauses.append(f"; if {name} is healthy, run 'lmres readmit {name}' (excluded: {sanitize_text(reason)})")
    return "".join(clauses[:_MAX_NAMED])
