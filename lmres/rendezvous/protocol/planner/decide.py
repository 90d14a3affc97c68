"""Compute the next plan for one worker group. All agents get the same result from the same inputs.

``decide`` is called after every change to the records. It returns one of:

- ``Wait``: nothing needs to be done, or something is still missing;
- ``Commit``: a plan should be committed, possibly after a short wait for more evidence;
- ``Finished``: all workers exited with code 0, or the run cannot start.

The planner asks these questions in order:

1. Is the run over?
2. Does it need its first plan (``start.py``)?
3. Has a new code version passed its trial (``trials.py``), or is the run waiting for one (``update_outcomes.py``)?
4. Is it being shut down (``shutdown.py``)?
5. Have the workers of all slots succeeded (``final_files.py``)?
6. Does the current generation need a recovery or a planned restart (``recovery.py``)?

A recovery asks these in turn:

1. Which slots need another node (``vacancies.py``)?
2. What was the first cause of the failure (``blame.py``)?
3. Which snapshot can be restored (``resume.py``)?
4. Who is charged with the failure, and does it keep recurring (``failures.py``, ``fallback.py``)?
5. Which standbys take the vacant slots (``rules.py``, ``assignment.py``, ``no_standby.py``)?
6. Do the workers restart, and from which state (``restart_plan.py``)?

In ``mode: quorum``, ``replicas.py`` applies these rules to each replica group.
"""

from dataclasses import replace
from typing import Literal

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import blame, hang_reports, preemption, saves, signals, trials, update_wait
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.final_files import plan_final_checkpoint, success_record
from lmres.rendezvous.protocol.planner.planning import with_plan_id
from lmres.rendezvous.protocol.planner.recovery import diagnose_hang, recover
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.rules import RecoveryRules
from lmres.rendezvous.protocol.planner.shutdown import may_pause, plan_shutdown, wait_to_leave
from lmres.rendezvous.protocol.planner.spares import spare_count
from lmres.rendezvous.protocol.planner.start import decide_start
from lmres.rendezvous.protocol.planner.update_outcomes import decide_update_wait
from lmres.rendezvous.protocol.records import Done
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize

_NO_CHECKPOINTING = Checkpointing()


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
        return decide_start(rules)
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


def _decide_generation(rules: RecoveryRules, newest: Plan) -> Decision:
    """Decide whether the current generation is shut down, has succeeded, needs a recovery, or continues."""
    view = rules.view
    policy = rules.policy
    observed = rules.observed
    if (awaited := view.awaited_update()) is not None:
        return decide_update_wait(rules, newest, awaited)

    spare = spare_count(view)
    others_wait = policy.on_no_standby != "fail"
    shutdown = preemption.pending_shutdown(view, newest, spare=spare, phase=observed.leaving, others_wait=others_wait)
    done = view.by_node(Done, newest.generation)
    if shutdown is not None:
        is_training = observed.step > newest.recovery_step and not blame.observed_faults(view, newest, frozenset(done))
        pause = is_training and may_pause(rules, newest, shutdown)
        if wait := wait_to_leave(rules, newest, shutdown, pause=pause):
            return wait
        return _with_hang(rules, newest, plan_shutdown(rules, newest, shutdown, pause=pause, trial=view.open_trial()))

    if all(n.node_id in done and done[n.node_id].incarnation == n.incarnation for n in newest.active):
        reason = f"{pluralize(len(newest.active), 'node')} ended with exit code 0"
        files = plan_final_checkpoint(rules, newest)
        if isinstance(files, Wait):
            return files
        return success_record(newest, reason, files)

    if wait := signals.deliver(rules, newest):
        return wait
    return saves.with_requested_save(rules, newest, recover(rules, newest, frozenset(done)))


def _with_hang(rules: RecoveryRules, newest: Plan, decision: Decision) -> Decision:
    """Name a hang in the plan of ``lmres stop``. A termination signal leaves no time to inspect the workers."""
    view = rules.view
    stop = view.stop_request()
    is_requested = stop is not None and not stop.store_host and not preemption.preempted_nodes(view, newest)
    has_alarm = rules.is_monitored and hang_reports.first_alarm_revision(view, newest) is not None
    if not (isinstance(decision, Commit) and is_requested and has_alarm):
        return decision

    faults = diagnose_hang(rules, newest, is_ambiguous=False)
    if isinstance(faults, Wait):
        return replace(faults, pause=decision.pause, freeze=True)
    if not faults:
        return decision
    cause = faults[0].cause
    verdict: Literal["attributed", "inconclusive"] = "attributed" if faults[0].attributed else "inconclusive"
    plan = replace(decision.plan, cause=cause, failure_class=cause.failure_class, verdict=verdict)
    return replace(decision, plan=with_plan_id(plan))
