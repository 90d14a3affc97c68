"""Find the state that a new generation restores, from the reports of the vaults (``lmres.gemini.protocol.restore``).

A plan that starts workers names the step to restore. So the decision must know what every live vault holds *after* the
failure. Each agent freezes its vault as soon as it sees that a plan is coming, and publishes what it holds
(``Holdings``). A report counts if it is from this generation and incarnation. If the group has formed, the report must
also be newer than that, because before it the workers had not captured anything.

The wait for reports has a limit. A silent member is declared lost when its lease expires. A member that sends
heartbeats but no report is skipped after ``REPORT_MS``. A silent standby is waited for only if the plan would use it,
or if the state would be lost without it. But a missing report never counts as "no state": if nothing else can be
restored, the run waits for it, and in the end stops (``unknown``).

In a large run each vault reports only the files of its own ranks. If nothing can be restored from these reports, the
run waits in the same way for the first decider, whose vault then reads the whole directory. If an older state can
be restored, but the files of a departed node may complete a newer one, it waits too, but only for ``FILES_MS``.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial

from lmres.gemini.protocol.inventory import Doubt, Holdings, Key, group_shape, newest_first, topology_text
from lmres.gemini.protocol.restore import NothingToRestore, RestoreChoice, Stock, choose, choose_despite
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, some_names
from lmres.rendezvous.protocol.records import Formed, PreemptionNotice, RunConfig
from lmres.rendezvous.protocol.view import View
from lmres.scout.failures import traits_of

REPORT_MS = 10_000
"""How long a member that sends heartbeats may take to report what it holds."""
FILES_MS = 60_000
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
    def of(policy: Policy | None) -> Checkpointing:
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
class Resume:
    """The state that a plan restores. ``words``: the end of the plan's reason.

    - ``origin``: marks the states that the new generation will capture.
    - ``silence``: names the nodes that have not reported what they hold; it is also part of ``words``.
    - ``newest``: the newest complete state, also if it is banned; None if there is none.
    - ``lost``: there was a state, but none can be restored; ``words`` say why.
    - ``refused``: none can be restored because the states are from a group of another shape.
    - ``incomplete``: newer states of which only parts are reported.
    - ``topology``: the shape of the group that has captured the state, "" if it is the new group's.
    - ``is_finished``: its files say that a job has ended well with it.
    - ``is_doubted``: it is restored only because no trusted state is reported.
    """

    source: dict[str, str]
    origin: int
    step: int = 0
    from_origin: int = 0
    trust: str = "none"
    words: str = ""
    newest: tuple[int, int] | None = None
    lost: bool = False
    refused: bool = False
    doubts: tuple[Doubt, ...] = ()
    silence: str = ""
    holders: dict[str, tuple[str, ...]] = field(default_factory=dict)
    incomplete: tuple[Key, ...] = ()
    topology: str = ""
    is_finished: bool = False
    is_doubted: bool = False


def valid_holdings(view: View, generation: int) -> tuple[Holdings, ...]:
    """Return the valid reports of the live vaults, sorted by node id."""
    live = ((stored.revision, h) for stored, h in view.under(Holdings) if view.is_live(h.node_id, h.incarnation))
    fresh = (inventory for revision, inventory in live if _is_fresh(view, inventory, revision, generation))
    return view.derived(("valid holdings", generation), lambda: tuple(fresh))


def _is_fresh(view: View, held: Holdings, revision: int, generation: int) -> bool:
    return held.generation == generation and revision > view.revision_of(Formed, generation)


def unreported(view: View, but: frozenset[str] = frozenset()) -> tuple[str, ...]:
    """Return the live members, except those in ``but``, that have not reported yet what they hold."""
    accounted_for = {h.node_id for h in valid_holdings(view, view.generation)} | but
    return tuple(sorted(m.node_id for m in view.keepers() if m.node_id not in accounted_for))


@dataclass(frozen=True, slots=True, kw_only=True)
class Known:
    """The reports received so far and their summary."""

    held: tuple[Holdings, ...]
    stock: Stock

    @property
    def is_partial(self) -> bool:
        """Whether there is a directory of which no vault has read all."""
        return bool(self.held) and all(h.is_partial for h in self.held)

    def newer_in_files(self, view: View, newest: Plan, state: Resume) -> Key | None:
        """Return a state newer than ``state`` that files may complete which no vault of a large run has read.

        A lost host usually leaves an incomplete step in memory, and the whole directory is slow to read. So a step
        counts only if other ranks have it in files, or if a node was told to end, because it writes its own ranks.
        """
        is_fully_listed = any(not h.is_partial and not h.unlisted for h in self.held)
        if not state.incomplete or is_fully_listed or not any(h.is_partial for h in self.held):
            return None
        preempted = {(notice.node_id, notice.incarnation) for _, notice in view.under(PreemptionNotice)}
        if any((n.node_id, n.incarnation) in preempted for n in newest.active):
            return state.incomplete[0]
        persisted = (key for key in state.incomplete if any(c.place == "durable" for c in self.stock.copies[key]))
        return next(persisted, None)

    def newest_in_part(self) -> tuple[int, int] | None:
        """Return the newest state of which each vault with any state has a part. A silent one may have the rest."""
        vault_copies = []
        for inventory in self.held:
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
    def of(view: View) -> Known:
        inventories = valid_holdings(view, view.generation)
        return view.derived("known", lambda: Known(held=inventories, stock=Stock.of(inventories)))


def unknown(view: View, known: Known) -> dict[str, str]:
    """Return the live members that may have a state that is not in the reports, each with the reason."""
    reasons = dict.fromkeys(unreported(view), "has not reported its snapshots")
    for node_id, error in known.stock.unlisted.items():
        reasons[node_id] = f"has not read the checkpoint directory ({error})"
    if not reasons and known.is_partial:
        first_decider = view.deciding_order()[0]
        return {first_decider: "has not read the checkpoint files of all ranks"}
    return reasons


def is_inherited(view: View, newest: Plan, made: int) -> bool:
    """Return whether this job began with a state of an earlier one and has made no step. ``made``: the newest step."""
    first_plan = view.get(Plan, 1)
    if first_plan is None or not newest.recovery_step or newest.recovery_origin >= first_plan.origin:
        return False
    return max(made, newest.steps_made) <= first_plan.recovery_step


def newest_trusted(view: View, newest: Plan) -> tuple[int, int] | None:
    """Return the newest state that the evidence of this generation allows to restore. None: it allows any."""
    limits = [e.trusted for e in view.failures(newest.generation) if e.trusted is not None]
    # Agents of earlier releases report (0, 0) if they trust nothing, but a doubt never leads back to step 0.
    return min(((step, origin) for step, origin in limits if step), default=None)


def doubts_of(newest: Plan | None, trusted: tuple[int, int] | None) -> tuple[Doubt, ...]:
    """Return the states that must not be restored: those of the newest plan, and the new ones.

    They stay in later plans because files of them may still exist. ``trusted``: the newest state of this generation
    that may be restored.
    """
    if newest is None:
        return ()
    if trusted is None:
        return newest.doubts
    step, origin = trusted
    new_range = Doubt(step=step, origin=origin, until=newest.origin)
    return (*(d for d in newest.doubts if (d.step, d.origin) < trusted), new_range)


def resume(
    view: View,
    config: RunConfig,
    newest: Plan | None,
    active: Iterable[ActiveNode],
    known: Known,
    *,
    trusted: tuple[int, int] | None = None,
    reshards: bool = False,
    is_wanted: bool = False,
) -> Resume:
    """Return the state to restore, from the reports received so far.

    ``trusted``: the newest state that may be restored, None for any. (0, 0): none may, and the run begins again.
    ``reshards``: it may be of another number of ranks.
    ``is_wanted``: the operator asks for that state, so it is restored even if it has led to a failure before.
    """
    slots = {n.slot: n.node_id for n in active}
    doubts = doubts_of(newest, trusted)
    silent = unreported(view)
    last_origin = max((key.origin for key in known.stock.copies), default=0)
    if newest is not None:
        last_origin = max(last_origin, newest.origin)
    origin = last_origin + 1
    unreported_note = f"; without a report from {some_names(silent)}" if silent else ""
    is_corrupt = any(traits_of(e.cause.failure_class).voids_state for e in view.failures(view.generation))
    banned = frozenset((b.step, b.origin) for b in view.banned())
    if is_wanted:
        banned -= {trusted}

    def pick(
        doubts: tuple[Doubt, ...], trusted: tuple[int, int] | None = None, banned: frozenset[tuple[int, int]] = banned
    ) -> RestoreChoice | NothingToRestore:
        choose_snapshot = partial(
            choose,
            known.stock,
            slots=slots,
            local_world_size=config.local_world_size,
            topology=topology_text(nodes=len(slots), local_world_size=config.local_world_size),
            banned=banned,
            trusted=trusted,
            doubts=doubts,
        )
        choice = choose_snapshot(reshards=view.group is None)  # replicas heal each other, so they have one shape
        if isinstance(choice, RestoreChoice) and not reshards:
            shape = group_shape(choice.topology)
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

    has_all_reports = not unreported_note and not known.is_partial
    is_suspect = isinstance(choice, NothingToRestore)
    if newest is not None:
        if isinstance(choice, RestoreChoice):
            if trusted is None and is_corrupt:
                choice = replace(choice, trust="unverified")
        elif doubts and trusted != TRUST_NOTHING and has_all_reports:
            last_resort = choose_despite(pick, newest.doubts, doubts)
            if last_resort is not None:
                choice, doubts = last_resort

    if isinstance(choice, NothingToRestore):
        source = {str(slot): "none" for slot in slots}
        empty_state = Resume(source=source, origin=origin, newest=newest_key, doubts=doubts, silence=unreported_note)
        return _explained(empty_state, choice, view, known.stock, is_asked=trusted == TRUST_NOTHING)
    return Resume(
        step=choice.step,
        from_origin=choice.origin,
        source={str(s): name for s, name in choice.source.items()},
        trust=choice.trust,
        origin=origin,
        words=f"resumes at {choice.reason}{unreported_note}",
        newest=newest_key or (choice.step, choice.origin),
        doubts=doubts,
        holders={str(s): nodes for s, nodes in choice.holders.items()},
        incomplete=choice.incomplete,
        topology=choice.topology,
        is_finished=any(copy.is_finished for copy in known.stock.copies[Key(choice.step, choice.origin)]),
        is_doubted=is_suspect,
    )


def _explained(nothing: Resume, found: NothingToRestore, view: View, stock: Stock, *, is_asked: bool) -> Resume:
    """Say why no state is restored. If there was one, it counts as lost, unless none is trusted or that is asked."""
    newest = view.newest_plan()
    unreported_note = nothing.silence
    was_complete = found.lost
    if newest is None and not found.refused:
        # A history with a single incomplete step is what a job leaves that was killed while it wrote its first one.
        # A rescue may leave more of them, so its steps do not count.
        lineages = [copies[0].root for copies in stock.copies.values() if not copies[0].is_rescued]
        has_full_copy = any(copy.for_all for copies in stock.copies.values() for copy in copies)
        has_several_steps = len(set(lineages)) < len(lineages)
        was_complete = has_full_copy or (bool(stock.ever) and (not stock.copies or has_several_steps))

    started_over = newest is not None and not newest.recovery_step and bool(stock.copies)
    from_zero = is_asked
    if started_over and not from_zero:
        from_zero = all(any(suspect.covers(key) for suspect in nothing.doubts) for key in stock.copies)
    is_lost = not from_zero and (was_complete or (newest is not None and newest.recovery_step > 0))
    refused = found.refused and not from_zero

    reason = found.reason
    if is_lost and not was_complete:
        reason = f"no node has a copy of the state any more ({reason})"
    if refused:
        description = f"{reason}{unreported_note}; restart with the previous number of nodes and workers per node"
    elif not is_lost:
        description = f"begins at step 0: {reason}{unreported_note}"
    elif stock.has_files:
        description = f"{reason}{unreported_note}"
    elif set_aside := _given_up(view, newest):
        step, _ = set_aside
        description = (
            f"no state is left to restore after the snapshot of step {step} was set aside in files{unreported_note}"
        )
    else:
        description = f"{reason}{unreported_note}; set checkpoint.durable.directory to keep checkpoints on disk"
    return replace(nothing, words=description, lost=is_lost or refused, refused=refused, incomplete=found.incomplete)


def _given_up(view: View, plan: Plan | None) -> tuple[int, int] | None:
    """Return the state that was set aside last, if no plan has restored one since."""
    while plan is not None and not plan.recovery_step:
        if plan.set_aside is not None:
            return plan.set_aside
        plan = view.get(Plan, plan.generation - 1)
    return None
