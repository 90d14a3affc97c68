"""Assign standbys to vacant slots."""

from collections import Counter
from collections.abc import Collection, Iterable

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import ordering
from lmres.rendezvous.protocol.planner.fingerprints import fingerprint_differences
from lmres.rendezvous.protocol.planner.spares import healthy_reserves, healthy_standbys
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy, failure_domain
from lmres.rendezvous.protocol.view import StoreView


def assign_standbys(
    view: StoreView,
    newest: Plan,
    vacancies: Iterable[Vacancy],
    silent: Collection[str],
    taken: Collection[str] = (),
    run_view: StoreView | None = None,
) -> SlotChanges:
    """Assign the available standbys to vacant slots, serving hard vacancies first.

    The candidates for a slot, in order of preference, are:

    1. The slot's previous node, if it has rejoined.
    2. A standby in the same failure domain, unless that domain has failed. This keeps neighbouring ranks close.
    3. The other standbys in the scheduler's order, and then the store's host. Those in failed domains or with late
       heartbeats come last.
    4. A reserve, if the slot would otherwise be empty.

    A node with a different host fingerprint is used only if there are too few other standbys.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        vacancies: The slots to fill.
        silent: The nodes whose heartbeats are late.
        taken: The nodes that must not be used, for example because other replica groups have claimed them.
        run_view: The records of the whole run, if ``view`` covers only one replica group.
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
    affected_by_domain = Counter(failure_domain(view, node_id) for node_id in affected)
    failed_domains = {domain for domain, count in affected_by_domain.items() if count > 1}

    active = {n.node_id for n in newest.active}
    pool = ordering.in_scheduler_order([m for m in eligible.values() if m.node_id not in active])
    pool.sort(key=lambda m: bool(m.prefers_standby))
    if len(preferred) > len(ordered):  # the store's host is not needed, even in its own failure domain
        preferred -= {m.node_id for m in pool if m.prefers_standby}
    pool.sort(key=lambda m: (m.node_id in silent, m.node_id in mismatched, m.failure_domain in failed_domains))
    for is_hard in (True, False):
        batch = [v for v in ordered if v.hard == is_hard]
        for vacancy in batch:
            domain = failure_domain(view, vacancy.node.node_id)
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
