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
    target_size = config.min_nodes
    if config.elastic is not None:
        target_size = elastic.group_size(config, len(newest.active) + len(candidates(view)))
    return max(0, target_size - len(newest.active))


def obstacle(view: View, newest: Plan, policy: Recovery, kept: Checkpointing) -> str:
    """Return why this group does not grow even if standbys are there, or ""."""
    if not policy.grow:
        return "recovery.grow is false"
    if newest.reshard_refused or newest.growth_refused or kept.exact:
        return "the training state cannot be resharded"
    if newest.fallback.failures >= DIRECT_AFTER:
        return "earlier resume attempts failed, so a restart might lose the training state"
    if pause_problem := restarts.obstacle_to_pause(view, newest, kept):
        return pause_problem
    for record in view.by_node(Unprotected, newest.generation).values():
        if record.reason:
            return f"the state is not protected: {record.reason}"
    return ""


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
    request = view.get(Growth, newest.generation, number)
    if request is None:
        return Growth(generation=newest.generation, number=number, nodes=())
    return request


def due(
    view: View, newest: Plan, policy: Recovery, waited_ms: Mapping[str, int], silent: Collection[str]
) -> Growth | None:
    """Return the attempt that begins now, or None. ``waited_ms``: how long each standby has been healthy."""
    base_delay_ms = round(policy.grow_after_s * 1000)
    attempts = view.derived("growth attempts", lambda: _attempts(view, newest, policy))
    remaining_ms = {}
    for standby in candidates(view):
        backoff_ms = base_delay_ms << attempts[standby.node_id]
        remaining_ms[standby.node_id] = backoff_ms - waited_ms.get(standby.node_id, 0)
    deferred = {node_id for node_id, ms in remaining_ms.items() if ms > base_delay_ms or node_id in silent}
    if all(ms > 0 or node_id in deferred for node_id, ms in remaining_ms.items()):
        return None

    slots = range(len(newest.active), len(newest.active) + lacking(view, newest))
    vacancies = [Vacancy(node=empty_slot(slot), reason="", hard=True) for slot in slots]
    chosen = assign(view, newest, vacancies, silent, deferred.union(view.reserve_ids())).chosen
    nodes = tuple(active_node(slot, member) for slot, member in sorted(chosen.items()))
    return Growth(generation=newest.generation, number=declined(view, newest) + 1, nodes=nodes)


def _attempts(view: View, newest: Plan, policy: Recovery) -> Counter[str]:
    """Return for each node the attempts that have failed since it last kept a new slot for ``strikes_window_s``."""
    attempts = Counter[str]()
    joined_at_ms = dict[str, int]()
    for plan in view.plans_after(0):
        for node_id in joined_at_ms.keys() - {n.node_id for n in plan.active}:
            active_ms = plan.run_ms - joined_at_ms.pop(node_id)
            if active_ms >= policy.strikes_window_s * 1000:
                attempts[node_id] = 0
            else:
                attempts[node_id] += 1
        joined_at_ms |= dict.fromkeys(plan.newcomers, plan.run_ms)
    attempts.update(n.node_id for _, request in view.under(Growth, newest.generation) for n in request.nodes)
    return attempts


def grow(facts: Facts, newest: Plan, attempt: Growth) -> Decision:
    """Start the larger group at the step at which all workers are paused, or decline."""
    view = facts.view
    unresponsive = facts.observed.silent | facts.observed.holdings_overdue
    available = {(m.node_id, m.incarnation): m for m in candidates(view) if m.node_id not in unresponsive}
    joining = []
    for node in attempt.nodes:
        member = available.pop((node.node_id, node.incarnation), None)
        if member is not None:
            joining.append(member)
    joining = joining[: lacking(view, newest)]

    if not joining:
        names = some_names([n.node_id for n in attempt.nodes]) or "the standby"
        return restarts.decline(facts, newest, attempt, f"{names} can no longer join the group")
    if problem := obstacle(view, newest, facts.policy, facts.checkpointing):
        return restarts.decline(facts, newest, attempt, problem)

    new_nodes = (active_node(slot, m) for slot, m in enumerate(joining, start=len(newest.active)))
    active = (*newest.active, *new_nodes)
    newcomers = tuple(m.node_id for m in joining)
    reason = f"the group grows from {len(newest.active)} to {len(active)} nodes, with {some_names(newcomers)}"
    pause_result = restarts.paused_state(facts, newest, active, reason)
    if isinstance(pause_result, str):
        return restarts.decline(facts, newest, attempt, pause_result)
    if isinstance(pause_result, Wait):
        return pause_result
    plan = replace(restarts.calm_plan(facts, newest, active, pause_result, reason), newcomers=newcomers)
    return restarts.commit(attempt, plan, pause_result)


def undone(facts: Facts, newest: Plan, case: Case) -> tuple[Vacancy, ...]:
    """Return the slots that a group gives back, because it has failed before it had a state of its new size.

    A lost node says nothing about that size, so the usual rules apply to it.
    """
    first_fault = case.first
    state = case.state
    policy = facts.policy
    if first_fault is None or first_fault.slot is not None or state is None or newest.is_new_job:
        return ()
    shape = group_shape(state.topology)
    is_same_topology = state.topology == newest.recovery_topology
    if shape is None or not is_same_topology or not (policy.grow and policy.on_no_standby == "shrink"):
        return ()
    if shape.local_world_size != facts.config.local_world_size:  # of an earlier job: fewer nodes would not be its group
        return ()

    vacant = {v.node.slot: v for v in case.vacancies}
    usable = [n for n in newest.active if n.slot not in vacant or not vacant[n.slot].hard]
    if shape.nodes > len(usable) or shape.nodes >= len(newest.active):
        return ()
    healthy_first = sorted(usable, key=lambda n: n.slot in vacant)
    staying = {n.slot for n in healthy_first[: shape.nodes]}
    leaving = (n for n in newest.active if n.slot not in staying)
    return tuple(vacant.get(n.slot) or Vacancy(n, reason="") for n in leaving)
