"""Tell the workers whether a snapshot will be restored. Only then do they withhold errors about lost peers.

Until a plan is committed, the agent expects a restore if the run has a snapshot. Without one it announces nothing,
because its knowledge of the vault may be a moment old, and the workers wait briefly for the plan
(``lmres.adapters.runtime.peer_errors``).
"""

from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import CycleOutcome, FreezeVault, StopWorkers
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.workers.error_handlers import NoRestore
from lmres.scout.failures import failure_traits


def announce_recovery(workers: WorkerGroup, agent: Agent, outcome: CycleOutcome, *, has_snapshot: bool) -> None:
    """Pass the result of a control cycle to the workers. Call before its commands are executed.

    Args:
        workers: This node's workers.
        agent: The agent that has run the cycle.
        outcome: The outcome of the cycle.
        has_snapshot: Whether the workers have restored a snapshot or taken a safe one.
    """
    view = agent.view
    stop = outcome.find_command(StopWorkers)
    if stop is None:
        is_plan_due = outcome.find_command(FreezeVault) is not None or view.has_failed() or workers.stopping
        is_peer_lost = any(agent.cache.leases.is_silent(node_id, now_ms()) for node_id in view.peer_losses())
        workers.announce_recovery(is_coming=has_snapshot and (is_plan_due or is_peer_lost))
        return

    next_plan = outcome.plan
    if next_plan is not None and next_plan.generation <= stop.generation:
        next_plan = None
    no_restore = rule_out_restore(next_plan, is_over=view.is_over, has_snapshot=has_snapshot)
    if no_restore is None:
        is_committed = next_plan is not None and next_plan.recovery_step > 0 and not view.is_over
        workers.announce_recovery(is_coming=True, is_committed=is_committed)
    else:
        workers.rule_out_recovery(no_restore, stop.generation)


def rule_out_restore(next_plan: Plan | None, *, is_over: bool, has_snapshot: bool) -> NoRestore | None:
    """Decide whether workers that must stop get the errors about lost peers. Return None if they do not.

    Args:
        next_plan: The plan that ends the workers' generation, or None if they stop without a plan.
        is_over: Whether the run ends.
        has_snapshot: Whether the workers have restored a snapshot or taken a safe one.
    """
    will_restore = has_snapshot if next_plan is None else next_plan.recovery_step > 0
    if will_restore and not is_over:
        return None
    if next_plan is None or next_plan.cause is None or next_plan.cause.failure_class == "drain":
        return NoRestore(is_final=is_over, has_dead_peer=False)

    worker_state = failure_traits(next_plan.cause.failure_class).worker_state
    if worker_state == "running":
        return None  # No rank has died. After NaN or corruption, a handler would save a bad state.
    return NoRestore(is_final=is_over, has_dead_peer=worker_state == "ended")
