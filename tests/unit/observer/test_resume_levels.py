"""Levels, lost steps, the resume and missing protection, as status, incidents and metrics show them."""

import json
from dataclasses import replace

import pytest

from lmres.cli import incidents
from lmres.observer.events import incidents_of_events, parse_event
from lmres.observer.last_resume import LastResume, worst_resume
from lmres.observer.metrics import MetricsAggregator
from lmres.rendezvous.phases import PHASES
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.events import make_plan_event
from lmres.rendezvous.protocol.records import Lease, Ready, Recovered, ResumeWarning, Unprotected
from tests.unit.observer.kit import CRASH, EVIL, KEYS, Protected, Run


def shown(incident):
    return incident.result, incident.level, incident.steps_lost


def test_the_resume_is_untried_until_an_attempt_has_finished():
    run = Protected()
    assert run.status().way_back == run.restarts().status().way_back == LastResume() and "untried" in run.text()
    assert shown(run.incidents()[0]) == (None, None, None)
    assert Run("a", "b").status().way_back.level == "none"


def test_what_can_not_be_restored_is_shown_while_it_holds():
    run = Protected()
    run.write(ResumeWarning(generation=1, node_id="a", warning=""))
    run.write(ResumeWarning(generation=1, node_id="b", warning="the loop has no source"))
    found = run.status().way_back
    assert found == LastResume(unsought="the loop has no source") and found.unsought in run.text()
    assert worst_resume([LastResume(level="state"), found]) == replace(found, level="state")
    assert run.restarts().status().way_back.unsought == ""


def test_the_keys_of_the_forecast_stay_and_the_record_of_an_older_agent_is_ignored():
    run = Protected()
    key = KEYS.record_key(ResumeWarning(generation=1, node_id="a", warning="")).replace("unsought", "way-back")
    run.put(key, Ready(generation=1, node_id="a", incarnation="a1", address="", master_port=1, restarts_left=1))
    status = run.status()
    assert not status.unreadable


@pytest.mark.parametrize(("other", "verified"), [("weights", "weights"), ("batches", "batches"), (EVIL, "none")])
def test_an_incident_has_the_weakest_evidence_of_its_nodes(other, verified):
    run = Protected().restarts()
    assert run.incidents()[0].verified is None
    for node, said in (("a", "weights"), ("b", other)):
        run.write(Recovered(generation=2, node_id=node, cause="x", phases={}, level="exact", verified=said))
    (incident,) = run.incidents()
    assert incident.verified == verified and f"  compared: {verified}" in incidents.render_timeline(incident, 100)


def test_of_replicas_that_came_back_equally_well_the_newest_try_is_shown():
    older, newer = LastResume(level="exact", generation=2), LastResume(level="exact", generation=3)
    assert worst_resume([LastResume(), older, newer]) == newer
    assert worst_resume([replace(older, level="state"), newer]).generation == 2


def test_the_lowest_level_and_the_slowest_node_count():
    run = Protected().restarts().reports("a", "exact", 3.0).reports("b", "state", reason=f"weight {EVIL}")
    assert run.status().way_back == LastResume(
        level="state", generation=2, total_s=3.0, steps_lost=2, reason=f"weight {EVIL}"
    )
    (found,) = run.incidents()
    assert shown(found) == ("recovered", "state", 2) and found.level_reason.startswith("weight")
    for text in (run.text(), incidents.render("demo", [found], [], show_list=True, width=100)):
        assert "state" in text and "weight" in text and "2 steps" in text


def test_an_attempt_without_a_step_is_not_called_recovered():
    run = Protected().restarts().restarts(0)
    assert (run.status().way_back.level, run.status().way_back.reason) == ("failed", CRASH.headline())
    run.reports("a", "own_checkpoint", reason="it failed", lost=7)
    assert [shown(i) for i in run.incidents()] == [("failed", None, None), ("restarted", "own_checkpoint", 7)]
    assert not any("recovered" in line for i in run.incidents() for line in incidents.render_timeline(i, 100))


def test_a_start_from_files_is_a_try_and_no_incident():
    run = Protected().reports("a", "exact", lost=0)
    assert (run.status().way_back.level, run.status().way_back.generation) == ("exact", 1) and run.incidents() == []


def test_a_drain_warns_that_an_unprotected_run_loses_steps():
    run = Protected()
    assert "not protected" not in run.drain("a").message
    run.write(Unprotected(generation=1, node_id="b", reason="no memory"))
    assert "loses all steps since" in run.drain("a").message


def test_a_node_without_protection_is_not_covered_until_captures_or_new_workers_come():
    run = Protected()
    before = run.status().not_covered
    run.write(Unprotected(generation=1, node_id="b", reason=f"NaN at step 20 {EVIL}"))
    assert "step 20" in run.status().not_covered[0] and " b:" in run.status().not_covered[0]
    run.write(Unprotected(generation=1, node_id="b", reason=""))
    assert run.status().not_covered == before
    run.write(Unprotected(generation=1, node_id="a", reason="no memory"))
    assert run.restarts().status().not_covered == before


@pytest.mark.parametrize(
    ("told", "expected"),
    [
        ([{"exact": True, "level": "exact", "steps_lost": 1}], ("recovered", "exact", 1)),
        ([{"level": "exact", "steps_lost": 1}, {"to": "state", "steps_lost": 1}], ("recovered", "state", 1)),
        ([{"exact": False, "level": "", "reason": "not reported", "steps_lost": None}], ("restarted", None, None)),
        ([{"exact": True}], ("recovered", None, None)),  # this and the next: events of a version without levels
        ([{"to": "start", "steps_lost": 9}, {"exact": False}], ("restarted", "start", 9)),
    ],
)
def test_incidents_from_events(told, expected):
    plans = Protected().restarts().restarts().observer.read().view.plans_after(0)
    lines = [{"event": "plan_committed", **make_plan_event(plan).fields} for plan in plans]
    lines += [{"event": "resume_degraded" if "to" in e else "recovery_completed", "generation": 3, **e} for e in told]
    events = [parse_event(json.dumps({"time": 1.0, "run_id": "r", "node_id": "a", **e}).encode()) for e in lines]
    assert [shown(i) for i in incidents_of_events(events)] == [("failed", None, None), expected]


@pytest.mark.parametrize(("kind", "mark"), [("rehearsal", {"rehearsal": True}), ("growth", {"newcomers": ("d",)})])
def test_a_restart_without_a_failure_is_named_and_counts_as_no_recovery(kind, mark):
    first = Protected().observer.read().view.newest_plan()
    plan = replace(first, generation=2, from_generation=1, action="restart", **mark)
    event = {"event": "plan_committed", "time": 1.0, "run_id": "r", "node_id": "a", **make_plan_event(plan).fields}
    (found,) = incidents_of_events([parse_event(json.dumps(event).encode())])
    assert (found.kind, found.failure_class) == (kind, "none")
    figures = MetricsAggregator()
    figures.add_event(event)
    assert not any(figures.values(1)["lmres_recoveries_total"].values())


def test_metrics():
    figures = MetricsAggregator()
    for lost in (2, None, 5):
        figures.add_event({"event": "recovery_completed", "generation": 2, "steps_lost": lost, **dict.fromkeys(PHASES)})
    facts = (
        *(Recovered(generation=2, node_id="a", cause="", phases={}, level=level) for level in ("exact", "state")),
        Unprotected(generation=3, node_id="a", reason="no memory"),
    )
    inputs = CycleInputs(
        now_ms=1, waiting=False, workers_generation=3, lease=Lease(incarnation="", counter=0), reports=facts
    )
    figures.add_cycle(CycleOutcome(status="active", waiting_for="", next_cycle_ms=500), inputs, 0)
    values = figures.values(1)
    assert values["lmres_steps_lost_total"] == {(): 7} and values["lmres_unprotected"] == {(): 1}
    assert [level for level, value in values["lmres_recovery_level"].items() if value] == [("state",)]
