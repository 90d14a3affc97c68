"""Choose the snapshot or checkpoint that a new generation restores (see also ``lmres.gemini.protocol.restore``).

A plan that starts workers names the step to restore, so the planner must know what every live vault holds *after* the
failure. Each agent freezes its vault as soon as a plan is imminent, and publishes a ``SnapshotInventory``. An inventory
is valid if it is from the current generation and incarnation. If the group has formed, the inventory must also be newer
than the ``Formed`` record, because the workers had captured nothing before then.

The wait for inventories is bounded. A member without heartbeats is declared lost when its lease expires. A member that
sends heartbeats but no inventory is skipped after ``INVENTORY_TIMEOUT_MS``. A standby with late heartbeats is awaited
only if the plan would use it, or if the training state would otherwise be lost. A missing inventory is never treated as
empty, however. If nothing else can be restored, the run waits for it and eventually stops (``incomplete_inventories``).

In a large run, each vault reports only the checkpoint files of its local ranks. If these inventories offer nothing to
restore, the run waits in the same way for the first decider's vault to scan the whole directory. It also waits, for at
most ``CHECKPOINT_SCAN_TIMEOUT_MS``, if an older step is restorable but a departed node's files may complete a newer
one.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial

from lmres.gemini.protocol.inventory import (
    SnapshotInventory,
    SnapshotKey,
    SuspectStepRange,
    encode_topology,
    newest_first,
    parse_topology,
)
from lmres.gemini.protocol.restore import (
    NothingToRestore,
    RestoreChoice,
    SnapshotIndex,
    choose_restore_step,
    choose_suspect_step,
)
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, format_names
from lmres.rendezvous.protocol.records import Formed, PreemptionNotice, RunConfig
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.failures import failure_traits

INVENTORY_TIMEOUT_MS = 10_000
"""How long a member that sends heartbeats may take to report its inventory."""
CHECKPOINT_SCAN_TIMEOUT_MS = 60_000
"""The minimum time that a job allows for scanning the checkpoint directory."""
TRUST_NOTHING = (0, 0)
"""A value for the newest trusted snapshot key (step, origin) that excludes all snapshots."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpointing:
    """The snapshot and checkpoint settings that the protocol needs from the policy.

    Attributes:
        enabled: Whether snapshots are taken and restored.
        replicas: The policy's ``checkpoint.replicas``.
        exact: Whether the run must stop if it cannot resume exactly.
        accepts_any: Whether the run may continue with less state than its snapshot has.
        resumes_unchanged_program: Whether the workers seek, so that ``workers.resume: declared`` is an alternative.
        directory: The checkpoint directory, or None if snapshots are not persisted.
        keep_every: The interval in steps between permanently retained checkpoints, or 0 if there are none.
    """

    enabled: bool = False
    replicas: int = 2
    exact: bool = False
    accepts_any: bool = False
    resumes_unchanged_program: bool = False
    directory: str | None = None
    keep_every: int = 0

    @staticmethod
    def from_policy(policy: Policy | None) -> Checkpointing:
        """Extract the settings from a policy. Without a policy, the workers run without lmres and take no snapshots."""
        if policy is None:
            return Checkpointing()
        enabled = policy.checkpoint.enabled
        durable = policy.checkpoint.durable
        return Checkpointing(
            enabled=enabled,
            replicas=policy.checkpoint.replicas,
            exact=policy.recovery.accept == "exact" and policy.mode != "quorum",  # replicas heal without a snapshot
            accepts_any=policy.recovery.accept == "any",
            resumes_unchanged_program=policy.workers.resume != "declared" and policy.mode != "quorum",
            directory=durable.directory if enabled else None,
            keep_every=(durable.keep_every or 0) if durable.directory else 0,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """The snapshot or checkpoint that a plan restores, or the reason why there is none.

    Attributes:
        source: Where each slot restores its state from.
        origin: The origin of the snapshots that the new generation will capture.
        step: The step to restore, or 0 if nothing is restored.
        from_origin: The origin of the snapshot to restore.
        trust: How well the snapshot was checked for corruption.
        description: What is restored, or why nothing is, for the plan's reason.
        newest_key: The key of the newest complete snapshot, even if it is banned. None if there is none.
        is_lost: Whether training state existed but cannot be restored.
        has_topology_mismatch: Whether nothing can be restored because the snapshots have a different topology.
        suspect_ranges: The snapshots that neither this plan nor a later one may restore.
        unreported_note: A clause that names the nodes without an inventory. It is also part of ``description``.
        holders: For each slot, the nodes whose vaults it needs for the restore (see ``Plan.holders``).
        incomplete: Newer snapshots of which only some parts were reported.
        topology: The topology of the group that captured the snapshot. Empty if it equals that of the new group.
        is_finished: Whether the checkpoint is marked as the final state of a successful job.
        is_suspect: Whether the snapshot is restored only because no trusted one was reported.
    """

    source: dict[str, str]
    origin: int
    step: int = 0
    from_origin: int = 0
    trust: str = "none"
    description: str = ""
    newest_key: tuple[int, int] | None = None
    is_lost: bool = False
    has_topology_mismatch: bool = False
    suspect_ranges: tuple[SuspectStepRange, ...] = ()
    unreported_note: str = ""
    holders: dict[str, tuple[str, ...]] = field(default_factory=dict)
    incomplete: tuple[SnapshotKey, ...] = ()
    topology: str = ""
    is_finished: bool = False
    is_suspect: bool = False


def valid_inventories(view: StoreView, generation: int) -> tuple[SnapshotInventory, ...]:
    """Return the up-to-date inventories of the live vaults for a generation, sorted by node id."""
    live = (
        (stored.revision, h) for stored, h in view.scan(SnapshotInventory) if view.is_live(h.node_id, h.incarnation)
    )
    fresh = (inventory for revision, inventory in live if _is_fresh(view, inventory, revision, generation))
    return view.memoize(("valid inventories", generation), lambda: tuple(fresh))


def _is_fresh(view: StoreView, inventory: SnapshotInventory, revision: int, generation: int) -> bool:
    """Return whether an inventory is from the given generation and does not predate the formation of its group.

    Args:
        view: The records read from the store.
        inventory: The inventory to check.
        revision: The store revision at which the inventory was written.
        generation: The expected generation.
    """
    return inventory.generation == generation and revision > view.revision_of(Formed, generation)


def unreported_nodes(view: StoreView, excluded: frozenset[str] = frozenset()) -> tuple[str, ...]:
    """Return the live members that have no valid inventory yet, except those in ``excluded``."""
    accounted_for = {h.node_id for h in valid_inventories(view, view.generation)} | excluded
    return tuple(sorted(m.node_id for m in view.vault_members() if m.node_id not in accounted_for))


@dataclass(frozen=True, slots=True, kw_only=True)
class InventoryReports:
    """The valid inventories received so far, with an index of their snapshots and checkpoints."""

    inventories: tuple[SnapshotInventory, ...]
    index: SnapshotIndex

    @property
    def is_partial(self) -> bool:
        """Whether every vault has read only part of the checkpoint directory."""
        return bool(self.inventories) and all(h.is_partial for h in self.inventories)

    def newer_checkpoint_candidate(self, view: StoreView, newest: Plan, state: ResumePoint) -> SnapshotKey | None:
        """Find an incomplete snapshot, newer than ``state``, whose missing parts may be in unread checkpoint files.

        This applies only to large runs, where scanning the whole directory is slow. A lost host usually leaves an
        incomplete step in memory, so a step qualifies only if other ranks have persisted it, or if a node was preempted
        and may have persisted its local ranks.
        """
        is_fully_listed = any(not h.is_partial and not h.unlisted for h in self.inventories)
        if not state.incomplete or is_fully_listed or not any(h.is_partial for h in self.inventories):
            return None
        preempted = {(notice.node_id, notice.incarnation) for _, notice in view.scan(PreemptionNotice)}
        if any((n.node_id, n.incarnation) in preempted for n in newest.active):
            return state.incomplete[0]
        persisted = (key for key in state.incomplete if any(c.place == "durable" for c in self.index.copies[key]))
        return next(persisted, None)

    def newest_partial_key(self) -> tuple[int, int] | None:
        """Return the newest snapshot key that all vaults with finite in-memory snapshots have in common, or None.

        The snapshot may be incomplete, but a vault that has not reported may hold the rest.
        """
        vault_copies = []
        for inventory in self.inventories:
            copies = [copy for copy in inventory.copies if copy.place == "memory" and copy.finite]
            if copies:
                vault_copies.append(copies)
        if not vault_copies:
            return None

        vault_keys = [{copy.key for copy in copies} for copies in vault_copies]
        for key in newest_first(vault_copies[0]):
            if all(key in keys for keys in vault_keys):
                return key
        return None

    @staticmethod
    def from_view(view: StoreView) -> InventoryReports:
        inventories = valid_inventories(view, view.generation)
        return view.memoize(
            "known", lambda: InventoryReports(inventories=inventories, index=SnapshotIndex.build(inventories))
        )


def incomplete_inventories(view: StoreView, reports: InventoryReports) -> dict[str, str]:
    """Map each live member that may hold unreported snapshots or checkpoints to a description of what is missing."""
    reasons = dict.fromkeys(unreported_nodes(view), "has not reported its snapshots")
    for node_id, error in reports.index.unlisted.items():
        reasons[node_id] = f"has not read the checkpoint directory ({error})"
    if not reasons and reports.is_partial:
        first_decider = view.decider_order()[0]
        return {first_decider: "has not read the checkpoint files of all ranks"}
    return reasons


def is_from_previous_job(view: StoreView, newest: Plan, steps_made: int) -> bool:
    """Return whether this job resumed from an earlier job's checkpoint and has not completed a new step since."""
    first_plan = view.get(Plan, 1)
    if first_plan is None or not newest.recovery_step or newest.recovery_origin >= first_plan.origin:
        return False
    return max(steps_made, newest.steps_made) <= first_plan.recovery_step


def newest_trusted(view: StoreView, newest: Plan) -> tuple[int, int] | None:
    """Return the newest snapshot key that this generation's evidence still trusts, or None if it sets no limit."""
    return min((e.trusted for e in view.failures(newest.generation) if e.trusted is not None), default=None)


def next_suspect_ranges(newest: Plan | None, trusted: tuple[int, int] | None) -> tuple[SuspectStepRange, ...]:
    """Compute the ranges of snapshots that the next plan must not restore.

    Ranges carry over from plan to plan, because checkpoints of those steps may still exist.

    Args:
        newest: The newest committed plan, or None before the first plan.
        trusted: The newest snapshot key that may be restored. Later snapshots become suspect. None adds no range.
    """
    if newest is None:
        return ()
    if trusted is None:
        return newest.doubts
    step, origin = trusted
    new_range = SuspectStepRange(step=step, origin=origin, until=newest.origin)
    return (*(d for d in newest.doubts if (d.step, d.origin) < trusted), new_range)


def choose_resume_point(
    view: StoreView,
    config: RunConfig,
    newest: Plan | None,
    active: Iterable[ActiveNode],
    reports: InventoryReports,
    *,
    trusted: tuple[int, int] | None = None,
    may_reshard: bool = False,
    is_requested: bool = False,
) -> ResumePoint:
    """Pick the newest snapshot or checkpoint that all ranks can restore, from the inventories received so far.

    A suspect snapshot is chosen only as a last resort, once all inventories have arrived.

    Args:
        view: The records read from the store.
        config: The settings that all agents of the run share.
        newest: The newest committed plan, or None before the first plan.
        active: The active nodes of the next generation.
        reports: The inventories that the vaults have reported.
        trusted: The newest snapshot key that may be restored. None allows any snapshot, and ``TRUST_NOTHING`` starts
            the program without one.
        may_reshard: Whether the snapshot may be from a different world size.
        is_requested: Whether the operator asked for ``trusted``, which is then restored even if it was banned after a
            failure.

    Returns:
        The resume point. Its step is 0 if nothing can be restored.
    """
    slots = {n.slot: n.node_id for n in active}
    suspect_ranges = next_suspect_ranges(newest, trusted)
    silent = unreported_nodes(view)
    last_origin = max((key.origin for key in reports.index.copies), default=0)
    if newest is not None:
        last_origin = max(last_origin, newest.origin)
    origin = last_origin + 1
    unreported_note = f"; without a report from {format_names(silent)}" if silent else ""
    is_corrupt = any(failure_traits(e.cause.failure_class).invalidates_state for e in view.failures(view.generation))
    banned = frozenset((b.step, b.origin) for b in view.banned_snapshots())
    if is_requested:
        banned -= {trusted}

    def pick(
        suspect_ranges: tuple[SuspectStepRange, ...],
        trusted: tuple[int, int] | None = None,
        banned: frozenset[tuple[int, int]] = banned,
    ) -> RestoreChoice | NothingToRestore:
        choose_snapshot = partial(
            choose_restore_step,
            reports.index,
            slots=slots,
            local_world_size=config.local_world_size,
            topology=encode_topology(nodes=len(slots), local_world_size=config.local_world_size),
            banned=banned,
            trusted=trusted,
            suspect_ranges=suspect_ranges,
        )
        choice = choose_snapshot(can_reshard=view.group is None)  # healing needs the same topology in all replicas
        if isinstance(choice, RestoreChoice) and not may_reshard:
            shape = parse_topology(choice.topology)
            if shape is not None and shape.world_size != len(slots) * config.local_world_size:
                return choose_snapshot()
        return choice

    choice = pick(suspect_ranges, trusted)
    ignoring_bans = choice
    if banned:
        ignoring_bans = pick(suspect_ranges, trusted, banned=frozenset())
    newest_key = None
    if isinstance(ignoring_bans, RestoreChoice):
        newest_key = (ignoring_bans.step, ignoring_bans.origin)

    has_all_reports = not unreported_note and not reports.is_partial
    is_suspect = isinstance(choice, NothingToRestore)
    if newest is not None:
        if isinstance(choice, RestoreChoice):
            if trusted is None and is_corrupt:
                choice = replace(choice, trust="unverified")
        elif suspect_ranges and trusted != TRUST_NOTHING and has_all_reports:
            last_resort = choose_suspect_step(pick, newest.doubts, suspect_ranges)
            if last_resort is not None:
                choice, suspect_ranges = last_resort

    if isinstance(choice, NothingToRestore):
        source = {str(slot): "none" for slot in slots}
        empty_state = ResumePoint(
            source=source,
            origin=origin,
            newest_key=newest_key,
            suspect_ranges=suspect_ranges,
            unreported_note=unreported_note,
        )
        return _explain_no_restore(empty_state, choice, view, reports.index, is_requested=trusted == TRUST_NOTHING)
    return ResumePoint(
        step=choice.step,
        from_origin=choice.origin,
        source={str(s): name for s, name in choice.source.items()},
        trust=choice.trust,
        origin=origin,
        description=f"resumes at {choice.reason}{unreported_note}",
        newest_key=newest_key or (choice.step, choice.origin),
        suspect_ranges=suspect_ranges,
        holders={str(s): nodes for s, nodes in choice.holders.items()},
        incomplete=choice.incomplete,
        topology=choice.topology,
        is_finished=any(copy.is_finished for copy in reports.index.copies[SnapshotKey(choice.step, choice.origin)]),
        is_suspect=is_suspect,
    )


def _explain_no_restore(
    empty_state: ResumePoint, choice: NothingToRestore, view: StoreView, index: SnapshotIndex, *, is_requested: bool
) -> ResumePoint:
    """Complete a resume point that restores nothing with the reason, and with whether training state was lost.

    State does not count as lost if it is skipped on purpose, or if the run has started over and trusts none of it.

    Args:
        empty_state: The resume point to complete.
        choice: The result of the unsuccessful search for a snapshot.
        view: The records read from the store.
        index: The snapshots and checkpoints in the reported inventories.
        is_requested: Whether the caller asked to start without a snapshot.
    """
    newest = view.newest_plan()
    unreported_note = empty_state.unreported_note
    was_complete = choice.is_state_lost
    if newest is None and not choice.is_incompatible:
        # A job that is killed while writing its first checkpoint leaves a lineage with one incomplete step, which is
        # not lost state. A rescue may leave several incomplete steps, so rescued copies are not counted.
        lineages = [copies[0].lineage for copies in index.copies.values() if not copies[0].is_rescued]
        has_full_copy = any(copy.for_all for copies in index.copies.values() for copy in copies)
        has_several_steps = len(set(lineages)) < len(lineages)
        was_complete = has_full_copy or (bool(index.nodes_with_progress) and (not index.copies or has_several_steps))

    started_over = newest is not None and not newest.recovery_step and bool(index.copies)
    from_zero = is_requested
    if started_over and not from_zero:
        from_zero = all(any(suspect.covers(key) for suspect in empty_state.suspect_ranges) for key in index.copies)
    is_lost = not from_zero and (was_complete or (newest is not None and newest.recovery_step > 0))
    refused = choice.is_incompatible and not from_zero

    reason = choice.reason
    if is_lost and not was_complete:
        reason = f"no node has a copy of the state any more ({reason})"
    if refused:
        description = f"{reason}{unreported_note}; restart with the previous number of nodes and workers per node"
    elif not is_lost:
        description = f"begins at step 0: {reason}{unreported_note}"
    elif index.has_files:
        description = f"{reason}{unreported_note}"
    elif set_aside := _last_set_aside(view, newest):
        step, _ = set_aside
        description = (
            f"no state is left to restore after the snapshot of step {step} was set aside in files{unreported_note}"
        )
    else:
        description = f"{reason}{unreported_note}; set {view.option_names.checkpoints} to keep checkpoints on disk"
    return replace(
        empty_state,
        description=description,
        is_lost=is_lost or refused,
        has_topology_mismatch=refused,
        incomplete=choice.incomplete,
    )


def _last_set_aside(view: StoreView, plan: Plan | None) -> tuple[int, int] | None:
    """Return the key of the snapshot that was last set aside in files, unless a plan has restored a snapshot since."""
    while plan is not None and not plan.recovery_step:
        if plan.set_aside is not None:
            return plan.set_aside
        plan = view.get(Plan, plan.generation - 1)
    return None
