"""The JSON output has the keys that the manual names. Each table has the keys by their place."""

import json
from dataclasses import replace

import pytest

from lmres.cli import incidents, status
from lmres.cli.main import main
from lmres.rendezvous.protocol.plan import ExceptionInfo
from lmres.rendezvous.protocol.records import Refused
from tests.unit.observer.kit import CRASH, KEPT, KEYS, Run, event, told_by, write_events

STATUS = {
    "": "state health stalled_s code losses lag replayed_share verified_age_s way_back cost_share cost_parts "
    "waiting_share startup_cost_s not_covered single_point_of_failure clock_note clocks steps_by_replicas "
    "untrained_share untrained_batches",
    "plan": "skipped",
    "nodes": "node_id slot pid worker_pids differences hang_timeouts is_exiting facts",
    "nodes.state": "interval_choice",
}
INCIDENTS = {"incidents": "job", "incidents.phases": "at_s"}


@pytest.fixture
def run(monkeypatch):
    run = Run("a", "b", "c")
    run.fail(replace(CRASH, exception=ExceptionInfo(type_name="ValueError", message="no")))
    run.settle()
    run.recovered(2, "a", 3.0)
    run.renews("a", step=12, keeping=KEPT).fail(reaction="report")
    run.write(Refused(node_id="d", host="h", reason="another policy"))
    run.raw(KEYS.lease("c"), "damaged")
    for command in (status, incidents):
        monkeypatch.setattr(command, "Observer", lambda _: run.observer)
    return run


def printed(capsys, *argv):
    main([*argv, "--json"])
    return json.loads(capsys.readouterr().out)


def assert_has(value, table):
    for place, keys in table.items():
        found = value
        for name in filter(None, place.split(".")):
            found = found[name][0] if isinstance(found[name], list) else found[name]
        assert set(keys.split()) - set(found) == set(), place


def test_status(run, capsys):
    assert_has(printed(capsys, "status", "--rdzv-endpoint=127.0.0.1:1"), STATUS)


def test_incidents_from_the_store(run, capsys):
    value = printed(capsys, "incidents", "2", "--rdzv-endpoint=127.0.0.1:1")
    assert_has(value, INCIDENTS)
    assert value["incidents"][0]["phases"][0]["at_s"] is None


def test_incidents_from_events_say_when_each_node_has_recovered(run, tmp_path, capsys):
    done = event("recovery_completed", 2, 105.0, total_s=3.0, level="exact")
    lowered = event("resume_degraded", 2, 109.0, to="state")
    folder = write_events(tmp_path / "a", [*told_by(run, "a", 100.0), done, lowered])
    value = printed(capsys, "incidents", "2", "--events", str(folder))
    assert_has(value, INCIDENTS)
    (node,) = value["incidents"][0]["phases"]
    assert (node["at_s"], node["level"]) == (3.5, "state")


def test_doctor_and_version(capsys):
    """The manual names none of their keys, but promises one JSON value."""
    assert printed(capsys, "doctor", "--trial-limit=0", "--rdzv-id=next")
    assert printed(capsys, "version")
