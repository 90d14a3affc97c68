"""What ``lmres top``, the dashboard and the files of ``lmres incidents`` show, with records in a memory store."""

import http.client
import json
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.cli.top import render
from lmres.dashboard.page import build_page
from lmres.dashboard.server import TOKEN_HEADER, Dashboard, is_address_or_localhost
from lmres.dashboard.trace import build_trace
from lmres.observer.incidents import Incident, incidents_of_run
from lmres.observer.live import HeartbeatTracker, LiveView, StepRateMeter, live_view, stale_view
from lmres.observer.requests import hold_node
from lmres.observer.run import LeaseEntry
from lmres.observer.status import LeaseAge, build_status
from lmres.rendezvous.protocol.records import Lease, Recovered, RunConfig
from lmres.store.api import DeletePrefix, Txn
from tests.support.messages import mentions
from tests.unit.observer.kit import EVIL, KEYS, Run

EVIL_HTML = "</script><img src=x onerror=alert(1)>"


@dataclass
class Shown:
    """The newest view of a run in a memory store."""

    run: Run

    @property
    def view(self) -> LiveView:
        return live_view("demo", "h:1", build_status(self.run.observer.read(), {}), 9.5, 1)

    @property
    def incidents(self) -> tuple[Incident, ...]:
        return tuple(incidents_of_run(self.run.observer.read().view))


def recovered_run(*more: str) -> Run:
    run = Run("a", "b", "c", *more)
    run.fail()
    generation = run.settle().generation
    run.recovered(generation, "a", 1.3)
    return run


# -- reading ----------------------------------------------------------------------------------------------------------


def test_only_changes_are_read_until_the_run_is_another_one() -> None:
    run = Run("a", "b")
    observer = run.observer
    first = observer.read()
    run.put(KEYS.lease("a"), Lease(incarnation="a1", counter=2, step=13))
    run.join("c")
    newer = observer.read_changes(first)
    assert newer.view is first.view and newer.view.member("c") is not None
    assert build_status(newer, {}) == build_status(observer.read(), {})
    config = newer.view.config
    run.store.transact(Txn(success=(DeletePrefix(prefix=KEYS.base),)), timeout_ms=1)
    run.put(KEYS.key(RunConfig), config)
    assert observer.read_changes(newer).view.member("a") is None


def test_a_wait_ends_with_a_new_plan() -> None:
    run = Run("a", "b")
    run.observer.read()
    assert not run.observer.wait((KEYS.ctl,), 1)
    run.fail()
    run.settle()
    assert run.observer.wait((KEYS.ctl,), 1)


def test_the_speed_of_a_run() -> None:
    speed = StepRateMeter()
    assert speed.observe(1, None, 0.0) is None and speed.observe(1, 100, 0.0) is None
    for second in range(1, 31):
        found = speed.observe(1, 100 + 8 * second, float(second))
    assert found == pytest.approx(8.0)
    assert speed.observe(1, 340, 31.0) == pytest.approx(8.0)  # the next report may be late
    assert (speed.observe(1, 340, 60.0) or 9) < 3  # the run hangs
    assert speed.observe(2, 341, 61.0) is None  # it has recovered
    slow = StepRateMeter()
    assert [slow.observe(1, step, 60.0 * step) for step in (1, 2, 3)][-1] == pytest.approx(1 / 60)


def test_the_age_of_a_heartbeat_is_unknown_after_a_long_gap() -> None:
    beats = HeartbeatTracker()
    for now in range(4):
        beats.observe({"a": LeaseEntry(lease=None, revision=now)}, float(now))
    assert beats.ages(["a", "b"], 3.5) == {"a": LeaseAge(moved=True, age_s=0.5), "b": LeaseAge(moved=False, age_s=3.5)}
    beats.observe({"a": LeaseEntry(lease=None, revision=9)}, 100.0)
    assert beats.ages(["a"], 100.0) == {"a": LeaseAge(moved=False, age_s=0.0)}


def test_a_store_may_come_back_unless_it_is_gone() -> None:
    view = Shown(Run("a", "b")).view
    assert stale_view(view, "no answer", silent_s=1.0, gone_s=0.0).problem == ""
    frozen = stale_view(view, "no answer", silent_s=3600.0, gone_s=0.0)
    assert (frozen.problem, frozen.ended, frozen.status) == ("no answer", False, view.status)
    assert stale_view(view, "refused", silent_s=12.0, gone_s=11.0).ended


# -- the terminal -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("width", "height"), [(32, 20), (80, 24), (200, 40)])
def test_top_fits_into_any_terminal_and_shows_hostile_names_harmlessly(width: int, height: int) -> None:
    run = recovered_run(*(f"spare{n}" for n in range(40)))
    run.join("evil", host=EVIL)
    run.drain("c")
    lines = [line for line, _ in render(Shown(run).view, Shown(run).incidents, width, height)]
    text = "\n".join(lines)
    assert "".join(lines).isprintable() and max(map(len, lines)) <= width and len(lines) <= height
    assert "demo  running" in text and " more" in text and "process_crash" in text
    assert "drained" in text  # a node that needs attention is shown first


# -- files ------------------------------------------------------------------------------------------------------------


def test_a_trace_has_a_row_for_each_node_and_the_phases_in_their_order() -> None:
    run = recovered_run()
    phases = {"detect_s": 0.1, "decide_s": 0.2, "stop_s": 0.3, "restore_s": None, "first_step_s": 0.4, "total_s": 1.0}
    run.put(KEYS.key(Recovered, 2, "b"), Recovered(generation=2, node_id="b", cause="x", phases=phases))
    events = build_trace("demo", Shown(run).incidents)["traceEvents"]
    rows = {e["args"]["name"]: e["tid"] for e in events if e["name"] == "thread_name"}
    assert sorted(rows) == ["a", "b"]
    whole, *parts = [e for e in events if e["ph"] == "X" and e["tid"] == rows["b"]]
    assert whole["name"] == "incident 2: process_crash" and whole["dur"] == 1_000_000
    assert [e["name"] for e in parts] == ["detect", "decide", "stop", "first step"]
    ends = [e["ts"] + e["dur"] for e in parts]
    assert [e["ts"] for e in parts] == [whole["ts"], *ends[:-1]] and ends[-1] == whole["ts"] + whole["dur"]


def test_the_page_is_complete_and_no_text_can_leave_its_data() -> None:
    data = {"run_id": EVIL_HTML}
    page = build_page(EVIL_HTML, data)
    assert "<img" not in page and page.count("</script>") == 2
    found = re.search(r'<script type="application/json" id="data">(.*?)</script>', page)
    assert found is not None and json.loads(found[1]) == data
    assert not re.search(r'(src|href)="(?!data:)', page)


def test_an_unwritable_file_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    line = {"event": "run_finished", "time": 1.0, "run_id": "r", "node_id": "a", "generation": 1}
    (tmp_path / "events.jsonl").write_text(json.dumps(line) + "\n")
    missing = tmp_path / "missing" / "page.html"
    assert main(["incidents", "--events", str(tmp_path), "--html", str(missing)]) == 64
    assert "No such file" in capsys.readouterr().err


# -- the server -------------------------------------------------------------------------------------------------------


@pytest.fixture
def dashboard() -> Iterator[Dashboard]:
    run = recovered_run()
    server = Dashboard("127.0.0.1", 0, Shown(run), lambda node, kind, _: hold_node(run.observer, node, kind, "test"))
    with server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join(10)


def ask(server: Dashboard, method: str, path: str, body: str = "", **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_address[1], timeout=10)
    given = {name.replace("_", "-"): value for name, value in headers.items()}
    connection.request(method, path, body or None, given)
    answer = connection.getresponse()
    policy = answer.headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy and "unsafe" not in policy and answer.headers["Cache-Control"] == "no-store"
    text = answer.read().decode()
    connection.close()
    return answer.status, text


def test_reading_needs_the_token_on_loopback_and_no_foreign_name(dashboard: Dashboard) -> None:
    assert [ask(dashboard, "GET", path)[0] for path in ("/status", "/incidents")] == [403, 403]
    token = {TOKEN_HEADER.replace("-", "_"): dashboard.token}
    status, text = ask(dashboard, "GET", "/status", **token)
    assert status == 200 and json.loads(text)["status"]["state"] == "running"
    status, text = ask(dashboard, "GET", "/incidents", **token)
    assert status == 200 and json.loads(text)[0]["id"] == 2
    assert ask(dashboard, "GET", "/")[0] == 200 and ask(dashboard, "GET", "/../etc/passwd")[0] == 404
    for path in ("/", "/status"):
        assert ask(dashboard, "GET", path, Host="evil.example:8400")[0] == 421
    allowed = ("localhost", "localhost:1", "127.0.0.1:1", "[::1]:1", "[::1]", "10.0.0.1")
    assert all(map(is_address_or_localhost, allowed))
    assert not any(
        map(is_address_or_localhost, ("", "evil.example", "127.0.0.1.evil.example:80", "localhost.evil.example"))
    )


def test_an_action_needs_the_token(dashboard: Dashboard) -> None:
    body = json.dumps({"kind": "drain", "node_id": "a"})
    assert ask(dashboard, "POST", "/hold", body)[0] == 403
    assert ask(dashboard, "POST", "/hold", body, X_Lmres_Token="guess")[0] == 403
    token = {TOKEN_HEADER.replace("-", "_"): dashboard.token}
    status, text = ask(dashboard, "POST", "/hold", body, **token)
    assert status == 200 and mentions(json.loads(text)["message"], "standby c", "the place of a")
    nodes = json.loads(ask(dashboard, "GET", "/status", **token)[1])["status"]["nodes"]
    assert [node["node_id"] for node in nodes if node["taken_out"]] == ["a"]  # the page offers to readmit it
    for wrong in ('{"kind": "stop", "node_id": "a"}', "[", json.dumps({"kind": "drain", "node_id": "nobody"})):
        assert ask(dashboard, "POST", "/hold", wrong, **token)[0] == 400
    assert ask(dashboard, "POST", "/hold", "x" * 5000, **token)[0] == 413


def test_reading_from_elsewhere_needs_the_token(dashboard: Dashboard) -> None:
    dashboard.is_loopback = False
    assert ask(dashboard, "GET", "/status")[0] == 403
    assert ask(dashboard, "GET", "/status", **{TOKEN_HEADER.replace("-", "_"): dashboard.token})[0] == 200
    page = ask(dashboard, "GET", "/")
    assert page[0] == 200 and "process_crash" not in page[1]
