"""The steps to show for a node, also during a recovery.

A heartbeat does not say which generation it is about. After a plan it first has the step of the old workers, then the 0
of workers that are still starting, and for some seconds what the vault kept before. The plan knows better.
"""

from dataclasses import replace

from lmres.observer.run import RoleName, RunState
from lmres.rendezvous.protocol.planner.preemption import last_orders
from lmres.rendezvous.protocol.records import Recovered, Saved, Stepped, VaultSummary
from lmres.rendezvous.protocol.view import View


def current_step(view: View, node_id: str, reported: int | None) -> int | None:
    """Return the step of an active node: until its new workers have made one, the one that they restore."""
    plan = view.newest_plan()
    if plan is None or plan.action == "stop":
        return max(reported or 0, plan.recovery_step if plan is not None else 0) or reported
    if plan.group is not None:  # the plan of a replica does not know the step at which the others give it their state
        stepped = view.get(Stepped, plan.generation, node_id)
        if stepped is None:
            return None
        return max(reported or 0, stepped.step)
    if plan.from_generation == 0:
        return max(reported or 0, plan.recovery_step) or reported
    has_stepped = view.get(Recovered, plan.generation, node_id) is not None or 0 < plan.steps_made < (reported or 0)
    return max((reported or 0) if has_stepped else 0, plan.recovery_step) or None


def unwritten(view: View) -> list[tuple[str, str]]:
    """Return the nodes that have failed to write the last state of a run that is over, each with the reason."""
    if (plan := last_orders(view)) is None:
        return []
    saved = {node_id: each.problem for node_id, each in view.by_node(Saved, plan.generation).items()}
    found = ((n, saved.get(n, "the node is gone" if view.gone(n) else "")) for n in sorted({*plan.writers.values()}))
    return [(node_id, f"the last state is not in files: {why}") for node_id, why in found if why]


def last_step(view: View) -> int | None:
    """Return the step that the end of the run leaves in files, None if it leaves no new one."""
    if (plan := last_orders(view)) is None or unwritten(view):
        return None
    aside = [part.set_aside[0] for part in plan.parts or (plan,) if part.set_aside and plan.cause is None]
    if plan.writers:
        return plan.recovery_step
    return max(aside, default=None)


def without_steps(kept: VaultSummary) -> VaultSummary:
    return replace(kept, safe_step=None, verified_step=None, certified_step=None, copies=0)


def current_state(
    view: View, run: RunState, role: RoleName, kept: VaultSummary | None, step: int | None
) -> VaultSummary | None:
    """Return what a vault has reported, without steps that no longer hold. ``step``: that of the run."""
    plan = view.newest_plan()
    if kept is not None and role == "gone":
        return without_steps(kept)
    if kept is None or kept.safe_step is None or plan is None or plan.action == "stop":
        return kept
    is_deciding = run.name == "recovering" and view.formed(plan.generation) is not None
    if is_deciding or role not in ("active", "standby"):  # the vault of such a node no longer follows the run
        return replace(kept, safe_step=None, verified_step=None, certified_step=None)
    is_passed = kept.safe_step < plan.recovery_step
    is_undone = (step or 0) < kept.safe_step <= plan.steps_made
    is_early = plan.from_generation > 0 and (step or 0) <= plan.recovery_step
    if not (is_passed or is_undone or is_early):
        return kept
    if (kept.verified_step or 0) <= plan.recovery_step:
        verified = kept.verified_step
    else:
        verified = None
    return replace(kept, safe_step=plan.recovery_step or None, verified_step=verified, certified_step=None)
