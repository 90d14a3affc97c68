"""Decide what this node does while the store is silent: train on, save the state, or stop its workers."""

import logging
import math

from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.control.notices import NoticeHandler
from lmres.rendezvous.agent.control.rescue import StateRescue
from lmres.rendezvous.agent.control.timeouts import SilenceGuard
from lmres.rendezvous.agent.storeless_link import StorelessLink
from lmres.rendezvous.protocol.records import (
    Evidence,
)
from lmres.rendezvous.protocol.storeless import VALID_SHARE, GroupState, StorelessGroup
from lmres.scout.hangs.report import HangReport
from lmres.system.addresses import is_loopback_host

log = logging.getLogger("lmres")

CUT_OFF_PROBE_MS = 1_500


class OutageHandler:
    """Reacts to an outage of the store. Runs in the control thread, unless a method says otherwise.

    Args:
        parts: The agent's components.
        rescue: Saves the state without a plan.
        notices: Knows whether the agent must leave.
        silence: Has the timeouts in force, and sends the guardian's heartbeats.
    """

    def __init__(self, parts: Components, rescue: StateRescue, notices: NoticeHandler, silence: SilenceGuard) -> None:
        self._parts = parts
        self._context = parts.context
        self._workers = parts.workers
        self._options = parts.options
        self._connection = parts.connection
        self._reporter = parts.reporter
        self._vault = parts.vault
        self._detectors = parts.detectors
        self._stalls = parts.stalls
        self._rescue = rescue
        self._notices = notices
        self._silence = silence
        self.link = StorelessLink(parts.context, self._worker_state)
        parts.peers.add_responder(self.link.answer)
        parts.connection.access.is_store_host_alive = self.link.is_store_host_alive
        self.is_storeless = False
        """Whether the user has been told that the group trains without the store."""

    def on_outage(self) -> None:
        """Keep the state protected while the group trains without the store, and save it after a failure."""
        notice = self._notices.take()
        self._detectors.process_corruption_events()
        group = self._context.agent.storeless
        if group is None or self.link.silent_ms < VALID_SHARE * group.timeout_ms:
            return
        self._rescue.was_unheard = True
        if group.has_failed:
            if self.is_storeless:
                self.is_storeless = False
                log.error("the workers have failed, and there is no recovery until a store answers at the endpoint")
            plan = self._parts.plan
            if plan is not None and self._parts.has_snapshot(plan):
                self._rescue.save_as_precaution(may_use_fallbacks=True)
        elif group.is_complete(now_ms()) and notice is None:
            if self._vault is not None and self._parts.vault_plan is not None:  # No plan will need a frozen vault.
                self._vault.update_plan(self._parts.vault_plan)
                self._vault.unfreeze()
            if not self.is_storeless:
                self.is_storeless = True
                self._context.events.emit("training_without_store", group.plan.generation)
                log.warning(
                    "the store at %s is lost, but all hosts of the group hear each other, so training continues with "
                    "snapshots and checkpoints. No recovery is possible for now: a failure or a signal saves the "
                    "state. To protect the run again, start the job's command on the store's host",
                    self._options.endpoint,
                )

    def on_long_outage(self, duration_s: float) -> None:
        """Secure the training state if the workers have made no step for ``duration_s``. The agent keeps waiting.

        The job may be killed long before the agent gives up. Workers that still train keep their vault.
        """
        plan = self._parts.plan
        group = self._context.agent.storeless
        is_complete = group is not None and group.is_complete(now_ms())
        if plan is None or is_complete or now_ms() - self._stalls.changed_ms < 1000 * duration_s:
            return
        if self._parts.has_snapshot(plan):
            self._rescue.save_as_precaution(may_use_fallbacks=True)
        # A replica has no lease fence, but must not write files beside its replacement for the rest of the outage.
        is_replica_running = self._context.is_quorum_mode and self._workers.alive and not self._workers.stopping
        may_be_replaced = self._silence.lease_timeout_ms is None
        if is_replica_running and may_be_replaced and self._connection.store.is_cut_off(timeout_ms=CUT_OFF_PROBE_MS):
            self.fence_workers(duration_s)

    def fence_workers(self, silent_s: float) -> None:
        """Stop the workers immediately after a network partition, because other nodes may be about to replace them."""
        workers = self._workers
        self._rescue.save_as_precaution()
        if workers.stopping:
            workers.stop(skip_grace=True)  # Stop waiting for a worker that is still writing a checkpoint.
        if workers.stopping or not workers.alive:
            return

        detail = f"this host could not reach the store for {silent_s:.1f} s, so it stopped its workers"
        log.warning("%s: other nodes may replace it now", detail)
        # This evidence restarts the group if no other node has replaced this node in the meantime.
        workers.faults.add(self._context.make_cause("store_lost", detail))
        workers.stop(skip_grace=True)

    def write_final_files(self) -> None:
        """Write the last state of a run that has succeeded without the store, which could not name the writers."""
        group = self._context.agent.storeless
        plan = self._parts.plan
        if group is None or not (group.state.has_succeeded and group.has_slot):
            return
        if self._reporter.is_first_time("final files"):
            is_stopped = group.state.has_stopped_itself
            finished_step = None if is_stopped else self._workers.step
            self._rescue.save(
                plan, may_use_fallbacks=is_stopped, cause="training has ended", finished_step=finished_step
            )

    def only_group_s(self) -> float:
        group = self._context.agent.storeless
        return self.link.complete_s if group is not None and group.is_only_group else -math.inf

    def expects_new_store(self) -> bool:
        """Return whether the run has something to wait for, and the store's host may come back without this one."""
        agent = self._context.agent
        return agent.storeless is not None and not agent.view.is_over and not is_loopback_host(self._options.host)

    def _worker_state(self, group: StorelessGroup) -> GroupState:
        """Describe the local workers for the other hosts of the group. Runs in the storeless thread."""
        agent = self._context.agent
        workers = self._workers
        outcome = self._parts.outcome
        if outcome is not None and outcome.slot is None:
            return GroupState(has_failed=group.has_slot)

        generation = workers.generation
        is_current = group.plan.generation >= agent.view.generation and generation >= agent.generation
        has_succeeded = workers.succeeded_generation == generation
        reports = (*workers.reports, *self._detectors.reports)
        reports = tuple(report for report in reports if getattr(report, "generation", None) == generation)
        has_evidence = any(isinstance(report, Evidence) and report.reaction == "recover" for report in reports)
        alarms = (each for each in reports if isinstance(each, HangReport) and each.alarm)
        has_alarm = any(not alarm.is_report_only and not alarm.is_early for alarm in alarms)
        return GroupState(
            has_failed=not is_current or has_evidence or workers.has_failure or workers.stopping,
            is_stalled=has_alarm or has_succeeded,
            has_succeeded=has_succeeded and is_current and not has_evidence,
            has_stopped_itself=has_succeeded and workers.has_stopped_early,
        )
