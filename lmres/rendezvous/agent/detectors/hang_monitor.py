"""Watch this node's workers from outside, to find hangs and stragglers.

A thread reads the workers' progress pages and ``/proc``. After an alarm it also reads their stacks, for which a signal
handler in C runs in the worker. Rules:

1. Only this thread changes what is known about the workers. The control thread requests a report (``look``), passes on
   each round (``follow``) and reads the results (``alarm.report``, ``paces``). It never waits.
2. A worker raises an alarm when it makes no progress for longer than its timeout (``lmres.scout.hangs.timeout``). The
   alarm is repeated after each further timeout and ends when the worker moves. Whether a rank hangs, and which one, is
   decided from the reports of all nodes (``lmres.scout.hangs.localize``).
3. A worker is not watched after it has ended or raised an exception, or while it is being stopped. Nor is it while
   its exit handlers run; if they take longer than its timeout, this is reported once.
4. Watching never harms the run. If it fails for one rank (a broken page, a program without torch), this is reported
   once and the other ranks stay watched. If the thread itself fails, this is reported once and training continues. The
   next generation gets a new thread.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace

from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.detectors.frozen import FrozenWorkers
from lmres.rendezvous.agent.detectors.stragglers import SlowRanks
from lmres.rendezvous.agent.detectors.watched_worker import WatchedWorker
from lmres.rendezvous.agent.rank_lines import of_rank
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.records import Epoch
from lmres.rendezvous.protocol.rounds import Outcome
from lmres.rendezvous.workers.stacks import MAX_WAIT_S, read_stacks
from lmres.scout.consensus import ranks
from lmres.scout.hangs.report import (
    MAX_RECENT,
    MAX_STACK_LINES,
    GroupObservation,
    HangReport,
    RankPace,
    WorkerObservation,
)
from lmres.scout.hangs.timeout import History, timeout_ms
from lmres.system.stacks import OURS, innermost

log = logging.getLogger("lmres")

ADAPTER = "scout"
PARTS = ("hang", "straggler")
AUTO_TURN_S = 0.5
"""Time between two checks with the automatic timeout. It is at least a minute, so more checks would only cost processor
time."""
TURN_S = 0.25
LEAST_TURN_S = 0.02
ANSWER_MS = 500
"""Requests that arrive within this time after a report are answered by that report."""
STACKS_S = 1.0
"""Time limit for reading the stacks of all workers of this node."""
UNARMED_MS = 120_000
"""A program that has not imported torch by then is taken for one without torch."""
SHOWN_FRAMES = 4
MAX_REPORT_BYTES = 256 << 10
LEAST_REPORT_BYTES = 32 << 10
MAX_ALARM_BYTES = 4 << 20
"""The limit for the reports of all nodes together. Every agent reads all of them, so in a large run each one must be
shorter. ``LEAST_REPORT_BYTES`` is enough for the process groups of eight workers."""


class HangMonitor:
    """The thread that watches the workers of one generation, and its data. Other threads may call ``look``,
    ``follow`` and ``close``, and read the public attributes."""

    def __init__(
        self,
        context: AgentContext,
        worker_group: WorkerGroup,
        generation: int,
        *,
        slot: int,
        ranks: int,
        history: History,
        restores: bool = False,
        hands_off: bool = False,
    ) -> None:
        """``ranks``: number of ranks on all nodes. ``history``: of the program's pauses, kept for the next
        generation. ``restores``: the workers begin with a captured state. ``hands_off``: as in ``Fallback``."""
        self.generation = generation
        self.alarm = HangAlarm(context, generation, history, nodes=max(1, ranks // context.local_world_size))
        self.paces: tuple[RankPace, ...] = ()
        """Paces of the ranks on this node, since their start."""
        self._context, self._worker_group, self._history = context, worker_group, history
        self._restores, self._hands_off = restores, hands_off
        judges = slot == 0 and not context.is_replica
        self._slow_ranks = SlowRanks(context, worker_group, generation, ranks) if judges else None
        self._frozen = FrozenWorkers(context, worker_group) if context.is_replica else None
        self._seen: dict[int, WatchedWorker] = {}
        self._reported_off: set[tuple[int, str]] = set()
        self._learned = False
        self._wake = threading.Event()
        self._over = False
        self._thread = threading.Thread(target=self._run, name="lmres-scout", daemon=True)

    def start(self) -> None:
        try:
            self._thread.start()
        except RuntimeError as error:  # no more threads
            self.fail(error)

    def look(self, generation: int) -> None:
        """Request a report on the workers of this generation, because another agent has asked for it."""
        if generation == self.generation:
            self.alarm.asked.set()
            self._wake.set()

    def follow(self, outcome: Outcome) -> None:
        """Take from the records what this thread needs. Called by the control thread after each round."""
        if self._frozen is not None:
            epoch = self._context.agent.view.get(Epoch)
            self._frozen.follow(is_in_epoch=epoch is not None and outcome.group in epoch.slots)
        plan = outcome.plan
        if self._slow_ranks is not None and plan is not None and plan.generation == self.generation:
            self._slow_ranks.offer(plan, self.paces)

    def close(self, timeout_s: float = 0.0) -> None:
        self._over = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def fail(self, error: BaseException) -> None:
        log.warning(
            "hangs and stragglers are no longer detected in this generation: %r; training continues",
            error,
            exc_info=error,
        )
        self._emit("protection_off", parts=list(PARTS), reason=f"the watch has failed: {error!r}"[:500])

    def _run(self) -> None:
        try:
            self._emit("protection_armed", parts=list(PARTS), reason="watching")
            while not self._over:
                self.turn(now_ms())
                self._wake.wait(self._turn_s())
                self._wake.clear()
            self._learn_at_end()
        except BaseException as error:
            if not self._over:
                self.fail(error)

    def _turn_s(self) -> float:
        setting = self._context.policy.detection.hang_timeout_s
        return AUTO_TURN_S if setting == "auto" else max(LEAST_TURN_S, min(TURN_S, setting / 10))

    def turn(self, at_ms: int) -> None:
        """Check all workers of this node once."""
        worker_group = self._worker_group
        if worker_group.stopping or worker_group.generation != self.generation:
            self._learn_at_end()
        if worker_group.generation != self.generation:
            return
        for worker in worker_group.monitor.workers(self.generation):
            seen = self._seen.setdefault(
                worker.pid,
                WatchedWorker(
                    worker, at_ms, self._history, restores=self._restores, is_replica=self._context.is_replica
                ),
            )
            self._look_at(
                seen, at_ms, excused=worker_group.stopping or worker.reported.failed or worker.reported.holding
            )
        if worker_group.stopping:
            return
        self.paces = tuple(p for s in self._seen.values() if not s.ended and (p := s.pace) is not None)
        self.alarm.update(self._seen, at_ms)
        if self._slow_ranks is not None:
            self._slow_ranks.judge(at_ms)

    def _learn_at_end(self) -> None:
        """Learn from an alarm that lasts until the workers are stopped: they may have been slow, not stuck."""
        if not self._learned:
            self._learned = True
            for seen in self._seen.values():
                seen.learn_from_alarm()

    def _look_at(self, seen: WatchedWorker, at_ms: int, *, excused: bool) -> None:
        seen.look(at_ms, excused=excused)
        seen.set_timeout(self._context.policy.detection.hang_timeout_s)
        if not excused:
            seen.worker.note_overdue(seen.overdue)
            if self._frozen is not None:
                self._frozen.look(seen.worker, at_ms, is_asked=self.alarm.asked.is_set())
            self._say_where(seen)
        self._report_unwatched(seen, at_ms)

    def _say_where(self, seen: WatchedWorker) -> None:
        """Say where a start waits, after a minute and then ever more rarely. Its limit may be hours."""
        channel, rank = seen.worker.reported.stacks, seen.worker.place.rank
        if seen.steps or not seen.watched or channel is None or seen.quiet.quiet_ms < seen.next_word_ms:
            return
        seen.postpone_word()
        frames = [each for each in read_stacks(seen.worker.training_pid, *channel) if not OURS.search(each)]
        where = ", called from ".join(frames[::-1][:SHOWN_FRAMES]) or "a place that is not known"
        text = "rank %d has shown no progress for %d s before its first step, and is at %s"
        log.info(text, rank, seen.quiet.quiet_ms // 1000, where, extra=of_rank(self.generation, rank))

    def _report_unwatched(self, seen: WatchedWorker, at_ms: int) -> None:
        if seen.ended or seen.excused:
            return
        reported = seen.worker.reported
        if seen.problem and reported.attached:
            self._report_off_once(seen, "page", f"its progress page can not be used: {seen.problem}")
        elif reported.unwatched:
            self._report_off_once(seen, "watch", f"its progress can not be recorded: {reported.unwatched}")
        elif reported.attached and reported.unwatched is None and at_ms - seen.began_ms > UNARMED_MS:
            why = "it runs without protection" if self._hands_off else "the program has not imported torch"
            self._report_off_once(seen, "torch", f"{why}, so its progress is unknown")
        elif seen.in_exit_handlers and seen.quiet.quiet_ms >= seen.timeout_ms:
            self._report_off_once(seen, "exit", "its program has ended; the run waits for its threads or exit handlers")

    def _report_off_once(self, seen: WatchedWorker, what: str, reason: str) -> None:
        key = (seen.worker.pid, what)
        if key in self._reported_off:
            return
        self._reported_off.add(key)
        rank = seen.worker.place.rank
        log.warning(
            "rank %s is not watched for hangs: %s", rank, reason, extra=of_rank(seen.worker.place.generation, rank)
        )
        self._emit("protection_off", parts=list(PARTS), reason=reason, rank=rank)

    def _emit(self, event: str, **fields: object) -> None:
        self._context.events.emit(event, self.generation, adapter=ADAPTER, **fields)


class HangAlarm:
    """Makes this node's report on its workers. ``report``: the newest one; None without an alarm or a request."""

    def __init__(self, context: AgentContext, generation: int, history: History, *, nodes: int) -> None:
        self.report: HangReport | None = None
        self.asked = threading.Event()
        self._context, self._generation, self._history, self._nodes = context, generation, history, nodes
        self._reported_ms = -ANSWER_MS
        self._alarm: tuple[tuple[int, int], ...] = ()
        self._stacks: dict[int, tuple[str, ...]] | None = None

    def update(self, seen: Mapping[int, WatchedWorker], at_ms: int) -> None:
        """Publish a report if the alarm has changed or another agent has asked. ``seen``: the workers, by pid."""
        # Each silent rank, and how many of its timeouts have passed: a change in either is published.
        alarm = tuple(
            (s.worker.place.rank, s.quiet.quiet_ms // max(1, s.timeout_ms)) for s in seen.values() if s.overdue
        )
        asked = self.asked.is_set() and at_ms - self._reported_ms >= ANSWER_MS
        if not asked and alarm == self._alarm:
            if not alarm and at_ms - self._reported_ms > 10 * ANSWER_MS:
                self._stacks = None
            return
        if alarm and not self._alarm:
            log.warning("no progress on %s; asking what all ranks are doing", ranks([rank for rank, _ in alarm]))
        elif self._alarm and not alarm:
            log.warning("the ranks on this node make progress again")
        self._alarm = alarm
        self.asked.clear()
        self._publish(seen, at_ms, alarm=bool(alarm))

    def _publish(self, seen: Mapping[int, WatchedWorker], at_ms: int, *, alarm: bool) -> None:
        if self._stacks is None:
            self._stacks = _take_stacks(seen)
        base_ms = timeout_ms(self._context.policy.detection.hang_timeout_s, self._history)
        overdue = [s.timeout_ms for s in seen.values() if s.overdue]
        me = self._context.me
        observations = [s.observation(at_ms, self._stacks.get(pid, ())) for pid, s in seen.items()]
        self.report = _fitting(
            HangReport(
                generation=self._generation,
                node_id=me.node_id,
                incarnation=me.incarnation,
                number=self.report.number + 1 if self.report is not None else 1,
                alarm=alarm,
                timeout_ms=min(overdue, default=base_ms),
                workers=tuple(sorted(observations, key=lambda w: w.rank)),
                auto=self._context.policy.detection.hang_timeout_s == "auto",
            ),
            max(LEAST_REPORT_BYTES, min(MAX_REPORT_BYTES, MAX_ALARM_BYTES // self._nodes)),
        )
        self._reported_ms = at_ms
        self._context.poke()


def _take_stacks(workers: Mapping[int, WatchedWorker]) -> dict[int, tuple[str, ...]]:
    """Return the stacks of all workers that can write them, by pid, within ``STACKS_S``."""
    end = time.monotonic() + STACKS_S
    stacks = {}
    for pid, seen in workers.items():
        channel, left_s = seen.worker.reported.stacks, end - time.monotonic()
        if channel is not None and not seen.ended and left_s > 0:
            stacks[pid] = read_stacks(pid, *channel, min(left_s, MAX_WAIT_S))
    return stacks


def _fitting(hang_report: HangReport, most_bytes: int = MAX_REPORT_BYTES) -> HangReport:
    """Shorten a report that is too large for a record.

    The oldest operations and the outermost frames are removed first, then the ranks of groups, the groups, the stacks.
    """
    for cut in _cuts(hang_report):
        if len(encode(cut)) <= most_bytes:
            break
    return cut


def _cuts(hang_report: HangReport) -> Iterator[HangReport]:
    """Yield the report in ever shorter versions."""

    def cut(marks: int, lines: int, *, ranks: bool = True, groups: bool = True) -> HangReport:
        def of_group(g: GroupObservation) -> GroupObservation:
            return replace(g, recent=g.recent[-marks:], ranks=g.ranks if ranks else ())

        def of_worker(w: WorkerObservation) -> WorkerObservation:
            stack = tuple(line[:300] for line in innermost(w.stack, lines)) if lines else ()
            return replace(w, groups=tuple(map(of_group, w.groups)) if groups else (), stack=stack)

        return replace(hang_report, workers=tuple(map(of_worker, hang_report.workers)))

    yield cut(MAX_RECENT, MAX_STACK_LINES)
    yield cut(8, 20)
    yield cut(8, 20, ranks=False)
    yield cut(4, 8, ranks=False)
    yield cut(1, 3, ranks=False)
    yield cut(1, 3, groups=False)
    yield cut(1, 0, groups=False)
