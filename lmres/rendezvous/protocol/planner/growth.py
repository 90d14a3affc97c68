"""Grow a group that has shrunk back to its target size, without losing a step.

The target is MIN of ``--nnodes``, or ``elastic.group_size`` in an elastic run.

1. Once a healthy standby has waited for ``recovery.grow_after_s``, the first agent to notice writes a ``Growth``
   record, which includes the standbys that have joined in the meantime. From then on, that record drives the attempt.
2. All workers pause at the same step (``pausing``). A plan restores exactly that step, and appends slots for the new
   nodes. If that is impossible, an agent writes ``GrowthDeclined`` and the workers continue.
3. If the larger group fails before its first snapshot, the next plan returns to the old size and the same snapshot.
   That failure is not counted, because the workers may be unable to reshard, or a new node may lack a dependency.

A node's wait doubles after each declined or short-lived attempt, so that a flapping host causes few restarts.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

from lmres.gemini.protocol.inventory import parse_topology
from lmres.link.attempts import is_last_attempt
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner import elastic, restarts
from lmres.rendezvous.protocol.planner.assignment import assign_standbys
from lmres.rendezvous.protocol.planner.decisions import Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.planning import RecoveryCase
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.planner.vacancies import Vacancy, active_node, empty_slot
from lmres.rendezvous.protocol.records import Growth, GrowthDeclined, Unprotected
from lmres.rendezvous.protocol.view import StoreView


def missing_node_count(view: StoreView, newest: Plan) -> int:
    """Return how many nodes the group is below its target size; 0 for a replica group, which keeps empty slots."""
    config = view.config
    if config is None or newest.group is not None:
        return 0
    target_size = config.min_nodes
    if config.elastic is not None:
        target_size = elastic.group_size(config, len(newest.active) + len(healthy_standbys(view)))
    return max(0, target_size - len(newest.active))


def blocked_reason(view: StoreView, newest: Plan, policy: Recovery, checkpointing: Checkpointing) -> str:
    """Return why the group cannot grow even if standbys are available, or an empty string if it can.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        policy: The ``recovery`` section of the policy.
        checkpointing: The run's snapshot and checkpoint settings.
    """
    if not policy.grow:
        return "recovery.grow is false"
    if newest.reshard_refused or newest.growth_refused or checkpointing.exact:
        return "the training state cannot be resharded"
    if is_last_attempt(newest.fallback.failures):
        return "earlier resume attempts failed, so a restart might lose the training state"
    if pause_problem := restarts.pause_blocked_reason(view, newest, checkpointing):
        return pause_problem
    for record in view.by_node(Unprotected, newest.generation).values():
        if record.reason:
            return f"the state is not protected: {record.reason}"
    return ""


def last_declined_attempt(view: StoreView, newest: Plan) -> int:
    """Return the number of this generation's last declined growth attempt, or 0 if there is none."""
    number = 0
    while view.revision_of(GrowthDeclined, newest.generation, number + 1):
        number += 1
    return number


def pending_attempt(view: StoreView, newest: Plan) -> Growth | None:
    """Return the growth attempt in progress, or None.

    An unreadable record yields an attempt without nodes, which ``grow`` declines.
    """
    number = last_declined_attempt(view, newest) + 1
    if not view.revision_of(Growth, newest.generation, number):
        return None
    request = view.get(Growth, newest.generation, number)
    if request is None:
        return Growth(generation=newest.generation, number=number, nodes=())
    return request


def due_attempt(
    view: StoreView, newest: Plan, policy: Recovery, waited_ms: Mapping[str, int], silent: Collection[str]
) -> Growth | None:
    """Create a growth attempt if a standby has waited long enough.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        policy: The ``recovery`` section of the policy.
        waited_ms: How long each standby has been healthy, by node id.
        silent: The nodes whose heartbeats are late.

    Returns:
        The record to write, or None if no attempt is due.
    """
    base_delay_ms = round(policy.grow_after_s * 1000)
    attempts = view.memoize("growth attempts", lambda: _failed_attempts(view, newest, policy))
    remaining_ms = {}
    for standby in healthy_standbys(view):
        backoff_ms = base_delay_ms << attempts[standby.node_id]
        remaining_ms[standby.node_id] = backoff_ms - waited_ms.get(standby.node_id, 0)
    deferred = {node_id for node_id, ms in remaining_ms.items() if ms > base_delay_ms or node_id in silent}
    if all(ms > 0 or node_id in deferred for node_id, ms in remaining_ms.items()):
        return None

    slots = range(len(newest.active), len(newest.active) + missing_node_count(view, newest))
    vacancies = [Vacancy(node=empty_slot(slot), reason="", hard=True) for slot in slots]
    chosen = assign_standbys(view, newest, vacancies, silent, deferred.union(view.reserve_ids())).chosen
    nodes = tuple(active_node(slot, member) for slot, member in sorted(chosen.items()))
    return Growth(generation=newest.generation, number=last_declined_attempt(view, newest) + 1, nodes=nodes)


def _failed_attempts(view: StoreView, newest: Plan, policy: Recovery) -> Counter[str]:
    """Count each node's failed growth attempts since it last held a new slot for ``strikes_window_s``."""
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
    attempts.update(n.node_id for _, request in view.scan(Growth, newest.generation) for n in request.nodes)
    return attempts


def grow(context: PlannerContext, newest: Plan, attempt: Growth) -> Decision:
    """Pause the workers and restart them at the same step with the additional nodes, or decline the attempt."""
    view = context.view
    unresponsive = context.observed.silent | context.observed.holdings_overdue
    available = {(m.node_id, m.incarnation): m for m in healthy_standbys(view) if m.node_id not in unresponsive}
    joining = []
    for node in attempt.nodes:
        member = available.pop((node.node_id, node.incarnation), None)
        if member is not None:
            joining.append(member)
    joining = joining[: missing_node_count(view, newest)]

    if not joining:
        names = format_names([n.node_id for n in attempt.nodes]) or "the standby"
        return restarts.decline(context, newest, attempt, f"{names} can no longer join the group")
    if problem := blocked_reason(view, newest, context.policy, context.checkpointing):
        return restarts.decline(context, newest, attempt, problem)

    new_nodes = (active_node(slot, m) for slot, m in enumerate(joining, start=len(newest.active)))
    active = (*newest.active, *new_nodes)
    newcomers = tuple(m.node_id for m in joining)
    reason = f"the group grows from {len(newest.active)} to {len(active)} nodes, with {format_names(newcomers)}"
    pause_result = restarts.paused_state(context, newest, active, reason)
    if isinstance(pause_result, str):
        return restarts.decline(context, newest, attempt, pause_result)
    if isinstance(pause_result, Wait):
        return pause_result
    plan = replace(restarts.planned_restart(context, newest, active, pause_result, reason), newcomers=newcomers)
    return restarts.commit(attempt, plan, pause_result)


def slots_to_revert(context: PlannerContext, newest: Plan, case: RecoveryCase) -> tuple[Vacancy, ...]:
    """Return the slots to remove if a group that has just grown fails before taking a snapshot at its new size.

    A node loss says nothing about whether the new size works, so it reverts nothing and is handled as usual.
    """
    first_fault = case.first_fault
    state = case.state
    policy = context.policy
    if first_fault is None or first_fault.slot is not None or state is None or newest.is_new_job:
        return ()
    shape = parse_topology(state.topology)
    is_same_topology = state.topology == newest.recovery_topology
    if shape is None or not is_same_topology or not (policy.grow and policy.on_no_standby == "shrink"):
        return ()
    # The checkpoint of an earlier job may have another local world size. Dropping nodes cannot recreate that topology.
    if shape.local_world_size != context.config.local_world_size:
        return ()

    vacant = {v.node.slot: v for v in case.vacancies}
    usable = [n for n in newest.active if n.slot not in vacant or not vacant[n.slot].hard]
    if shape.nodes > len(usable) or shape.nodes >= len(newest.active):
        return ()
    healthy_first = sorted(usable, key=lambda n: n.slot in vacant)
    staying = {n.slot for n in healthy_first[: shape.nodes]}
    leaving = (n for n in newest.active if n.slot not in staying)
    return tuple(vacant.get(n.slot) or Vacancy(n, reason="") for n in leaving)
