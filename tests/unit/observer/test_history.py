"""The steps of a run over time, as a viewer gets them that was not there."""

import time
from dataclasses import replace

import pytest

from lmres.cli import top
from lmres.cli.status import render_status
from lmres.observer.incidents import incidents_of_run
from lmres.observer.live import live_view
from lmres.observer.status import build_status
from lmres.rendezvous.protocol.leases import MAX_PROGRESS_POINTS, with_progress_point
from lmres.rendezvous.protocol.records import Recovered
from tests.unit.observer.kit import CRASH, RUN, STEP, Replicas, Run

NOON = time.mktime((2026, 3, 4, 12, 0, 0, 0, 0, -1))
CHART = """
800 |                                                   ___----''
    |                         ____---___________----''''
    |              ____---''''
  0 |_______----'''
    +------------------------------xxxxxxxxxx--------------------
     12:00:00                                            12:02:00

INCIDENT  TIME      CLASS          COST
2         12:01:00  process_crash  29.9 s, 100 steps lost
"""


class Timed(Run):
    """It starts at ``NOON``, and all other times count from there."""

    def __init__(self):
        super().__init__("a", "b", policy="{}")
        self.plan(replace(self.observer.read().view.newest_plan(), time=NOON))

    def beats(self, at_s, step, *trail, nodes="ab"):
        points = tuple((NOON + t, s) for t, s in trail)
        for node in nodes:
            self.renews(node, step=step, clock_s=NOON + at_s, trail=points if node == "a" else ())
        return self

    def restarts(self, at_s, made, restored):
        head = self.observer.read().view.newest_plan()
        plan = replace(head, generation=head.generation + 1, from_generation=head.generation, time=NOON + at_s)
        plan = replace(plan, action="restart", cause=replace(CRASH, detect_ms=1000), failure_class="process_crash")
        self.plan(replace(plan, steps_made=made, recovery_step=restored))
        self.form(plan.generation)
        return self

    def reports(self, lost, step_s=0.1, **phases):
        number = self.observer.read().view.generation
        record = Recovered(generation=number, node_id="a", cause="x", phases=phases, level="exact", steps_lost=lost)
        return self.write(replace(record, step_s=step_s))

    def points(self):
        return [(t - NOON, step) for t, step in self.status().history.points]

    def costs(self):
        return [(each.time - NOON, each.cost) for each in self.status().history.interruptions]


def test_a_trail_of_any_age_keeps_its_ends_and_its_pauses():
    trail, now = (), 0.0
    for step in range(1, 5001):
        now += 600 if step in (1000, 4000) else 1 + step % 3 / 10
        trail = with_progress_point(with_progress_point(trail, now, step), now + 0.5, step)
    assert len(trail) == MAX_PROGRESS_POINTS and (trail[0][1], trail[-1]) == (1, (now, 5000))
    assert {999, 1000, 3999, 4000} <= {step for _, step in trail}
    assert with_progress_point(trail, now + 9, 0) == with_progress_point(trail, now + 9, None) == trail


def test_a_failure_has_its_time_and_its_cost_in_each_view():
    run = Timed().restarts(64, 500, 400).beats(70, 0, (10, 1), (60, 500))
    assert run.costs() == [(63, "7 s so far")]
    run.reports(100, detect_s=1.0, decide_s=3.0, total_s=20.0).beats(
        120, 800, (10, 1), (60, 500), (79, 401), (119, 790)
    )
    assert run.costs() == [(60, "29.9 s, 100 steps lost")]
    corners = [(60, 500), (64, 500), (64, 400), (80, 400)]
    assert run.points() == [(0, 0), (10, 1), (60, 500), *corners, (119, 790), (120, 800)]
    text = run.text()
    assert "time        2026-03-04 12:02:00" in text
    assert CHART in text
    lines = top.render(live_view("demo", "h:1", run.status(), None, 1), run.incidents(), 100, 40)
    assert "12:02:00" in lines[0][0] and "12:01:00" in lines[-1][0]


def test_an_attempt_without_a_step_costs_the_time_until_the_next():
    run = Timed().restarts(61, 500, 400).restarts(71, 400, 400).beats(90, 450)
    run.reports(100, step_s=None, detect_s=1.0, total_s=5.0)
    assert run.costs() == [(60, "10 s, until the next incident"), (70, "over 5 s, 100 steps lost")]
    assert {step for t, step in run.points() if 61 < t <= 75} == {400}


def test_the_duration_of_a_step_is_taken_from_the_samples_without_the_setup():
    run = Timed().beats(31, 5, (30, 1))
    assert run.status().risks.lost_job.work_s is None
    assert run.beats(99, 41, (30, 1), (35, 11), (40, 21), (50, 41)).status().risks.lost_job.work_s == 20.5


def test_the_wait_for_a_standby_counts_from_the_last_step():
    run = Timed().beats(61, 500, nodes="b").beats(660, 500, (10, 1), (60, 500), nodes="a")
    run.loses("b")
    assert run.costs() == [(60, "10 min so far")] and run.points()[-2:] == [(60, 500), (660, 500)]


def test_the_line_does_not_drop_while_other_replicas_train():
    run = Replicas("ab")
    run.plan(replace(run.view.newest_plan(), time=NOON))
    run.plan(replace(run.crashes(1).settle(), time=NOON + 50))
    history = run.trains(0, 1).beats("a", STEP, clock_s=NOON + 60).status().history
    assert history.points == ((NOON, 0), (NOON + 60, STEP))
    assert [(each.name, each.cost) for each in history.interruptions] == [("1.2", "replica out for 1 s")]


def test_agents_that_report_no_times_give_no_chart():
    run = Run("a", "b")
    assert run.status().history.points == () and "over time" not in run.text()


@pytest.mark.parametrize("number", [1e300, -1e300, -NOON, 0.0])
def test_absurd_numbers_do_not_end_a_view(number):
    step = int(number) * 10**100
    run = Timed().restarts(number, step, step).reports(step, detect_s=number, total_s=number)
    for at_s in (number, 100):
        snapshot = run.beats(at_s, 5, (number, 1), (1, step)).observer.read()
        status = build_status(snapshot, {})
        assert "running" in render_status(RUN, status, 100)
        assert all(0 <= t < 1e12 and 0 <= s < 1e12 for t, s in status.history.points)
        assert top.render(live_view("demo", "h:1", status, None, 1), incidents_of_run(snapshot.view), 100, 40)
