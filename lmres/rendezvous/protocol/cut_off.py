"""Keep the agents beside a store that is cut off from acting on a group that trains without it (``storeless.py``).

From there, a group that has lost power looks the same as one that trains on. So these agents treat their store like a
new one (``restoration.py``), which knows nothing current:

1. Only a group's own hosts declare one of them lost for its silence. An agent without a slot *spares* them. A host
   that reaches the store confirms nothing, so the group is then no longer complete without the store.
2. While all of them are silent, no plan starts workers, whichever hosts join. After ``join_timeout``, the run ends.
3. The first host that returns has not counted the outage against the others, so they have time to follow.

Nobody is spared once a host of the group is gone or has closed its connections. Nor is the group of a job that was
killed as a whole, and has left its records in a store that outlives jobs: an agent of the same job must be alive.
"""

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.peer_loss import disconnected_nodes
from lmres.rendezvous.protocol.plan import format_names
from lmres.rendezvous.protocol.records import Finished, Member, Restoration
from lmres.rendezvous.protocol.view import StoreView


def spared_nodes(view: StoreView, leases: LeaseTable, me: Member, watched: tuple[str, ...]) -> frozenset[str]:
    """Return the training hosts among ``watched`` whose silence this agent must not act on.

    Args:
        view: The records read from the store.
        leases: The leases of the watched nodes.
        me: This agent's registration.
        watched: The nodes whose leases it reads.
    """
    group = view.memoize(("spared", me.incarnation), lambda: _intact_group(view, me))
    spared = group.intersection(watched)
    if not spared or not group.isdisjoint(disconnected_nodes(view, leases)):
        return frozenset()

    last_heartbeat = max(leases.last_seen(node_id).revision for node_id in spared)
    alive = [node_id for node_id in watched if node_id not in group and leases.last_seen(node_id).has_changed]
    if view.is_live(me.node_id, me.incarnation):
        alive.append(me.node_id)
    is_same_job = view.get(Restoration) is not None or any(
        member.prefers_standby or member.has_rejoined or view.revision_of(Member, member.node_id) < last_heartbeat
        for member in view.live_among(alive)
    )
    return spared if is_same_job else frozenset()


def _may_train_alone(view: StoreView) -> bool:
    """Return whether ``is_only_possible_group`` may hold in the view of the group's own hosts."""
    plan = view.newest_plan()
    return view.config is not None and plan is not None and view.config.max_nodes < 2 * len(plan.active)


def _intact_group(view: StoreView, me: Member) -> frozenset[str]:
    plan = view.newest_plan()
    if plan is None or view.is_over or not _may_train_alone(view):
        return frozenset()
    if not all(view.is_live(node.node_id, node.incarnation) for node in plan.active):
        return frozenset()
    is_member = plan.slot_of(me.node_id, me.incarnation) is not None
    return frozenset(() if is_member else (node.node_id for node in plan.active))


def is_group_absent(view: StoreView) -> bool:
    """Return whether a new store has seen no host of a group that may be training without it."""
    plan = view.newest_plan()
    if plan is None or view.is_over or not _may_train_alone(view):
        return False
    return not any(view.member(node.node_id) for node in plan.active)


def describe_wait(leases: LeaseTable) -> str:
    names = format_names(sorted(leases.spared))
    return f"no training host is heard ({names}); waiting for them, because they may be training without the store"


def give_up(view: StoreView, silence_ms: int) -> Finished:
    reason = (
        f"no training host has reached the store for {silence_ms // 1000} s (join_timeout);"
        " if they have stopped, start the job again"
    )
    code = int(ExitCode.INFRASTRUCTURE_LOST)
    return Finished(outcome="failed", exit_code=code, reason=reason, generation=view.generation)
