"""Describe the host of the ``tcp`` store, which is the run's single point of failure, for ``lmres status``."""

from dataclasses import dataclass

from lmres.rendezvous.protocol.plan import format_names
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.view import StoreView


@dataclass(frozen=True, slots=True, kw_only=True)
class SinglePointOfFailure:
    """The host whose loss ends the run, because it has the only copy of the store.

    Attributes:
        host: The host's name or address, as in the endpoint.
        node_ids: The live nodes on that host.
        is_training: Whether one of these nodes has a slot.
        advice: How to remove the single point of failure, and how to stop training on it if a standby is available.
    """

    host: str
    node_ids: tuple[str, ...]
    is_training: bool
    advice: str

    def describe(self) -> str:
        name = self.host
        if self.node_ids:
            role = "training" if self.is_training else "not training"
            name += f" ({format_names(self.node_ids)}; {role})"
        effect = "while it is lost, no recovery is possible"
        return f"the single point of failure is the store's host, {name}: {effect}. {self.advice}"


def find_single_point_of_failure(view: StoreView, endpoint_host: str | None) -> SinglePointOfFailure | None:
    """Describe the store's host. Returns None for etcd, where ``endpoint_host`` is None."""
    if endpoint_host is None:
        return None

    node_ids = tuple(member.node_id for member in view.live_members() if member.is_on_store_host)
    plan = view.newest_plan()
    active = plan.active if plan is not None else ()
    training = [node.node_id for node in active if node.node_id in node_ids]
    has_substitute = any(not standby.is_on_store_host for standby in healthy_standbys(view))
    advice = "To avoid that, use store_type=etcd with three hosts in the rendezvous endpoint"
    if len(node_ids) == 1 and training and has_substitute:
        advice += (
            f". To make it the standby, run 'lmres drain {training[0]}', and 'lmres readmit {training[0]}' once it "
            "has been replaced"
        )
    return SinglePointOfFailure(host=endpoint_host, node_ids=node_ids, is_training=bool(training), advice=advice)
