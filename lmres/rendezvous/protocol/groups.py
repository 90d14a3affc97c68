"""The groups of a run in ``mode: quorum``. A *group* is the slots of one replica; its workers start and stop together.

A plan of the run has a *part* for each group that it starts or stops, and leaves the others as they are. ``group_view``
shows the records of one group as if it were a run in ``mode: restart``: its parts are the plans, its slots count
from 0, and it sees its own nodes and those without a slot. So each rule about one group of workers exists once.

The workers commit their ``Epoch`` themselves. For the agents it is one more fact.
"""

from collections.abc import Collection
from dataclasses import replace

from lmres.gemini.protocol.inventory import Holdings
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import PLACES, Done, Epoch, Evidence, GroupBanned, GroupFormed, Stepped
from lmres.rendezvous.protocol.view import Stored, View

_OF_ALL = (records.RunConfig, records.Finished, records.Removed, records.StopRequest, records.OwnCheckpoint)
_OF_NODE = (records.Member, records.Gone, records.Hold, records.PreemptionNotice, records.HostHealth)
_Entries = list[tuple[str, Stored]]


def group_of(view: View, node_id: str) -> int | None:
    """Return the group in which the newest plan gives this node a slot, whether or not its agent still lives."""
    plan = view.newest_plan()
    if plan is None or not plan.generations:
        return None
    size = len(plan.active) // len(plan.generations)
    groups = view.derived("groups", lambda: {n.node_id: n.slot // size for n in plan.active if n.node_id})
    return groups.get(node_id)


def group_view(view: View, group: int | None) -> View:
    """Return the records of one group. None stands for the whole run. It is the same object until they change."""
    if group is None:
        return view
    found = view.derived(("group", group), lambda: _group_view(view, group))
    found.revision = view.revision
    return found


def group_views(view: View) -> list[View]:
    """Return the view of each group. A run in ``mode: restart`` is its own only group."""
    plan = view.newest_plan()
    if plan and plan.generations:
        return [group_view(view, n) for n in range(len(plan.generations))]
    return [view]


def _group_view(view: View, group: int) -> View:
    plan = view.newest_plan()
    sorted_out = view.derived("by group", lambda: _sort_out(view))
    entries = [*sorted_out.get(None, ()), *sorted_out.get(group, ())]
    basis = (entries, plan.quarantined if plan is not None else ())
    if group in view.parts and view.parts[group][0] == basis:
        return view.parts[group][1]
    own = View(keys=view.keys, group=group)
    newest = plan.generations[group] if plan and plan.generations else 0
    for key, stored in entries:
        record = stored.record
        if isinstance(record, GroupFormed):
            own.keep(records.Formed, view.keys.of(records.Formed, record.generation), stored)
        elif isinstance(record, GroupBanned):
            own.keep(records.Banned, key, stored)
        elif not isinstance(record, Plan):
            own.keep(type(record), key, stored)
        elif view.get(Plan, newest) is not None:  # else an older part would seem to be in force
            part = next(part for part in record.parts if part.group == group)
            held = basis[1] if part.generation == newest else record.quarantined
            part = replace(part, plan_id=record.plan_id, standby=record.standby, quarantined=held)
            own.keep(Plan, key, replace(stored, record=part))
    view.parts[group] = basis, own
    return own


def _sort_out(view: View) -> dict[int | None, _Entries]:
    """Return the records by their group. Those under None concern each group."""
    owners: dict[int, dict[str, int | None]] = {}
    for plan in view.plans_after(0):
        owners[plan.generation] = {n.node_id: part.group for part in plan.parts for n in part.active if n.node_id}
        if len(plan.parts) == 1:
            owners[plan.generation][""] = plan.parts[0].group
    found: dict[int | None, _Entries] = {}
    for entry in view.stored.items():
        for group in _groups_of(view, entry[1].record, owners):
            found.setdefault(group, []).append(entry)
    return found


def _groups_of(view: View, record: object, owners: dict[int, dict[str, int | None]]) -> Collection[int | None]:
    if isinstance(record, _OF_ALL):
        return (None,)
    if isinstance(record, _OF_NODE) and view.newest_plan() is None:  # else each group would have all nodes
        return _groups_of(view, view.get(Holdings, record.node_id), owners)
    if isinstance(record, _OF_NODE):
        return (group_of(view, record.node_id),)
    if isinstance(record, Holdings | records.VaultAddress):
        return (record.group,) if record.group is not None else ()
    if isinstance(record, GroupFormed | GroupBanned | records.LeaveRequest):
        return (record.group,)
    if isinstance(record, Plan):
        return [part.group for part in record.parts]
    if record is None or not PLACES[type(record)].is_of_generation:
        return ()
    names: tuple[str, ...] = (getattr(record, "node_id", ""),)
    if isinstance(record, Evidence):  # it counts for the group of its suspect, but bad numbers spread to the witness
        if record.cause.trouble:
            names = (record.reporter,)
        else:
            names = (record.cause.node_id, record.reporter)
    groups = owners.get(getattr(record, "generation", 0), {})
    return [groups[name] for name in (*names, "") if name in groups][:1]


# -- what a group is doing --------------------------------------------------------------------------------------------


def is_complete(own: View) -> bool:
    """Return whether a live node holds each slot of this group."""
    plan = own.newest_plan()
    return plan is not None and all(own.is_live(n.node_id, n.incarnation) for n in plan.active)


def have_all(own: View, kind: type[Done] | type[Stepped]) -> bool:
    """Return whether each node of this group has written this record since its workers were started."""
    plan = own.newest_plan()
    return plan is not None and all(own.get(kind, plan.generation, n.node_id) is not None for n in plan.active)


def training(view: View) -> tuple[int, ...]:
    """Return the groups that have the training state now: they take part, have made a step, and nothing has failed."""

    def trains(own: View) -> bool:
        is_over = own.by_node(Done, own.generation) or own.has_failed()
        return not is_over and is_complete(own) and have_all(own, Stepped)

    epoch = view.get(Epoch)
    plan = view.newest_plan()
    if epoch and plan:
        members = [n for n in epoch.slots if 0 <= n < len(plan.generations)]
    else:
        members = []
    return view.derived("training", lambda: tuple(n for n in members if trains(group_view(view, n))))


def all_start_again(view: View) -> bool:
    """Return whether there are several groups, the workers of each are lost, and each has the nodes to start again."""
    views = group_views(view)
    are_lost = all(own.has_failed() or own.formed(own.generation) is None for own in views)
    return len(views) > 1 and are_lost and all(map(is_complete, views))


# -- what agents change in the epoch ----------------------------------------------------------------------------------


def asked_to_leave(epoch: Epoch, group: int) -> Epoch:
    """Return the epoch in which all members meet once more, and then this one leaves."""
    members = tuple(replace(member, leaves=member.leaves or member.slot == group) for member in epoch.members)
    return replace(epoch, number=epoch.number + 1, members=members)


def cleared(epoch: Epoch, groups: Collection[int | None]) -> Epoch | None:
    """Return the epoch without the last workers of these groups, which start again. None if nothing changes.

    They have not finished either, even if they thought so: a process can not see its own exit code.
    """
    members = tuple(member for member in epoch.members if member.slot not in groups)
    finished = tuple(slot for slot in epoch.finished if slot not in groups)
    is_same = (members, finished) == (epoch.members, epoch.finished)
    if is_same:
        return None
    return Epoch(number=epoch.number + 1, members=members, finished=finished)
