"""Write the events and log lines about code updates, and about a run that waits for one.

New arguments may hold secrets. The settings of an update with new arguments are therefore shown only by the command.
"""

import logging
from collections.abc import Iterator
from typing import TypeVar

from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.plan import Plan, format_names, sanitize_text
from lmres.rendezvous.protocol.records import AwaitingUpdate, Member, UpdateAccepted, UpdateDeclined

log = logging.getLogger("lmres")

T = TypeVar("T")


class UpdateReporter:
    """Reports each record about an update once, if it was written after this agent registered."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._version: object = None
        self._reported_revision = 0

    def on_cycle(self) -> None:
        """Report the records that the latest control cycle has read."""
        agent = self._context.agent
        view = agent.view
        events = self._context.events
        if self._version is view.version or not agent.cache.registered:
            return
        self._version = view.version
        self._reported_revision = max(self._reported_revision, view.revision_of(Member, agent.me.node_id))

        for declined in self._new_records(UpdateDeclined):
            if declined.outcome == "declined":
                log.warning("update declined, nothing was restarted: %s", sanitize_text(declined.reason))
                events.emit("update_declined", declined.generation, reason=declined.reason)
        for accepted in self._new_records(UpdateAccepted):
            if (plan := view.get(Plan, accepted.generation)) is not None:
                self._report_accepted(plan, accepted)
        for plan in self._new_records(Plan):
            if (code := plan.rejected_code) is not None:  # The plan has its own log line.
                reason = plan.cause.headline() if plan.cause is not None else plan.reason
                events.emit(
                    "update_rolled_back", plan.generation, version=code.number, step=code.from_step, reason=reason
                )
        for awaited in self._new_records(AwaitingUpdate):
            timeout_s = self._context.policy.recovery.wait_for_update_s
            log.error(
                "%s; the run waits for %g s: fix the program and run 'lmres update', or end the run with 'lmres stop'",
                sanitize_text(awaited.reason),
                timeout_s,
            )
            events.emit("waiting_for_update", awaited.generation, reason=awaited.reason, timeout_s=timeout_s)
        self._reported_revision = view.revision

    def _new_records(self, kind: type[T]) -> Iterator[T]:
        view = self._context.agent.view
        return (record for stored, record in view.scan(kind) if stored.revision > self._reported_revision)

    def _report_accepted(self, plan: Plan, accepted: UpdateAccepted) -> None:
        code = plan.code_version
        self._context.events.emit(
            "update_accepted",
            plan.generation,
            version=code.number,
            step=code.from_step,
            changed=code.changed,
            applied=() if plan.has_new_arguments else accepted.applied,
            overridden=() if plan.has_new_arguments else accepted.overridden,
            not_restored=() if plan.has_new_arguments else accepted.not_restored or (),
            problem=accepted.problem or ("the program ended before the trial was over" if accepted.has_ended else ""),
        )
        if accepted.has_ended:
            log.warning("the program ended before code version %d had passed its trial", code.number)
            return
        if accepted.problem:
            log.warning(
                "code version %d failed, but cannot be rolled back, because it has replaced the snapshot of step %d",
                code.number,
                code.from_step,
            )
            return
        changes = [*code.changed, "the arguments"] if plan.has_new_arguments else code.changed
        names = sanitize_text(format_names(changes)) or "no file"
        log.info("updated to code version %d after step %d; changed: %s", code.number, code.from_step, names)
