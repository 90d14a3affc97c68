"""Views of the store's records for individual replica groups in quorum mode.

A *group* consists of the slots of one replica, whose workers start and stop together. A plan has a sub-plan in
``Plan.parts`` for each group that it starts or stops, and does not affect the other groups.

``group_view`` presents one group as if it were a run in ``mode: restart``: its sub-plans are the plans, its slots start
at 0, and its members are the group's nodes plus the nodes without a slot. Both modes can therefore share the planner's
rules.

The workers commit the membership ``Epoch`` themselves. Agents read it like any other report.
"""

from collections.abc import Collection
from dataclasses import replace

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import (
    KEY_PATTERNS,
    Done,
    Epoch,
    Evidence,
    GroupBanned,
    GroupFormed,
    Stepped,
    TrainingStarted,
)
from lmres.rendezvous.protocol.view import StoredRecord, StoreView

_RUN_RECORD_TYPES = (
    records.RunConfig,
    records.Finished,
    records.RemovedKeys,
    records.StopRequest,
    records.UserCheckpointUse,
)
_NODE_RECORD_TYPES = (records.Member, records.Gone, records.NodeOverride, records.PreemptionNotice, records.HostHealth)
_Entries = list[tuple[str, StoredRecord]]


def group_of(view: StoreView, node_id: str) -> int | None:
    """Return the group in which the node has a slot in the newest plan, even if its agent is gone, or None."""
    plan = view.newest_plan()
    if plan is None or not plan.generations:
        return None
    group_size = len(plan.active) // len(plan.generations)
    group_by_node = view.memoize(
        "groups", lambda: {node.node_id: node.slot // group_size for node in plan.active if node.node_id}
    )
    return group_by_node.get(node_id)


def group_view(view: StoreView, group: int | None) -> StoreView:
    """Return the view of one replica group, or ``view`` itself if ``group`` is None.

    The same object is returned until the group's records change.
    """
    if group is None:
        return view
    subview = view.memoize(("group", group), lambda: _build_group_view(view, group))
    subview.revision = view.revision
    return subview


def group_views(view: StoreView) -> list[StoreView]:
    """Return the view of each replica group. In ``mode: restart``, the whole run is the only group."""
    plan = view.newest_plan()
    if plan and plan.generations:
        return [group_view(view, group) for group in range(len(plan.generations))]
    return [view]


def _build_group_view(view: StoreView, group: int) -> StoreView:
    plan = view.newest_plan()
    entries_by_group = view.memoize("by group", lambda: _partition_by_group(view))
    entries = [*entries_by_group.get(None, ()), *entries_by_group.get(group, ())]
    current_quarantines = plan.quarantined if plan is not None else ()

    cache_key = (entries, current_quarantines)
    if group in view.cached_group_views:
        cached_key, cached_view = view.cached_group_views[group]
        if cached_key == cache_key:
            return cached_view

    subview = StoreView(keys=view.keys, group=group)
    newest_generation = 0
    if plan and plan.generations:
        newest_generation = plan.generations[group]
    for key, stored in entries:
        record = stored.record
        if isinstance(record, GroupFormed):
            subview.insert(records.Formed, view.keys.key(records.Formed, record.generation), stored)
        elif isinstance(record, GroupBanned):
            subview.insert(records.Banned, key, stored)
        elif not isinstance(record, Plan):
            subview.insert(type(record), key, stored)
        elif view.get(Plan, newest_generation) is not None:  # otherwise an older sub-plan would appear current
            part = next(part for part in record.parts if part.group == group)
            if part.generation == newest_generation:
                quarantines = current_quarantines
            else:
                quarantines = record.quarantined
            part = replace(part, plan_id=record.plan_id, standby=record.standby, quarantined=quarantines)
            subview.insert(Plan, key, replace(stored, record=part))

    view.cached_group_views[group] = (cache_key, subview)
    return subview


def _partition_by_group(view: StoreView) -> dict[int | None, _Entries]:
    """Partition the records by replica group. The records under the key None apply to every group."""
    owners: dict[int, dict[str, int | None]] = {}
    for plan in view.plans_after(0):
        owners[plan.generation] = {
            node.node_id: part.group for part in plan.parts for node in part.active if node.node_id
        }
        if len(plan.parts) == 1:
            owners[plan.generation][""] = plan.parts[0].group

    entries_by_group: dict[int | None, _Entries] = {}
    for entry in view.stored.items():
        _, stored = entry
        for group in _groups_for_record(view, stored.record, owners):
            entries_by_group.setdefault(group, []).append(entry)
    return entries_by_group


def _groups_for_record(
    view: StoreView, record: object, owners: dict[int, dict[str, int | None]]
) -> Collection[int | None]:
    """Return the groups whose views include a record. An element of None stands for every group.

    Args:
        view: The records of the whole run.
        record: The record to assign.
        owners: For each generation, the group of each node in that plan's sub-plans.
    """
    if isinstance(record, _RUN_RECORD_TYPES):
        return (None,)
    if isinstance(record, _NODE_RECORD_TYPES) and view.newest_plan() is None:  # else each group would have all nodes
        return _groups_for_record(view, view.get(SnapshotInventory, record.node_id), owners)
    if isinstance(record, _NODE_RECORD_TYPES):
        return (group_of(view, record.node_id),)
    if isinstance(record, SnapshotInventory | records.VaultAddress):
        return (record.group,) if record.group is not None else ()
    if isinstance(record, GroupFormed | GroupBanned | records.LeaveRequest):
        return (record.group,)
    if isinstance(record, Plan):
        return [part.group for part in record.parts]
    if record is None or not KEY_PATTERNS[type(record)].is_per_generation:
        return ()

    node_ids: tuple[str, ...] = (getattr(record, "node_id", ""),)
    if isinstance(record, Evidence):
        # Evidence belongs to the suspect's group, except that a numerical fault spreads to the reporter's group.
        if record.cause.trouble:
            node_ids = (record.reporter,)
        else:
            node_ids = (record.cause.node_id, record.reporter)

    group_by_node = owners.get(getattr(record, "generation", 0), {})
    for node_id in (*node_ids, ""):  # "" maps to the plan's group if it has only one
        if node_id in group_by_node:
            return (group_by_node[node_id],)
    return ()


# -- group status -----------------------------------------------------------------------------------------------------


def all_slots_live(view: StoreView) -> bool:
    """Return whether a live node holds each slot of this group."""
    plan = view.newest_plan()
    if plan is None:
        return False
    return all(view.is_live(node.node_id, node.incarnation) for node in plan.active)


def all_nodes_reported(view: StoreView, kind: type[Done] | type[Stepped]) -> bool:
    """Return whether every active node of the group has published a ``kind`` record in the current generation."""
    plan = view.newest_plan()
    if plan is None:
        return False
    return all(view.get(kind, plan.generation, node.node_id) is not None for node in plan.active)


def training_groups(view: StoreView) -> tuple[int, ...]:
    """Return the groups that have the live training state.

    Such a group is in the quorum, has completed a step, and has neither failed nor finished.
    """

    def is_training(subview: StoreView) -> bool:
        if subview.by_node(Done, subview.generation) or subview.has_failed():
            return False
        return all_slots_live(subview) and all_nodes_reported(subview, Stepped)

    epoch = view.get(Epoch)
    plan = view.newest_plan()
    if epoch and plan:
        groups = [group for group in epoch.slots if 0 <= group < len(plan.generations)]
    else:
        groups = []
    return view.memoize("training", lambda: tuple(group for group in groups if is_training(group_view(view, group))))


def all_groups_restarting(view: StoreView) -> bool:
    """Return whether the run has several groups that have all lost their workers but have the nodes to restart."""
    views = group_views(view)
    all_workers_lost = all(subview.has_failed() or subview.formed(subview.generation) is None for subview in views)
    return len(views) > 1 and all_workers_lost and all(map(all_slots_live, views))


# -- epoch updates by agents ------------------------------------------------------------------------------------------


def with_leave_request(epoch: Epoch, group: int) -> Epoch:
    """Return the next epoch, in which all members reconcile once more before ``group`` leaves the quorum."""
    members = tuple(replace(member, leaves=member.leaves or member.slot == group) for member in epoch.members)
    return replace(epoch, number=epoch.number + 1, members=members)


def without_groups(epoch: Epoch, groups: Collection[int | None]) -> Epoch | None:
    """Return the next epoch without the restarting ``groups``, or None if that would change nothing.

    The groups are also removed from ``Epoch.finished``. Workers mark themselves as finished before they can know their
    exit code, so they may have failed afterwards.
    """
    members = tuple(member for member in epoch.members if member.slot not in groups)
    finished = tuple(slot for slot in epoch.finished if slot not in groups)
    if members == epoch.members and finished == epoch.finished:
        return None
    return replace(epoch, number=epoch.number + 1, members=members, finished=finished)


def records_before_start(view: StoreView, part: Plan, *, has_fixed_ranks: bool) -> list[Epoch | TrainingStarted]:
    """Return the records that an agent must write before it starts the workers of a sub-plan.

    They remove the previous workers from the quorum, keep workers of other code versions out of it, and make the groups
    that start together wait for each other, so that they resume from the newest saved state.

    Args:
        view: The records of the whole run.
        part: The newest sub-plan of the agent's group.
        has_fixed_ranks: Whether the program sees the ranks of all replicas (``quorum.world: fixed``).
    """
    plan = view.get(Plan, part.generation)
    parts = plan.parts if plan is not None else ()
    starting_groups = []
    for other in parts:
        subview = group_view(view, other.group)
        if subview.generation == part.generation and not subview.formed(subview.generation):
            starting_groups.append(subview.group)

    changes: list[Epoch | TrainingStarted] = []
    epoch = view.get(Epoch) or Epoch(number=0, members=())
    if part.code is not None and epoch.code_version != part.code.number:
        changes.append(Epoch(number=epoch.number + 1, members=(), code_version=part.code.number))
    elif (next_epoch := without_groups(epoch, starting_groups)) is not None:
        changes.append(next_epoch)
    if part.group not in starting_groups:
        return changes

    started = view.get(TrainingStarted)
    if part.trial is not None or part.rejected_code is not None:
        groups = tuple(other.group or 0 for other in parts if other.has_all_nodes)
        required = TrainingStarted(has_begun=False, groups=groups)
        if has_fixed_ranks and 0 not in groups:  # each group runs its setup alone, with rank 0's cached results
            required = TrainingStarted(has_begun=True)
        if part.has_all_nodes and started != required:
            changes.append(required)
    elif started is not None and started.has_begun and (len(parts) > 1 or all_groups_restarting(view)):
        changes.append(TrainingStarted(has_begun=False))
    return changes
