"""Summarize a run's members in a single record, so that most agents need not read every registration.

The decider that commits the first plan writes the ``Roster`` in the same transaction. Agents that are not deciders read
the roster instead of all ``Member`` and ``VaultAddress`` records, and follow later changes to those records as usual.
The roster contains only what these agents need: addresses, failure domains and the order of registration.
"""

from __future__ import annotations

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import KEY_PATTERNS, Member, RemovedKeys, Roster, RosterRow, VaultAddress
from lmres.rendezvous.protocol.view import StoredRecord, StoreView

NON_ROSTER_TYPES = tuple(
    kind
    for kind, pattern in KEY_PATTERNS.items()
    if pattern.path.startswith("reg/") and kind not in (Member, VaultAddress)
)
"""The record types in ``reg`` that the roster does not cover. Few exist at startup, so agents read them directly."""


def build_roster(view: StoreView, plan: Plan) -> Roster:
    """Build the roster for the first plan from the complete view on which that plan is based."""
    members = {member.node_id: member for _, member in view.scan(Member)}
    active = [members.pop(node.node_id) for node in plan.active if node.node_id]
    rows = tuple(_roster_row(view, member) for member in (*active, *members.values()))
    others = tuple((member.node_id, member.incarnation) for member in members.values())
    return Roster(revision=view.revision, others=others, rows=rows)


def _roster_row(view: StoreView, member: Member) -> RosterRow:
    vault_address = view.get_current(VaultAddress, member.node_id)
    if vault_address is None:
        vault = None
    elif vault_address.address == member.address:
        vault = ("", vault_address.port, vault_address.group)
    else:
        vault = (vault_address.address, vault_address.port, vault_address.group)

    domain = "" if member.failure_domain == member.node_id else member.failure_domain
    return RosterRow(view.revision_of(Member, member.node_id), member.address, member.pulse_port, domain, vault)


def usable_roster(view: StoreView) -> Roster | None:
    """Return the roster, or None if it is missing, is corrupt, or may list a node whose records were pruned."""
    roster = view.get(Roster)
    if roster is None or view.get(Plan, 1) is None or view.revision_of(RemovedKeys):
        return None
    if len(_member_identities(view, roster)) == len(roster.rows):
        return roster
    return None


def _member_identities(view: StoreView, roster: Roster) -> list[tuple[str, str]]:
    """Return the node id and incarnation that belong to each row of the roster."""
    plan = view.get(Plan, 1)
    assert plan is not None
    active = [(node.node_id, node.incarnation) for node in plan.active if node.node_id]
    return [*active, *roster.others]


def apply_roster(view: StoreView, roster: Roster) -> None:
    """Expand the roster into ``Member`` and ``VaultAddress`` records and add them to ``view``.

    Newer records in the view are kept. The added records have a ``create_revision`` of 0.
    """

    def add(record: Member | VaultAddress, revision: int) -> None:
        key = view.keys.key(type(record), record.node_id)
        if view.mod_revision(key) < revision:
            view.insert(type(record), key, StoredRecord(record=record, revision=revision, create_revision=0))

    for (node_id, incarnation), row in zip(_member_identities(view, roster), roster.rows, strict=True):
        member = Member(
            node_id=node_id,
            incarnation=incarnation,
            address=row.address,
            pulse_port=row.pulse_port,
            failure_domain=row.failure_domain or node_id,
            host="unknown",
            boot_id="",
            pid=0,
            pid_start=0,
        )
        add(member, row.registered)
        if row.vault is not None:
            address, port, group = row.vault
            vault_address = VaultAddress(
                node_id=node_id, incarnation=incarnation, address=address or row.address, port=port, group=group
            )
            add(vault_address, roster.revision)
