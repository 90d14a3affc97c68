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
HANDS_OFF = "the workers run without protection until their next restart, because it may be the cause of the failures"
NOT_FINITE = (
    "parameters became NaN or infinite at or before step {step} (first seen on rank {rank}{finite}). Training goes on,"
    " but only the last finite state is kept: mend the cause, then go back with lmres rollback STEP (lmres checkpoints"
    " list shows the steps), or end the job and start it again"
)
AWAITS_RECOVERY = (
    "no snapshot is taken while the model is not finite (since step {step}). The last finite state is kept, and a"
    " failure goes back to it"
)
NOT_ATTACHED = (
    "lmres is not active in {}, so no step is seen or captured. The training must import torch in a Python that has"
    " lmres installed, and is not started with -I, -E or -S"
)
MAX_LOGGED = 10
"""A sentence that keeps changing must not fill the log."""
_CONTINUES = "after a failure the run continues at the level state"
_ENDS = "after a failure the run ends, because workers.resume is exact"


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
        fixed = self._context.policy.checkpoint.interval_steps
        if isinstance(fixed, int):
            interval = fixed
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
            exposure = self._exposure
            if exposure is None or self._plan is None or self._plan.generation != generation:
                return
            match message:
                case FirstStep():
                    self._has_stepped = True
                case SnapshotTaken(step=step):
                    exposure.captured(rank, step)
                    self._captured[rank] = step
                case NotFinite(step=step, may_recover=True):
                    self._report(exposure.end(AWAITS_RECOVERY.format(step=step), step), opening="")
                case NotFinite(step=step):
                    last = self._captured.get(rank, self._plan.recovery_step)
                    finite = f", where step {last} was finite" if 0 < last < step else ""
                    reason = NOT_FINITE.format(step=step, rank=rank, finite=finite)
                    self._report(exposure.end(reason, step), opening="")
                case ProtectionLost():
                    exposure.end(f"rank {rank}: {message.reason}")
            self._publish()

    def vault_event(self, event: vault_events.VaultEvent) -> None:
        with self._lock:
            exposure = self._exposure
            match event:  # a vault outlives generations
                case vault_events.VaultUnavailable():
                    self._no_vault = event.reason
                case vault_events.ProtectionResumed():
                    self._no_vault = ""
            if exposure is None:
                return
            match event:
                case vault_events.VaultUnavailable() | vault_events.NoMemoryForState():
                    exposure.end(event.reason)
                case vault_events.ProtectionResumed():
                    exposure.resume()
                case vault_events.OperationFailed():
                    exposure.suspect(event.reason)
            self._publish()

    def look(self, worker_group: WorkerGroup, keeping: VaultSummary | None, now_ms: int) -> None:
        """Apply the rule. Called after each round."""
        with self._lock:
            plan = self._plan
            exposure = self._exposure
            started_ms = worker_group.started_ms
            if plan is None or exposure is None or started_ms is None or worker_group.generation != plan.generation:
                return
            if worker_group.stopping or worker_group.has_failure:
                return
            if plan.fallback.hands_off and not plan.recovery_step:  # reported when the workers were started
                exposure.end(HANDS_OFF)
            elif absent := self._absent(worker_group, now_ms - started_ms, is_watched=not plan.fallback.hands_off):
                self._report(exposure.end(NOT_ATTACHED.format(ranks(absent))))
            elif self._no_vault and keeping is None:
                exposure.end(self._no_vault)
            me = self._context.me.node_id
            known = self._context.agent.view.by_node(Unprotected, plan.generation)
            is_explained = any(record.reason for node_id, record in known.items() if node_id != me)
            own = [worker.place.rank for worker in worker_group.current]
            step = worker_group.step if self._has_stepped else None
            self._report(exposure.look(now_ms, step, keeping, own, is_explained=is_explained))
            self._publish()
            if keeping is None or keeping is self._seen or step is None or exposure.reason:
                return
            if plan.recovery_step < (safe := keeping.safe_step or 0) <= step:  # these workers have made that step
                self._seen, view = keeping, self._context.agent.view
                epoch = view.get(Epoch) if self._context.is_replica else None
                if self._context.agent.settings.config.is_large:
                    standbys = None
                else:
                    standbys = len(candidates(view))
                self._line.safe(safe, keeping, standbys=standbys, replicas=len(epoch.slots) if epoch else 1)

    def _absent(self, worker_group: WorkerGroup, age_ms: int, *, is_watched: bool) -> list[int]:
        """Return the ranks whose steps can not be seen: the process has not attached, or it does not import torch."""
        is_over = worker_group.succeeded == worker_group.generation
        needs_torch = is_watched and self._context.policy.detection.enabled and (is_over or age_ms > UNARMED_MS)
        return [
            worker.place.rank
            for worker in worker_group.current
            if (not worker.reported.attached and (is_over or age_ms > ATTACH_MS))
            or (needs_torch and worker.reported.unwatched is None)  # the watch reports as soon as torch is imported
        ]

    def _report(
        self, change: ProtectionChange | None, *, opening: str = "the training state is not protected: "
    ) -> None:
        if change is None or self._plan is None:
            return
        event = "protection_armed" if change.is_protected else "protection_off"
        fields = {"adapter": "agent", "parts": ["checkpoint"], "reason": change.reason, "step": change.step}
        self._context.events.emit(event, self._plan.generation, **fields)
        if change.is_protected:
            log.info("the training state is protected again: %s", change.reason)
        else:
            log.warning("%s%s", opening, change.reason)

    def _publish(self) -> None:
        assert self._plan is not None and self._exposure is not None
        reason = plain_text(self._exposure.reason[:MAX_REASON])
        if reason != (self.record.reason if self.record is not None else ""):
            self.record = Unprotected(generation=self._plan.generation, node_id=self._context.me.node_id, reason=reason)
            self._context.poke()


def warn_if_off(policy: Policy | None) -> None:
    """Warn if the settings say that no state is kept."""
    if Checkpointing.of(policy).enabled:
        return
    after = "after a failure, the program starts from its own checkpoint"
    if policy is None:
        remedy = "add policy=FILE to --rdzv-conf; the line 'schema_version: 1' is a complete policy"
    else:
        if policy.checkpoint.enabled:
            remedy = "set workers.resume: auto"
        else:
            remedy = "set checkpoint.enabled: true"
        if policy.mode == "quorum":
            after = "if all replicas fail, the program starts from its own checkpoint"
    log.warning("no training state is kept: %s. To keep it, %s", after, remedy)


class ProtectionLine:
    """Logs how the run is protected, with the first safe step that this node has captured.

    The line comes again if the number of copies changes or the last standby is gone, but only once a later step is
    safe: copies and standbys also vanish while a run fails or ends.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._told: tuple[int, bool] | None = None  # the copies, and whether there was a standby
        self._changed_at: int | None = None

    def safe(self, step: int, keeping: VaultSummary, *, standbys: int | None, replicas: int) -> None:
        """Note a safe step. ``standbys``: None if not known. ``replicas``: those that train, 1 in ``mode: restart``."""
        now = keeping.copies, bool(standbys)
        if self._told is not None and self._told[0] == now[0] and self._told[1] <= now[1]:
            self._told = now
            self._changed_at = None
            return
        self._changed_at = step if self._changed_at is None else self._changed_at
        if self._told is not None and step == self._changed_at:
            return
        self._told = now
        self._changed_at = None
        is_alone = keeping.copies < 2 and replicas < 2
        is_short = keeping.copies < keeping.copies_wanted
        but = ""
        if is_alone or is_short:
            if is_alone:
                copies = "one copy only"
            else:
                copies = f"{keeping.copies} of {keeping.copies_wanted} copies"
            if self._policy.checkpoint.replicas > 1:
                remedy = "add a node"
            else:
                remedy = "set checkpoint.replicas: 2"
            but = f", but with {copies} ({(plain_text(keeping.problem) or 'see lmres status') if is_short else remedy})"
        nodes = "this node" if keeping.copies < 2 else f"{keeping.copies} nodes"
        parts = [
            f"the run is protected{but}: model, optimizer and loop state of step {step} are in memory on {nodes}"
            f" ({size_text(keeping.memory_bytes)} in use here)",
            self._files(),
            self._cost(keeping, replicas),
            *([] if standbys is None else [f"standbys: {standbys or 'none'}"]),
        ]
        log.log(logging.WARNING if but else logging.INFO, "%s", "; ".join(parts))

    def _files(self) -> str:
        durable = self._policy.checkpoint.durable
        if durable.directory is None:
            return "no files (set checkpoint.durable.directory)"
        steps = durable.interval_steps
        time_s = durable.interval_s
        every = " or ".join(text for text in (steps and counted(steps, "step"), time_s and f"{time_s:.10g} s") if text)
        return f"files go to {durable.directory} {f'every {every}' if every else 'when the job ends'}"

    def _cost(self, keeping: VaultSummary, replicas: int) -> str:
        if replicas > 1:
            return f"if one of the {replicas} replicas fails, the others lose no step"
        interval = self._policy.checkpoint.interval_steps
        if (bound_s := self._policy.checkpoint.max_interval_s) is not None:
            lost = f"{bound_s + (keeping.safe_after_s or 0):.3g} s"
        elif isinstance(interval, int):
            lost = counted(max(interval, keeping.lag_steps or 0), "step")
        else:
            return "a failure costs a restart and the steps since the last snapshot (lmres status shows the interval)"
        return f"a failure costs a restart, one step and up to about {lost} more"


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
        warning = reason and f"{_ENDS if Checkpointing.of(self._context.policy).exact else _CONTINUES}: {reason}"
        if warning != (self.record.warning if self.record is not None else ""):
            self.record = Unsought(generation=generation, node_id=self._context.me.node_id, warning=warning)
            self._context.poke()
        if warning and warning not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(warning)
            log.warning("%s", warning)
