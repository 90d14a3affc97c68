"""An attempt that rules out lmres as the cause is protected again soon after it has passed the failing step.

It may stay unprotected if lmres itself has failed, or if the failure has returned as soon as the protection did.
"""

from lmres.rendezvous.protocol.plan import Plan
from tests.sim.oracle import Invariant, Oracle

MOST_STEPS = 12


class ProtectionReturns(Invariant):
    def __init__(self, oracle: Oracle) -> None:
        super().__init__(oracle)
        self._failing_step = 0
        self._is_excused = False

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        if previous is None or plan.cause is None or not plan.fallback.hands_off:
            return
        self._failing_step = max(self._failing_step, plan.cause.step or 0, plan.recovery_step)
        error = plan.cause.exception
        is_own_error = error is not None and error.type_name.startswith("lmres.")
        has_returned = previous.fallback.hands_off and (self._is_excused or not self._is_before_protection(previous))
        self._is_excused = is_own_error or not self._failing_step or has_returned

    def made_step(self, plan: Plan, step: int, *, is_protected: bool) -> None:
        is_late = plan.fallback.hands_off and step > self._failing_step + MOST_STEPS
        if is_late and not is_protected and not self._is_excused:
            self.fail(f"{plan.plan_id} has no protection at step {step}; the failure was at {self._failing_step}")

    def _is_before_protection(self, previous: Plan) -> bool:
        return self.world.program.step <= (previous.fallback.withheld_steps or (0, self.world.program.step))[1]
