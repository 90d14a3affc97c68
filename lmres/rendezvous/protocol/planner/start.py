"""Plan the first generation: choose its nodes, and the checkpoint of an earlier job from which it resumes."""

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import ActiveNode, Plan, format_names
from lmres.rendezvous.protocol.planner import elastic, local_files, numerical_faults, ordering, planning, store_host
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.planning import with_plan_id, with_resume_point
from lmres.rendezvous.protocol.planner.resume import ResumePoint
from lmres.rendezvous.protocol.planner.rules import RecoveryRules
from lmres.rendezvous.protocol.planner.start_errors import files_location, refuse_to_resume, startup_failure
from lmres.rendezvous.protocol.planner.state_waits import wait_for_state
from lmres.rendezvous.protocol.records import Member
from lmres.system.formatting import pluralize


def decide_start(rules: RecoveryRules) -> Decision:
    """Decide for a run that has no plan yet: wait for nodes, commit the first plan, or fail."""
    if (stop := rules.view.stop_request()) is not None:
        if stop.store_host:
            return startup_failure(f"the run did not start: {stop.reason}", ExitCode.INFRASTRUCTURE_LOST)
        return startup_failure(f"stopped by the operator before it started: {stop.reason}", ExitCode.STOPPED)

    selection = select_initial_nodes(rules)
    if isinstance(selection, Wait):
        return selection
    ready, reason = selection
    size = elastic.group_size(rules.config, len(ready))
    active = planning.active_nodes(ready[:size])
    standby = tuple(m.node_id for m in ready[size:])
    return plan_start(rules, active, standby, reason)


def select_initial_nodes(rules: RecoveryRules) -> Wait | tuple[list[Member], str]:
    """Choose the nodes for the first generation, preferring healthy ones.

    Returns:
        The nodes in slot order with the standbys last, and the plan's reason; or a ``Wait`` if it is too early to
        start.
    """
    view = rules.view
    min_nodes = elastic.nodes_needed(rules.config)
    usable = view.usable_members()
    ready = [m for m in usable if view.unhealthy_reason(m.node_id) is None]
    unhealthy = [m for m in usable if view.unhealthy_reason(m.node_id) is not None]
    reason = f"{pluralize(len(ready), 'node has', 'nodes have')} joined, {pluralize(min_nodes, 'is', 'are')} needed"
    if len(ready) < min_nodes:
        names = format_names([m.node_id for m in ready]) or "none"
        reason = f"{len(ready)} of {pluralize(min_nodes, 'node has', 'nodes have')} joined ({names})"
        reason += "".join(f"; {m.node_id} is unhealthy ({view.unhealthy_reason(m.node_id)})" for m in unhealthy)
        has_room = len(usable) < rules.config.max_nodes  # a full run cannot admit a healthy node
        if len(usable) < min_nodes or (has_room and not rules.observed.healthy_overdue):
            return Wait(reason=reason, freeze=True)
        # Training on unhealthy nodes is better than not training.
        reason += "; too few healthy nodes joined, so the run starts with unhealthy ones"

    if wait := rules.wait_for_inventories():
        return wait
    joined = len(view.live_members())
    if rules.observed.awaits_substitute and store_host.awaits_substitute(ready, rules.config, joined=joined):
        return Wait(reason=f"{reason}; waiting briefly for a node to train instead of the store's host", freeze=True)
    if rules.observed.awaits_order and ordering.may_change(view.live_members(), rules.config):
        if rules.config.elastic is not None:
            return Wait(reason=f"{reason}; waiting for more nodes until last_call_timeout", freeze=True)
        return Wait(reason=f"{reason}; waiting briefly for nodes that may precede them in rank order", freeze=True)

    shortfall = max(0, min_nodes - len(ready))
    ordered = ordering.first_slots(ready + unhealthy[:shortfall], rules.config)
    if shortfall:
        return ordered + unhealthy[shortfall:], reason
    ordered, remark = store_host.hold_back(ordered, elastic.group_size(rules.config, len(ordered)))
    return ordered, reason + remark


def plan_start(rules: RecoveryRules, active: tuple[ActiveNode, ...], standby: tuple[str, ...], reason: str) -> Decision:
    """Plan the first generation, which resumes from an earlier job's checkpoint if one exists.

    Args:
        rules: The planner's inputs.
        active: The nodes that get a slot.
        standby: The ids of the remaining nodes.
        reason: The beginning of the plan's reason.

    Returns:
        A ``Commit``, a ``Wait`` while the checkpoint directory is being read, or ``Finished`` if the existing
        checkpoints cannot be read or restored.
    """
    state = rules.resume_point(None, active)
    reports = rules.reports
    # Without a checkpoint directory, a vault has files if the job continues from a state that was set aside.
    may_have_files = reports.index.has_files or any(each.unlisted or each.unreadable for each in reports.inventories)
    if state is not None and (rules.checkpointing.directory is not None or may_have_files):
        decision = _check_checkpoint_files(rules, state, active, files_location(rules))
        if decision is not None:
            return decision

    if state is not None and state.is_lost:
        return refuse_to_resume(rules, state.description)

    skipped = numerical_faults.merge_step_ranges(
        step_range for inventory in rules.reports.inventories for step_range in inventory.skipped
    )
    if skipped:
        reason += (
            f"; {numerical_faults.describe_skipped(skipped)}, "
            "as recorded by the skipped-FIRST-LAST files in the run's directory"
        )
    plan = Plan(
        generation=1,
        from_generation=0,
        action="start",
        active=active,
        standby=standby,
        reason=reason,
        recovery_source={str(n.slot): "none" for n in active},
        origin=1,
        is_new_job=state is not None and state.step > 0,
        skipped=skipped,
    )
    return Commit(plan=with_plan_id(with_resume_point(plan, state)), settle="now")


def _check_checkpoint_files(
    rules: RecoveryRules, state: ResumePoint, active: tuple[ActiveNode, ...], directory: str
) -> Decision | None:
    """Wait or refuse to start if a new job may have better checkpoint files than ``state``. Otherwise return None."""
    reports = rules.reports
    absent = local_files.find_absent_files(reports, state, directory)
    has_room = len(rules.view.live_members()) < rules.config.max_nodes
    if absent is not None and has_room and not rules.observed.files_overdue:
        return Wait(reason=f"waiting for more nodes: {absent.describe(directory)}", for_state=True, freeze=True)

    for inventory in reports.inventories:
        if inventory.unreadable and not (inventory.is_damaged and state.step):
            return refuse_to_resume(rules, f"on {inventory.node_id}, {inventory.unreadable}")
    # Every active node must be able to read the checkpoint. Standbys matter only if they may have a better one.
    needed = {n.node_id for n in active} if state.step and absent is None else None
    if wait := wait_for_state(rules, None, needed):
        return wait
    if absent is not None and not state.step:
        return refuse_to_resume(rules, f"{absent.describe(directory)}; {absent.advice(directory)}")
    return None
