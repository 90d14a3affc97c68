"""Return to the number of nodes that saved the state, after the workers have refused to reshard it.

The alternative would be to train from step 0. The run therefore drops the extra nodes, or waits for the missing ones
until ``join_timeout``. A run that has shrunk and has saved a user checkpoint continues from that checkpoint instead,
if ``restart_budget`` allows that.
"""

from dataclasses import replace

from lmres.gemini.protocol.inventory import parse_topology
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import elastic, fallback, planning, restart_budget, vacancies
from lmres.rendezvous.protocol.planner.assignment import assign_standbys
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.resume import is_from_previous_job
from lmres.rendezvous.protocol.planner.vacancies import Vacancy
from lmres.rendezvous.protocol.records import UserCheckpointUse
from lmres.system.formatting import pluralize


def is_required(context: PlannerContext, newest: Plan, steps_made: int) -> bool:
    """Return whether an elastic run would lose its progress if it continued without its snapshot."""
    if context.config.elastic is None:
        return False
    is_inherited = is_from_previous_job(context.view, newest, steps_made)
    needed_use = "loaded" if restart_budget.is_exhausted(context, newest) else "saved"
    return is_inherited or context.view.get(UserCheckpointUse, needed_use) is None


def restore(context: PlannerContext, newest: Plan, case: planning.RecoveryCase) -> Decision | None:
    """Wait for the saved number of nodes and plan their restart. Return None if that is not possible or not needed."""
    config = context.config
    steps_made = context.steps_made(newest, case.first_fault)
    shape = parse_topology(newest.recovery_topology or "")
    if shape is None or not fallback.is_reshard_refusal(case.cause) or not is_required(context, newest, steps_made):
        return None
    is_allowed = elastic.nodes_needed(config) <= shape.nodes <= config.max_nodes
    if not is_allowed or shape.local_world_size != config.local_world_size:
        return None

    missing = [
        Vacancy(vacancies.empty_slot(slot), reason="", hard=True) for slot in range(len(newest.active), shape.nodes)
    ]
    extra = tuple(Vacancy(node, reason="") for node in newest.active[shape.nodes :])
    vacant = [*(vacancy for vacancy in case.vacancies if vacancy.node.slot < shape.nodes), *missing]
    slots = replace(assign_standbys(context.view, newest, vacant, context.observed.silent), reverted=extra)
    need = f"the state of step {newest.recovery_step} cannot be resharded, and needs {pluralize(shape.nodes, 'node')}"
    if slots.empty:
        if context.observed.wait_over:
            return None
        return Wait(reason=f"{need}; waiting for {len(slots.empty)} more", for_standby=True, freeze=True)
    if wait := context.wait_for_inventories():
        return wait

    active = slots.nodes_after(replace(newest, active=(*newest.active, *(vacancy.node for vacancy in missing))))
    state = context.resume_point(newest, active)
    if state is None or not state.step:
        return None
    case = replace(case, fallback=fallback.reset_fallback(newest).fallback, remark=need)
    plan = planning.recovery_plan(context.view, newest, case, active, slots)
    plan = replace(plan, steps_made=steps_made, is_new_job=is_from_previous_job(context.view, newest, steps_made))
    return Commit(plan=planning.with_plan_id(planning.with_resume_point(plan, state)), settle="now")
