"""Assign standbys to vacant slots.

Hard vacancies are served first. The candidates for a slot, in order of preference, are:

1. The slot's previous node, if it has rejoined.
2. A standby in the same failure domain, unless that domain has failed. This keeps neighbouring ranks close.
3. The other standbys in the scheduler's order, and then the store's host. Those in failed domains or with late
   heartbeats come last.
4. A reserve, if the slot would otherwise be empty.

A node with a different host fingerprint is used only if there are too few other standbys.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from lmres.rendezvous.protocol.plan import ActiveNode, Plan
from lmres.rendezvous.protocol.planner import ordering
from lmres.rendezvous.protocol.planner.fingerprints import fingerprint_differences
from lmres.rendezvous.protocol.planner.spares import healthy_reserves, healthy_standbys
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy, failure_domain
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.protocol.view import StoreView


@dataclass(slots=True, kw_only=True)
class _Candidates:
    """The standbys that may fill the vacancies. The rules remove each standby that they assign from ``queue``.

    Attributes:
        rejoined: The standbys that had a slot in the newest plan, by node id.
        queue: The other standbys, best first.
        may_jump_queue: The standbys that may be taken out of turn, for a slot in their own failure domain.
        failed_domains: The failure domains that have lost several nodes.
    """

    rejoined: dict[str, Member]
    queue: list[Member]
    may_jump_queue: set[str]
    failed_domains: set[str]


def assign_standbys(
    view: StoreView,
    newest: Plan,
    vacancies: Iterable[Vacancy],
    silent: Collection[str],
    taken: Collection[str] = (),
    run_view: StoreView | None = None,
) -> SlotChanges:
    """Assign the available standbys to vacant slots, by the rules in the module's docstring.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        vacancies: The slots to fill. A slot with several vacancies gets one standby.
        silent: The nodes whose heartbeats are late.
        taken: The nodes that must not be used, for example because other replica groups have claimed them.
        run_view: The records of the whole run, if ``view`` covers only one replica group.
    """
    ordered = sorted(vacancies, key=lambda v: (not v.hard, v.node.slot))
    if not ordered:
        return SlotChanges()
    free = [m for m in healthy_standbys(view) if m.node_id not in taken]
    candidates = _rank_candidates(
        free,
        needed=len(ordered),
        active={node.node_id for node in newest.active},
        silent=silent,
        mismatched=fingerprint_differences(run_view or view) if free else (),
        failed_domains=_failed_domains(view, newest, ordered, silent),
    )

    chosen = _take_rejoined(ordered, candidates)
    hard = [v for v in ordered if v.hard]
    optional = [v for v in ordered if not v.hard]
    for batch in (hard, optional):
        chosen |= _take_neighbours(view, _open_slots(batch, chosen), candidates)
        chosen |= _take_next_in_queue(_open_slots(batch, chosen), candidates)
    urgent = [v for v in ordered if v.hard or v.is_leaving]
    chosen |= _take_reserves(view, _open_slots(urgent, chosen), silent, taken)

    return SlotChanges(
        chosen=chosen,
        filled=tuple(v for v in ordered if v.node.slot in chosen),
        kept=tuple(v for v in optional if v.node.slot not in chosen),
        empty=tuple(v for v in hard if v.node.slot not in chosen),
    )


def _open_slots(vacancies: Iterable[Vacancy], chosen: Collection[int]) -> list[ActiveNode]:
    """Return each slot that has no replacement yet, once, with its previous node."""
    return list({v.node.slot: v.node for v in vacancies if v.node.slot not in chosen}.values())


def _failed_domains(view: StoreView, newest: Plan, vacancies: Iterable[Vacancy], silent: Collection[str]) -> set[str]:
    """Return the domains in which several nodes are vacated, silent, or were quarantined by the newest plan."""
    vacated = {v.node.node_id for v in vacancies if v.node.node_id}
    quarantined = {q.node_id for q in newest.quarantined if q.generation == newest.generation}
    affected_by_domain = Counter(failure_domain(view, node_id) for node_id in {*silent, *vacated, *quarantined})
    return {domain for domain, count in affected_by_domain.items() if count > 1}


def _rank_candidates(
    free: Sequence[Member],
    *,
    needed: int,
    active: Collection[str],
    silent: Collection[str],
    mismatched: Collection[str],
    failed_domains: set[str],
) -> _Candidates:
    """Decide which standbys may be used, and in which order.

    Args:
        free: The healthy standbys that nobody has claimed, in order of registration.
        needed: The number of vacancies.
        active: The nodes that have a slot in the newest plan.
        silent: The nodes whose heartbeats are late.
        mismatched: The nodes whose host fingerprints differ from those of the active nodes.
        failed_domains: The failure domains that have lost several nodes.
    """
    flawless = {m.node_id for m in free if m.node_id not in mismatched and m.node_id not in silent}
    usable = free
    if len(flawless) >= needed:
        usable = [m for m in free if m.node_id not in mismatched]

    def drawbacks(member: Member) -> tuple[bool, ...]:
        """Return what speaks against a standby, the most serious first."""
        return (
            member.node_id in silent,
            member.node_id in mismatched,
            member.failure_domain in failed_domains,
            bool(member.prefers_standby),
        )

    queue = sorted(ordering.in_scheduler_order([m for m in usable if m.node_id not in active]), key=drawbacks)
    may_jump_queue = flawless
    if len(flawless) > needed:  # the store's host is not needed, even in its own failure domain
        may_jump_queue = flawless - {m.node_id for m in queue if m.prefers_standby}
    return _Candidates(
        rejoined={m.node_id: m for m in usable if m.node_id in active},
        queue=queue,
        may_jump_queue=may_jump_queue,
        failed_domains=failed_domains,
    )


def _take_rejoined(vacancies: Iterable[Vacancy], candidates: _Candidates) -> dict[int, Member]:
    """Give each slot back to its previous node, if that node has rejoined and is not being quarantined."""
    rejoined = candidates.rejoined
    return {v.node.slot: rejoined[v.node.node_id] for v in vacancies if v.node.node_id in rejoined and not v.quarantine}


def _take_neighbours(view: StoreView, slots: Sequence[ActiveNode], candidates: _Candidates) -> dict[int, Member]:
    """Give each slot a standby from the failure domain of its previous node, unless that domain has failed."""
    chosen = {}
    for node in slots:
        domain = failure_domain(view, node.node_id)
        if domain in candidates.failed_domains:
            continue
        in_domain = (m for m in candidates.queue if m.failure_domain == domain)
        neighbour = next((m for m in in_domain if m.node_id in candidates.may_jump_queue), None)
        if neighbour is not None:
            candidates.queue.remove(neighbour)
            chosen[node.slot] = neighbour
    return chosen


def _take_next_in_queue(slots: Sequence[ActiveNode], candidates: _Candidates) -> dict[int, Member]:
    """Give the slots the best remaining standbys, for as long as there are any."""
    chosen = {node.slot: standby for node, standby in zip(slots, candidates.queue, strict=False)}
    del candidates.queue[: len(chosen)]
    return chosen


def _take_reserves(
    view: StoreView, slots: Sequence[ActiveNode], silent: Collection[str], taken: Collection[str]
) -> dict[int, Member]:
    """Give the slots the reserves, in the order of their quarantine. Those with late heartbeats come last."""
    if not slots:
        return {}
    reserves = [m for m in healthy_reserves(view) if m.node_id not in taken]
    reserves.sort(key=lambda m: m.node_id in silent)
    return {node.slot: reserve for node, reserve in zip(slots, reserves, strict=False)}
