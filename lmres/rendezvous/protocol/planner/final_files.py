"""Plan the files that keep the training state after a run has ended, whether it succeeded or was stopped."""

from dataclasses import replace

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import parse_topology
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import fallback, planning, preemption
from lmres.rendezvous.protocol.planner.decisions import PlannerContext, Wait
from lmres.rendezvous.protocol.planner.planning import with_plan_id
from lmres.rendezvous.protocol.planner.resume import ResumePoint, is_from_previous_job, unreported_nodes
from lmres.rendezvous.protocol.records import Done, Finished, ResumeWarning


def plan_final_checkpoint(rules: PlannerContext, newest: Plan) -> Wait | Plan | None:
    """Plan the checkpoint that is written after all workers have succeeded.

    The checkpoint is marked as finished only if it contains the last step and the program did not exit early.
    Without a checkpoint directory, only the state of a program that has exited early is kept, and is set aside.

    Returns:
        A plan that names the files, a ``Wait`` for missing inventories, or None if there is nothing to write.
    """
    done_reports = rules.view.by_node(Done, newest.generation).values()
    has_stopped_itself = any(done.has_stopped_itself for done in done_reports)
    has_directory = rules.checkpointing.directory is not None
    if not has_directory and not has_stopped_itself:
        return None
    if (wait := rules.wait_for_inventories(rules.observed.silent)) is not None:
        return wait
    state = rules.resume_point(newest, newest.active)
    if state is None or not state.step:
        return None

    steps_made = max([state.step, *(done.step or 0 for done in done_reports)])
    plan = planning.stop_plan(newest, rules.observed.generation_ms, "", ExitCode.SUCCEEDED)
    if not has_directory:
        plan = replace(plan, reason="; the program exited before its last step", has_stopped_itself=True)
        return with_state_preserved(rules, newest, plan, state, steps_made)

    plan = _with_checkpoint(rules, newest, plan, state, steps_made)
    if has_stopped_itself:
        refusal = _expected_refusal(rules, newest, plan, state)
        reason = f"{plan.reason}; the program exited before its last step"
        if refusal is None:
            reason += ", and the next job resumes it"
        return replace(plan, reason=reason, has_stopped_itself=True, refusal=refusal)
    return replace(plan, is_finished=plan.recovery_step == steps_made)


def success_record(newest: Plan, reason: str, files: Plan | None) -> Finished:
    """Build the result of a successful run, with the plan for its final checkpoint if there is one."""
    if files is not None:
        reason += files.reason
    return Finished(outcome="succeeded", exit_code=0, reason=reason, generation=newest.generation, files=files)


def with_state_preserved(
    rules: PlannerContext,
    newest: Plan,
    plan: Plan,
    state: ResumePoint | None,
    steps_made: int,
    *,
    is_requested: bool = False,
) -> Plan:
    """Extend a stop plan so that the newest training state outlives the run.

    The snapshot that the next job will resume from is persisted to the checkpoint directory. Without a directory, the
    vaults set it aside in files (``Plan.set_aside``). They also set aside a newer snapshot that is banned, or one whose
    missing parts may be on a node that has not reported.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        plan: The stop plan to extend.
        state: The resume point, or None if snapshots are disabled.
        steps_made: The number of steps that the run has completed.
        is_requested: Whether a checkpoint is expected, so that the plan's reason must also say if there is no snapshot.
    """
    if state is None:
        return plan
    newest_state = state.newest_key
    if newest_state is None and state.unreported_note:
        newest_state = rules.reports.newest_partial_key()

    persisted = None
    if rules.checkpointing.directory is not None:
        if is_requested or (state.step and not is_from_previous_job(rules.view, newest, steps_made)):
            plan = _with_checkpoint(rules, newest, plan, state, steps_made)
        persisted = state

    set_aside = key_to_set_aside(newest_state, persisted)
    if set_aside is not None:
        notice = planning.describe_set_aside(set_aside)
        if state.newest_key is None:
            notice += ", but may be incomplete"
        plan = replace(plan, set_aside=set_aside, reason=f"{plan.reason}; {notice}")
    if plan.writers or set_aside is not None:
        plan = replace(plan, refusal=_expected_refusal(rules, newest, plan, state))
    return with_plan_id(plan)


def _expected_refusal(rules: PlannerContext, newest: Plan, plan: Plan, state: ResumePoint) -> str | None:
    """Return a clause that says why the next job may not continue from the saved state, or None if it will.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        plan: The plan that ends the run.
        state: The state that it saves.
    """
    cause = plan.cause
    if fallback.has_other_data(cause):
        return "the next job needs the same data on all hosts to continue from this state"
    if fallback.is_rejected(cause):
        return "with the same program and policy, the next job will refuse this state too"

    is_restored_state = (state.step, state.from_origin) == (newest.recovery_step, newest.recovery_origin)
    generations = [newest.generation]
    if is_restored_state:  # the workers have not yet replaced the snapshot, of which their predecessors have warned
        generations.append(newest.from_generation)
    for generation in generations:
        for _, record in sorted(rules.view.by_node(ResumeWarning, generation).items()):
            if record.is_blocking:
                return f"with the same policy, the next job will refuse this state: {record.warning}"

    has_failed = newest.fallback.failures or (
        cause is not None and (cause.on_way_back or fallback.is_resume_error(cause))
    )
    if is_restored_state and (has_failed or newest.is_new_job):
        return "this job has not resumed from this state, and the next job tries that again"
    return None


def key_to_set_aside(newest_key: tuple[int, int] | None, resume_state: ResumePoint | None) -> tuple[int, int] | None:
    """Return the newest snapshot's key if the run does not resume from it, so that it must be set aside."""
    if resume_state is not None and newest_key == (resume_state.step, resume_state.from_origin):
        return None
    return newest_key


def _with_checkpoint(rules: PlannerContext, newest: Plan, plan: Plan, state: ResumePoint, steps_made: int) -> Plan:
    """Extend a stop plan to persist a snapshot for the next job. Requires a checkpoint directory.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan, whose nodes are the preferred writers.
        plan: The stop plan to extend.
        state: The snapshot to persist.
        steps_made: The number of steps that the run has completed.
    """
    directory = rules.checkpointing.directory
    local_world_size = rules.config.local_world_size
    assert directory is not None

    captured_shape = parse_topology(state.topology)
    if captured_shape is not None:
        world_size = captured_shape.world_size
    else:
        world_size = len(newest.active) * local_world_size
    node_by_rank = {
        rank: newest.active[rank // local_world_size % len(newest.active)].node_id for rank in range(world_size)
    }
    inventories = rules.reports.inventories
    silent = sorted(set(unreported_nodes(rules.view)).intersection(node_by_rank.values()))
    return preemption.with_checkpoint(
        plan, state, inventories, node_by_rank=node_by_rank, silent=silent, directory=directory, steps_made=steps_made
    )
