"""The workers of a node as the protocol sees them: late starts, held exits, junk reports."""

import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest

from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.faults import MAX_SIMILAR_EVIDENCE
from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.records import LastOutput
from tests.contract.rendezvous.agent_kit import SLEEPER, Harness
from tests.support.messages import mentions
from tests.support.waiting import eventually

pytestmark = pytest.mark.default


def test_workers_that_torch_starts_after_the_stop_are_stopped_too(harness: Harness) -> None:
    worker_group = harness.worker_group
    worker_group.begin_generation(1, 3, {})
    first = harness.launch(SLEEPER, 0)
    worker_group.stop(generation=1)
    eventually(lambda: first.exit_status() is not None and not worker_group.alive)
    late = [harness.launch(SLEEPER, rank) for rank in (1, 2)]
    eventually(lambda: all(w.exit_status() is not None for w in late) and not worker_group.alive)
    assert worker_group.faults.evidence == ()


def test_a_worker_that_starts_while_others_are_stopped_is_stopped_too(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker_group, is_ending, has_started = harness.worker_group, threading.Event(), threading.Event()

    def hold_up_the_stop(worker: object) -> None:
        if threading.current_thread().name == "lmres-stop":
            is_ending.set()
            has_started.wait(20)

    monkeypatch.setattr(worker_group, "_record_last_output", hold_up_the_stop)
    worker_group.begin_generation(1, 2, {})
    harness.launch(SLEEPER, 0)
    worker_group.stop(generation=1)
    assert is_ending.wait(20)
    late = harness.launch(SLEEPER, 1)
    has_started.set()
    eventually(lambda: late.exit_status() is not None and not worker_group.alive)


def test_a_stop_before_any_start_counts(harness: Harness) -> None:
    worker_group = harness.worker_group
    worker_group.begin_generation(1, 1, {})
    worker_group.stop()
    late = harness.launch(SLEEPER)
    eventually(lambda: late.exit_status() is not None and not worker_group.alive)


def test_a_stop_for_an_older_generation_spares_the_new_workers(harness: Harness) -> None:
    worker_group = harness.worker_group
    worker_group.begin_generation(2, 1, {})
    worker = harness.launch(SLEEPER)
    worker_group.stop(generation=1)
    time.sleep(0.2)
    assert worker.exit_status() is None


def test_exits_are_held_and_become_evidence(harness: Harness) -> None:
    worker_group = harness.worker_group
    worker_group.begin_generation(1, 2, {})
    bad = harness.launch([sys.executable, "-S", "-c", "import sys; sys.exit(3)"], 0)
    good = harness.launch([sys.executable, "-S", "-c", "pass"], 1)
    eventually(lambda: bad.exit_status() == 3 and good.exit_status() == 0 and worker_group.faults.evidence)
    assert bad.poll() is None and good.poll() is None
    cause = worker_group.faults.evidence[0].cause
    assert (cause.rank, cause.exit_status, cause.failure_class) == (0, 3, "process_crash")
    assert worker_group.succeeded_generation == 0
    worker_group.expose_exit_codes()
    assert bad.poll() == 3 and good.poll() == 0


def test_the_last_lines_of_rank_0_are_kept_when_it_is_stopped(harness: Harness, tmp_path: Path) -> None:
    worker_group, log, events = (
        harness.worker_group,
        tmp_path / "stdout.log",
        EventLog(tmp_path / "events", run_id="r", node_id="n"),
    )
    worker_group.faults._context = replace(worker_group._context, events=events)
    program = "import time; print('step 7 loss 2.5', flush=True); time.sleep(120)"
    worker_group.begin_generation(1, 1, {})
    with log.open("w") as out:
        worker_group.monitor.launch([sys.executable, "-S", "-c", program], {"RANK": "0"}, local_rank=0, stdout=out)
    eventually(log.read_text)
    worker_group.stop()
    eventually(lambda: not worker_group.alive)
    (kept,) = worker_group.reports
    assert isinstance(kept, LastOutput) and (kept.generation, kept.lines) == (1, ("step 7 loss 2.5",))
    events.close()
    assert '"event": "last_output"' in (tmp_path / "events").read_text()


def test_success_is_shown_only_when_the_run_has_succeeded(harness: Harness) -> None:
    worker_group = harness.worker_group
    worker_group.begin_generation(4, 1, {})
    worker = harness.launch([sys.executable, "-S", "-c", "pass"])
    eventually(lambda: worker_group.succeeded_generation == 4)
    assert worker.poll() is None
    worker_group.expose_success()
    assert worker.poll() == 0


def test_junk_on_the_report_channel_harms_nobody(harness: Harness) -> None:
    program = (
        "import os; fd = int(os.environ['LMRES_WORKER_FDS'].split(',')[0])\n"
        "for line in (b'{\"kind\": \"first_step\", \"step\": NaN}', b'\\xff\\x00', b'[]', b'{\"kind\": 7}',\n"
        '             b\'{"kind": "crashed", "type": 5, "message": null}\', b\'{"kind": "seeks"}\'):\n'
        "    os.write(fd, line + b'\\n')\n"
    )
    harness.worker_group.begin_generation(1, 1, {})
    worker = harness.launch([sys.executable, "-S", "-c", program])
    eventually(lambda: worker.exit_status() == 0 and harness.notes)
    assert harness.notes == [{"kind": "seeks"}] and harness.worker_group.faults.evidence == () and harness.errors == []


def test_many_reports_of_one_kind_leave_room_for_others(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    worker_group = harness.worker_group
    worker_group.begin_generation(1, 1, {})
    cause = Cause(failure_class="unknown", node_id="n", incarnation="i", host="h", detail="noise", rank=0, pid=1)
    for _ in range(MAX_SIMILAR_EVIDENCE + 5):
        worker_group.faults.add(cause, weight="secondary")
    assert len(worker_group.faults.evidence) == MAX_SIMILAR_EVIDENCE
    (dropped,) = [r.getMessage() for r in caplog.records if "dropped" in r.getMessage()]
    assert mentions(dropped, str(MAX_SIMILAR_EVIDENCE), cause.headline())
    worker_group.faults.add(replace(cause, failure_class="process_crash"), weight="primary")
    worker_group.faults.add(replace(cause, rank=1, pid=2), weight="secondary")
    assert len(worker_group.faults.evidence) == MAX_SIMILAR_EVIDENCE + 2
    worker_group.begin_generation(2, 1, {})
    worker_group.faults.add(cause, weight="secondary")
    assert len(worker_group.faults.evidence) == MAX_SIMILAR_EVIDENCE + 3


def test_a_watch_that_fails_in_the_worker_is_remembered(harness: Harness) -> None:
    program = (
        "import os; fd = int(os.environ['LMRES_WORKER_FDS'].split(',')[0])\n"
        'os.write(fd, b\'{"kind": "watch_status", "armed": false, "reason": "no such thing"}\\n\')\n'
    )
    harness.worker_group.begin_generation(1, 1, {})
    worker = harness.launch([sys.executable, "-S", "-c", program])
    eventually(lambda: worker.reported.unwatched_reason == "no such thing")
