"""The JSON output has the keys on which scripts rely. Each table has the keys by their place."""

import json
from dataclasses import fields, replace

import pytest

from lmres.cli import incidents, status
from lmres.cli.main import main
from lmres.observer.incidents import WorkerActivity
from lmres.rendezvous.protocol.plan import ExceptionInfo, Quarantined
from lmres.rendezvous.protocol.records import Refused
from tests.unit.observer.kit import CRASH, KEPT, KEYS, Run, event, told_by, write_events

STATUS = {
    "": "run_id endpoint store_type state reason generation plan world_size min_nodes max_nodes "
    "local_world_size step standbys stop_requested nodes findings not_covered unreadable advice "
    "overhead_budget refused",
    "plan": "plan_id action failure_class reason exit_code generation from_generation active standby "
    "quarantined recovery_step recovery_origin recovery_source trust verdict cause charged "
    "dismissed strikes streak run_ms origin doubts fallback writers sharing",
    "plan.active": "slot node_id incarnation",
    "plan.cause": "failure_class node_id incarnation host detail rank local_rank pid exit_status exception "
    "step detect_ms suspects on_way_back output",
    "plan.streak": "signature count after_restore",
    "plan.fallback": "reason begins_again steps_made hands_off failures",
    "plan.strikes": "node_id at_run_ms",
    "nodes": "node_id role slot reason ranks host address pid heartbeat_age_s heartbeat_moved step state "
    "failure_domain strikes restarts_left state_dir taken_out kernel lmres torch python "
    "pulse_port clock_ahead_s warm_workers",
    "nodes.state": "memory_bytes memory_limit_bytes safe_step copies copies_wanted durable_step verified_step "
    "interval_steps overhead bytes_per_s problem state_bytes copies_bytes buffers lacks shortage "
    "safe_after_s lag_s lag_steps",
    "way_back": "level generation total_s steps_lost reason",
    "findings": "failure_class node_id rank detail reaction",
    "refused": "node_id host reason",
    "unreadable": "key problem",
}
INCIDENTS = {
    "": "run_id source incidents unreadable",
    "incidents": "id action failure_class cause reason evidence workers verdict plan_id plan_at_s total_s "
    "moves standby quarantined charged dismissed exit_code phases run_s time replica "
    "rank0_output",
    "incidents.evidence": "failure_class headline reporter weight node_id rank host pid exit_status step exception "
    "output first at_s",
    "incidents.evidence.exception": "type message last_lines",
    "incidents.moves": "slot before after",
    "incidents.phases": "node_id phases at_s",
}
RECORDS = {
    WorkerActivity: "rank node_id step phase phase_s state last stack",
    Quarantined: "node_id generation reason",
}
CHECKS = (
    "torch plugin torchrun max_restarts policy endpoint host_name memory shared_memory open_files process_control "
    "scheduler run health_memory health_disk"
)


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
    for kind, keys in RECORDS.items():
        assert set(keys.split()) <= {field.name for field in fields(kind)}


def test_incidents_from_events_say_when_each_node_has_recovered(run, tmp_path, capsys):
    done = event("recovery_completed", 2, 105.0, total_s=3.0, level="exact")
    lowered = event("resume_degraded", 2, 109.0, to="state")
    folder = write_events(tmp_path / "a", [*told_by(run, "a", 100.0), done, lowered])
    value = printed(capsys, "incidents", "2", "--events", str(folder))
    assert_has(value, INCIDENTS)
    (node,) = value["incidents"][0]["phases"]
    assert (node["at_s"], node["level"]) == (3.5, "state")


def test_doctor_and_version(capsys):
    value = printed(capsys, "doctor", "--trial-limit=0")
    assert_has(value, {"": "ok checks", "checks": "check status found advice"})
    assert set(CHECKS.split()) <= {check["check"] for check in value["checks"]}
    assert_has(printed(capsys, "version"), {"": "lmres torch python policy_schema_version"})
