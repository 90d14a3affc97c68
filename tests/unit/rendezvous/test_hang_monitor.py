"""The watch over a node's workers, one turn at a time, with progress pages that the test writes."""

import logging
import os
import threading
import time
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lmres.policy.schema import Detection, Policy, Straggler
from lmres.rendezvous.agent.monitors import hang_monitor, stall_inspector, watched_worker
from lmres.rendezvous.agent.monitors.hang_monitor import MAX_REPORT_BYTES, HangMonitor
from lmres.rendezvous.agent.monitors.stragglers import straggler_replacements
from lmres.rendezvous.agent.monitors.watched_worker import WatchedWorker
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.plan import Cause, FailureStreak, Plan
from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.workers.process import ReportedState, WorkerIdentity, WorkerProcess
from lmres.rendezvous.workers.progress import PageView
from lmres.scout.hangs import timeout
from lmres.scout.hangs.activity import ThreadSample, WorkerSample
from lmres.scout.hangs.localize import localize
from lmres.scout.hangs.places import checksums
from lmres.scout.hangs.report import (
    CollectiveRecord,
    DeviceObservation,
    DeviceTiming,
    GroupObservation,
    HangReport,
    Phase,
    RankTiming,
    group_members,
)
from lmres.scout.hangs.thread_stacks import ThreadStack
from lmres.scout.hangs.timeout import StallHistory
from lmres.store.tcp import wire
from tests.contract.rendezvous.agent_kit import context
from tests.support.samples import member_of, plan_of
from tests.support.waiting import eventually
from tests.unit.scout import sightings_kit

T0 = 1_000_000
MS = 1_000_000


@dataclass
class Page:
    view: PageView | None
    read_error: str = ""

    def read(self, pid: int | None = None) -> PageView | None:
        return self.view


@dataclass(eq=False)
class Worker:
    rank: int
    pid: int
    progress: Page
    status: int | None = None
    attached: None = None
    reported: ReportedState = field(default_factory=lambda: ReportedState(attached=True, unwatched_reason=""))

    @property
    def training_pid(self) -> int:
        return self.pid

    @property
    def identity(self) -> WorkerIdentity:
        return WorkerIdentity(generation=1, rank=self.rank, local_rank=self.rank)

    def exit_status(self) -> int | None:
        return self.status

    def set_overdue(self, is_overdue: bool) -> None:
        self.is_overdue = is_overdue


@dataclass
class Monitor:
    all: list[Worker]

    def workers(self, generation: int | None = None) -> tuple[WorkerProcess, ...]:
        return tuple(cast(Any, self.all))


@dataclass
class FakeWorkerGroup:
    monitor: Monitor
    generation: int = 1
    stopping: bool = False
    evidence: list[tuple[Any, str]] = field(default_factory=list)

    @property
    def faults(self) -> Any:
        return self

    def add(self, cause: Any, at_ms: int, *, generation: int, charge: Any) -> None:
        self.evidence.append((charge.cause, charge.reaction))


def member(node_id: str) -> Member:
    return member_of(node_id, incarnation="i", address="127.0.0.1", boot_id="b")


def view(count: int, at_ms: int, *, phase: Phase = "user", started: bool = True, **more: Any) -> PageView:
    made = PageView(
        pid=os.getpid(),
        step=5,
        step_ns=at_ms * MS,
        first_ns=T0 * MS if started else 0,
        event_count=count,
        event_ns=at_ms * MS,
        phase=phase,
        phase_ns=at_ms * MS,
        collective_ns=0,
        loader_ns=0,
        io_ns=0,
        is_recording=True,
        raw_reads=(b"", b""),
    )
    return replace(made, **more)


class Scene:
    """A node with two workers. The test runs the turns itself, without a thread."""

    def __init__(self, *, slot: int = 0, setting: float | str = 3.0, action: str = "report", ranks: int = 2) -> None:
        me = os.getpid()
        self.workers = [Worker(r, me + r, Page(view(1, T0))) for r in (0, 1)]
        self.worker_group = FakeWorkerGroup(Monitor(self.workers))
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.pokes = 0
        straggler = Straggler(action=cast(Any, action))
        agent = SimpleNamespace(me=member("a"), view=SimpleNamespace(member=member))
        self.context = context(
            policy=Policy(detection=Detection(hang_timeout_s=cast(Any, setting), straggler=straggler)),
            agent=agent,
            events=SimpleNamespace(emit=lambda event, generation, **fields: self.events.append((event, fields))),
            wake=self._poke,
        )
        self.history = StallHistory()
        self.hang_monitor = self.watch(1, slot=slot, ranks=ranks)
        self.now_ms = T0

    def watch(self, generation: int, *, slot: int = 0, ranks: int = 2, **changes: Any) -> HangMonitor:
        worker_group = cast(WorkerGroup, self.worker_group)
        plan = plan_of(generation, {f"n{rank}": "i" for rank in range(ranks)}, **changes)
        return HangMonitor(self.context, worker_group, plan, slot, self.history)

    def _poke(self) -> None:
        self.pokes += 1

    def go(self, for_ms: int, *moving: int, tick_ms: int = 250) -> None:
        """Run turns in which these ranks make progress."""
        for _ in range(for_ms // tick_ms):
            self.now_ms += tick_ms
            for w in self.workers:
                if w.rank in moving and w.progress.view is not None:
                    seen = w.progress.view
                    w.progress.view = replace(
                        seen, event_count=seen.event_count + 1, event_ns=self.now_ms * MS, step=seen.step + 1
                    )
            self.hang_monitor.tick(self.now_ms)

    @property
    def hang_report(self) -> HangReport:
        assert self.hang_monitor.alarm.report is not None
        return self.hang_monitor.alarm.report

    def off(self) -> list[dict[str, Any]]:
        return [fields for event, fields in self.events if event == "protection_off"]


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_nothing_is_reported_while_all_workers_make_progress(scene: Scene) -> None:
    scene.go(10_000, 0, 1)
    assert scene.hang_monitor.alarm.report is None and scene.pokes == 0


def test_a_quiet_worker_raises_an_alarm_until_it_moves_again(scene: Scene) -> None:
    scene.go(1_000, 0, 1)
    scene.go(2_750, 0)
    assert scene.hang_monitor.alarm.report is None
    scene.go(500, 0)
    first = scene.hang_report
    assert (first.alarm, first.number, first.timeout_ms, first.node_id) == (True, 1, 3_000, "a")
    assert [w.quiet_ms >= 3_000 for w in first.workers] == [False, True]
    scene.go(1_000, 0)
    assert scene.hang_report is first, "once"
    scene.go(250, 0, 1)
    assert (scene.hang_report.alarm, scene.hang_report.number) == (False, 2)
    assert scene.pokes == 2


def test_an_alarm_is_repeated_after_the_same_time(scene: Scene) -> None:
    scene.go(3_500, 0)
    scene.go(3_000, 0)
    assert (scene.hang_report.alarm, scene.hang_report.number) == (True, 2)


def test_a_repeated_request_is_answered_only_after_a_while(scene: Scene) -> None:
    scene.go(500, 0, 1)
    scene.hang_monitor.request_report(1)
    scene.hang_monitor.request_report(2)
    scene.go(250, 0, 1)
    assert (scene.hang_report.alarm, scene.hang_report.number) == (False, 1)
    scene.hang_monitor.request_report(1)
    scene.go(250, 0, 1)
    assert scene.hang_report.number == 1
    scene.go(500, 0, 1)
    assert scene.hang_report.number == 2


def test_the_first_step_gets_more_time(scene: Scene) -> None:
    for w in scene.workers:
        w.progress.view = view(1, T0, phase="collective", started=False)
    scene.go(60_000)
    assert scene.hang_monitor.alarm.report is None


@pytest.mark.parametrize("why", ["ended", "excused", "stopping", "unarmed", "older"])
def test_a_worker_that_is_not_watched_raises_no_alarm(scene: Scene, why: str) -> None:
    second = scene.workers[1]
    match why:
        case "ended":
            second.status = 0
        case "excused":
            second.reported.failed = True
        case "stopping":
            scene.worker_group.stopping = True
        case "unarmed":
            second.progress.view = view(1, T0, is_recording=False)
        case "older":
            scene.worker_group.generation = 2
    scene.go(20_000, 0)
    assert scene.hang_monitor.alarm.report is None


def test_the_report_includes_workers_that_have_ended(scene: Scene) -> None:
    scene.go(500, 0, 1)
    scene.workers[1].status = -6
    scene.hang_monitor.request_report(1)
    scene.go(250, 0)
    assert scene.hang_report.workers[1].state == "Z"
    assert scene.hang_report.workers[1].step == 7


def test_a_broken_page_is_reported_once_and_the_other_rank_stays_watched(scene: Scene) -> None:
    scene.go(500, 0, 1)
    scene.workers[0].progress = Page(None, "the page begins with b'junk'")
    scene.go(4_000)
    (off,) = scene.off()
    assert (off["adapter"], off["parts"], off["rank"]) == ("scout", ["hang", "straggler"], 0)
    assert "junk" in off["reason"]
    assert scene.hang_report.alarm
    assert "junk" in scene.hang_report.workers[0].blind and not scene.hang_report.workers[1].blind


def test_a_program_without_torch_is_reported_once(scene: Scene) -> None:
    for worker in scene.workers:
        worker.reported.unwatched_reason = None
    for w in scene.workers:
        w.progress.view = view(0, 0, is_recording=False, started=False)
    scene.go(hang_monitor.TORCH_IMPORT_TIMEOUT_MS)
    assert scene.off() == []
    scene.go(10_000)
    assert [o["rank"] for o in scene.off()] == [0, 1]


def test_a_watch_that_failed_in_the_worker_is_reported_once(scene: Scene) -> None:
    scene.workers[1].reported.unwatched_reason = "ImportError: no module named so"
    scene.go(1_000, 0, 1)
    (off,) = scene.off()
    assert (off["adapter"], off["parts"], off["rank"]) == ("scout", ["hang", "straggler"], 1)
    assert "ImportError: no module named so" in off["reason"]


def in_phase(scene: Scene, phase: Phase, *ranks: int) -> None:
    for w in scene.workers:
        if w.rank in ranks and w.progress.view is not None:
            w.progress.view = replace(w.progress.view, phase=phase)


def test_auto_learns_from_pauses_that_ended() -> None:
    scene = Scene(setting="auto")
    in_phase(scene, "loader", 1)
    scene.go(1_000, 0, 1)
    scene.go(100_000, 0)
    scene.go(1_000, 0, 1)
    assert 100_000 <= scene.history.longest_ms <= 100_500
    scene.go(990_000, 0)
    assert scene.hang_monitor.alarm.report is None
    scene.go(20_000, 0)
    assert scene.hang_report.alarm and scene.hang_report.auto


@pytest.mark.parametrize("phase", ["collective", "checkpoint_io"])
def test_nothing_is_learned_from_other_phases(phase: Phase) -> None:
    scene = Scene(setting="auto")
    scene.go(1_000, 0, 1)
    in_phase(scene, phase, 1)
    scene.go(20_000, 0)
    in_phase(scene, "user", 1)
    scene.go(1_000, 0, 1)
    assert scene.history.longest_ms < 1_000


def test_nothing_is_learned_from_a_process_that_was_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    state = ["T"]
    monkeypatch.setattr(watched_worker, "read_process", lambda pid: SimpleNamespace(state=state[0], cpu_ticks=0))
    scene = Scene(setting="auto")
    state[0] = "S"
    scene.go(1_000, 0, 1)
    state[0] = "T"
    scene.go(10_000, 0)
    state[0] = "S"
    scene.go(5_000, 0)
    scene.go(1_000, 0, 1)
    assert scene.history.longest_ms < 1_000
    scene.go(5_000, 0)
    scene.go(1_000, 0, 1)
    assert scene.history.longest_ms >= 5_000, "the next pause is its own again"


@pytest.mark.parametrize("is_stopping", [False, True], ids=["peer-died", "stopped"])
def test_a_hang_raises_no_timeout_of_the_next_generation(is_stopping: bool) -> None:
    """An error or a signal ends the hang, and the worker records events while its stack unwinds."""
    scene = Scene(setting="auto")
    scene.go(1_000, 0, 1)
    scene.go(601_000)
    assert scene.hang_report.alarm
    scene.worker_group.stopping = is_stopping
    for worker in scene.workers:
        seen = cast(PageView, worker.progress.view)
        worker.progress.view = replace(seen, event_count=seen.event_count + 1, event_ns=scene.now_ms * MS)
    scene.go(1_000)
    scene.hang_monitor = scene.watch(1)
    scene.worker_group.stopping = False
    scene.go(1_000, 0, 1)
    scene.go(601_000)
    assert scene.hang_report.alarm and scene.history.longest_ms < 1_000


@pytest.mark.parametrize(
    ("group_timeout_s", "timeout_s", "text"),
    [
        (300, 600, "10 min (the default)"),
        (1_800, 1_800, "30 min (the program's timeout for a process group)"),
        (180_000_000, 7_200, "2 h (the limit for the program's process group timeout of 2083.3 days)"),
    ],
)
def test_a_group_timeout_is_adopted_up_to_two_hours(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, group_timeout_s: int, timeout_s: int, text: str
) -> None:
    monkeypatch.setattr(logging.getLogger("lmres"), "propagate", True)
    caplog.set_level(logging.INFO, "lmres")
    scene = Scene(setting="auto")
    for worker in scene.workers:
        worker.progress.view = view(1, T0, phase="loader", group_timeout_ms=1000 * group_timeout_s)
    scene.go(1_000, 0, 1)
    assert timeouts_text(scene) == f"if stuck, 60 s (the default); if working, {text}"
    assert caplog.text.count(text) == (timeout_s > 600)
    scene.go(1000 * (timeout_s - 2), tick_ms=2_000)
    assert scene.hang_monitor.alarm.report is None
    scene.go(2_000, tick_ms=2_000)
    assert scene.hang_report.alarm


def timeouts_text(scene: Scene) -> str:
    assert scene.hang_monitor.timeouts is not None
    return scene.hang_monitor.timeouts.describe()


def test_the_timeouts_in_force_come_with_their_reasons(scene: Scene) -> None:
    scene.go(1_000, 0, 1)
    assert timeouts_text(scene) == "3 s (set by detection.hang_timeout_s)"
    scene = Scene(setting="auto")
    scene.go(250, 0, 1)
    assert timeouts_text(scene) == "10 min (until the first steps are complete)"
    scene.go(1_000, 0, 1)
    scene.go(90_000)
    scene.go(250, 0, 1)
    assert timeouts_text(scene).endswith("if working, 15 min (raised by an earlier pause that ended by itself)")


def test_a_pause_without_an_alarm_is_not_recorded_at_the_end() -> None:
    scene = Scene(setting="auto")
    scene.go(1_000, 0, 1)
    scene.go(100_000, 0)
    scene.worker_group.stopping = True
    scene.go(1_000, 0)
    assert scene.history.longest_ms < 1_000


def test_a_program_that_trains_in_another_thread_makes_progress(scene: Scene) -> None:
    """Its main thread waits, so only the steps show progress."""
    for n in range(1, 40):
        for w in scene.workers:
            assert w.progress.view is not None
            w.progress.view = replace(w.progress.view, step=5 + n, step_ns=scene.now_ms * MS)
        scene.go(500)
    assert scene.hang_monitor.alarm.report is None


def test_with_auto_the_watch_begins_after_three_steps() -> None:
    scene = Scene(setting="auto")
    in_phase(scene, "collective", 0, 1)
    scene.go(250, 0, 1)
    scene.go(100_000)
    assert scene.hang_monitor.alarm.report is None
    scene.go(500, 0, 1)
    scene.go(61_000)
    assert scene.hang_report.alarm


def test_paces_cover_the_timed_steps(scene: Scene) -> None:
    scene.go(250, 0, 1)
    page = scene.workers[0].progress
    assert page.view is not None
    page.view = replace(
        page.view,
        step=page.view.step + 500,
        timed_steps=10,
        timed_ns=1_000 * MS,
        collective_ns=300 * MS,
        loader_ns=100 * MS,
        io_ns=50 * MS,
    )
    scene.hang_monitor.tick(scene.now_ms + 1_000)
    assert scene.hang_monitor.paces[0] == RankTiming(
        rank=0, steps=10, busy_us=550_000, input_us=100_000, waiting_us=300_000
    )


def test_on_a_gpu_the_step_time_is_what_its_events_have_measured(scene: Scene) -> None:
    scene.go(250, 0, 1)
    page = scene.workers[0].progress
    assert page.view is not None
    page.view = replace(page.view, device_times=(8, *range(1_000, 18_000, 1_000)))
    scene.hang_monitor.tick(scene.now_ms + 1_000)
    device = DeviceTiming(
        kernels_us=2, stream_us=(3, 4, 5, 6, 7), host_us=(8, 9, 10, 11, 12), held_us=(13, 14, 15, 16, 17)
    )
    assert scene.hang_monitor.paces[0] == RankTiming(
        rank=0, steps=7, busy_us=18, input_us=7, waiting_us=1, device=device
    )


@pytest.mark.parametrize(
    ("phase", "in_loop", "limit_s"), [("collective", True, 60), ("forward", True, 600), ("start", False, 7_200)]
)
def test_a_replica_that_comes_back_has_a_short_limit_if_it_is_stuck_in_its_loop(
    phase: Phase, in_loop: bool, limit_s: int
) -> None:
    worker = Worker(0, os.getpid(), Page(view(1, T0, phase=phase, started=False, in_loop=in_loop)))
    seen = WatchedWorker(cast(Any, worker), T0, StallHistory(has_stepped=True), restores=True, is_replica=True)
    for second in range(20):
        seen.poll(T0 + 1000 * second, is_exempt=False)
        seen.update_timeout("auto")
    assert seen.timeout_ms // 1000 - limit_s in range(60)


@pytest.mark.parametrize(
    ("phase", "in_loop", "history", "limit_s"),
    [
        ("checkpoint_io", False, StallHistory(), 600),
        ("checkpoint_io", False, StallHistory(has_stepped=True), 600),
        ("checkpoint_io", True, StallHistory(), 600),
        ("loader", False, StallHistory(), 7_200),
        ("loader", False, StallHistory(has_stepped=True), 600),
        ("loader", False, StallHistory(has_stepped=True, first_step_ms=900_000), 2_700),
    ],
)
def test_the_setup_has_time_to_load_a_checkpoint_and_the_first_batch(phase, in_loop, history, limit_s):
    worker = Worker(0, os.getpid(), Page(view(1, T0, phase=phase, started=False, in_loop=in_loop)))
    seen = WatchedWorker(cast(Any, worker), T0, history, restores=history.has_stepped, is_replica=False)
    for second in range(20):
        seen.poll(T0 + 1000 * second, is_exempt=False)
        seen.update_timeout("auto")
    assert seen.timeout_ms // 1000 - limit_s in range(60)


def goes_slowly(scene: Scene, ranks: int) -> None:
    """Rank 1 on b is slow."""

    def paces(steps: int) -> dict[str, tuple[RankTiming, ...]]:
        def one(rank: int) -> RankTiming:
            cost_us = 50_000 if rank == 1 else 20_000
            return RankTiming(rank=rank, steps=steps, busy_us=steps * cost_us, input_us=0, waiting_us=0)

        return {"abc"[r]: (one(r),) for r in range(ranks)}

    for n in range(5):
        if (slow_ranks := scene.hang_monitor._stragglers) is not None:
            slow_ranks._pending_samples = paces(10 * n), {}
        scene.go(1_250, 0, 1)


@pytest.mark.parametrize(("action", "reaction"), [("report", "report"), ("replace", "replace")])
@pytest.mark.parametrize("slot", [0, 1])
def test_stragglers_are_judged_on_slot_0(slot: int, action: str, reaction: str) -> None:
    scene = Scene(slot=slot, action=action, ranks=3)
    goes_slowly(scene, 3)
    if slot:
        assert scene.worker_group.evidence == []
        return
    ((cause, how),) = scene.worker_group.evidence
    assert (cause.failure_class, cause.node_id, cause.host, cause.rank) == ("straggler", "b", "host-b", 1)
    assert how == reaction and "computing" in cause.detail


def test_with_two_ranks_no_straggler_is_replaced() -> None:
    scene = Scene(action="replace")
    goes_slowly(scene, 2)
    assert [how for _, how in scene.worker_group.evidence] == ["report"]


@pytest.mark.parametrize(("again", "reaction"), [("b", "report"), ("c", "replace")])
def test_a_slot_that_is_slow_again_with_another_node_is_not_replaced_again(again: str, reaction: str) -> None:
    scene = Scene(action="replace", ranks=3)
    scene.hang_monitor._stragglers._replacement_nodes = frozenset(again)
    goes_slowly(scene, 3)
    assert [how for _, how in scene.worker_group.evidence] == [reaction]


def plan(generation: int, nodes: str, failure_class: str, action: Any) -> Plan:
    return plan_of(
        generation, dict.fromkeys(nodes, "i"), plan_id=str(generation), action=action, failure_class=failure_class
    )


def test_the_plans_show_which_slots_were_taken_from_slow_nodes() -> None:
    first = plan(1, "abc", "none", "start")
    moved = plan(2, "adc", "straggler", "replace")
    crash = plan(3, "adc", "process_crash", "restart")
    lost = plan(4, "ade", "node_lost", "replace")
    assert straggler_replacements(()) == straggler_replacements((first,)) == frozenset()
    assert straggler_replacements((first, moved)) == frozenset("d")
    assert straggler_replacements((first, moved, crash, lost)) == frozenset("d")
    assert straggler_replacements((first, moved, crash, plan(4, "aec", "node_lost", "replace"))) == frozenset("e")


def test_a_report_on_thousands_of_ranks_fits_and_keeps_the_most_useful_ones() -> None:
    ranks = tuple(range(8_192))
    marks = tuple(CollectiveRecord(number=n, op="allreduce", shape="float32[1]", step=n) for n in range(1, 17))
    groups = tuple(GroupObservation(name=str(n), ranks=ranks, entered=16, left=16, recent=marks) for n in range(4))
    made = of_many(8, groups, ("train.py:1 main",))
    cut = hang_monitor._truncate_report(made)
    assert len(hang_monitor.encode(cut)) <= MAX_REPORT_BYTES
    assert all(g.recent[-1].number == 16 and g.entered == 16 for w in cut.workers for g in w.groups)
    assert all(g.rank_ranges == ((0, 8_192, 1),) for w in cut.workers for g in w.groups)
    assert all(w.stack for w in cut.workers)
    small = of_many(2, tuple(replace(g, ranks=(0, 1)) for g in groups), ("train.py:1 main",))
    assert hang_monitor._truncate_report(small) == small


def test_all_agents_can_read_the_reports_of_all_nodes_of_a_large_run(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = 256
    scene = Scene(ranks=nodes)
    marks = tuple(CollectiveRecord(number=n, op="allreduce", shape="float32[1]", step=n) for n in range(1, 17))
    groups = tuple(
        GroupObservation(name=str(n), ranks=tuple(range(2_048)), entered=16, left=15, recent=marks) for n in range(8)
    )
    monkeypatch.setattr(PageView, "groups", groups)
    scene.go(5_000)
    assert scene.hang_report.alarm and all(len(w.groups) == len(groups) for w in scene.hang_report.workers)
    record = wire.encode_body(hang_monitor.encode(scene.hang_report))
    assert len(record) * nodes <= wire.MAX_BODY_BYTES


@pytest.mark.parametrize("hosts", [32, 128, 256])
def test_the_short_reports_of_a_large_run_still_name_the_rank_that_hangs(hosts: int) -> None:
    world, hung = range(hosts * 8), 77

    def observe(rank: int):
        entered = 11 if rank == hung else 12
        groups = (
            sightings_kit.group(entered, 11, ranks=world),
            sightings_kit.group(20, ranks=world[rank % 8 :: 8], name=f"dp{rank % 8}"),
        )
        return sightings_kit.worker(rank, *groups, stack=("train.py:1 main",))

    reports = []
    for host in range(hosts):
        full = sightings_kit.report_of(*map(observe, world[host * 8 : host * 8 + 8]), node_id=f"n{host}")
        text = hang_monitor.encode(hang_monitor._truncate_report(full, hang_monitor.MIN_REPORT_BYTES))
        assert len(text) <= hang_monitor.MIN_REPORT_BYTES
        reports.append(decode(HangReport, text))
    assert [group_members([group]) for group in reports[0].workers[3].groups] == [set(world), set(world[3::8])]
    diagnosis = localize(reports)
    assert diagnosis.verdict == "attributed" and [suspect.rank for suspect in diagnosis.suspects] == [hung]


@pytest.mark.slow
def test_every_report_fits_into_a_record() -> None:
    mark = CollectiveRecord(number=1, op="\u0101" * 32, shape="\u0101" * 40, step=1)
    groups = tuple(GroupObservation(name="\u0101" * 64, ranks=(), entered=1, left=0, recent=(mark,)) for _ in range(16))
    without_groups = hang_monitor._truncate_report(of_many(64, groups, ("x" * 300,)))
    assert len(hang_monitor.encode(without_groups)) <= MAX_REPORT_BYTES
    assert all(w.stack and not w.groups for w in without_groups.workers)
    bare = hang_monitor._truncate_report(of_many(256, groups, ("\u0101" * 300,) * 3))
    assert len(hang_monitor.encode(bare)) <= MAX_REPORT_BYTES
    assert len(bare.workers) == 256 and not any(w.stack or w.groups for w in bare.workers)


def of_many(count: int, groups: tuple[GroupObservation, ...], stack: tuple[str, ...]) -> HangReport:
    return sightings_kit.report_of(*(sightings_kit.worker(rank, *groups, stack=stack) for rank in range(count)))


def test_an_unknown_phase_does_not_make_the_record_unreadable() -> None:
    made = of_many(1, (), ())
    newer = replace(made, workers=(replace(made.workers[0], phase="dreaming"),))
    assert decode(HangReport, hang_monitor.encode(newer)) == newer


def test_a_large_observation_is_cut() -> None:
    marks = tuple(CollectiveRecord(number=n, op="allreduce", shape="float32[1, 2, 3]", step=n) for n in range(1, 17))
    groups = tuple(GroupObservation(name=str(n), ranks=(0, 1), entered=16, left=16, recent=marks) for n in range(16))
    cut = hang_monitor._truncate_report(of_many(16, groups, ("x" * 2_000,) * 40))
    assert len(hang_monitor.encode(cut)) <= MAX_REPORT_BYTES
    assert all(g.recent[-1].number == 16 for w in cut.workers for g in w.groups)


def test_a_failed_thread_is_reported_once_and_replaced_in_the_next_generation(scene: Scene) -> None:
    broken = scene.workers[0].progress
    broken.read = lambda pid=None: 1 / 0  # type: ignore[method-assign,assignment]
    scene.hang_monitor.start()
    thread = scene.hang_monitor._thread
    thread.join(10)
    assert not thread.is_alive()
    assert [event for event, _ in scene.events] == ["protection_armed", "protection_off"]
    assert "ZeroDivisionError" in scene.off()[0]["reason"]
    scene.hang_monitor.request_report(1)
    scene.workers[0].progress = Page(view(1, time.monotonic_ns() // MS))
    scene.worker_group.generation = 2
    scene.hang_monitor = scene.watch(2)
    scene.hang_monitor.start()
    eventually(lambda: scene.events[-1][0] == "protection_armed" or len(scene.events) == 3)
    scene.hang_monitor.close(10)
    assert len(scene.off()) == 1
    assert not any(t.name == "lmres-scout" for t in threading.enumerate())


@pytest.mark.slow
def test_exit_handlers_have_two_hours(scene: Scene) -> None:
    for worker in scene.workers:
        worker.progress.view = view(2, T0, in_exit_handlers=True)
    scene.go(7_100_000)
    assert scene.hang_monitor.alarm.report is None
    scene.go(200_000)
    assert scene.hang_report.alarm


# -- workers that are stuck --------------------------------------------------------------------------------------------

USUAL, RARE = ("train.py:7 main",), ("train.py:9 main", "train.py:2 evaluate")


class Stuck(Scene):
    """With ``auto``. All steps so far were made before the first turn. The main thread of rank 1 waits for a lock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(setting="auto")
        self.stacks: list[tuple[str, ...] | None] = []
        """What the next inspections find. The last one stays. None: the worker does not answer."""
        self.forced = 0
        self.faults_per_s = 0
        self.workers[1].reported.step_call_sites = checksums([("train.py", 7, "main")])
        monkeypatch.setattr(WatchedWorker, "_get_stack_reader", lambda _: self)
        monkeypatch.setattr(stall_inspector, "sample_worker", self._sample)

    def inspect(self, timeout_s: float = 0) -> Any:
        frames = self.stacks.pop(0) if len(self.stacks) > 1 else self.stacks[0]
        return None if frames is None else SimpleNamespace(main=ThreadStack(frames=frames))

    def force_main_stack(self, timeout_s: float) -> tuple[str, ...]:
        self.forced += 1
        return ()

    def _sample(self, pid: int, stacks: Any, at_ms: int) -> WorkerSample:
        faults = self.faults_per_s * at_ms // 1000
        main = ThreadSample(thread_id=pid, stack=stacks.main, wait="lock", page_faults=faults)
        return WorkerSample(at_ms=at_ms, main=main)

    def has_alarm_in(
        self, pause_s: int, *stacks: tuple[str, ...] | None, phase: Phase = "user", device: str = ""
    ) -> bool:
        """Let rank 1 make a pause, in which its device stands still in this state."""
        page, self.stacks = self.workers[1].progress, list(stacks)
        for quiet_ms in range(0, 1000 * pause_s, 1000):
            seen = DeviceObservation(state=device, quiet_ms=quiet_ms, stall_ms=quiet_ms) if device else None
            page.view = replace(cast(PageView, page.view), phase=phase, device=seen)
            self.go(1000, 0, tick_ms=1000)  # the interval of a real monitor with ``auto``
        has_alarm = self.workers[1].is_overdue
        self.go(250, 0, 1)
        return has_alarm


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["user", "loader", "forward", "backward", "optimizer", "checkpoint_io"])
@pytest.mark.parametrize(
    ("pause_s", "stacks", "device", "has_alarm"),
    [
        (58, (USUAL,), "", False),
        (62, (USUAL,), "", True),
        (62, (USUAL, None, USUAL), "", True),
        (61, (RARE, USUAL), "", False),
        (78, (RARE, USUAL), "", True),
        (590, (USUAL, RARE), "", False),
        (590, (USUAL, USUAL, None), "", False),
        (602, (RARE,), "", True),
        (58, (RARE,), "works", False),
        (62, (RARE,), "works", True),
        (62, (RARE,), "waits", True),
    ],
)
def test_only_a_stuck_worker_has_the_short_timeout(
    monkeypatch: pytest.MonkeyPatch,
    pause_s: int,
    stacks: tuple[tuple[str, ...] | None, ...],
    phase: Phase,
    device: str,
    has_alarm: bool,
) -> None:
    assert Stuck(monkeypatch).has_alarm_in(pause_s, *stacks, phase=phase, device=device) == has_alarm


@pytest.mark.parametrize(
    ("phase", "device", "faults_per_s", "timeout_s"),
    [
        ("forward", "idle", 0, 60),
        ("backward", "works", 0, 60),
        ("user", "works", 0, 60),
        ("user", "idle", 0, 600),
        ("loader", "works", 0, 600),
        ("forward", "works", 1_000, 600),
        ("forward", "", 0, 600),
    ],
)
def test_a_worker_that_holds_the_gil_is_stuck_only_if_it_may_be_blocked_in_a_launch(
    monkeypatch: pytest.MonkeyPatch, phase: Phase, device: str, faults_per_s: int, timeout_s: int
) -> None:
    scene = Stuck(monkeypatch)
    scene.stacks = [None]
    scene.faults_per_s = faults_per_s
    scene.workers[1].progress.view = view(
        1, T0, phase=phase, device=DeviceObservation(state=device, age_ms=10_000) if device else None
    )
    scene.go(1000 * (timeout_s - 2), 0, tick_ms=1000)
    assert scene.hang_monitor.alarm.report is None
    scene.go(4_000, 0, tick_ms=1000)
    assert scene.hang_report.alarm


def after_hang(monkeypatch: pytest.MonkeyPatch, streak: FailureStreak, **details: Any) -> Stuck:
    scene = Stuck(monkeypatch)
    scene.workers[1].progress.view = view(1, T0, in_loop=True)
    cause = Cause(failure_class="hang", node_id="a", incarnation="i", host="h", detail="", **details)
    scene.hang_monitor = scene.watch(1, cause=cause, streak=streak)
    return scene


@pytest.mark.parametrize(
    ("streak", "details", "stack", "has_alarm"),
    [
        (FailureStreak(count=1), {"step": 5}, RARE, True),
        (FailureStreak(count=2), {"step": 5}, RARE, False),
        (FailureStreak(count=2), {"step": 5}, None, False),
        (FailureStreak(count=2), {"step": 5}, USUAL, True),
        (FailureStreak(count=1, after_restore=True, is_late=True), {"step": 5}, RARE, False),
        (FailureStreak(), {"step": 0, "on_way_back": True}, RARE, False),
    ],
    ids=["second-attempt", "last-attempt", "holds-the-gil", "deadlock", "last-restore", "slow-start"],
)
def test_work_is_awaited_once_restarts_have_not_helped(
    monkeypatch: pytest.MonkeyPatch,
    streak: FailureStreak,
    details: dict[str, Any],
    stack: tuple[str, ...] | None,
    has_alarm: bool,
) -> None:
    assert after_hang(monkeypatch, streak, **details).has_alarm_in(2_000, stack) == has_alarm


def test_the_last_attempt_also_waits_for_a_pause_that_looks_stuck_and_learns_from_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scene = after_hang(monkeypatch, FailureStreak(count=2), step=5)
    assert not scene.has_alarm_in(100, USUAL)
    assert "restarts have not removed" in timeouts_text(scene)
    scene.go(10_000, 0, 1)
    assert not scene.has_alarm_in(100, USUAL)


def test_an_awaited_pause_has_a_limit_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeout, "AWAITED_MAX_MS", 1_000_000)
    assert after_hang(monkeypatch, FailureStreak(count=2), step=5).has_alarm_in(1_002, RARE)


def test_after_an_awaited_pause_the_timeout_is_twice_as_long_as_that_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = after_hang(monkeypatch, FailureStreak(count=2), step=5)
    assert not scene.has_alarm_in(2_000, RARE)
    scene.go(10_000, 0, 1)
    assert not scene.has_alarm_in(3_900, RARE)
    assert scene.has_alarm_in(4_100, RARE)


@pytest.mark.slow
@pytest.mark.parametrize(("state", "timeout_s"), [("T", 60), ("t", 7_200)])
def test_a_stopped_process_is_stuck_unless_a_debugger_holds_it(
    monkeypatch: pytest.MonkeyPatch, state: str, timeout_s: int
) -> None:
    monkeypatch.setattr(watched_worker, "read_process", lambda pid: SimpleNamespace(state=state, cpu_ticks=0))
    assert not Stuck(monkeypatch).has_alarm_in(timeout_s - 2, None)
    assert Stuck(monkeypatch).has_alarm_in(timeout_s + 2, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pause_s", "phase", "is_forced"), [(590, "user", False), (602, "user", True), (602, "collective", False)]
)
def test_the_risky_stack_dump_is_only_for_a_worker_that_is_about_to_be_stopped(
    monkeypatch: pytest.MonkeyPatch, pause_s: int, phase: Phase, is_forced: bool
) -> None:
    scene = Stuck(monkeypatch)
    scene.hang_monitor.request_report(1)
    scene.has_alarm_in(pause_s, None, phase=phase)
    assert bool(scene.forced) == is_forced


def test_a_long_pause_gets_an_early_warning_and_its_repetition_none(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(logging.getLogger("lmres"), "propagate", True)
    scene = Stuck(monkeypatch)
    for _ in range(2):
        scene.has_alarm_in(100, RARE)
    (warning,) = caplog.messages
    assert "rank 1 " in warning and "train.py:2 evaluate" in warning


@pytest.mark.parametrize(
    ("stack", "phase", "device", "is_raised"),
    [
        (USUAL, "user", "", True),
        (RARE, "backward", "works", True),
        (RARE, "user", "", False),
        (USUAL, "collective", "", False),
        (USUAL, "user", "waits", False),
    ],
)
def test_only_a_stall_of_its_own_raises_the_short_timeout(
    monkeypatch: pytest.MonkeyPatch, stack: tuple[str, ...], phase: Phase, device: str, is_raised: bool
) -> None:
    scene = Stuck(monkeypatch)
    assert not scene.has_alarm_in(30, stack, phase=phase, device=device)
    assert scene.has_alarm_in(200, USUAL) != is_raised
