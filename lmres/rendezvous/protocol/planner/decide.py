"""Compute the next plan for one worker group. All agents get the same result from the same inputs.

``decide`` is called after every change to the records. It returns one of:

- ``Wait``: nothing needs to be done, or something is still missing;
- ``Commit``: a plan should be committed, possibly after a short wait for more evidence;
- ``Finished``: all workers exited with code 0, or the run cannot start.

The planner asks these questions in order:

1. Is the run over, or have the workers of all slots succeeded?
2. Which slots need another node (``vacancies.py``)?
3. What was the first cause of the failure (``blame.py``)?
4. Which snapshot can be restored (``resume.py``)?
5. Does the same failure keep recurring (``fallback.py``)?
6. Which standbys take the vacant slots?

If nothing is wrong, it checks for a planned restart: a rollback, a rehearsal or a growth attempt (``restarts.py``).
A code update (``updates.py``) is another planned restart. Failures during its trial follow ``trials.py`` instead.

A node is blamed only on primary evidence, or on ambiguous evidence once every other active node has sent a heartbeat. A
broken connection alone is blamed on neither a node nor the program (``network.py``).

In ``mode: quorum``, ``replicas.py`` applies these rules to each replica group.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import parse_topology
from lmres.link.messages import NumericalFault
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import (
    ActiveNode,
    Cause,
    FailureStreak,
    Fallback,
    Outage,
    Plan,
    UpdateTrial,
    format_names,
)
from lmres.rendezvous.protocol.planner import (
    blame,
    elastic,
    fallback,
    growth,
    hang_reports,
    local_files,
    mismatched_hosts,
    network,
    numerical_faults,
    ordering,
    planning,
    preemption,
    restart_budget,
    restarts,
    saved_size,
    signals,
    store_host,
    trials,
    update_wait,
    updates,
    vacancies,
)
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.planning import EvidenceWait, RecoveryCase, with_plan_id, with_resume_point
from lmres.rendezvous.protocol.planner.resume import (
    Checkpointing,
    ResumePoint,
    incomplete_inventories,
    is_from_previous_job,
    unreported_nodes,
)
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy
from lmres.rendezvous.protocol.records import (
    AwaitingUpdate,
    Done,
    Finished,
    Member,
    Rehearsal,
    Rollback,
    UserCheckpointUse,
)
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.deprecation import deprecate
from lmres.system.formatting import pluralize

_NO_CHECKPOINTING = Checkpointing()
MIN_LOST_WORK_MS = 10_000
"""A generation with no snapshot and no known step count is assumed to have lost work if it ran at least this long."""
STANDBY_WAIT = "waiting for a standby to join"
_MAX_NAMED = 3


def decide(
    view: StoreView,
    policy: Recovery,
    observed: ClockObservations,
    checkpointing: Checkpointing = _NO_CHECKPOINTING,
    *,
    watched: bool = False,
) -> Decision:
    """Decide what a run with a single worker group does next.

    Never raises. Unreadable records are treated as absent.

    Args:
        view: The records read from the store.
        policy: The ``recovery`` section of the policy.
        observed: The timeouts and heartbeats that this agent has observed with its local clock.
        checkpointing: The run's snapshot and checkpoint settings.
        watched: Whether agents can report what their workers are doing, which enables hang diagnosis.

    Returns:
        ``Wait`` if no plan is due yet, ``Commit`` with the next plan, or ``Finished`` with the result of the run.
    """
    config = view.config
    newest = view.newest_plan()
    if config is None:
        return Wait(reason="the run has no configuration yet")
    if view.finished is not None:
        return Wait(reason="the run is over", freeze=view.finished.files is not None)

    rules = RecoveryRules(view, config, policy, observed, checkpointing, watched)
    if newest is None:
        return _decide_start(rules)
    if newest.action == "stop":
        return Wait(reason=f"the run was stopped: {newest.reason}")
    unreadable = ", ".join(n.node_id for n in newest.active if n.node_id in observed.unreadable)
    if unreadable:  # a live agent repairs its registration with its next heartbeat
        return Wait(reason=f"the registration of {unreadable} cannot be read; waiting to see whether it is alive")

    is_trial = view.open_trial() is not None
    if is_trial:
        trial_wait = trials.accept_or_wait(view, newest)
        if trial_wait.record is not None:
            return trial_wait
    decision = _decide_generation(rules, newest)
    if is_trial and isinstance(decision, Commit):
        return replace(decision, plan=trials.follow_snapshot(decision.plan, newest))
    return update_wait.wait_instead_of_ending(rules, decision)


def _decide_generation(rules: "RecoveryRules", newest: Plan) -> Decision:
    """Decide whether the current generation is shut down, has succeeded, needs a recovery, or continues."""
    view = rules.view
    policy = rules.policy
    observed = rules.observed
    if (awaited := view.awaited_update()) is not None:
        return _decide_update_wait(rules, newest, awaited)

    spare = vacancies.spare_count(view)
    others_wait = policy.on_no_standby != "fail"
    shutdown = preemption.pending_shutdown(view, newest, spare=spare, phase=observed.leaving, others_wait=others_wait)
    done = view.by_node(Done, newest.generation)
    if shutdown is not None:
        is_training = observed.step > newest.recovery_step and not blame.observed_faults(view, newest, frozenset(done))
        pause = is_training and may_pause(rules, newest, shutdown)
        if wait := wait_to_leave(rules, newest, shutdown, pause=pause):
            return wait
        return plan_shutdown(rules, newest, shutdown, pause=pause, trial=view.open_trial())

    if all(n.node_id in done and done[n.node_id].incarnation == n.incarnation for n in newest.active):
        reason = f"{pluralize(len(newest.active), 'node')} of generation {newest.generation} ended with exit code 0"
        files = plan_final_checkpoint(rules, newest)
        if isinstance(files, Wait):
            return files
        return success_record(newest, reason, files)

    if wait := signals.deliver(rules, newest):
        return wait
    return recover(rules, newest, frozenset(done))


class RecoveryRules(PlannerContext):
    """The planner's inputs, extended with the rules for missing inventories and vacant slots.

    ``replicas.py`` subclasses this for quorum mode.
    """

    def wait_for_state(self, newest: Plan | None, needed: Collection[str] | None = None) -> Decision | None:
        """Wait for nodes that may hold unreported snapshots or checkpoints, and stop the run on timeout.

        Args:
            newest: The newest committed plan, or None before the first plan.
            needed: The nodes to wait for, or None for all nodes.

        Returns:
            None if these nodes' inventories are complete. Otherwise a ``Wait``, or the decision that ends the run.
        """
        pending = incomplete_inventories(self.view, self.reports)
        names = sorted(n for n in pending if needed is None or n in needed)
        if not names:
            return None

        details = "; ".join(f"{n} {pending[n]}" for n in names[:_MAX_NAMED])
        if len(names) > _MAX_NAMED:
            details += f"; and {pluralize(len(names) - _MAX_NAMED, 'more node')}"
        location = f" in {self.checkpointing.directory}" if newest is None else ""
        if not self.observed.state_overdue:
            reason = f"waiting for the list of restorable steps{location}: {details}"
            return Wait(reason=reason, for_state=True, freeze=True, unreported=unreported_nodes(self.view))
        reason = (
            f"timed out waiting for the list of restorable steps{location}: {details}; "
            "fix the problem and restart the job"
        )
        if newest is None:
            return _startup_failure(f"{reason}; {_fresh_start_advice(self)}", ExitCode.INFRASTRUCTURE_LOST)
        plan = planning.stop_plan(newest, self.observed.generation_ms, reason, ExitCode.INFRASTRUCTURE_LOST)
        state = self.resume_point(newest, newest.active)
        return Commit(plan=_with_state_preserved(self, newest, plan, state, steps_made=0), settle="now")

    def wait_if_state_lost(
        self, newest: Plan, state: ResumePoint | None, steps_made: int, *, has_failed: bool
    ) -> Decision | None:
        """Wait for missing inventories before accepting that all training progress is lost.

        Args:
            newest: The newest committed plan.
            state: The resume point according to the inventories so far, or None if snapshots are disabled.
            steps_made: The number of steps that the run has completed.
            has_failed: Whether a failure has already stopped training. If so, also wait for overdue inventories, and
                stop the run if they never arrive.

        Returns:
            A decision to wait or to stop the run, or None if planning can proceed.
        """
        if state is None or state.step or not (state.is_lost or steps_made) or self.donors:
            return None
        if wait := self.wait_for_inventories():
            return wait
        if has_failed:
            return self.wait_for_state(newest)
        return None

    def fill_slots(self, newest: Plan, case: RecoveryCase) -> Decision:
        """Assign standbys to the vacant slots, wait for any pause and for the inventories, and plan the restart."""
        view = self.view
        silent = self.observed.silent
        steps_made = self.steps_made(newest, case.first_fault)
        to_fill = () if case.reverted else case.vacancies
        slots = vacancies.assign_standbys(view, newest, to_fill, silent)
        slots = replace(slots, reverted=case.reverted)
        remaining = len(newest.active) - len(slots.empty)
        can_shrink = self.policy.on_no_standby == "shrink" and elastic.may_shrink_to(self.config, remaining)
        if newest.reshard_refused and case.state is not None and case.state.step:
            can_shrink = can_shrink and not saved_size.is_required(self, newest, steps_made)

        pause = False
        if case.first_fault is None:
            if wait := _defer_replacement(self, slots, steps_made):
                return wait
            pause = self.checkpointing.enabled and pausing.can_pause(view, newest)
            if pause:
                wait = self.wait_for_pause(newest, slots.filled[0].reason)
                if wait is not None:
                    return wait
        elif slots.empty and (not can_shrink or any(v.dismissed for v in slots.empty)):
            return handle_no_standby(newest, self, case, slots.empty, steps_made)

        used = {n.node_id for n in newest.active} | {m.node_id for m in slots.chosen.values()}
        wait = self.wait_for_inventories(silent - used)
        if wait:
            return replace(wait, pause=pause)
        return plan_restart(self, newest, case, slots, steps_made, pause=pause)


def plan_final_checkpoint(rules: RecoveryRules, newest: Plan) -> Wait | Plan | None:
    """Plan the checkpoint that is written after all workers have succeeded.

    The checkpoint is marked as finished only if it contains the last step and the program did not exit early.

    Returns:
        A plan that names the writers, a ``Wait`` for missing inventories, or None if there is no checkpoint directory
        or no snapshot.
    """
    if rules.checkpointing.directory is None:
        return None
    if (wait := rules.wait_for_inventories(rules.observed.silent)) is not None:
        return wait
    state = rules.resume_point(newest, newest.active)
    if state is None or not state.step:
        return None

    done_reports = rules.view.by_node(Done, newest.generation).values()
    steps_made = max([state.step, *(done.step or 0 for done in done_reports)])
    plan = planning.stop_plan(newest, rules.observed.generation_ms, "", ExitCode.SUCCEEDED)
    plan = _with_checkpoint(rules, newest, plan, state, steps_made)
    if any(done.has_stopped_itself for done in done_reports):
        reason = f"{plan.reason}; the program exited before its last step, and the next job resumes it"
        return replace(plan, reason=reason, has_stopped_itself=True)
    has_last_step = plan.recovery_step == steps_made
    return replace(plan, is_finished=has_last_step or None)


def success_record(newest: Plan, reason: str, files: Plan | None) -> Finished:
    """Build the result of a successful run, with the plan for its final checkpoint if there is one."""
    if files is not None:
        reason += files.reason
    return Finished(outcome="succeeded", exit_code=0, reason=reason, generation=newest.generation, files=files)


def _startup_failure(reason: str, code: ExitCode) -> Finished:
    return Finished(outcome="failed", exit_code=int(code), reason=reason, generation=0)


def _fresh_start_advice(rules: RecoveryRules) -> str:
    directory = rules.checkpointing.directory
    names = rules.config.option_names
    remedies = f"use another {names.run_id} or {names.checkpoints}, or move the run's directory out of {directory}"
    return f"to start from scratch or from the program's own checkpoint, {remedies}"


def _cannot_resume_message(rules: RecoveryRules, cause: str) -> str:
    """Build the error message for a new job that cannot resume from the checkpoints stored under its run id."""
    return (
        "the job cannot resume from the checkpoint files under its id, and left them unchanged; "
        f"{_fresh_start_advice(rules)}. Cause: {cause}"
    )


def refuse_to_resume(rules: RecoveryRules, cause: str) -> Finished:
    """End a new job before its first plan, because it cannot resume from the checkpoints under its run id."""
    return _startup_failure(_cannot_resume_message(rules, cause), ExitCode.BAD_CONFIGURATION)


def _decide_start(rules: RecoveryRules) -> Decision:
    """Decide for a run that has no plan yet: wait for nodes, commit the first plan, or fail."""
    if (stop := rules.view.stop_request()) is not None:
        if stop.store_host:
            return _startup_failure(f"the run did not start: {stop.reason}", ExitCode.INFRASTRUCTURE_LOST)
        return _startup_failure(f"stopped by the operator before it started: {stop.reason}", ExitCode.TRAINING_FAILED)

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
    if state is not None and rules.checkpointing.directory is not None:
        decision = _check_checkpoint_files(rules, state, active, rules.checkpointing.directory)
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
    if wait := rules.wait_for_state(None, needed):
        return wait
    if absent is not None and not state.step:
        return refuse_to_resume(rules, f"{absent.describe(directory)}; {absent.advice(directory)}")
    return None


def may_pause(rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown) -> bool:
    """Return whether the workers can still pause and save a common step, so that the shutdown loses no steps."""
    has_time = rules.observed.leaving in ("gather", "pause")
    return has_time and shutdown.keeps_state(rules.checkpointing) and pausing.can_pause(rules.view, newest)


def wait_to_leave(rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown, *, pause: bool) -> Wait | None:
    """Handle the stages of a shutdown that need no plan.

    Wait until it is known whether the whole job is terminating, and until the workers have paused. If only some nodes
    are leaving, then allow them to exit.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        shutdown: The pending shutdown.
        pause: Whether the workers should pause at a common step first.

    Returns:
        A ``Wait``, or None if the stop plan is due.
    """
    if shutdown.is_undecided:
        return Wait(reason=shutdown.reason)
    if pause:
        wait = rules.wait_for_pause(newest, shutdown.reason)
        if wait is not None:
            return wait
    if shutdown.stops_run:
        return None
    reason = f"{shutdown.reason}; not enough standbys are available to take over"
    return Wait(reason=reason, pause=pause, may_exit=shutdown.nodes)


def plan_shutdown(
    rules: RecoveryRules, newest: Plan, shutdown: preemption.Shutdown, *, pause: bool, trial: UpdateTrial | None = None
) -> Decision:
    """Build the stop plan for a shutdown, and have the newest snapshot written to files if it is to be kept.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        shutdown: The pending shutdown, which provides the reason and the exit code.
        pause: Whether the workers stay paused until the plan is committed.
        trial: The run's open trial, if any. The snapshot from before that trial is preferred.

    Returns:
        A ``Commit``, or a ``Wait`` for inventories while the grace period allows it.
    """
    observed = rules.observed
    checkpointing = rules.checkpointing
    steps_made = rules.steps_made(newest, None)
    plan = planning.stop_plan(newest, observed.generation_ms, shutdown.reason, shutdown.exit_code)
    if trial is not None and trial.follows_wait:
        shutdown = update_wait.keeping_state(rules.view, shutdown)
    if not shutdown.keeps_state(checkpointing):
        lost = preemption.describe_lost_progress(steps_made, rules.config.option_names)
        plan = replace(plan, reason=plan.reason + lost)
        return Commit(plan=with_plan_id(plan), settle="now")

    has_time = observed.leaving != "over"
    if has_time:
        wait = rules.wait_for_inventories(observed.silent)
        if wait is not None:
            return replace(wait, pause=pause)
    state = rules.resume_point(newest, newest.active)
    if trial is not None:
        state = trials.state_before(rules, newest) or state
    if state is not None and state.is_suspect and has_time:  # the next job would resume from a suspect step
        wait = rules.wait_for_checkpoint_scan(newest, state)
        if wait is not None:
            return replace(wait, pause=pause)

    plan = _with_state_preserved(rules, newest, plan, state, steps_made, is_requested=True)
    if checkpointing.directory is None and plan.set_aside is None:
        lost = preemption.describe_lost_progress(steps_made, rules.config.option_names)
        plan = with_plan_id(replace(plan, reason=plan.reason + lost))
    return Commit(plan=plan, settle="now", pause=pause)


def _with_state_preserved(
    rules: RecoveryRules,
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

    set_aside = _key_to_set_aside(newest_state, persisted)
    if set_aside is not None:
        notice = planning.describe_set_aside(set_aside)
        if state.newest_key is None:
            notice += ", but may be incomplete"
        plan = replace(plan, set_aside=set_aside, reason=f"{plan.reason}; {notice}")
    return with_plan_id(plan)


def _key_to_set_aside(newest_key: tuple[int, int] | None, resume_state: ResumePoint | None) -> tuple[int, int] | None:
    """Return the newest snapshot's key if the run does not resume from it, so that it must be set aside."""
    if resume_state is not None and newest_key == (resume_state.step, resume_state.from_origin):
        return None
    return newest_key


def _with_checkpoint(rules: RecoveryRules, newest: Plan, plan: Plan, state: ResumePoint, steps_made: int) -> Plan:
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


def _decide_update_wait(rules: RecoveryRules, newest: Plan, awaited: AwaitingUpdate) -> Decision:
    """Start the update for which the run is waiting, or end the run on a shutdown or after the timeout."""
    view = rules.view
    observed = rules.observed
    # No worker restores the state on a standby during the wait, so it is saved if all active nodes are preempted.
    shutdown = preemption.pending_shutdown(view, newest, spare=0, phase=observed.leaving, others_wait=True)
    if shutdown is not None:
        if wait := wait_to_leave(rules, newest, shutdown, pause=False):
            return replace(wait, freeze=True)
        shutdown = update_wait.keeping_state(view, shutdown)
        return plan_shutdown(rules, newest, shutdown, pause=False)

    if not observed.update_wait_over and (replacement := update_wait.wait_on_standbys(rules, newest, awaited)):
        return replacement
    if (request := updates.pending_update(view)) is not None:
        return update_wait.continue_with_update(rules, newest, awaited, request)
    if not observed.update_wait_over:
        return update_wait.keep_waiting(rules, awaited)
    if wait := rules.wait_for_inventories(observed.silent):
        return wait

    reason = f"{awaited.reason}; no update fixed this within {rules.policy.wait_for_update_s:g} s"
    plan = planning.stop_plan(newest, observed.generation_ms, reason, ExitCode(awaited.exit_code))
    if awaited.cause is not None:
        plan = replace(plan, cause=awaited.cause, failure_class=awaited.cause.failure_class)
    state = rules.resume_point(newest, newest.active)
    return Commit(plan=_with_state_preserved(rules, newest, plan, state, awaited.step), settle="now")


def _end_trial(rules: RecoveryRules, newest: Plan, case: RecoveryCase) -> Decision:
    """Retry, roll back or accept a code version whose trial was interrupted by a failure or a preemption."""
    view = rules.view
    trial = newest.trial
    assert trial is not None
    if wait := rules.wait_for_inventories(rules.observed.silent - {n.node_id for n in newest.active}):
        return wait

    base = trials.without_update(newest)
    old_state = rules.resume_point(base, newest.active)
    restored = (newest.recovery_step, newest.recovery_origin)
    can_return = old_state is not None and (old_state.step, old_state.from_origin) == restored
    state = case.state
    if state is not None and state.from_origin == newest.origin:
        has_passed = state.step >= trial.until_step and not trials.reported_faults(view, newest)
        if has_passed or not can_return:
            problem = ""
            if not has_passed and case.cause is not None and not fallback.is_external(case.cause):
                problem = case.cause.headline()
            record = trials.acceptance(view, newest, problem)
            return Wait(reason="the new code version has taken a snapshot", freeze=True, record=record)
    elif can_return and not any(v.hard for v in case.vacancies) and trials.may_retry(newest, case.cause):
        plan = trials.retried(planning.recovery_plan(view, newest, case, newest.active, SlotChanges()), newest)
        return Commit(plan=with_plan_id(with_resume_point(plan, state)), settle="brief")

    case = replace(case, state=old_state)
    earlier_wait = view.get(AwaitingUpdate)
    if trial.follows_wait and earlier_wait is not None:
        return update_wait.repeat_trial(rules, newest, case) or update_wait.wait_again(rules, base, case, earlier_wait)
    return rules.fill_slots(base, case)


def _decide_healthy(rules: RecoveryRules, newest: Plan) -> Decision:
    """Keep a generation without faults running, unless a rehearsal or a growth attempt is due."""
    view = rules.view
    observed = rules.observed
    policy = rules.policy
    checkpointing = rules.checkpointing
    rehearsal_step = restarts.scheduled_rehearsal_step(view, newest, policy.rehearse_at_step)
    if (request := restarts.due_rehearsal(view, newest, rehearsal_step, observed.step)) is not None:
        return restarts.rehearse(rules, newest, request)

    is_undersized = growth.missing_node_count(view, newest) > 0
    is_formed = view.formed(newest.generation) is not None
    if is_undersized:
        attempt = growth.pending_attempt(view, newest)
        if attempt is not None:
            return growth.grow(rules, newest, attempt)
    may_grow = (
        is_undersized
        and vacancies.healthy_standbys(view)
        and not growth.blocked_reason(view, newest, policy, checkpointing)
    )
    has_stepped = is_formed and observed.step > newest.recovery_step
    if may_grow and has_stepped:
        attempt = growth.due_attempt(view, newest, policy, observed.standby_ms, observed.silent)
    else:
        attempt = None

    is_pending = not is_formed or rehearsal_step is not None or restarts.pending_request(view, Rehearsal) is not None
    is_pending = is_pending or updates.pending_update(view) is not None
    is_steady = not (is_pending or may_grow or view.decode_errors or preemption.preempted_nodes(view, newest))
    reason = f"generation {newest.generation} is running"
    pause_at = rehearsal_step if checkpointing.enabled else None
    if pause_at is not None and newest.group is None:
        extra_steps = pausing.REHEARSED_STEPS
    else:
        extra_steps = 0
    return Wait(reason=reason, pause_at=pause_at, extra_steps=extra_steps, record=attempt, is_steady=is_steady)


def recover(rules: RecoveryRules, newest: Plan, done: frozenset[str]) -> Decision:
    """Check the current generation for faults and vacancies, and plan a recovery if there are any.

    Before planning, wait for the hang reports, heartbeats and inventories that the plan depends on.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        done: The nodes whose workers have all exited with code 0.
    """
    view = rules.view
    observed = rules.observed
    newest = numerical_faults.with_retry_outcome(view, newest)
    faults = blame.observed_faults(view, newest, done) + blame.late_node_faults(view, newest, observed.late)
    is_trial = view.open_trial() is not None
    if is_trial:
        faults += trials.reported_faults(view, newest)
    vacant = vacancies.find_vacancies(view, newest, faults)
    to_fill = [v for v in vacant if v.node.node_id not in done]
    has_alarm = rules.is_monitored and hang_reports.first_alarm_revision(view, newest) is not None

    if has_alarm and hang_reports.is_report_only(view, newest):
        has_alarm = False
        if not faults and not to_fill and isinstance(asked := diagnose_hang(rules, newest, is_ambiguous=False), Wait):
            return asked  # the report needs the stacks of all workers
    if has_alarm and observed.awaited and not faults:
        return Wait(
            reason=f"waiting for a heartbeat from {format_names(sorted(observed.awaited))}: there is no snapshot yet"
        )
    if is_trial:  # planned restarts wait for the end of the trial
        to_fill = [v for v in to_fill if v.hard or v.is_leaving]
        if not faults and not to_fill and not has_alarm:
            return trials.accept_or_wait(view, newest)
    elif view.formed(newest.generation) is not None:
        request = restarts.pending_request(view, Rollback)
        if request is not None and not faults and not has_alarm and not any(v.hard for v in to_fill):
            return restarts.roll_back(rules, newest, request)
        update = updates.pending_update(view)
        is_disturbed = faults or has_alarm or any(v.hard or v.is_leaving for v in to_fill)
        if update is not None and not is_disturbed and observed.step > newest.recovery_step:
            return updates.update(rules, newest, update)
    if not faults and not to_fill and not has_alarm:
        return _decide_healthy(rules, newest)

    first_fault = blame.first_cause(faults)
    is_ambiguous = first_fault is not None and first_fault.weight != "primary"
    if (has_alarm and first_fault is None) or (rules.is_monitored and is_ambiguous):
        hang_faults = diagnose_hang(rules, newest, is_ambiguous=is_ambiguous)
        if isinstance(hang_faults, Wait):
            return hang_faults
        faults += hang_faults
        first_fault = blame.first_cause(faults)
        if not faults and not to_fill:
            return Wait(reason=f"generation {newest.generation} is running; a rank is slow, but is not considered hung")

    unconfirmed = observed.unconfirmed - {v.node.node_id for v in vacant if v.hard}
    if first_fault is not None and first_fault.weight != "primary" and unconfirmed:
        names = format_names(sorted(unconfirmed))
        return Wait(reason=f"a worker lost the connection to a peer; waiting for a heartbeat from {names}", freeze=True)
    if silent_neighbours := vacancies.silent_neighbours(view, newest, to_fill, observed.silent):
        reason = (
            f"a node was lost; waiting for a heartbeat from {', '.join(silent_neighbours)}, in the same failure domain"
        )
        return Wait(reason=reason, freeze=True)

    # The evidence is not final if it consists only of late nodes, which may still become ready.
    is_final = any(w.fit or w.slot is not None for w in faults)
    if is_final:
        silent_standbys = observed.silent - {n.node_id for n in newest.active}
        if wait := rules.wait_for_inventories(silent_standbys):
            return wait
    state = rules.resume_point(newest, newest.active)
    if is_final:
        wait = rules.wait_for_checkpoint_scan(newest, state)
        if wait is not None:
            return wait

    case = planning.case_without_failure(newest, observed.generation_ms, state, vacant)
    case = replace(
        case, first_fault=first_fault, is_final=is_final, is_conclusive=blame.is_conclusive(first_fault, faults)
    )
    if is_trial:
        return _end_trial(rules, newest, case)
    if first_fault is not None and first_fault.cause.trouble:
        return _handle_numerical_fault(rules, newest, case, first_fault.cause.trouble)
    return _handle_failure(rules, newest, case)


def _handle_numerical_fault(rules: RecoveryRules, newest: Plan, case: RecoveryCase, fault: NumericalFault) -> Decision:
    """Roll back or stop the run after non-finite values or a loss spike, as ``numerical_faults.respond`` chooses.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        fault: The numerical fault that a worker reported.
    """
    lost = frozenset(v.node.node_id for v in case.vacancies if v.hard)
    origin = blame.charged_node(case.first_fault, newest, lost)
    has_standby = len(vacancies.healthy_standbys(rules.view)) > len(case.vacancies)
    if origin is not None and has_standby and numerical_faults.recurs_on_node(newest, fault, origin.node_id):
        vacant = [*case.vacancies, vacancies.evict_for_nan(origin, rules.policy)]
        case = replace(case, vacancies=vacancies.merge_by_slot(vacant), remark=numerical_faults.STANDBY_MESSAGE)
        return rules.fill_slots(newest, case)

    restore_step = case.state.step if case.state is not None else 0
    response = numerical_faults.respond(newest, fault, rules.policy, restore_step)
    newest = response.base_plan
    first_fault = case.first_fault
    policy = rules.policy
    if response.is_recurrence:
        newest = numerical_faults.without_blame(newest)
    if response.stops_run:
        assert case.cause is not None
        reason = f"{case.cause.headline()}; {response.description}"
        plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, ExitCode.NO_PROGRESS, case)
        return Commit(
            plan=_with_state_preserved(rules, newest, plan, case.state, rules.steps_made(newest, first_fault)),
            settle="brief",
            failure=reason,
        )

    charged = origin if response.is_new else None
    if charged is not None and has_standby and newest.group is None:
        case = replace(case, suspected_node=charged.node_id)
    strikes = blame.next_strikes(newest, first_fault, charged, case.streak, case.run_ms, policy)
    vacant = list(case.vacancies)
    if charged is not None:
        vacant += vacancies.evict_for_strikes(charged, strikes, policy)
    case = replace(case, strikes=strikes, vacancies=vacancies.merge_by_slot(vacant), remark=response.description)
    return rules.fill_slots(newest, case)


def _handle_failure(rules: RecoveryRules, newest: Plan, case: RecoveryCase) -> Decision:
    """Attribute a failure to the program, a node or the network, and plan the restart.

    This chooses the resume strategy and the restart delay, or stops the run if the failure has recurred too often.
    Replacements without a failure also take this path.
    """
    view = rules.view
    policy = rules.policy
    generation_ms = rules.observed.generation_ms
    first_fault = case.first_fault
    cause = case.cause
    state = case.state
    restore_step = state.step if state is not None else 0

    streak = blame.next_streak(newest, first_fault, case.is_conclusive, generation_ms, restore_step)
    if cause and blame.recurs_across_nodes(cause, newest, streak):
        newest = vacancies.without_strike_quarantine(newest)
    reverted = growth.slots_to_revert(rules, newest, case)
    if not reverted and (decision := saved_size.restore(rules, newest, case)) is not None:
        return decision
    is_network = network.is_at_fault(view, newest, first_fault, streak)
    outage = network.next_outage(newest, restore_step, cause, generation_ms, is_network=is_network)
    low_progress_count = 0 if is_network else fallback.next_low_progress_count(newest, cause)
    mismatched = mismatched_hosts.slots_to_vacate(view, newest, cause)
    if not mismatched:
        case = replace(case, remark=mismatched_hosts.describe_mismatches(view, newest, cause))

    failed_host_check = newest.checks_hosts and first_fault is not None and not first_fault.fit
    is_avoided = reverted or mismatched or failed_host_check  # the next plan removes the cause
    has_progress = restore_step > newest.recovery_step
    if is_avoided or (is_network and has_progress):
        choice = fallback.reset_fallback(newest)
    elif is_network or fallback.is_quorum_restart(newest, cause):
        choice = fallback.same_fallback(newest)
    elif state is None:
        choice = fallback.FallbackChoice(fallback=Fallback(), streak=streak)
    else:
        key = (restore_step, state.from_origin)
        choice = fallback.next_fallback(
            newest, cause, streak, key, limit=policy.no_progress_limit, exact=rules.checkpointing.exact
        )

    if is_network and first_fault is not None and first_fault.is_network and not is_avoided:
        choice = fallback.with_streak(choice, streak)

    pause_ms = 0
    if outage is not None:
        if is_network:
            pause_ms = network.backoff_ms(outage)
        outage = replace(outage, pause_ms=pause_ms)
    if cause is not None and choice.is_counted and streak.count > 1 and not fallback.is_external(cause):
        # The cause may be transient. Add a delay, so that this attempt and the next one do not use up the failure
        # limit faster with warm starts than they would with cold starts.
        pause_ms = max(0, min(2 * (cause.cold_start_ms - generation_ms), network.MAX_BACKOFF_MS))

    if cause is not None:
        counted_streak = streak if choice.is_counted else None
        counted_outage = outage if is_network else None
        if ending := _check_progress_limits(rules, cause, counted_streak, counted_outage, low_progress_count):
            reason, code = ending
            return _stop_without_progress(rules, newest, replace(case, streak=streak), reason, code)

    case = replace(
        case,
        vacancies=[*case.vacancies, *mismatched],
        reverted=reverted,
        checks_hosts=rules.is_monitored
        and network.needs_host_check(newest, first_fault, conclusive=case.is_conclusive),
        streak=choice.streak,
        fallback=choice.fallback,
        low_progress_count=low_progress_count,
        outage=outage,
        pause_ms=pause_ms,
    )
    is_leak = cause is not None and cause.has_leaked and has_progress
    case = _with_strikes(rules, newest, case, streak, may_charge=choice.is_counted and not is_leak)
    return rules.fill_slots(newest, case)


def _with_strikes(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, streak: FailureStreak, *, may_charge: bool
) -> RecoveryCase:
    """Update the strikes, and vacate the slot of a faulty node that has too many strikes or no restarts left.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        streak: The failure streak, including this failure.
        may_charge: Whether this failure may cost its node a restart and a strike.
    """
    charged = None
    exit_status = case.cause.exit_status if case.cause is not None else None
    is_planned_exit = exit_status == ExitCode.INFRASTRUCTURE_LOST and rules.do_all_groups_restart
    if may_charge and not is_planned_exit:
        lost = frozenset(v.node.node_id for v in case.vacancies if v.hard)
        charged = blame.charged_node(case.first_fault, newest, lost)
    node_to_strike = charged if case.is_conclusive else None
    strikes = blame.next_strikes(newest, case.first_fault, node_to_strike, streak, case.run_ms, rules.policy)
    if charged is not None and case.cause is not None and blame.is_verdict(case.cause):
        evictions = vacancies.evict_for_strikes(charged, strikes, rules.policy)
        charged = None
    else:
        evictions = vacancies.evict_if_over_limit(rules.view, newest, charged, strikes, rules.policy)
    return replace(
        case, charged=charged, strikes=strikes, vacancies=vacancies.merge_by_slot([*case.vacancies, *evictions])
    )


def _stop_without_progress(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, reason: str, code: ExitCode
) -> Decision:
    """Stop a run that keeps failing.

    If all steps would be lost, first wait for missing inventories, because an unreported snapshot may show progress.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        reason: The stop plan's reason.
        code: The run's exit code.
    """
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    steps_made = rules.steps_made(newest, case.first_fault)
    if wait := rules.wait_if_state_lost(newest, case.state, steps_made, has_failed=True):
        return wait
    return Commit(
        plan=_with_state_preserved(rules, newest, plan, case.state, steps_made), settle="brief", failure=reason
    )


def _check_progress_limits(
    rules: RecoveryRules, cause: Cause, streak: FailureStreak | None, outage: Outage | None, low_progress_count: int
) -> tuple[str, ExitCode] | None:
    """Check whether the run has failed too often without making progress.

    Args:
        rules: The planner's inputs.
        cause: The first cause of the failure.
        streak: The failure streak, or None if this failure does not count against the program or a node.
        outage: The ongoing outage, or None if this is not a network failure.
        low_progress_count: The number of consecutive restarts that each gained only a step or two.

    Returns:
        The reason and the exit code for stopping the run, or None if it may restart.
    """
    limit = rules.policy.no_progress_limit
    if outage is not None:
        reason = network.give_up_reason(rules.view, outage, min_failures=limit)
        if reason:
            return f"{reason}: {cause.headline()}", ExitCode.INFRASTRUCTURE_LOST

    if streak is not None and fallback.has_no_progress(cause, streak, limit=limit):
        reason = f"the same failure occurred {pluralize(streak.count, 'time')} in a row without a new step"
    elif low_progress_count >= limit * fallback.LOW_PROGRESS_LIMIT_FACTOR:
        reason = f"{low_progress_count} restarts in a row each advanced training by only a step or two"
    else:
        return None
    return f"{reason}: {cause.headline()}", fallback.exit_code_for(cause, ExitCode.NO_PROGRESS)


def diagnose_hang(rules: RecoveryRules, newest: Plan, *, is_ambiguous: bool) -> Wait | list[blame.ObservedFault]:
    """Find the cause of a hang alarm or an ambiguous failure from the workers' progress reports.

    An alarm alone does not freeze the vaults, because it may be withdrawn.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        is_ambiguous: Whether workers have already failed, but without primary evidence.

    Returns:
        A ``Wait`` for missing reports, or a list with the diagnosed fault. The list is empty if no rank is considered
        hung.
    """
    view = rules.view
    overdue = rules.observed.inspections_overdue
    names = tuple(n for n in hang_reports.nodes_without_report(view, newest) if n not in overdue)
    if names:
        if is_ambiguous:
            symptom = "workers lost the connection to a peer"
        else:
            symptom = "a worker is making no progress"
        reason = f"{symptom}; waiting for worker status reports from {format_names(names)}"
        return Wait(reason=reason, freeze=is_ambiguous, uninspected=names)

    localized = hang_reports.diagnose(view, newest)
    is_desync = localized.failure_class == "collective_desync" and not localized.tolerated
    if is_ambiguous and not is_desync:
        diagnosis = hang_reports.diagnose_timeout(view, newest)
    else:
        diagnosis = localized
    if diagnosis is None or diagnosis.tolerated:
        return []
    return [hang_reports.to_fault(view, newest, diagnosis)]


def _defer_replacement(rules: RecoveryRules, slots: SlotChanges, steps_made: int) -> Wait | None:
    """Postpone replacing a node that still trains if there is no standby, or if a restart would lose too many steps.

    Nothing has failed, so the replacement is not urgent. Returns None if it can proceed.
    """
    if slots.empty or not slots.filled:
        vacancy = (slots.kept or slots.empty)[0]
        return Wait(reason=f"{vacancy.reason}; training continues until a standby joins")

    if not slots.is_requested and not rules.checkpointing.enabled and steps_made:
        obstacle = _describe_lost_steps(steps_made)
    elif rules.observed.abandoned == slots.signature:
        obstacle = "too many steps would be lost"
    else:
        return None
    return Wait(reason=f"{slots.filled[0].reason}; training continues without replacing the node, because {obstacle}")


def plan_restart(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, slots: SlotChanges, steps_made: int, *, pause: bool
) -> Decision:
    """Choose the snapshot to restore, and build the plan that restarts the workers.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        slots: The assignment of standbys to the vacant slots.
        steps_made: The number of steps that the run has completed.
        pause: Whether the workers stay paused until the plan is committed.

    Returns:
        A ``Commit`` with the recovery plan, or with a stop plan if the run must not continue without a snapshot. A
        ``Wait`` if inventories are missing, or if an optional replacement would lose the training state.
    """
    active = slots.nodes_after(newest)
    resume_failed = bool(case.fallback.reason)
    drops_state = bool(slots.empty) and not rules.may_reshard(newest)
    if drops_state and not resume_failed:
        reason = f"snapshots from {pluralize(len(newest.active), 'node')} cannot be resharded to {len(active)}"
        case = replace(case, fallback=replace(case.fallback, reason=reason, direct=False, failures=0, own_failure=""))

    if active == newest.active or drops_state:
        state = case.state
    else:
        state = rules.resume_point(newest, active)
    newest_state = state.newest_key if state is not None else None
    if wait := rules.wait_if_state_lost(newest, state, steps_made, has_failed=case.first_fault is not None):
        return wait

    is_optional = case.first_fault is None and newest.group is None  # a replica group leaves only if it has a donor
    if state is not None and state.is_lost and not case.fallback.reason:
        if is_optional:
            reason = (
                f"{slots.filled[0].reason}; training continues without replacing the node, because {state.description}"
            )
            return Wait(reason=reason, abandoned=slots.signature)
        case = replace(case, fallback=replace(case.fallback, reason=state.description))
    if case.fallback.reason:
        stop = _stop_instead_of_fallback(
            rules, newest, case, steps_made, resume_failed=resume_failed, shrinks=bool(slots.empty)
        )
        if stop is not None:
            return stop
        state = rules.resume_point(newest, active, without_snapshot=True)

    if state is None or not state.step:
        if (budget_stop := _stop_if_out_of_restarts(rules, newest, case, steps_made)) is not None:
            return budget_stop
        if restart_budget.is_counted(rules, newest, case):
            newest = replace(newest, restarts_without_state=(newest.restarts_without_state or 0) + 1)
        if is_optional and not slots.is_requested and steps_made:
            reason = (
                f"{slots.filled[0].reason}; training continues without replacing the node, "
                f"because {_describe_lost_steps(steps_made)}"
            )
            return Wait(reason=reason, abandoned=slots.signature)
        if state is not None:
            begins_again = steps_made > 0 or rules.observed.generation_ms >= MIN_LOST_WORK_MS
            case = replace(case, fallback=replace(case.fallback, begins_again=begins_again, steps_made=steps_made))

    plan = planning.recovery_plan(rules.view, newest, case, active, slots)
    is_new_job = (
        state is not None and state.step > 0 and is_from_previous_job(rules.view, newest, max(steps_made, state.step))
    )
    plan = replace(plan, steps_made=steps_made, set_aside=_key_to_set_aside(newest_state, state), is_new_job=is_new_job)
    return Commit(
        plan=with_plan_id(with_resume_point(plan, state)),
        settle=planning.evidence_wait(rules.view, case, slots),
        pause=pause,
    )


def _stop_if_out_of_restarts(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, steps_made: int
) -> Decision | None:
    """Stop the run if it has used up its restarts without a snapshot (``restart_budget.py``).

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.

    Returns:
        The stop decision, a ``Wait`` for other replica groups' inventories, or None if the run may restart.
    """
    reason = restart_budget.exhausted_reason(rules, newest, case)
    if not reason:
        return None
    if (wait := rules.wait_for_other_groups()) is not None:
        return wait
    code = fallback.exit_code_for(case.cause, ExitCode.TRAINING_FAILED)
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    plan = _with_state_preserved(rules, newest, plan, case.state, steps_made)
    failure = case.cause.headline() if case.cause is not None else ""
    return Commit(plan=plan, settle="window", failure=failure, is_out_of_restarts=True)


def _describe_lost_steps(steps_made: int) -> str:
    return f"there is no snapshot and {pluralize(steps_made, 'step')} would be repeated"


def _stop_instead_of_fallback(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, steps_made: int, *, resume_failed: bool, shrinks: bool
) -> Commit | None:
    """Stop the run if it must not fall back to starting the program without a snapshot.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.
        resume_failed: Whether the snapshot is being abandoned because resuming from it failed.
        shrinks: Whether the next generation would have fewer nodes.

    Returns:
        The stop decision, or None if the fallback is allowed.
    """
    cause = case.cause
    reason = case.fallback.reason
    exact = rules.checkpointing.exact
    if fallback.is_reshard_refusal(cause):
        is_by_policy = rules.policy.on_no_standby == "shrink"
    else:
        is_by_policy = shrinks and not resume_failed
    is_inherited_state = is_from_previous_job(rules.view, newest, steps_made)
    resume_failure = cause if resume_failed else None
    code = fallback.exit_code_instead_of_fallback(
        resume_failure, case.streak, exact=exact, is_new_job=is_inherited_state
    )

    has_only_copy = case.state is not None and case.state.step > 0 and not rules.donors
    # After a failed resume the program has been restarted, so it is known whether it loads the checkpoints it saves.
    if resume_failed and not is_by_policy:
        user_checkpoint = rules.view.get(UserCheckpointUse, "loaded")
    else:
        user_checkpoint = rules.view.get(UserCheckpointUse, "saved")
    if code is None and has_only_copy and user_checkpoint is None:
        code = fallback.exit_code_for_unusable_state(resume_failure)
        reason += "; the run ends rather than train again from step 0"
    if code is None and has_only_copy and resume_failed and update_wait.replaces_fallback(rules, case):
        code = ExitCode.NO_PROGRESS
    if code is None:
        return None

    if code == ExitCode.TRAINING_FAILED:
        reason += f"; stopping the run after step {steps_made}, because workers.resume is exact"
    is_refused = code == ExitCode.BAD_CONFIGURATION and is_inherited_state  # its only state is the existing checkpoint
    if is_refused:
        reason = _cannot_resume_message(rules, reason)
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    if not is_refused:
        plan = _with_state_preserved(rules, newest, plan, case.state, steps_made)
    return Commit(plan=plan, settle="window", failure=case.fallback.reason)


def handle_no_standby(
    newest: Plan, rules: RecoveryRules, case: RecoveryCase, empty: Sequence[Vacancy], steps_made: int
) -> Decision:
    """Wait for a standby to fill the empty slots, or stop the run and write its newest snapshot to files.

    Args:
        newest: The newest committed plan.
        rules: The planner's inputs.
        case: The recovery that is being planned.
        empty: The vacancies whose nodes cannot continue and have no replacement.
        steps_made: The number of steps that the run has completed.
    """
    details = "; ".join(v.reason for v in empty)
    cause = case.cause
    code = fallback.exit_code_for(cause, ExitCode.TRAINING_FAILED)
    settle: EvidenceWait = "window"
    is_out_of_restarts = any(v.dismissed for v in empty)
    if is_out_of_restarts:
        reason = f"{details}, and no standby is available to take over"
        settle = "brief"
    elif rules.policy.on_no_standby == "fail":
        reason = f"{details}; no standby is available and recovery.on_no_standby is fail"
    elif rules.observed.wait_over:
        reason = f"{details}; no standby joined within join_timeout"
        code = ExitCode.INFRASTRUCTURE_LOST
        settle = "now"
    else:
        state = case.state
        had_no_state = state is None or not (state.step or state.is_lost or state.unreported_note)
        if case.is_final and had_no_state:
            stop = _stop_if_out_of_restarts(rules, newest, case, steps_made)
            if stop is not None:
                return stop  # a standby would not help
        advice = vacancies.readmit_advice(rules.view)
        reason = f"{details}; {STANDBY_WAIT}{advice}"
        return Wait(reason=reason, for_standby=True, needs_operator=bool(advice), freeze=case.is_final)

    if cause is not None and cause.exception is not None and code != ExitCode.TRAINING_FAILED:
        reason += f"; first cause: {cause.headline()}"  # torchrun prints no failure summary for this exit code
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    if steps_made:
        wait = rules.wait_for_inventories(rules.observed.silent)
        if wait is not None:
            return wait
    return Commit(
        plan=_with_state_preserved(rules, newest, plan, case.state, steps_made, is_requested=steps_made > 0),
        settle=settle,
        failure=f"{cause.headline()}; {details}" if cause is not None else details,
        is_out_of_restarts=is_out_of_restarts,
    )


# Deprecated names that earlier releases exported.
Observed = ClockObservations
Rules = RecoveryRules


deprecate(__name__, "Commit", "Decision", "Observed", "Rules", "Wait", "decide")
