"""Turn a plan into orders for the vault of one node: what it keeps, where its copies go, and what it restores."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from lmres.gemini.protocol.inventory import (
    Doubt,
    GroupShape,
    Holdings,
    Key,
    donor_of,
    group_shape,
    named_writers,
    topology_text,
)
from lmres.gemini.protocol.limits import write_limit_s
from lmres.gemini.protocol.messages import Assignment, OldGroup, Prepare, SetAside, VaultPeer
from lmres.gemini.protocol.placement import PlacedHost, placement
from lmres.gemini.protocol.restore import copies_of
from lmres.rendezvous.protocol.groups import group_of, group_view
from lmres.rendezvous.protocol.plan import ActiveNode, Plan
from lmres.rendezvous.protocol.planner.preemption import sharing_of, writers_of
from lmres.rendezvous.protocol.records import Member, VaultAddress
from lmres.rendezvous.protocol.view import View

_MAX_NEEDED = 64
"""They are read in one request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultPlan:
    """A plan, with the ``holdings`` and failure ``domains`` of all live nodes by node id.

    ``standbys``: those available now, which may differ from those in the plan. ``holdings`` may have only the
    address of a vault, except for ``nodes_needed``. ``is_large``: there are too many vaults to ask each for a part.
    """

    plan: Plan
    slot: int | None
    holdings: Mapping[str, Holdings]
    domains: Mapping[str, str]
    standbys: tuple[str, ...] = ()
    is_large: bool = False

    @property
    def places(self) -> tuple[VaultPeer, ...]:
        """The addresses of the vaults that this node's vault may need. A restarted vault has a new one."""
        return _peers(self, sorted({*self.standbys, *(n.node_id for n in self.plan.active)}))


def assignment(vault_plan: VaultPlan, node_id: str, *, local_world_size: int, replicas: int) -> Assignment:
    """Return what this node's vault keeps in the plan's generation."""
    plan = vault_plan.plan
    size = len(vault_plan.plan.active)

    def placed(nodes: Iterable[ActiveNode | VaultPeer]) -> list[PlacedHost]:
        return [PlacedHost(node_id=n.node_id, domain=vault_plan.domains.get(n.node_id, n.node_id)) for n in nodes]

    partners = placement(placed(plan.active), replicas, placed(_peers(vault_plan, vault_plan.standbys)))
    coordinator = plan.active[0].node_id
    return Assignment(
        generation=plan.origin,
        ranks=_ranks(vault_plan.slot, local_world_size),
        world_size=size * local_world_size,
        topology=topology_text(nodes=size, local_world_size=local_world_size),
        safe=(plan.recovery_step, plan.recovery_origin) if plan.recovery_step else None,
        peers=_peers(vault_plan, partners.get(node_id, ())),
        coordinator=None if coordinator == node_id else next(iter(_peers(vault_plan, [coordinator])), None),
        members=tuple(n.node_id for n in plan.active),
        is_resized=_old_shape(plan, local_world_size) is not None,
        skipped=plan.skipped,
    )


def preparation(vault_plan: VaultPlan, *, local_world_size: int, replicas: int = 1) -> Prepare | None:
    """Return what this vault must prepare before the workers start. None for a standby, or if nothing is restored."""
    plan = vault_plan.plan
    slot = vault_plan.slot
    if not plan.recovery_step or slot is None:
        return None
    ranks = _ranks(slot, local_world_size)
    key = (plan.recovery_step, plan.recovery_origin)
    old = _old_shape(plan, local_world_size)
    if vault_plan.is_large:
        nodes = _holders_for(plan, slot, local_world_size)
    else:
        nodes = sorted(vault_plan.holdings)
    prepare = Prepare(
        generation=plan.origin,
        step=plan.recovery_step,
        origin=plan.recovery_origin,
        ranks=ranks,
        abandoned=_abandoned(plan),
        sources=_peers(vault_plan, nodes),
        manifests=copies_of(vault_plan.holdings.values(), key, ranks),
        world_size=len(plan.active) * local_world_size,
    )
    if old is None:
        return prepare
    group = _old_group(vault_plan, old)
    if replicas > 1:
        backups = _backups(plan, slot, local_world_size, old, group.holders)
    else:
        backups = ()
    manifests = copies_of(vault_plan.holdings.values(), key, (*_donors(ranks, old), *backups))
    return replace(prepare, manifests=manifests, old=group, backups=backups)


def _old_shape(plan: Plan, local_world_size: int) -> GroupShape | None:
    """Return the shape of the group whose state the plan restores, if that had another number of ranks."""
    if plan.recovery_step:
        old = group_shape(plan.recovery_topology or "")
    else:
        old = None
    if old is None or old.world_size == len(plan.active) * local_world_size:
        return None
    return old


def _donors(ranks: Iterable[int], old: GroupShape) -> list[int]:
    return [donor_of(rank, old.world_size) for rank in ranks]


def _backups(
    plan: Plan, slot: int | None, local_world_size: int, old: GroupShape, holders: Mapping[int, Collection[str]]
) -> tuple[int, ...]:
    """Return the old ranks of which this slot's vault makes a second copy, since their other holder is lost."""
    found = []
    size = len(plan.active)
    for old_slot, nodes in holders.items() if "durable" not in plan.recovery_source.values() else ():
        for rank in _ranks(old_slot, old.local_world_size) if len(nodes) == 1 else ():
            loading = (heir // local_world_size for heir in range(rank, size * local_world_size, old.world_size))
            slots = (*loading, old_slot % size, (old_slot + 1) % size)
            if [at for at in slots if plan.active[at].node_id not in nodes][:1] == [slot]:
                found.append(rank)
    return tuple(sorted(set(found) - set(_donors(_ranks(slot, local_world_size), old))))


def _holders_for(plan: Plan, slot: int | None, local_world_size: int) -> list[str]:
    """Return the nodes that have the snapshots which this slot's vault loads."""
    old = _old_shape(plan, local_world_size)
    if old is None:
        return list(plan.holders.get(str(slot), ()))
    backups = _backups(plan, slot, local_world_size, old, {int(at): nodes for at, nodes in plan.holders.items()})
    slots = [rank // old.local_world_size for rank in (*_donors(_ranks(slot, local_world_size), old), *backups)]
    return list(dict.fromkeys(node for slot in slots for node in plan.holders.get(str(slot), ())))


def _old_group(vault_plan: VaultPlan, old: GroupShape) -> OldGroup:
    plan = vault_plan.plan
    holders = {int(slot): set(nodes) for slot, nodes in plan.holders.items()}
    for held in vault_plan.holdings.values():
        for copy in held.copies:
            if copy.key == (plan.recovery_step, plan.recovery_origin) and copy.place == "memory":
                holders.setdefault(copy.rank // old.local_world_size, set()).add(held.node_id)
    return OldGroup(
        world_size=old.world_size,
        local_world_size=old.local_world_size,
        holders={slot: tuple(sorted(nodes)) for slot, nodes in holders.items()},
        vaults=_peers(vault_plan, sorted({node for nodes in holders.values() for node in nodes})),
    )


def setting_aside(
    vault_plan: VaultPlan, node_id: str, *, local_world_size: int, directories: tuple[str, ...]
) -> SetAside | None:
    """Return what this vault writes of the state that the plan gives up, None if nothing.

    A rank is written by its node, unless only another has reported it. So a node whose report is missing still tries.
    """
    plan = vault_plan.plan
    held = vault_plan.holdings.values()
    if plan.set_aside is None:
        return None
    key = Key(*plan.set_aside)
    copies = [copy for h in held for copy in h.copies if copy.key == key]
    if plan.writers and any(copy.for_all and copy.is_aside for copy in copies):
        return None  # it stays in the run's directory
    count = max((max(copy.rank + 1, copy.world_size) for copy in copies), default=0)
    nodes = {n.slot: n.node_id for n in plan.active}
    homes = {rank: nodes.get(rank // local_world_size, nodes[0]) for rank in range(count)}
    writers = writers_of(held, key, homes)
    own = vault_plan.holdings.get(node_id)
    # A rank that seems to have no writer may be in a report that this agent has not read.
    knows_all = all(h.generation == plan.from_generation for h in held)
    tries = knows_all or own is None or own.generation != plan.from_generation
    mine = tuple(rank for rank, writer in writers.items() if (writer or (tries and homes[rank])) == node_id)
    if not mine:
        return None
    sizes = {c.rank: c.shared.length + c.own.length for c in copies}
    sharing = sharing_of(held, key, writers)
    return SetAside(
        key=key,
        ranks=mine,
        sharing=tuple(sharing),
        shared_by=named_writers(sharing),
        directories=directories[1:] if plan.writers else directories,  # the run's own must end with the writers' step
        for_good=plan.action != "stop",  # after a stop, the next run continues from it
        within_s=write_limit_s(sum(sizes.values()) * len(mine) // len(sizes)),
        is_abandoned=any(doubt.covers(key) for doubt in _abandoned(plan)),
    )


def _abandoned(plan: Plan) -> tuple[Doubt, ...]:
    """Return the doubts about steps that the run has gone back from. One about all steps begins another history."""
    return tuple(doubt for doubt in plan.doubts if doubt.step)


def _ranks(slot: int | None, local_world_size: int) -> tuple[int, ...]:
    if slot is None:
        return ()
    return tuple(range(slot * local_world_size, (slot + 1) * local_world_size))


def _peers(vault_plan: VaultPlan, nodes: Iterable[str]) -> tuple[VaultPeer, ...]:
    """Return the vaults of these nodes, as far as their addresses are known."""
    found = (vault_plan.holdings[n] for n in nodes if n in vault_plan.holdings)
    return tuple(VaultPeer(node_id=h.node_id, address=h.address, port=h.port) for h in found if h.port)


def vault_plan_of(plan: Plan, slot: int | None, view: View) -> VaultPlan:
    """Return the vault's plan. The holdings of a node count only if its current incarnation reported them."""
    members = view.live_members()
    reported = {(h.node_id, h.incarnation): h for _, h in view.under(Holdings)}
    holdings = {m.node_id: held for m in members if (held := reported.get((m.node_id, m.incarnation)))}
    for _, at in view.under(VaultAddress):
        if view.is_live(at.node_id, at.incarnation):
            known = holdings.get(at.node_id) or Holdings(node_id=at.node_id, incarnation=at.incarnation, generation=0)
            holdings[at.node_id] = replace(known, address=at.address, port=at.port)
    return VaultPlan(
        plan=plan,
        slot=slot,
        holdings=holdings,
        domains={m.node_id: m.failure_domain for m in members},
        standbys=tuple(m.node_id for m in view.standbys()),
        is_large=view.config is not None and view.config.is_large,
    )


def nodes_needed(view: View, me: Member) -> tuple[str, ...]:
    """Return the nodes whose ``Holdings`` this node's vault needs for the newest plan.

    To set a state aside, these are the nodes for which it holds copies, and slot 0, with which replicas share files.
    """
    view = group_view(view, group_of(view, me.node_id))
    plan = view.newest_plan()
    config = view.config
    own = view.get(Holdings, me.node_id)
    if plan is None or config is None:
        return ()
    nodes = _holders_for(plan, plan.slot_of(me.node_id, me.incarnation), config.local_world_size)
    if plan.set_aside is not None:
        slots = {0} | {copy.rank // config.local_world_size for copy in (own.copies if own is not None else ())}
        nodes += [plan.active[slot].node_id for slot in sorted(slots) if slot < len(plan.active)]
    return tuple(dict.fromkeys(filter(None, nodes)))[:_MAX_NEEDED]
