"""Code updates in the status, the incidents, the metrics and the chat."""

from dataclasses import replace
from typing import Any

import msgspec

from lmres.cli.incidents import render_timeline
from lmres.cli.status import render_status
from lmres.observer.code import PinnedFiles
from lmres.observer.events import incidents_of_events, parse_event
from lmres.observer.metrics import MetricsAggregator
from lmres.observer.status import build_status
from lmres.observer.webhook.messages import MessageRules
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.plan import CodeVersion, UpdateTrial
from lmres.rendezvous.protocol.records import AwaitingUpdate
from tests.support.samples import plan_of
from tests.unit.observer.kit import CRASH, EVIL, RUN, Run, event, told_by

GOOD = CodeVersion(number=2, from_step=20, changed=("train.py",))
BROKEN = CodeVersion(number=3, from_step=50, changed=(EVIL,))


def restart(run: Run, generation: int, step: int, **fields: Any) -> None:
    """Restart the workers at a step, and let them make three more."""
    plan = plan_of(generation, {"a": "a1", "b": "b1"}, action="restart")
    run.plan(replace(plan, recovery_step=step, **fields))
    run.form(generation)
    for node in "ab":
        run.recovered(generation, node, 1.0)
        run.renews(node, step=step + 3)


def updated_twice(failure_class: str = "process_crash") -> Run:
    run = Run("a", "b")
    restart(run, 2, 20, code=GOOD, trial=UpdateTrial(previous=CodeVersion(), until_step=25))
    assert "version 2, on trial until step 25" in run.text()
    restart(run, 3, 50, code=BROKEN, trial=UpdateTrial(previous=GOOD, until_step=55))
    cause = replace(CRASH, failure_class=failure_class)
    run.fail(cause)
    restart(run, 4, 50, code=GOOD, rejected_code=BROKEN, cause=cause, failure_class=failure_class)
    return run


def test_the_steps_of_each_version_follow_updates_and_rollbacks() -> None:
    run = updated_twice()
    assert [version.steps for version in run.status().code.versions] == [((1, 20),), ((21, 53),), ()]
    assert "version 3: rolled back" in run.text() and "on trial" not in run.text()

    restart(run, 5, 10, code=GOOD, rollback=True)
    assert [version.steps for version in run.status().code.versions] == [((1, 10),), ((11, 13),), ()]


def test_edited_files_are_listed_as_text_and_only_for_the_running_version() -> None:
    snapshot = Run("a", "b").observer.read()
    pinned = PinnedFiles(number=1, digest="abc", files=40, differing=(EVIL, "model.py"), num_differing=30, host=EVIL)
    text = render_status(RUN, build_status(snapshot, {}, pinned), 100)
    assert "- model.py\n- and 28 more" in text and text.replace("\n", "").isprintable()
    assert build_status(snapshot, {}, replace(pinned, number=2)).code.pinned is None


def test_incidents_show_updates_from_the_store_and_from_events() -> None:
    run = updated_twice()
    events = [parse_event(msgspec.json.encode(line)) for line in told_by(run, "a", 100.0)]
    for incidents in (run.incidents(), incidents_of_events(events)):
        assert [incident.kind for incident in incidents] == ["update", "update", "update_rolled_back"]
        assert "    code: version 2 from step 21; changed: train.py" in render_timeline(incidents[0], 100)
        assert "    code: version 2 from step 51; version 3 was rolled back" in render_timeline(incidents[2], 100)


def test_a_bad_update_is_no_failure_in_the_metrics_but_a_host_lost_during_it_is() -> None:
    for failure_class, expected in (("process_crash", 0), ("node_lost", 1)):
        metrics = MetricsAggregator()
        for line in told_by(updated_twice(failure_class), "a", 100.0):
            metrics.add_event(line)
        values = metrics.values(0)
        assert sum(values["lmres_faults_total"].values()) == expected
        assert sum(values["lmres_recoveries_total"].values()) == expected


def test_a_waiting_run_says_what_to_do_and_alerts_once() -> None:
    run = Run("a", "b")
    run.fail()
    run.write(AwaitingUpdate(generation=1, reason="no progress", cause=CRASH, step=12))
    status = run.status()
    assert (status.state, status.health) == ("waiting_for_update", "warning") and "lmres update" in status.advice

    keys = []
    for node in "ab":
        rules = MessageRules(policy=Policy(), run_id="demo", node_id=node)
        waiting = event("waiting_for_update", 1, 102.0, node, reason="no progress", timeout_s=600)
        for line in (*told_by(run, node, 100.0), waiting):
            rules.add_event(line, "token")
        (message,) = rules.pop_due(1e6)
        keys.append(message.key)
    assert keys[0] == keys[1]
