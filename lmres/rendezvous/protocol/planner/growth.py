"""Let a group that has shrunk grow again, up to MIN of ``--nnodes``, without a lost step.

1. A healthy standby has waited for ``recovery.grow_after_s``. The first agent whose clock says so writes ``Growth``,
   with all standbys that have come meanwhile. From here on the records decide.
2. All workers pause at one step (``pausing``). One plan restores exactly that step, with the newcomers in new last
   slots. If that is not possible, an agent writes ``GrowthDeclined``, and the workers continue.
3. If the larger group fails before it has a state of its own, the next plan returns to the old size and the same state.
   That failure is not counted: the workers may be unable to reshard, or a newcomer may lack what the program needs.

A node's wait doubles with each attempt that was declined or did not last, so a flapping host causes few restarts.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

from lmres.gemini.protocol.inventory import group_shape
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Plan, some_names
from lmres.rendezvous.protocol.planner import elastic, restarts
from lmres.rendezvous.protocol.planner.decisions import Decision, Facts, Wait
from lmres.rendezvous.protocol.planner.fallback import DIRECT_AFTER
from lmres.rendezvous.protocol.planner.planning import Case
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.vacancies import Vacancy, active_node, assign, candidates, empty_slot
from lmres.rendezvous.protocol.records import Growth, GrowthDeclined, Unprotected
from lmres.rendezvous.protocol.view import View


def lacking(view: View, newest: Plan) -> int:
    """Return how many nodes the group should gain. Replicas keep their slots, also empty ones."""
    config = view.config
    if config is None or newest.group is not None:
        return 0
    wanted = config.min_nodes
    if config.elastic is not None:
        wanted = elastic.group_size(config, len(newest.active) + len(candidates(view)))
    return max(0, wanted - len(newest.active))


def obstacle(view: View, newest: Plan, policy: Recovery, kept: Checkpointing) -> str:
    """Return why this group does not grow even if standbys are there, or ""."""
    if not policy.grow:
        return "recovery.grow is false"
    if newest.reshard_refused or newest.growth_refused or kept.exact:
        return "the state can not be resharded"
    if newest.fallback.failures >= DIRECT_AFTER:
        return "the resume has failed, so a restart might lose the state"
    exposed = (r for r in view.by_node(Unprotected, newest.generation).values() if r.reason)
    reasons = (f"the state is not protected: {record.reason}" for record in exposed)
    return restarts.obstacle_to_pause(view, newest, kept) or next(reasons, "")


def declined(view: View, newest: Plan) -> int:
    """Return the number of the last attempt of this generation that was declined, 0 for none."""
    number = 0
    while view.revision_of(GrowthDeclined, newest.generation, number + 1):
        number += 1
    return number


def requested(view: View, newest: Plan) -> Growth | None:
    """Return the attempt that is under way, or None. One that can not be read has no nodes, and so is declined."""
    number = declined(view, newest) + 1
    if not view.revision_of(Growth, newest.generation, number):
        return None
    return view.get(Growth, newest.generation, number) or Growth(generation=newest.generation, number=number, nodes=())


def due(
    view: View, newest: Plan, policy: Recovery, waited_ms: Mapping[str, int], silent: Collection[str]
) -> Growth | None:
    """Return the attempt that begins now, or None. ``waited_ms``: how long each standby has been healthy."""
    after_ms = round(policy.grow_after_s * 1000)
    attempts = view.derived("growth attempts", lambda: _attempts(view, newest, policy))
    left_ms = {m.node_id: (after_ms << attempts[m.node_id]) - waited_ms.get(m.node_id, 0) for m in candidates(view)}
    later = {node_id for node_id, ms in left_ms.items() if ms > after_ms or node_id in silent}
    if all(ms > 0 or node_id in later for node_id, ms in left_ms.items()):
        return None
    slots = range(len(newest.active), len(newest.active) + lacking(view, newest))
    vacancies = [Vacancy(node=empty_slot(slot), reason="", hard=True) for slot in slots]
    chosen = assign(view, newest, vacancies, silent, later.union(view.reserve_ids())).chosen
    nodes = tuple(active_node(slot, member) for slot, member in sorted(chosen.items()))
    return Growth(generation=newest.generation, number=declined(view, newest) + 1, nodes=nodes)


def _attempts(view: View, newest: Plan, policy: Recovery) -> Counter[str]:
    """Return for each node the attempts that have failed since it last kept a new slot for ``strikes_window_s``."""
    attempts = Counter[str]()
    since_ms = dict[str, int]()
    for plan in view.plans_after(0):
        for node_id in since_ms.keys() - {n.node_id for n in plan.active}:
            has_lasted = plan.run_ms - since_ms.pop(node_id) >= policy.strikes_window_s * 1000
            attempts[node_id] = 0 if has_lasted else attempts[node_id] + 1
        since_ms |= dict.fromkeys(plan.newcomers, plan.run_ms)
    attempts.update(n.node_id for _, request in view.under(Growth, newest.generation) for n in request.nodes)
    return attempts


def grow(facts: Facts, newest: Plan, attempt: Growth) -> Decision:
    """Start the larger group at the step at which all workers are paused, or decline."""
    view = facts.view
    unheard = facts.observed.silent | facts.observed.holdings_overdue
    fit = {(m.node_id, m.incarnation): m for m in candidates(view) if m.node_id not in unheard}
    new = [m for n in attempt.nodes if (m := fit.pop((n.node_id, n.incarnation), None))][: lacking(view, newest)]
    active = (*newest.active, *(active_node(slot, m) for slot, m in enumerate(new, start=len(newest.active))))
    newcomers = tuple(m.node_id for m in new)
    why = f"the group grows from {len(newest.active)} to {len(active)} nodes, with {some_names(newcomers)}"
    problem = obstacle(view, newest, facts.policy, facts.checkpointing)
    if not newcomers:
        problem = f"{some_names([n.node_id for n in attempt.nodes]) or 'the standby'} can not take a slot any more"
    found = problem or restarts.paused_state(facts, newest, active, why)
    if isinstance(found, str):
        return restarts.decline(facts, newest, attempt, found)
    if isinstance(found, Wait):
        return found
    plan = replace(restarts.calm_plan(facts, newest, active, found, why), newcomers=newcomers)
    return restarts.commit(attempt, plan, found)


def undone(facts: Facts, newest: Plan, case: Case) -> tuple[Vacancy, ...]:
    """Return the slots that a group gives back, because it has failed before it had a state of its new size.

    A lost node says nothing about that size, so the usual rules apply to it.
    """
    first = case.first
    state = case.state
    policy = facts.policy
    if first is None or first.slot is not None or state is None or newest.is_new_job:
        return ()
    old = group_shape(state.topology)
    is_same = state.topology == newest.recovery_topology
    if old is None or not is_same or not (policy.grow and policy.on_no_standby == "shrink"):
        return ()
    if old.local_world_size != facts.config.local_world_size:  # of an earlier job: fewer nodes would not be its group
        return ()
    vacant = {v.node.slot: v for v in case.vacancies}
    able = [n for n in newest.active if n.slot not in vacant or not vacant[n.slot].hard]
    if old.nodes > len(able) or old.nodes >= len(newest.active):
        return ()
    staying = {n.slot for n in sorted(able, key=lambda n: n.slot in vacant)[: old.nodes]}
    going = (n for n in newest.active if n.slot not in staying)
    return tuple(vacant.get(n.slot) or Vacancy(n, reason="") for n in going)
