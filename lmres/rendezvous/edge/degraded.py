"""Report how many steps are lost when a generation does not continue from its exact step.

The loss is known only when the program has begun, because it may load a checkpoint of its own. Workers without the
bootstrap do not report where they begin; then all steps count as lost. The report is one ``resume_degraded`` event and
one log line.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from lmres.rendezvous.plan import Fallback, Plan

log = logging.getLogger("lmres")

REMEDY = (
    "To lose no steps, start the loop at LMRES_RESUME_STEP or let the program save its own checkpoints;"
    " register further state with lmres.session().add_state(name, object)"
)


class Degraded:
    """``emit(event, generation, **fields)`` writes an event."""

    def __init__(self, emit: Callable[..., None]) -> None:
        self._emit = emit
        self._pending: Plan | None = None
        self._before = "exact"

    def follow(self, plan: Plan) -> None:
        """Note that this plan's workers have started. A report follows if they do not continue from their exact
        step."""
        self.settle()
        self._pending = plan if plan.fallback.begins_again else None
        if self._pending is None:
            self._before = "exact"

    def worker_began(self, generation: int, message: Mapping[str, Any]) -> None:
        """Handle a worker's report of the step at which its loop begins."""
        if self._pending is not None and self._pending.generation == generation:
            step, reason = message.get("step"), str(message.get("reason", ""))
            self._report(step if isinstance(step, int) else 0, loaded=message.get("loaded") is True, reason=reason)

    def first_step(self, generation: int) -> None:
        if self._pending is not None and self._pending.generation == generation:
            self._report(0, loaded=False)

    def settle(self) -> None:
        """Report all steps as lost, if the generation has ended before a worker reported where it began."""
        if self._pending is not None:
            self._report(0, loaded=False)

    def _report(self, step: int, *, loaded: bool, reason: str = "") -> None:
        plan, self._pending = self._pending, None
        if plan is None:  # another thread has just reported it
            return
        lost = max(0, plan.fallback.steps_made - step)
        rung = "own_checkpoint" if loaded else "start"
        reason = reason or plan.fallback.reason or plan.reason
        self._emit(
            "resume_degraded",
            plan.generation,
            **{"from": self._before, "to": rung, "reason": reason, "steps_lost": lost, "step": step},
        )
        where = f"its own checkpoint (step {step})" if loaded else "its beginning"
        remedy = f". {REMEDY}" if plan.fallback.failures else ""
        log.warning("the program continues from %s and repeats %d steps: %s%s", where, lost, reason, remedy)
        self._before = rung


class ReplicaDegraded(Degraded):
    """In ``mode: quorum`` a plan does not show a loss, because other replicas may have the state. If none has, the
    workers report that they began without it."""

    _plan: Plan | None = None
    _made = 0

    def follow(self, plan: Plan) -> None:
        failed_at = plan.cause.step if plan.cause is not None else None
        self._plan, self._made = plan, max(self._made, plan.fallback.steps_made, failed_at or 0)

    def worker_began(self, generation: int, message: Mapping[str, Any]) -> None:
        if self._plan is not None and self._made:
            lost = Fallback(reason="no replica has the training state", begins_again=True, steps_made=self._made)
            self._made = 0
            super().follow(replace(self._plan, fallback=lost))
            super().worker_began(generation, message)
