"""Find the state that a new generation restores, from the reports of the vaults (``lmres.gemini.protocol.restore``).

A plan that starts workers names the step to restore. So the decision must know what every live vault holds *after* the
failure. Each agent freezes its vault as soon as it sees that a plan is coming, and publishes what it holds
(``SnapshotInventory``). A report counts if it is from this generation and incarnation. If the group has formed, the report must
also be newer than that, because before it the workers had not captured anything.

The wait for reports has a limit. A silent member is declared lost when its lease expires. A member that sends
heartbeats but no report is skipped after ``INVENTORY_TIMEOUT_MS``. A silent standby is waited for only if the plan would use it,
or if the state would be lost without it. But a missing report never counts as "no state": if nothing else can be
restored, the run waits for it, and in the end stops (``unknown``).

In a large run each vault reports only the files of its own ranks. If nothing can be restored from these reports, the
run waits in the same way for the first decider, whose vault then reads the whole directory. If an older state can
be restored, but the files of a departed node may complete a newer one, it waits too, but only for ``CHECKPOINT_SCAN_TIMEOUT_MS``.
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
"""How long a member that sends heartbeats may take to report what it holds."""
CHECKPOINT_SCAN_TIMEOUT_MS = 60_000
"""How long a job waits at least to learn what is in the durable directory."""
TRUST_NOTHING = (0, 0)
"""A limit (step, origin) for trusted snapshots that excludes all of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpointing:
    """Whether and how states are kept. ``replicas``: as in the policy.

    ``exact``: end the run if it can not continue from its exact step. ``directory``: for files, None if there are none.
    """

    enabled: bool = False
    replicas: int = 2
    exact: bool = False
    directory: str | None = None

    @staticmethod
    def from_policy(policy: Policy | None) -> Checkpointing:
        """Return the settings of a policy. Without a policy, workers run without our parts and no state is captured."""
        if policy is None:
            return Checkpointing()
        enabled = policy.checkpoint.enabled and policy.workers.resume != "none"
        return Checkpointing(
            enabled=enabled,
            replicas=policy.checkpoint.replicas,
            exact=policy.workers.resume == "exact" and policy.mode != "quorum",  # a replica needs no stored state
            directory=policy.checkpoint.durable.directory if enabled else None,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """The state that a plan restores. ``words``: the end of the plan's reason.

    - ``origin``: marks the states that the new generation will capture.
    - ``silence``: names the nodes that have not reported what they hold; it is also part of ``words``.
    - ``newest``: the newest complete state, also if it is banned; None if there is none.
    - ``lost``: there was a state, but none can be restored; ``words`` say why.
    - ``refused``: none can be restored because the states are from a group of another shape.
    - ``incomplete``: newer states of which only parts are reported.
    - ``topology``: the shape of the group that has captured the state, "" if it is the new group's.
    - ``is_finished``: its files say that a job has ended well with it.
    - ``is_suspect``: it is restored only because no trusted state is reported.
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
    """Return the valid reports of the live vaults, sorted by node id."""
    live = (
        (stored.revision, h) for stored, h in view.scan(SnapshotInventory) if view.is_live(h.node_id, h.incarnation)
    )
    fresh = (inventory for revision, inventory in live if _is_fresh(view, inventory, revision, generation))
    return view.memoize(("valid holdings", generation), lambda: tuple(fresh))


def _is_fresh(view: StoreView, inventory: SnapshotInventory, revision: int, generation: int) -> bool:
    return inventory.generation == generation and revision > view.revision_of(Formed, generation)


def unreported_nodes(view: StoreView, excluded: frozenset[str] = frozenset()) -> tuple[str, ...]:
    """Return the live members, except those in ``but``, that have not reported yet what they hold."""
    accounted_for = {h.node_id for h in valid_inventories(view, view.generation)} | excluded
    return tuple(sorted(m.node_id for m in view.vault_members() if m.node_id not in accounted_for))


@dataclass(frozen=True, slots=True, kw_only=True)
class InventoryReports:
    """The reports received so far and their summary."""

    inventories: tuple[SnapshotInventory, ...]
    index: SnapshotIndex

    @property
    def is_partial(self) -> bool:
        """Whether there is a directory of which no vault has read all."""
        return bool(self.inventories) and all(h.is_partial for h in self.inventories)

    def newer_checkpoint_candidate(self, view: StoreView, newest: Plan, state: ResumePoint) -> SnapshotKey | None:
        """Return a state newer than ``state`` that files may complete which no vault of a large run has read.

        A lost host usually leaves an incomplete step in memory, and the whole directory is slow to read. So a step
        counts only if other ranks have it in files, or if a node was told to end, because it writes its own ranks.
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
        """Return the newest state of which each vault with any state has a part. A silent one may have the rest."""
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
    """Return the live members that may have a state that is not in the reports, each with the reason."""
    reasons = dict.fromkeys(unreported_nodes(view), "has not reported its snapshots")
    for node_id, error in reports.index.unlisted.items():
        reasons[node_id] = f"has not read the checkpoint directory ({error})"
    if not reasons and reports.is_partial:
        first_decider = view.decider_order()[0]
        return {first_decider: "has not read the checkpoint files of all ranks"}
    return reasons


def is_from_previous_job(view: StoreView, newest: Plan, steps_made: int) -> bool:
    """Return whether this job began with a state of an earlier one and has made no step. ``made``: the newest step."""
    first_plan = view.get(Plan, 1)
    if first_plan is None or not newest.recovery_step or newest.recovery_origin >= first_plan.origin:
        return False
    return max(steps_made, newest.steps_made) <= first_plan.recovery_step


def newest_trusted(view: StoreView, newest: Plan) -> tuple[int, int] | None:
    """Return the newest state that the evidence of this generation allows to restore. None: it allows any."""
    limits = [e.trusted for e in view.failures(newest.generation) if e.trusted is not None]
    # Agents of earlier releases report (0, 0) if they trust nothing, but a doubt never leads back to step 0.
    return min(((step, origin) for step, origin in limits if step), default=None)


def next_suspect_ranges(newest: Plan | None, trusted: tuple[int, int] | None) -> tuple[SuspectStepRange, ...]:
    """Return the states that must not be restored: those of the newest plan, and the new ones.

    They stay in later plans because files of them may still exist. ``trusted``: the newest state of this generation
    that may be restored.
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
    """Return the state to restore, from the reports received so far.

    ``trusted``: the newest state that may be restored, None for any. (0, 0): none may, and the run begins again.
    ``reshards``: it may be of another number of ranks.
    ``is_wanted``: the operator asks for that state, so it is restored even if it has led to a failure before.
    """
    slots = {n.slot: n.node_id for n in active}
    doubts = next_suspect_ranges(newest, trusted)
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
        doubts: tuple[SuspectStepRange, ...],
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
            suspect_ranges=doubts,
        )
        choice = choose_snapshot(can_reshard=view.group is None)  # replicas heal each other, so they have one shape
        if isinstance(choice, RestoreChoice) and not may_reshard:
            shape = parse_topology(choice.topology)
            if shape is not None and shape.world_size != len(slots) * config.local_world_size:
                return choose_snapshot()
        return choice

    choice = pick(doubts, trusted)
    ignoring_bans = choice
    if banned:
        ignoring_bans = pick(doubts, trusted, banned=frozenset())
    newest_key = None
    if isinstance(ignoring_bans, RestoreChoice):
        newest_key = (ignoring_bans.step, ignoring_bans.origin)

    has_all_reports = not unreported_note and not reports.is_partial
    is_suspect = isinstance(choice, NothingToRestore)
    if newest is not None:
        if isinstance(choice, RestoreChoice):
            if trusted is None and is_corrupt:
                choice = replace(choice, trust="unverified")
        elif doubts and trusted != TRUST_NOTHING and has_all_reports:
            last_resort = choose_suspect_step(pick, newest.doubts, doubts)
            if last_resort is not None:
                choice, doubts = last_resort

    if isinstance(choice, NothingToRestore):
        source = {str(slot): "none" for slot in slots}
        empty_state = ResumePoint(
            source=source, origin=origin, newest_key=newest_key, suspect_ranges=doubts, unreported_note=unreported_note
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
        suspect_ranges=doubts,
        holders={str(s): nodes for s, nodes in choice.holders.items()},
        incomplete=choice.incomplete,
        topology=choice.topology,
        is_finished=any(copy.is_finished for copy in reports.index.copies[SnapshotKey(choice.step, choice.origin)]),
        is_suspect=is_suspect,
    )


def _explain_no_restore(
    empty_state: ResumePoint, choice: NothingToRestore, view: StoreView, index: SnapshotIndex, *, is_requested: bool
) -> ResumePoint:
    """Say why no state is restored. If there was one, it counts as lost, unless none is trusted or that is asked."""
    newest = view.newest_plan()
    unreported_note = empty_state.unreported_note
    was_complete = choice.is_state_lost
    if newest is None and not choice.is_incompatible:
        # A history with a single incomplete step is what a job leaves that was killed while it wrote its first one.
        # A rescue may leave more of them, so its steps do not count.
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
        description = f"{reason}{unreported_note}; set checkpoint.durable.directory to keep checkpoints on disk"
    return replace(
        empty_state,
        description=description,
        is_lost=is_lost or refused,
        has_topology_mismatch=refused,
        incomplete=choice.incomplete,
    )


def _last_set_aside(view: StoreView, plan: Plan | None) -> tuple[int, int] | None:
    """Return the state that was set aside last, if no plan has restored one since."""
    while plan is not None and not plan.recovery_step:
        if plan.set_aside is not None:
            return plan.set_aside
        plan = view.get(Plan, plan.generation - 1)
    return None
