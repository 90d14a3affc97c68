"""Find the slots that their nodes can not or should not keep, and the standbys that take them.

A node that was quarantined only for crashes and hangs is a *reserve*: it takes a slot that would otherwise stay empty.
It never replaces a node that can still train, so two failing nodes cannot take turns for ever.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan, Strike, sanitize_text
from lmres.rendezvous.protocol.planner import blame, ordering
from lmres.rendezvous.protocol.records import HostFingerprint, Member, Ready
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.failures import RecordedFailureClass

_STRIKE_MARKER = "process faults"
_MAX_NAMED = 3


@dataclass(frozen=True, slots=True)
class Vacancy:
    """A slot that its node can not keep (``hard``) or should not keep.

    ``is_reserve``: the quarantine leaves the node a reserve. ``is_leaving``: the node trains, but is about to end.
    """

    node: ActiveNode
    reason: str
    hard: bool = False
    quarantine: bool = False
    dismissed: bool = False
    since_revision: int = 0
    failure_class: RecordedFailureClass = "drain"
    cause: Cause | None = None
    is_reserve: bool = False
    is_leaving: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotChanges:
    """What happens to the vacant slots.

    Those in ``filled`` go to the standbys in ``chosen``. There is no standby for the others: in ``kept`` the old node
    stays, and in ``empty`` it can not. Those in ``undone`` are given back by a group that has failed to grow.
    """

    chosen: dict[int, Member] = field(default_factory=dict)
    filled: tuple[Vacancy, ...] = ()
    kept: tuple[Vacancy, ...] = ()
    empty: tuple[Vacancy, ...] = ()
    reverted: tuple[Vacancy, ...] = ()

    @property
    def is_requested(self) -> bool:
        """Return whether a person or a scheduler asked for one of the replacements."""
        return any(v.failure_class == "drain" for v in self.filled)

    @property
    def signature(self) -> str:
        """Return a text that is the same for the same replacements."""
        return ", ".join(f"{v.failure_class} {v.node.node_id}" for v in self.filled)

    def nodes_after(self, newest: Plan) -> tuple[ActiveNode, ...]:
        """Return the active nodes of the next plan. If a slot stays empty, only a replica keeps its numbers."""
        empty = {v.node.slot for v in (*self.empty, *self.reverted)}
        nodes = []
        for node in newest.active:
            if node.slot in empty and newest.group is None:
                continue
            if node.slot in self.chosen:
                nodes.append(active_node(node.slot, self.chosen[node.slot]))
            elif node.slot in empty:
                nodes.append(empty_slot(node.slot))
            else:
                nodes.append(node)
        return tuple(replace(node, slot=slot) for slot, node in enumerate(nodes))


def active_node(slot: int, member: Member) -> ActiveNode:
    return ActiveNode(slot=slot, node_id=member.node_id, incarnation=member.incarnation)


def empty_slot(slot: int) -> ActiveNode:
    return ActiveNode(slot=slot, node_id="", incarnation="")


def merge_by_slot(vacancies: Iterable[Vacancy]) -> list[Vacancy]:
    """Return one vacancy for each slot, so that only one standby takes it.

    Of several, the hard one counts, else the first. Quarantine and dismissal apply if any of them asks for it.
    The node is a reserve only if each reason for its quarantine allows that.
    """
    slots: dict[int, Vacancy] = {}
    for vacancy in vacancies:
        first = slots.get(vacancy.node.slot, vacancy)
        second = vacancy
        if second.hard and not first.hard:
            first, second = second, first
        quarantines = [v for v in (first, second) if v.quarantine]
        slots[vacancy.node.slot] = replace(
            first,
            is_reserve=bool(quarantines) and all(v.is_reserve for v in quarantines),
            is_leaving=first.is_leaving or second.is_leaving,
            quarantine=first.quarantine or second.quarantine,
            dismissed=first.dismissed or second.dismissed,
            since_revision=max(first.since_revision, second.since_revision),
            cause=first.cause or second.cause,
        )
    return list(slots.values())


def find_vacancies(view: StoreView, newest: Plan, faults: list[blame.ObservedFault]) -> list[Vacancy]:
    """Return the slots whose node has gone, is unfit, or is to be drained or replaced."""
    unfit = {w.cause.node_id: w.cause for w in faults if not w.fit}
    replaced = nodes_to_replace(view, newest)
    slots = {n.node_id: n.slot for n in newest.active}

    # If it is not known which of two is wrong, a standby takes the higher slot. Its node is not quarantined.
    swapped = set()
    for evidence in view.evidence(newest.generation):
        if evidence.evict and not evidence.attributed:
            suspects = {suspect.node_id for suspect in evidence.cause.suspects} & slots.keys()
            if len(suspects) > 1:
                swapped.add(max(suspects, key=slots.__getitem__))

    vacant = []
    for node in newest.active:
        name = node.node_id
        hold = view.node_override(node.node_id)
        if not name:
            reason = f"slot {newest.first_slot + node.slot} is empty"
            vacant.append(Vacancy(node, reason, hard=True, failure_class=newest.failure_class))
        elif (lost := blame.node_loss_fault(view, node)) is not None:
            reason = f"{name} is gone ({unfit.get(name, lost.cause).detail})"
            vacant.append(Vacancy(node, reason, hard=True, quarantine=name in unfit, since_revision=lost.revision))
        elif name in unfit:
            vacant.append(Vacancy(node, f"{name} is unfit ({unfit[name].detail})", hard=True, quarantine=True))
        elif hold is not None and hold.kind == "drain":
            vacant.append(Vacancy(node, f"{name} is drained by the operator ({hold.reason})", quarantine=True))
        elif (notice := view.preemption_notice(name)) is not None:
            vacant.append(Vacancy(node, f"{name} was asked to terminate ({notice.reason})", is_leaving=True))
        elif (problem := view.unhealthy_reason(name)) is not None:
            vacant.append(
                Vacancy(node, f"{name} is unhealthy ({problem})", quarantine=True, failure_class="node_unhealthy")
            )
        elif (cause := replaced.get(name)) is not None:
            reason = f"{name} is replaced ({cause.headline()})"
            vacant.append(Vacancy(node, reason, quarantine=True, failure_class=cause.failure_class, cause=cause))
        elif name in swapped:
            vacant.append(
                Vacancy(
                    node, "to determine which of two mismatching replicas is faulty", failure_class="silent_corruption"
                )
            )
    return vacant


def nodes_to_replace(view: StoreView, newest: Plan) -> dict[str, Cause]:
    """Return the nodes that must be quarantined according to the evidence of this generation, with the cause."""
    evidence = view.evidence(newest.generation)
    return {e.cause.node_id: e.cause for e in evidence if e.attributed and (e.reaction == "replace" or e.evict)}


def evict_if_over_limit(
    view: StoreView, newest: Plan, charged: ActiveNode | None, strikes: tuple[Strike, ...], policy: Recovery
) -> list[Vacancy]:
    """Return a vacancy if the charged node has no restarts left in torch's budget, or has too many strikes."""
    if charged is None:
        return []
    ready = view.get(Ready, newest.generation, charged.node_id)
    if ready is not None and ready.restarts_left == 0:
        return [Vacancy(charged, f"{charged.node_id} has no restarts left (--max-restarts)", hard=True, dismissed=True)]
    return evict_for_strikes(charged, strikes, policy)


def evict_for_strikes(node: ActiveNode, strikes: tuple[Strike, ...], policy: Recovery) -> list[Vacancy]:
    """Return a vacancy if the node has too many strikes."""
    node_strikes = [strike for strike in strikes if strike.node_id == node.node_id]
    if len(node_strikes) < policy.node_strikes:
        return []
    reason = f"{node.node_id} had {len(node_strikes)} {_STRIKE_MARKER} (recovery.node_strikes is {policy.node_strikes})"
    is_reserve = policy.quarantined == "park" and not any(strike.is_hardware for strike in node_strikes)
    return [Vacancy(node, reason, quarantine=True, is_reserve=is_reserve)]


def without_strike_quarantine(newest: Plan) -> Plan:
    """Return the newest plan without the quarantine for its cause, which has turned out to be the program's."""
    if newest.cause is None:
        return newest
    cleared = (newest.cause.node_id, newest.generation)
    quarantined = tuple(
        q for q in newest.quarantined if (q.node_id, q.generation) != cleared or _STRIKE_MARKER not in q.reason
    )
    return replace(newest, quarantined=quarantined)


def assign_standbys(
    view: StoreView,
    newest: Plan,
    vacancies: Iterable[Vacancy],
    silent: Collection[str],
    taken: Collection[str] = (),
    run_view: StoreView | None = None,
) -> SlotChanges:
    """Choose standbys for the vacant slots, as far as there are any. Hard vacancies are served first.

    The node that held the slot comes first if it has returned. Then comes a standby of its failure domain, which keeps
    the ranks close to their neighbours, unless that domain has failed. The other slots get the other standbys in the
    scheduler's order; those in failed domains and those with late heartbeats (``silent``) come last. A node whose
    equipment differs is taken only if there are too few others. Reserves get the slots that would still be empty.

    ``taken``: by other groups. ``run``: the records of the whole run, if ``view`` is that of a group.
    """
    ordered = sorted(vacancies, key=lambda v: (not v.hard, v.node.slot))
    free = [m for m in healthy_standbys(view) if m.node_id not in taken]
    mismatched = {}
    if ordered and free:
        mismatched = fingerprint_differences(run_view or view)
    preferred = {m.node_id for m in free if m.node_id not in mismatched and m.node_id not in silent}
    eligible = {m.node_id: m for m in free if m.node_id not in mismatched or len(preferred) < len(ordered)}
    chosen = {v.node.slot: eligible[v.node.node_id] for v in ordered if v.node.node_id in eligible and not v.quarantine}

    # A domain has failed if several of its nodes are vacated, silent, or were quarantined by the newest plan.
    affected = {*silent, *(v.node.node_id for v in ordered if v.node.node_id)}
    affected |= {q.node_id for q in newest.quarantined if q.generation == newest.generation}
    affected_by_domain = Counter(_domain(view, node_id) for node_id in affected)
    failed_domains = {domain for domain, count in affected_by_domain.items() if count > 1}

    active = {n.node_id for n in newest.active}
    pool = ordering.in_scheduler_order([m for m in eligible.values() if m.node_id not in active])
    pool.sort(key=lambda m: (m.node_id in silent, m.node_id in mismatched, m.failure_domain in failed_domains))
    for is_hard in (True, False):
        batch = [v for v in ordered if v.hard == is_hard]
        for vacancy in batch:
            domain = _domain(view, vacancy.node.node_id)
            if vacancy.node.slot in chosen or domain in failed_domains:
                continue
            neighbour = next((m for m in pool if m.node_id in preferred and m.failure_domain == domain), None)
            if neighbour is not None:
                pool.remove(neighbour)
                chosen[vacancy.node.slot] = neighbour
        for vacancy in batch:
            if pool and vacancy.node.slot not in chosen:
                chosen[vacancy.node.slot] = pool.pop(0)

    urgent = [v for v in ordered if (v.hard or v.is_leaving) and v.node.slot not in chosen]
    if urgent:
        last_resort = [m for m in healthy_reserves(view) if m.node_id not in taken]
        last_resort.sort(key=lambda m: m.node_id in silent)
        for vacancy, reserve in zip(urgent, last_resort, strict=False):
            chosen[vacancy.node.slot] = reserve

    unfilled = [v for v in ordered if v.node.slot not in chosen]
    return SlotChanges(
        chosen=chosen,
        filled=tuple(v for v in ordered if v.node.slot in chosen),
        kept=tuple(v for v in unfilled if not v.hard),
        empty=tuple(v for v in unfilled if v.hard),
    )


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
    """Return the members that are not unhealthy, accused of a fault, or about to end."""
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


def fingerprint_differences(view: StoreView) -> dict[str, tuple[str, ...]]:
    """Return the live nodes whose equipment is not that of most active nodes, and how. In a tie the first slot counts.

    A node that was just lost still counts, and what a node has not reported is no difference. After a failed resume,
    the nodes that took its snapshot count in place of the active ones.
    """

    def compare() -> dict[str, tuple[str, ...]]:
        newest = view.newest_plan()
        if newest is None:
            return {}
        if newest.fallback.failures:
            newest = plan_of_snapshot(view, newest) or newest

        fingerprints = {(record.node_id, record.incarnation): record.parts for _, record in view.scan(HostFingerprint)}
        counts: dict[str, Counter[str]] = {}
        for node in newest.active:
            for name, value in fingerprints.get((node.node_id, node.incarnation), {}).items():
                counts.setdefault(name, Counter())[value] += 1
        majority = {name: max(votes, key=votes.__getitem__) for name, votes in sorted(counts.items())}

        by_node = {}
        for (node_id, incarnation), parts in fingerprints.items():
            if not view.is_live(node_id, incarnation):
                continue
            differing = [name for name, expected in majority.items() if parts.get(name, expected) != expected]
            if differing:
                by_node[node_id] = tuple(f"{name}: {parts[name]} instead of {majority[name]}" for name in differing)
        return by_node

    return view.memoize("differences", compare)


def plan_of_snapshot(view: StoreView, newest: Plan) -> Plan | None:
    """Return the plan whose workers took the snapshot that ``newest`` restores. None if an earlier job took it."""
    plan: Plan | None = newest
    while plan is not None and plan.origin != newest.recovery_origin:
        plan = view.get(Plan, plan.generation - 1)
    return plan


def silent_neighbours(view: StoreView, newest: Plan, vacancies: list[Vacancy], silent: Collection[str]) -> list[str]:
    """Return the active nodes whose heartbeats are late, in the failure domains of nodes that are lost.

    The leases of a lost rack expire one after another. One plan covers them all if it waits for these nodes.
    """
    lost = {v.node.node_id for v in vacancies if v.hard}
    domains = {_domain(view, node_id) for node_id in lost}
    late = (n.node_id for n in newest.active if n.node_id in silent and n.node_id not in lost)
    return [node_id for node_id in late if _domain(view, node_id) in domains]


def _domain(view: StoreView, node_id: str) -> str:
    member = view.member(node_id)
    if member is not None:
        return member.failure_domain
    return node_id
