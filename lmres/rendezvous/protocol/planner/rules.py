"""Turn a recovery case into a plan: fill the vacant slots, and choose the snapshot from which the workers restart.

Every recovery ends in ``RecoveryRules.fill_slots``, whatever its cause. The run waits if a standby or an inventory is
missing, and stops if it must not continue without them. ``replica_rules.py`` overrides these rules for quorum mode.
"""

from dataclasses import replace

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import elastic, saved_size
from lmres.rendezvous.protocol.planner.assignment import assign_standbys
from lmres.rendezvous.protocol.planner.decisions import Decision, PlannerContext
from lmres.rendezvous.protocol.planner.no_standby import handle_no_standby
from lmres.rendezvous.protocol.planner.planning import RecoveryCase
from lmres.rendezvous.protocol.planner.restart_plan import defer_replacement, plan_restart


class RecoveryRules(PlannerContext):
    """The planner's inputs, extended with the rule for vacant slots.

    ``replica_rules.py`` subclasses this for quorum mode.
    """

    def fill_slots(self, newest: Plan, case: RecoveryCase) -> Decision:
        """Assign standbys to the vacant slots, wait for any pause and for the inventories, and plan the restart."""
        view = self.view
        silent = self.observed.silent
        steps_made = self.steps_made(newest, case.first_fault)
        to_fill = () if case.reverted else case.vacancies
        slots = assign_standbys(view, newest, to_fill, silent)
        slots = replace(slots, reverted=case.reverted)
        remaining = len(newest.active) - len(slots.empty)
        can_shrink = self.policy.on_no_standby == "shrink" and elastic.may_shrink_to(self.config, remaining)
        if newest.reshard_refused and case.state is not None and case.state.step:
            can_shrink = can_shrink and not saved_size.is_required(self, newest, steps_made)

        pause = False
        if case.first_fault is None:
            if wait := defer_replacement(self, newest, slots, steps_made):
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
