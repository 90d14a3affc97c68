"""Determine which steps to display for a node, correcting stale heartbeat data during a recovery.

A heartbeat does not name the generation that it describes. After a new plan, it first carries the step of the old
workers, and then step 0 while the new workers start. For a few seconds it also carries the vault's previous status. The
functions here correct these values from the plan.
"""

from dataclasses import replace

from lmres.observer.run import RoleName, RunState
from lmres.rendezvous.protocol.planner.preemption import final_checkpoint_plan, pending_writers, was_stopped
from lmres.rendezvous.protocol.records import Recovered, SaveResult, Stepped, VaultSummary
from lmres.rendezvous.protocol.view import StoreView


def current_step(view: StoreView, node_id: str, reported_step: int | None) -> int | None:
    """Return the step to display for an active node, given the step ``reported_step`` in its heartbeat.

    Until the restarted workers complete a step, this is the step that they are restoring, or None if it is unknown.
    """
    plan = view.newest_plan()
    heartbeat_step = reported_step or 0
    if plan is None:
        return max(heartbeat_step, 0) or reported_step
    if plan.action == "stop":
        return max(heartbeat_step, plan.recovery_step) or reported_step

    if plan.group is not None:  # A replica's plan cannot predict the step at which the replica will be healed.
        stepped = view.get(Stepped, plan.generation, node_id)
        if stepped is None:
            return None
        return max(heartbeat_step, stepped.step)

    if plan.from_generation == 0:
        return max(heartbeat_step, plan.recovery_step) or reported_step

    has_recovered = view.get(Recovered, plan.generation, node_id) is not None
    is_past_previous_workers = 0 < plan.steps_made < heartbeat_step
    if not has_recovered and not is_past_previous_workers:
        heartbeat_step = 0
    return max(heartbeat_step, plan.recovery_step) or None


def final_checkpoint_failures(view: StoreView) -> list[tuple[str, str]]:
    """Return ``(node id, reason)`` for each node that failed to write the run's final checkpoint."""
    plan = final_checkpoint_plan(view)
    if plan is None:
        return []

    reports = view.by_node(SaveResult, plan.generation)
    failures = []
    for node_id in sorted(set(plan.writers.values())):
        problem = ""
        if node_id in reports:
            problem = reports[node_id].problem
        elif view.gone(node_id):
            problem = "the node is gone"
        if problem:
            failures.append((node_id, f"failed to write the final checkpoint: {problem}"))
    return failures


def final_checkpoint_step(view: StoreView) -> int | None:
    """Return the step of the checkpoint written at the end of the run, or None unless it is known to be complete."""
    plan = final_checkpoint_plan(view)
    if plan is None or pending_writers(view, plan) or final_checkpoint_failures(view):
        return None
    if plan.writers:
        return plan.recovery_step
    if plan.cause is not None and not was_stopped(plan.exit_code or 0):
        return None

    parts = plan.parts or (plan,)
    set_aside_keys = [part.set_aside for part in parts if part.set_aside]
    return max((step for step, _origin in set_aside_keys), default=None)


def without_steps(vault: VaultSummary) -> VaultSummary:
    """Return a copy of the summary that reports no in-memory snapshots."""
    return replace(vault, safe_step=None, verified_step=None, certified_step=None, certified_age_s=None, copies=0)


def current_vault_summary(
    view: StoreView, run_state: RunState, role: RoleName, vault: VaultSummary | None, step: int | None
) -> VaultSummary | None:
    """Return a vault's summary with outdated steps removed or corrected from the newest plan.

    Args:
        view: The records of the node's worker group.
        run_state: The state of the run.
        role: The role of the vault's node.
        vault: The summary from the node's last heartbeat, if any.
        step: The current step of the run.
    """
    plan = view.newest_plan()
    if vault is not None and role == "gone":
        return without_steps(vault)
    if vault is None or vault.safe_step is None or plan is None or plan.action == "stop":
        return vault

    is_deciding = run_state.name == "recovering" and view.formed(plan.generation) is not None
    # In these cases, the vault no longer tracks the run's progress.
    if is_deciding or role not in ("active", "standby"):
        return replace(vault, safe_step=None, verified_step=None, certified_step=None, certified_age_s=None)

    run_step = step or 0
    is_outdated = vault.safe_step < plan.recovery_step
    is_rolled_back = run_step < vault.safe_step <= plan.steps_made
    is_resuming = plan.from_generation > 0 and run_step <= plan.recovery_step
    if not (is_outdated or is_rolled_back or is_resuming):
        return vault

    if (vault.verified_step or 0) <= plan.recovery_step:
        verified_step = vault.verified_step
    else:
        verified_step = None
    return replace(
        vault,
        safe_step=plan.recovery_step or None,
        verified_step=verified_step,
        certified_step=None,
        certified_age_s=None,
    )
