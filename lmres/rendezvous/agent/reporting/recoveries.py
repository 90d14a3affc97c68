"""Report how each recovery went on this node: its level, the steps that it lost, and the time of its phases.

Nothing is reported before the workers have made a step or ended well, so an attempt whose resume fails is never
called a recovery. Only where steps can not be seen at all is the start of the workers reported, without a level.

The control thread calls this after each round, and the monitor of the workers with each of their messages.
"""

import logging
import threading
from collections.abc import Sequence
from dataclasses import replace

from lmres.link import messages
from lmres.link.messages import Participation
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.phases import Marks, combined
from lmres.rendezvous.protocol.levels import LEVELS, RESTORED, Attempt, Continuation, ResumeMessage, depth, lowest
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Recovered, Stepped
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.scout.failures import CLASSES, traits_of
from lmres.system.words import counted

log = logging.getLogger("lmres")

FIRST_STEP_MS = 120_000
"""How long to wait for the first step of a program that has never reported one: it may have no optimizer of torch."""
REMEDY = (
    "To lose no steps, set workers.resume: env and start the loop at LMRES_RESUME_STEP, or let the program save its own"
    " checkpoints; register further state with lmres.session().add_state(name, object)"
)


class Recoveries:
    """Follows each attempt of this node to recover, from its plan to its first step."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._lock = threading.Lock()
        self.records: tuple[Recovered, ...] = ()
        """For the store, oldest first."""
        self.stepped: Stepped | None = None
        """For the store, in ``mode: quorum``."""
        self.participation: Participation | None = None
        """For the lease, in ``mode: quorum``."""
        self._noticed: dict[tuple[tuple[int | None, int], str, str], int] = {}
        self._attempt: Attempt | None = None
        self._marks: Marks | None = None
        """Of the attempt, until it is reported."""
        self._last_marks: Marks | None = None
        """Of the newest attempt, also after it was reported or has failed."""
        self._is_blind = False
        """Whether workers have started whose steps may never be seen."""
        self._is_in_loop = False
        """Whether the workers were seen to have reached their first forward."""
        self._before = self._reported = "exact"
        """The level of the last recovery, and the lowest one that was reported for this attempt."""

    def noticed(self, generation: int, node_id: str, failure_class: str, group: int | None = None) -> None:
        """Note that this agent has learned of a fault of this node. An empty id stands for any node."""
        self._noticed.setdefault(((group, generation), node_id, failure_class), now_ms())

    def follow(self, plan: Plan) -> None:
        """End the last attempt, and begin that of this plan."""
        self.settle()
        view = self._context.agent.own
        now = now_ms()
        cause = plan.cause
        plans = [*(p for p in view.plans_after(0) if p.generation < plan.generation), plan]
        earlier = [r for r in (*(r for _, r in view.under(Recovered)), *self.records) if r.generation < plan.generation]
        newest = max((r.generation for r in earlier), default=0)
        last = lowest(r for r in earlier if r.generation == newest)
        if cause is not None and plan.verdict == "attributed":
            blamed = cause.node_id
        else:
            blamed = ""
        kind = cause.failure_class if cause is not None else plan.failure_class
        # A fault that was only reported does not begin the recovery from a later one.
        unrelated = {each for each in CLASSES if traits_of(each).workers == "running"} - {kind}
        first_ms = {
            node_id: at_ms
            for (generation, node_id, failure_class), at_ms in reversed(self._noticed.copy().items())
            if generation == (plan.group, plan.from_generation) and failure_class not in unrelated
        }
        with self._lock:
            self._attempt = Attempt(plans, is_replica=self._context.is_replica)
            self._before = last.level if last is not None and last.level in LEVELS else "exact"
            self._reported = "exact"
            self._is_blind = False
            self._is_in_loop = False
            self.participation = None
            self._marks = Marks(
                generation=plan.generation,
                cause=cause.headline() if cause is not None else plan.reason,
                detect_ms=cause.detect_ms if cause is not None else None,
                noticed_ms=first_ms.get(blamed, first_ms.get("", now)),
                planned_ms=now,
            )
            previous = self._last_marks
            if previous is not None and previous.generation > newest and _made_no_step(plans, previous.generation):
                self._marks.attempts = previous.attempts + 1
                self._marks.first_failure_ms = previous.stopped_since_ms
            self._last_marks = self._marks

    def settle(self) -> None:
        """End the attempt, because a new plan or the end of the run has come."""
        with self._lock:
            attempt = self._attempt
            marks = self._marks
            if attempt is None or marks is None or marks.started_ms is None:
                return
            if marks.first_step_ms is not None:
                self._complete(attempt, marks)
            elif self._is_blind:
                self._report_level(attempt)
            self._marks = None

    def formed(self, generation: int) -> None:
        """Note the time at which the main thread got the group of this generation."""
        marks = self._marks
        if marks is not None and marks.generation == generation:
            marks.formed_ms = now_ms()

    def worker_note(self, generation: int, rank: int, message: messages.LinkMessage) -> None:
        with self._lock:
            attempt = self._attempt
            marks = self._marks
            if attempt is None or attempt.plan.generation != generation:
                return
            match message:
                case messages.WatchStatus() if marks is not None:  # torch is imported
                    marks.set_up_ms = now_ms()
                case messages.StateRestored() if marks is not None:
                    marks.restored_ms = now_ms()
                    if not self._is_in_loop:  # the seeking was shorter than a round
                        marks.set_up_ms = marks.restored_ms - int(message.duration_ms)
                case messages.StartTimes() if marks is not None:
                    marks.note_parts(rank, message.parts, message.monotonic_ms)
                case messages.ReplicasMet():
                    self.participation = message.participation
            if not isinstance(message, ResumeMessage):
                return
            attempt.hear(rank, message)
            if not attempt.stepped:
                return
            self._report_level(attempt)
            have_all = len(attempt.stepped) == self._context.local_world_size
            if have_all and isinstance(message, messages.FirstStep) and self._context.is_replica:
                self.stepped = Stepped(generation=generation, node_id="", incarnation="", step=message.step)
            if marks is not None and have_all:
                marks.first_step_ms = marks.first_step_ms or now_ms()
            # A repeated step may show later that the recovery was not exact.
            now = attempt.continuation
            self.records = tuple(_with_level(r, now) if r.generation == generation else r for r in self.records)
        self._context.poke()

    def look(self, worker_group: WorkerGroup) -> None:
        """Note the times of the attempt, and report it when the new workers have completed their first step."""
        with self._lock:
            attempt = self._attempt
            marks = self._marks
            started_ms = worker_group.started_ms
            if attempt is None or marks is None:
                return
            if worker_group.generation < marks.generation and worker_group.stopped_ms is not None:
                marks.stopped_ms = worker_group.stopped_ms
            if worker_group.generation != marks.generation or started_ms is None:
                return
            marks.started_ms = started_ms
            is_early = marks.restored_ms is None and not attempt.stepped and not self._is_in_loop
            if is_early and worker_group.current and all(map(_is_in_loop, worker_group.current)):
                self._is_in_loop, marks.set_up_ms = True, now_ms()
            self._is_blind = attempt.plan.from_generation > 0 and (not attempt.made or worker_group.step is None)
            is_late = self._is_blind and now_ms() - started_ms > FIRST_STEP_MS and not worker_group.has_failure
            has_ended = marks.restored_ms is not None and worker_group.succeeded == marks.generation
            if has_ended and not attempt.stepped and attempt.plan.from_generation > 0:
                attempt.ended_without_step()
                self._complete(attempt, replace(marks, first_step_ms=marks.restored_ms))
            elif marks.first_step_ms is not None or not self._context.attach or is_late:
                self._complete(attempt, marks)

    def _report_level(self, attempt: Attempt) -> None:
        """Report once that the level is lower than ``exact``."""
        now = attempt.continuation
        plan = attempt.plan
        if not now.level or depth(now.level) <= depth(self._reported):
            return
        before = self._before if depth(self._before) < depth(now.level) else "exact"
        self._before = self._reported = now.level
        fields = {"from": before, "to": now.level, "reason": now.reason, "steps_lost": now.steps_lost, "step": now.step}
        self._context.events.emit("resume_degraded", plan.generation, **fields)
        where = LEVELS[now.level].continues_from.format(now.step)
        if plan.fallback.failures and now.level not in RESTORED:
            remedy = f". {REMEDY}"
        else:
            remedy = ""
        if now.steps_lost is None:
            steps = "its steps"
        else:
            steps = counted(now.steps_lost, "step")
        log.warning("the program continues from %s and repeats %s: %s%s", where, steps, now.reason, remedy)

    def _complete(self, attempt: Attempt, marks: Marks) -> None:
        self._marks = None
        self._report_level(attempt)
        now = attempt.continuation
        phases = marks.phases()
        generation = marks.generation
        is_start = attempt.plan.from_generation == 0
        if self.participation is not None:
            healed = {"healed_from": self.participation.sender}
        else:
            healed = {}
        parts = combined(marks.start_parts.values())
        if now.level or not is_start:  # a new job that continues from files has tried the resume, too
            record = Recovered(
                generation=generation, node_id=self._context.me.node_id, cause=marks.cause, phases=phases
            )
            record = replace(record, healed_from=healed.get("healed_from"), start_parts=parts or None)
            self.records = (*self.records, _with_level(record, now))
            self._context.poke()
        if is_start:
            return
        result = {"exact": now.level == "exact", "level": now.level, "reason": now.reason, "steps_lost": now.steps_lost}
        result |= {"verified": now.verified, "start_parts": parts or None}
        self._context.events.emit("recovery_completed", generation, cause=marks.cause, **result, **healed, **phases)
        if marks.first_step_ms is None and self._context.attach:
            log.info("generation %d: the workers reported no optimizer step in %d s", generation, FIRST_STEP_MS // 1000)
        elif phases["total_s"] is not None:
            done = LEVELS[now.level].done if now.level else "restarted in"
            if self._context.is_replica:
                what = "this replica trains again after"
            else:
                what = done
            if now.level:
                how = f": from step {now.step}, level {now.level}, steps lost: {now.steps_lost}"
            else:
                how = ""
            attempts = f", after {marks.attempts} attempts" if marks.attempts > 1 else ""
            total_s = marks.earlier_s + phases["total_s"]
            log.info("%s %.2f s%s (generation %d%s)", what, total_s, how, generation, attempts)


def _made_no_step(plans: Sequence[Plan], generation: int) -> bool:
    """Return whether this generation is the one before the last of ``plans``, and a restart that made no step."""
    if len(plans) < 2:
        return False
    before, plan = plans[-2:]
    return before.generation == generation and before.from_generation > 0 and plan.steps_made <= before.recovery_step


def _is_in_loop(worker: WorkerProcess) -> bool:
    """Return whether a worker has ended its imports and its set-up. Only a watched worker marks that."""
    page = worker.progress.look(worker.training_pid)
    return worker.reported.seeks or (page is not None and page.in_loop)


def _with_level(record: Recovered, now: Continuation) -> Recovered:
    record = replace(record, verified=now.verified, proved_by=now.proved_by)
    return replace(record, level=now.level, reason=now.reason, steps_lost=now.steps_lost)
