"""Report how this node is protected, when it trains without protection, and when that is back (``exposure.py``).

Each end of protection gives one event and one log line. If the worker or the vault has reported it, it is only noted
for ``lmres status``. The control thread, the monitor of the workers and the thread of the vault all call this.
"""

import logging
import threading

from lmres.gemini import vault_events
from lmres.gemini.protocol.limits import size_text
from lmres.gemini.protocol.pace import PaceRules
from lmres.link.messages import CannotSeek, FirstStep, LinkMessage, NotFinite, ProtectionLost, SnapshotTaken
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.agent.detectors.hang_monitor import UNARMED_MS
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.exposure import Exposure, ProtectionChange
from lmres.rendezvous.protocol.levels import MAX_REASON
from lmres.rendezvous.protocol.plan import Plan, plain_text
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.planner.vacancies import candidates
from lmres.rendezvous.protocol.records import Epoch, Unprotected, Unsought, VaultSummary
from lmres.scout.consensus import ranks
from lmres.system.words import counted

log = logging.getLogger("lmres")

ATTACH_MS = 10_000
"""A worker attaches while its interpreter starts, before it imports anything."""
HANDS_OFF = "the workers run without protection until their next restart, because lmres may have caused the failures"
NOT_FINITE = (
    "parameters became NaN or infinite at or before step {step} (first seen on rank {rank}{finite}). Training"
    " continues, but only the last finite state is kept: fix the cause, then roll back with lmres rollback STEP (lmres"
    " checkpoints list shows the steps), or restart the job"
)
AWAITS_RECOVERY = (
    "no snapshot is taken while the model has NaN or infinite values (since step {step}). The last finite state is"
    " kept, and is restored after a failure"
)
NOT_ATTACHED = (
    "lmres is not active in {}, so no steps are tracked and no snapshots are taken. The training program must import"
    " torch in a Python that has lmres installed, and is not started with -I, -E or -S"
)
MAX_LOGGED = 10
"""A sentence that keeps changing must not fill the log."""
_CONTINUES = "after a failure the run resumes, but not exactly (level state)"
_ENDS = "after a failure the run stops, because workers.resume is exact and an exact resume is not possible"


class Coverage:
    """Follows whether the steps of this node are protected, one generation at a time."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._is_wanted = Checkpointing.of(context.policy if context.attach else None).enabled
        self._lock = threading.Lock()
        self._plan: Plan | None = None
        self._exposure: Exposure | None = None
        self._has_stepped = False
        self._captured: dict[int, int] = {}  # the newest step of each rank
        self._no_vault = ""
        self._line = ProtectionLine(context.policy)
        self._seen: VaultSummary | None = None
        self.record: Unprotected | None = None
        """For the store; None while this generation has always been protected."""

    def follow(self, plan: Plan, keeping: VaultSummary | None) -> None:
        """Begin anew with the generation of this plan."""
        if not self._is_wanted:
            return
        configured_interval = self._context.policy.checkpoint.interval_steps
        if isinstance(configured_interval, int):
            interval = configured_interval
        else:
            interval = PaceRules(is_of_replica=self._context.is_replica).first_interval
        with self._lock:
            self._plan = plan
            self._has_stepped = False
            self.record = None
            self._captured = {}
            self._seen = keeping
            self._exposure = Exposure(restored_step=plan.recovery_step, interval_steps=interval, keeping=keeping)

    def worker_note(self, generation: int, rank: int, message: LinkMessage) -> None:
        with self._lock:
            monitor = self._exposure
            if monitor is None or self._plan is None or self._plan.generation != generation:
                return
            match message:
                case FirstStep():
                    self._has_stepped = True
                case SnapshotTaken(step=step):
                    monitor.captured(rank, step)
                    self._captured[rank] = step
                case NotFinite(step=step, may_recover=True):
                    self._report(monitor.end(AWAITS_RECOVERY.format(step=step), step), opening="")
                case NotFinite(step=step):
                    last_finite_step = self._captured.get(rank, self._plan.recovery_step)
                    finite_clause = ""
                    if 0 < last_finite_step < step:
                        finite_clause = f", where step {last_finite_step} was finite"
                    reason = NOT_FINITE.format(step=step, rank=rank, finite=finite_clause)
                    self._report(monitor.end(reason, step), opening="")
                case ProtectionLost():
                    monitor.end(f"rank {rank}: {message.reason}")
            self._publish()

    def vault_event(self, event: vault_events.VaultEvent) -> None:
        with self._lock:
            monitor = self._exposure
            match event:  # a vault outlives generations
                case vault_events.VaultUnavailable():
                    self._no_vault = event.reason
                case vault_events.ProtectionResumed():
                    self._no_vault = ""
            if monitor is None:
                return
            match event:
                case vault_events.VaultUnavailable() | vault_events.NoMemoryForState():
                    monitor.end(event.reason)
                case vault_events.ProtectionResumed():
                    monitor.resume()
                case vault_events.OperationFailed():
                    monitor.suspect(event.reason)
            self._publish()

    def look(self, worker_group: WorkerGroup, keeping: VaultSummary | None, now_ms: int) -> None:
        """Apply the rule. Called after each round."""
        with self._lock:
            plan = self._plan
            monitor = self._exposure
            started_ms = worker_group.started_ms
            if plan is None or monitor is None or started_ms is None or worker_group.generation != plan.generation:
                return
            if worker_group.stopping or worker_group.has_failure:
                return

            if plan.fallback.hands_off and not plan.recovery_step:  # reported when the workers were started
                monitor.end(HANDS_OFF)
            elif untracked := self._absent(worker_group, now_ms - started_ms, is_watched=not plan.fallback.hands_off):
                self._report(monitor.end(NOT_ATTACHED.format(ranks(untracked))))
            elif self._no_vault and keeping is None:
                monitor.end(self._no_vault)

            local_node_id = self._context.me.node_id
            records = self._context.agent.view.by_node(Unprotected, plan.generation)
            peer_unprotected = any(record.reason for node_id, record in records.items() if node_id != local_node_id)
            local_ranks = [worker.place.rank for worker in worker_group.current]
            step = worker_group.step if self._has_stepped else None
            self._report(monitor.look(now_ms, step, keeping, local_ranks, is_explained=peer_unprotected))
            self._publish()

            if keeping is None or keeping is self._seen or step is None or monitor.reason:
                return
            safe_step = keeping.safe_step or 0
            if plan.recovery_step < safe_step <= step:  # these workers have made that step
                self._seen = keeping
                self._report_safe_step(safe_step, keeping)

    def _report_safe_step(self, step: int, summary: VaultSummary) -> None:
        view = self._context.agent.view
        replicas = 1
        if self._context.is_replica:
            epoch = view.get(Epoch)
            if epoch is not None:
                replicas = len(epoch.slots)
        standbys = None
        if not self._context.agent.settings.config.is_large:
            standbys = len(candidates(view))
        self._line.safe(step, summary, standbys=standbys, replicas=replicas)

    def _absent(self, worker_group: WorkerGroup, age_ms: int, *, is_watched: bool) -> list[int]:
        """Return the ranks whose steps can not be seen: the process has not attached, or it does not import torch."""
        has_finished = worker_group.succeeded == worker_group.generation
        needs_torch = is_watched and self._context.policy.detection.enabled and (has_finished or age_ms > UNARMED_MS)
        needs_attach = has_finished or age_ms > ATTACH_MS

        untracked_ranks = []
        for worker in worker_group.current:
            has_torch = worker.reported.unwatched is not None  # the watch reports as soon as torch is imported
            if (needs_attach and not worker.reported.attached) or (needs_torch and not has_torch):
                untracked_ranks.append(worker.place.rank)
        return untracked_ranks

    def _report(
        self, change: ProtectionChange | None, *, opening: str = "the training state is not protected: "
    ) -> None:
        if change is None or self._plan is None:
            return
        event = "protection_armed" if change.is_protected else "protection_off"
        self._context.events.emit(
            event, self._plan.generation, adapter="agent", parts=["checkpoint"], reason=change.reason, step=change.step
        )
        if change.is_protected:
            log.info("the training state is protected again: %s", change.reason)
        else:
            log.warning("%s%s", opening, change.reason)

    def _publish(self) -> None:
        assert self._plan is not None and self._exposure is not None
        reason = plain_text(self._exposure.reason[:MAX_REASON])
        published_reason = self.record.reason if self.record is not None else ""
        if reason != published_reason:
            self.record = Unprotected(generation=self._plan.generation, node_id=self._context.me.node_id, reason=reason)
            self._context.poke()


def warn_if_off(policy: Policy | None) -> None:
    """Warn if the settings say that no state is kept."""
    if Checkpointing.of(policy).enabled:
        return

    if policy is not None and policy.mode == "quorum":
        consequence = "if all replicas fail, the program starts from its own checkpoint"
    else:
        consequence = "after a failure, the program starts from its own checkpoint"

    if policy is None:
        remedy = "add policy=FILE to --rdzv-conf; the line 'schema_version: 1' is a complete policy"
    elif policy.checkpoint.enabled:
        remedy = "set workers.resume: auto"
    else:
        remedy = "set checkpoint.enabled: true"
    log.warning("no training state is kept: %s. To keep it, %s", consequence, remedy)


class ProtectionLine:
    """Logs how the run is protected, with the first safe step that this node has captured.

    The line comes again if the number of copies changes or the last standby is gone, but only once a later step is
    safe: copies and standbys also vanish while a run fails or ends.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._logged_copies: int | None = None
        self._had_standby = False
        self._changed_at: int | None = None

    def safe(self, step: int, keeping: VaultSummary, *, standbys: int | None, replicas: int) -> None:
        """Note a safe step. ``standbys``: None if not known. ``replicas``: those that train, 1 in ``mode: restart``."""
        has_standby = bool(standbys)
        lost_last_standby = self._had_standby and not has_standby
        has_changed = keeping.copies != self._logged_copies or lost_last_standby
        if has_changed and self._logged_copies is not None:
            if self._changed_at is None:
                self._changed_at = step
            if step == self._changed_at:
                return

        self._logged_copies = keeping.copies
        self._had_standby = has_standby
        self._changed_at = None
        if not has_changed:
            return

        caveat = self._redundancy_caveat(keeping, replicas)
        nodes = "this node" if keeping.copies < 2 else f"{keeping.copies} nodes"
        parts = [
            f"the run is protected{caveat}: model, optimizer and loop state of step {step} are in memory on {nodes}"
            f" ({size_text(keeping.memory_bytes)} in use here)",
            self._files(),
            self._cost(keeping, replicas),
        ]
        if standbys is not None:
            parts.append(f"standbys: {standbys or 'none'}")
        level = logging.WARNING if caveat else logging.INFO
        log.log(level, "%s", "; ".join(parts))

    def _redundancy_caveat(self, summary: VaultSummary, replicas: int) -> str:
        """Return the clause that warns about too few copies of the state, or an empty string."""
        lacks_copies = summary.copies < summary.copies_wanted
        if summary.copies < 2 and replicas < 2:
            copies = "one copy only"
        elif lacks_copies:
            copies = f"{summary.copies} of {summary.copies_wanted} copies"
        else:
            return ""

        if lacks_copies:
            hint = plain_text(summary.problem) or "see lmres status"
        elif self._policy.checkpoint.replicas > 1:
            hint = "add a node"
        else:
            hint = "set checkpoint.replicas: 2"
        return f", but with {copies} ({hint})"

    def _files(self) -> str:
        durable = self._policy.checkpoint.durable
        if durable.directory is None:
            return "no files (set checkpoint.durable.directory)"

        intervals = []
        if durable.interval_steps:
            intervals.append(counted(durable.interval_steps, "step"))
        if durable.interval_s:
            intervals.append(f"{durable.interval_s:.10g} s")
        if not intervals:
            return f"files go to {durable.directory} when the job ends"
        return f"files go to {durable.directory} every {' or '.join(intervals)}"

    def _cost(self, keeping: VaultSummary, replicas: int) -> str:
        if replicas > 1:
            return f"if one of the {replicas} replicas fails, the others lose no step"
        interval = self._policy.checkpoint.interval_steps
        max_interval_s = self._policy.checkpoint.max_interval_s
        if max_interval_s is not None:
            lost_work = f"{max_interval_s + (keeping.safe_after_s or 0):.3g} s"
        elif isinstance(interval, int):
            lost_work = counted(max(interval, keeping.lag_steps or 0), "step")
        else:
            return "a failure costs a restart and the steps since the last snapshot (lmres status shows the interval)"
        return f"a failure costs a restart, one step and up to about {lost_work} more"


class UnsoughtReporter:
    """Reports a loop or an object that can not be restored. Each worker sends its sentence at its first capture, and
    again when it changes; the node reports one. The monitor calls it, and the control thread reads ``record``."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._generation = 0
        self._reasons: dict[int, str] = {}  # by rank, in the order of arrival
        self._logged: set[str] = set()
        self.record: Unsought | None = None
        """For the store."""

    def worker_note(self, generation: int, rank: int, message: LinkMessage) -> None:
        if not isinstance(message, CannotSeek) or generation < self._generation:
            return
        if generation > self._generation:
            self._generation = generation
            self._reasons = {}
            self.record = None

        self._reasons[rank] = plain_text(message.reason[:MAX_REASON])
        reason = next(filter(None, self._reasons.values()), "")
        if not reason:
            warning = ""
        elif Checkpointing.of(self._context.policy).exact:
            warning = f"{_ENDS}: {reason}"
        else:
            warning = f"{_CONTINUES}: {reason}"

        published_warning = self.record.warning if self.record is not None else ""
        if warning != published_warning:
            self.record = Unsought(generation=generation, node_id=self._context.me.node_id, warning=warning)
            self._context.poke()
        if warning and warning not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(warning)
            log.warning("%s", warning)
