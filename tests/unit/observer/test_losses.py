"""The loss curve and the responses to numerical faults, from a worker's message to each view."""

import math
import random
from dataclasses import replace

import pytest

from lmres.cli import top
from lmres.link.messages import Losses, NumericalFault
from lmres.observer.history import LossMark
from lmres.observer.live import live_view
from lmres.observer.metrics import MetricsAggregator
from lmres.observer.webhook.messages import MessageRules
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.events import EventDeriver
from lmres.rendezvous.protocol.leases import with_losses
from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.records import Lease, LossCurve, LossPoint
from tests.support.samples import plan_of
from tests.unit.observer.kit import Run, event


def trained(curve, generation, first, last, odd=None, *, each=7):
    """Return the curve after these steps of a noisy loss that falls. ``odd``: other losses, by step."""
    chance, odd = random.Random(first), odd or {}
    for start in range(first, last + 1, each):
        steps = range(start, min(last + 1, start + each))
        losses = tuple(odd.get(step, 2 + 8 / (1 + step / 30) + chance.gauss(0, 0.05)) for step in steps)
        curve = with_losses(curve, generation, Losses(steps[-1], losses, 0.001))
    return curve


def cause_of(kind, step):
    trouble = NumericalFault(kind=kind, since=step - 1, step=step)
    nowhere = {"node_id": "", "incarnation": "", "host": ""}
    return Cause(failure_class="bad_numbers", detail=f"{kind} at {step}", step=step, trouble=trouble, **nowhere)


class Troubled(Run):
    """Both nodes find each numerical fault. ``told``: the events of an agent that has read every record."""

    def __init__(self):
        super().__init__("a", "b", policy="{}")
        self.deriver, self.told = EventDeriver(can_inspect_workers=False), []
        self.read()

    def read(self):
        self.deriver.collect(self.observer.read().view)
        self.told += [event(note.event, 0, 0.0, **note.fields) for note in self.deriver.pop_events()]
        return self

    def finds(self, kind, step, reaction="recover"):
        for node in "ab":
            self.fail(cause_of(kind, step), reporter=node, at_ms=step, reaction=reaction)
        return self.read()

    def goes_back(self, restored, made, cause, **more):
        head = self.observer.read().view.newest_plan()
        fields = {"action": "restart", "failure_class": "bad_numbers" if cause else "none", "cause": cause, **more}
        plan = replace(head, generation=head.generation + 1, from_generation=head.generation, rollback=None)
        self.plan(replace(plan, recovery_step=restored, steps_made=made, **fields))
        self.form(plan.generation)
        return self.read()

    def top(self, width=100):
        lines = [line for line, _ in top.render(live_view("demo", "h:1", self.status(), None, 1), [], width, 40)]
        assert max(map(len, lines)) <= width
        return lines[next(at for at, line in enumerate(lines) if line.startswith("loss")) :]


def night():
    """A NaN that comes again and is left out, and a spike that is only reported."""
    run, nan = Troubled(), cause_of("nonfinite", 100)
    curve = trained(trained(None, 1, 1, 101, {100: None, 101: None}), 2, 96, 101, {100: None, 101: None})
    run.finds("nonfinite", 100).goes_back(95, 101, nan)
    run.finds("nonfinite", 100).goes_back(95, 101, nan, skipped=((100, 100),))
    curve = trained(curve, 3, 96, 300, dict.fromkeys(range(200, 221), 9.0))
    return run.finds("spike", 200, "report").renews("a", losses=curve, step=300)


@pytest.mark.parametrize("each", [3, 256])
def test_a_curve_of_any_age_is_short_and_keeps_a_spike_and_a_nan_of_one_step(each):
    curve = trained(None, 1, 1, 10_000, {1234: 4.0, 5678: None, 9000: math.inf}, each=each)
    found = {point.step: point.loss for point in curve.points}
    assert (found[1234], found[5678], found[9000]) == (4.0, None, None) and {1, 10_000} <= set(found)
    for generation in range(2, 30):
        first = 9_900 + 50 * generation
        curve = trained(curve, generation, first, first + 99, dict.fromkeys(range(first, first + 99, 2)))
    assert LossPoint(1, 1234, 4.0) in curve.points
    assert len(encode(Lease(incarnation="", counter=0, losses=curve))) < 1100


def test_steps_that_come_again_abandon_the_earlier_ones_also_those_of_a_lost_node():
    lost = trained(None, 1, 1, 100, {50: 30.0, 98: 20.0})
    again = trained(lost, 2, 96, 99)
    assert LossPoint(1, 98, 20.0) in again.abandoned and max(p.step for p in again.points) == 99
    run = Troubled().renews("a", losses=lost).loses("a").renews("b", losses=trained(None, 2, 96, 120))
    losses = run.status().losses
    assert LossPoint(1, 50, 30.0) in losses.points and LossPoint(1, 98, 20.0) in losses.abandoned
    steps = [point.step for point in losses.points]
    assert steps == sorted(set(steps)) and losses.steps == (1, 120)


def test_each_view_says_what_was_done():
    run = night().goes_back(280, 300, None, rollback=True, skipped=((100, 100), (281, 290)))
    status = run.status()
    assert status.losses.marks == (
        LossMark(96, 101, "repeated"),
        LossMark(96, 101, "rolled_back"),
        LossMark(100, 100, "left_out"),
        LossMark(200, 200, "reported"),
        LossMark(281, 290, "left_out"),
        LossMark(281, 300, "rolled_back"),
    )
    assert "left out    steps 100, 281-290" in run.text() and "at step 300" in run.text()
    _, bars, signs, *legend = run.top()
    assert signs == f"{'<x':>20}{'?':>20}{'xxx<<':>20}" and "x left out: steps 100, 281-290" in legend
    assert bars[39] == bars[42] > bars[45] == bars[-1], "the spike stands out"
    assert len(run.top(30)[1]) == 30


def test_a_nan_that_ends_the_run_is_the_end_of_the_curve():
    run = Troubled().renews("a", losses=trained(None, 1, 1, 100, {99: 1e30, 100: None}))
    run.goes_back(95, 100, cause_of("nonfinite", 100), action="stop", exit_code=76)
    title, bars, signs, *_ = run.top()
    assert "not finite at step 100" in title and (bars[-1], signs[-1], len(signs)) == ("!", "#", len(bars))
    assert run.status().losses.scale[1] < 50, "a loss that has exploded does not flatten the others"


def test_what_several_nodes_find_counts_once():
    run, figures = night(), MetricsAggregator()
    rules = MessageRules(policy=Policy(), run_id="demo", node_id="a")
    assert [each.detail for each in run.status().findings] == ["spike at 200"]
    assert [each.kind for each in run.incidents()] == ["bad_numbers"] * 2
    for each in run.finds("spike", 250, "report").told:
        figures.add_event(each)
        rules.add_event(each, "token")
    counts = {labels: count for labels, count in figures.values(0)["lmres_bad_numbers_total"].items() if count}
    assert counts == {("nonfinite", "recover"): 2, ("spike", "report"): 2}
    repeat, skip, *reported = messages = rules.pop_due(0)
    assert "repeated" in repeat.title and "skips step 100" in skip.title
    assert [each.detail for each in reported] == ["spike at 200", "spike at 250"]
    assert len({each.key for each in messages}) == 4 and rules.pop_due(1e9) == []


def test_replicas_that_go_back_one_after_the_other_are_one_message():
    rules = MessageRules(policy=Policy(mode="quorum"), run_id="demo", node_id="a")
    for number, (replica, skipped) in enumerate([(0, []), (1, []), (1, [[35, 35]]), (0, [[35, 35]])], 2):
        about = {"failure_class": "bad_numbers", "action": "restart", "reason": "why", "trouble_step": 35}
        own = {"replica": replica, "from_generation": number - 1, "skipped": skipped}
        rules.add_event(event("plan_committed", number, 0.0, **about, **own), "token")
    repeat, same, skip, again = rules.pop_due(0)
    assert repeat.key == same.key != skip.key == again.key and "skips step 35" in skip.title


def test_only_the_node_whose_workers_send_losses_has_the_gauges():
    plan, figures = plan_of(2, {"a": "a1"}, skipped=((5, 5), (10, 19))), MetricsAggregator()
    lease = Lease(incarnation="", counter=0, losses=trained(None, 2, 1, 30, {30: 1.5}))
    for generation, expected in ((2, [{(): 1.5}, {(): 0.001}]), (3, [None, None])):
        inputs = CycleInputs(now_ms=1, waiting=False, workers_generation=generation, lease=lease)
        figures.add_cycle(
            CycleOutcome(status="active", waiting_for="", next_cycle_ms=500, plan=plan, slot=0), inputs, 0
        )
        values = figures.values(1)
        assert [values.get("lmres_loss"), values.get("lmres_update_size")] == expected
        assert values["lmres_skipped_steps"] == {(): 11}


@pytest.mark.parametrize("loss", [0.0, -3.0, 5e-324, 1.7976e308, -1e308, math.nan])
@pytest.mark.parametrize("step", [0, 7, 2**63, -(2**63)])
def test_absurd_numbers_end_neither_a_heartbeat_nor_a_view(loss, step):
    run = Troubled().renews("a", losses=with_losses(trained(None, 1, 1, 1), 1, Losses(3, (loss, -loss))))
    run.renews("b", losses=LossCurve(points=(LossPoint(2, step, 1.0),), abandoned=(LossPoint(1, step, -1e308),)))
    run.goes_back(step, step, cause_of("spike", step), skipped=((step, 2), (2, step)))
    assert run.top() and 0 <= run.status().losses.steps[1] < 10


def test_a_run_without_losses_shows_none():
    run = Troubled().renews("a", losses=with_losses(None, 1, Losses(2, (None, None), 0.1)))
    assert run.status().losses is None and "\nloss" not in run.text()
