"""Commands that read or change a run, tested with records in a memory store and with event files."""

import argparse
import json
import re
import socket
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from lmres.cli import incidents
from lmres.cli.main import main
from lmres.cli.requests import validate_reason
from lmres.cli.run_selection import add_run_options, select_run
from lmres.cli.status import render_status
from lmres.cli.text import format_table, sanitize, truncate
from lmres.errors import ConfigError, StoreUnavailable
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.observer.client import NoSuchRun, Observer, RunAddress, watch_heartbeats
from lmres.observer.event_files import read_events
from lmres.observer.events import choose_run, incidents_of_events
from lmres.observer.requests import NotEnded, hold_node, stop_run, wait_for_end
from lmres.observer.run import LeaseEntry, run_policy, run_state
from lmres.observer.status import LeaseAge
from lmres.policy.schema import Policy, Recovery
from lmres.prefix.reports import LocalRun, context_dirs
from lmres.rendezvous.protocol.plan import ExceptionInfo, Plan, Quarantined, Strike
from lmres.rendezvous.protocol.records import (
    Done,
    Finished,
    Gone,
    LastOutput,
    NodeOverride,
    Ready,
    Refused,
    RemovedKeys,
    RunConfig,
    StopRequest,
)
from lmres.store.api import Delete, Put, Txn, TxnResult
from tests.support.messages import mentions
from tests.unit.observer.kit import CRASH, EVIL, KEPT, KEYS, RUN, Run, event, told_by, write_events

Captured = pytest.CaptureFixture[str]


# -- which run --------------------------------------------------------------------------------------------------------


def select(*argv: str, local: tuple[LocalRun, ...] = (), **env: str) -> RunAddress:
    parser = argparse.ArgumentParser()
    add_run_options(parser)
    with patch("lmres.cli.run_selection.local_runs", return_value=list(local)):  # not those of other tests
        return select_run(parser.parse_args(argv), env)


def test_a_run_of_this_host_needs_no_options() -> None:
    runtime, _, temporary = context_dirs()
    here = LocalRun("a:1;b:1;c:1", "here", {"store_type": "etcd"}, context_dirs())
    one, two = (LocalRun("h:1", name, {}, [runtime, "/elsewhere", temporary]) for name in ("one", "two"))
    assert select(local=(one, one)) == RunAddress("h:1", "one")
    assert select(local=(one, here, two)) == select("--rdzv-endpoint=b:1", local=(here,))
    assert select(local=(one,), PET_RDZV_ENDPOINT="") == RunAddress("h:1", "one")
    assert select(local=(here,)).store.type == "etcd"
    assert select("--rdzv-id=two", local=(one, here, two)) == RunAddress("h:1", "two")
    assert select("--rdzv-endpoint=other:1", local=(here,)) == RunAddress("other:1", "none")
    with pytest.raises(ConfigError, match="several runs: one, two; choose one with --rdzv-id"):
        select(local=(one, two))


@pytest.fixture
def run() -> Run:
    """Nodes a and b train, and c is a standby."""
    return Run("a", "b", "c")


def test_a_run_is_selected_as_torchrun_does() -> None:
    found = select("--rdzv-endpoint", "h:1", "--rdzv-id", "a/b")
    assert (found.store.endpoints, found.keys.run) == ((("h", 1),), "a%2Fb")
    conf = "store_type=tcp, timeout=3,policy=/x=y"
    found = select(PET_RDZV_ENDPOINT="h:2", PET_RDZV_CONF=conf, PET_RDZV_ID="r")
    assert (found.store.endpoints, found.run_id) == ((("h", 2),), "r")
    conf = "store_type=etcd, timeout=3,etcd_user=u,etcd_password_file=/p"
    found = select("--rdzv-endpoint=h:1;i:2", PET_RDZV_CONF=conf)
    assert (found.store.type, found.store.endpoints, found.store.etcd.user) == ("etcd", (("h", 1), ("i", 2)), "u")
    conf = "store_type=file"
    assert select("--rdzv-endpoint=h:1", "--store-type=tcp", PET_RDZV_CONF=conf).run_id == "none"
    assert select("--rdzv-endpoint=h:1").run_id == "none"


@pytest.mark.parametrize(
    ("argv", "part"),
    [
        ((), "--rdzv-endpoint"),
        (("--rdzv-endpoint=h:x",), "port"),
        (("--rdzv-endpoint=h:1", "--store-type=tpc"), "did you mean 'tcp'"),
        (("--rdzv-endpoint=h:1;i:2",), "store_type=etcd"),
        (("--rdzv-endpoint=h:1", "--rdzv-conf=timeout=3, store_type = etcd, etcd_cert=c"), "etcd_key"),
        (("--rdzv-endpoint=h:1", "--rdzv-id=a\nb"), "--rdzv-id"),
    ],
)
def test_a_bad_selection(argv: tuple[str, ...], part: str) -> None:
    with pytest.raises(ConfigError, match=part):
        select(*argv)


@pytest.fixture
def foreign() -> Iterator[str]:
    """Yield the address of another kind of service."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                connection.sendall(b"SSH-2.0-other\r\n")
                connection.recv(1 << 16)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        thread.join(10)


@pytest.mark.parametrize("command", [["status"], ["incidents"], ["drain", "a"], ["readmit", "a"], ["stop"]])
def test_no_store_is_69_in_one_line_and_in_json(command: list[str], capsys: Captured) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
    where = ["--rdzv-endpoint", endpoint]
    assert main([*command, *where]) == 69
    out, err = capsys.readouterr()
    assert out == "" and err.count("\n") == 1 and "no store at" in err
    assert main([*command, *where, "--json"]) == 69
    out, err = capsys.readouterr()
    assert json.loads(out)["exit_code"] == 69 and err == ""


def test_a_foreign_service_is_69(foreign: str, capsys: Captured) -> None:
    assert main(["status", "--rdzv-endpoint", foreign]) == 69
    assert "not an lmres store" in capsys.readouterr().err


def test_usage_errors_are_one_json_value_too(capsys: Captured) -> None:
    assert main(["--json", "drain"]) == 64
    out, err = capsys.readouterr()
    assert json.loads(out)["exit_code"] == 64 and err == ""


# -- status -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("reason", "why"), [("failures", "expected every 3 days"), ("budget", "overhead_budget (1.00%)")]
)
def test_status_shows_the_interval_with_its_reason_and_what_a_failure_costs(reason: str, why: str) -> None:
    run = Run("a", "b", policy='{"checkpoint": {"interval_steps": "auto", "overhead_budget": 0.01}}')
    longest = IntervalChoice(
        steps=64, replay_steps=100, replay_parts=3, reason=reason, step_s=9, cost_s=0.4, between_failures_s=259_200
    )
    for node, captures, choice in (("a", 0.004, longest), ("b", 0.02, IntervalChoice(steps=32))):
        overhead = {"steps": 0.001, "captures": captures, "copies": 0.001, "replays": 0.003, "beside": 0.002}
        kept = replace(KEPT, safe_step=1, interval_choice=choice, overhead=overhead, replayed_share=0.5)
        run.renews(node, keeping=kept)
    text = " ".join(run.text().split())
    assert mentions(text, "every 64 steps (9.6 min)", "400.0 ms", why, "4.8 min of work", "every 100 steps")
    assert mentions(text, "whole model takes 45 min")
    assert mentions(text, "costs 2.7%", "monitoring 0.1%, snapshots 2.0%, their copies 0.1%, replay 0.3%, the agent")


def test_status_shows_the_cost_of_the_first_steps_in_seconds_and_the_steady_cost_once_it_is_known() -> None:
    run = Run("a", "b")
    starting = replace(KEPT, safe_step=1, interval_choice=IntervalChoice(steps=4), startup_cost_s=1.5)
    run.renews("a", keeping=starting).renews("b", keeping=replace(starting, startup_cost_s=2.25))
    text = " ".join(run.text().split())
    assert mentions(text, "every 4 steps", "2.25 s in the first steps", "not known yet") and "of the time" not in text
    run.renews("a", keeping=replace(starting, overhead={"captures": 0.004}))
    text = " ".join(run.text().split())
    assert mentions(text, "costs 0.4% of the time", "2.25 s once") and "not known yet" not in text


def test_status_does_not_deny_a_verified_step_while_replay_is_behind() -> None:
    run = Run("a", "b")
    run.renews("a", step=30, keeping=replace(KEPT, safe_step=28, verified_step=28, replayed_share=0.5))
    text = " ".join(run.text().split())
    assert "no step has passed replay yet" in text and "no step is verified" not in text


def test_status_shows_the_worst_lag_of_the_nodes() -> None:
    run = Run("a", "b")
    assert "is safe" not in run.text()
    for node, after_s, lag_s, steps in (("a", 17.0, 35.0, 8), ("b", 16.0, 36.5, 7)):
        keeping = replace(KEPT, safe_step=1, safe_after_s=after_s, lag_s=lag_s, lag_steps=steps)
        run.renews(node, step=9, keeping=keeping)
    assert mentions(" ".join(run.text().split()), "lag", "8 steps", "17.00 s")
    run.renews("b", step=17, keeping=replace(keeping, interval_choice=IntervalChoice(steps=8, step_s=0.5)))
    assert "lag 16 steps (8.0 s) at the recent worst" in " ".join(run.text().split()), "no newer step is safe"


def test_status_says_what_fits_into_memory(run: Run) -> None:
    fits = replace(KEPT, state_bytes=42 << 30, buffers=4)
    tight = replace(fits, buffers=2, lacks="copies", shortage="raise the fraction")
    run.renews("a", keeping=fits).renews("b", keeping=tight).renews("c", keeping=tight)
    text = " ".join(run.text().split())
    assert mentions(
        text, "a: snapshots fit in memory: 4 x", "42.0 GiB", "b, c: no memory for copies", "raise the fraction"
    )


def test_status_of_a_running_run(run: Run) -> None:
    value = run.status({"a": LeaseAge(moved=True, age_s=0.2), "b": LeaseAge(moved=False, age_s=1.25)})
    assert (value.state, value.generation, value.world_size, value.standbys) == ("running", 1, 2, 1)
    assert run.roles() == {"a": "active", "b": "active", "c": "standby"}
    a, b, c = value.nodes
    assert (a.slot, a.ranks, a.heartbeat_age_s, a.heartbeat_moved, a.step) == (0, (0,), 0.2, True, 12)
    assert b.heartbeat_moved is False and c.heartbeat_age_s is None and c.ranks == ()
    assert value.plan.action == "start" and any("checkpoint" in line for line in value.not_covered)
    text = render_status(RUN, value, 100)
    assert mentions(text, "run demo", "h:1: running") and "> 1.2 s" in text
    assert re.search(r"^b +active +1 ", text, re.MULTILINE)


def test_status_of_a_smaller_group() -> None:
    run = Run("a", policy='{"recovery": {"on_no_standby": "shrink"}}')
    run.plan(run.first_plan(("a",), ()))
    run.form(1)
    text = " ".join(run.text().split())
    assert "world size 1 (1 node x 1;" in text
    assert mentions(text, "remaining nodes continue", "1 of 2 nodes", "60 s")
    run.plan(replace(run.first_plan(("a",), ()), reshard_refused=True))
    assert mentions(" ".join(run.text().split()), "1 of 2 nodes", "not grow", "resharded")


def test_status_says_when_kernels_differ() -> None:
    run = Run("a", "b")
    assert "kernel" not in run.text()
    run.join("c", kernel="5.15.0")
    assert mentions(run.text(), "kernels", "a 6.1.0", "b 6.1.0", "c 5.15.0")


def test_status_says_whether_warm_workers_are_ready(run: Run) -> None:

    def told(**ready: int | None) -> str:
        for node, warm in ready.items():
            run.renews(node, warm=warm)
        value = run.status()
        assert {n.node_id: n.warm_workers for n in value.nodes} == ready
        return next((line for line in run.text().splitlines() if "warm" in line), "")

    assert told(a=None, b=None, c=None) == ""
    assert told(a=None, b=None, c=0) == "", "the training runs below a wrapper, which the standby cannot know"
    assert mentions(told(a=1, b=0, c=0), "not ready", "on b (0 of 1)", "c (0 of 1)")
    assert mentions(told(a=1, b=1, c=1), "are ready", "every node")


def test_status_names_agents_that_could_not_join_until_they_have() -> None:
    run = Run("a")
    run.put(KEYS.key(Refused, "b"), Refused(node_id="b", host=EVIL, reason="--nproc-per-node: b has 1, the run has 2"))
    assert [r.node_id for r in run.status().refused] == ["b"]
    assert mentions(run.text(), "--nproc-per-node", "b has 1", "has 2")
    run.join("b")
    assert run.status().refused == ()


def test_status_shows_only_states_that_are_there(run: Run) -> None:
    for node in "abc":
        run.renews(node, keeping=replace(KEPT, memory_bytes=0, safe_step=None))
    run.put(KEYS.key(Gone, "c"), Gone(node_id="c", incarnation="c1", how="left", reason="x", by="c"))
    _, _, states = run.text().partition("STATE IN MEMORY")
    assert "\nb" in states and "\nc" not in states and "2 of 2" not in states


def test_status_says_how_to_bring_a_missing_node(run: Run) -> None:
    run.join("a", join_timeout_s=600)
    run.drain("c")
    assert run.status().advice == ""
    run.loses("b")
    advice = run.status().advice
    assert "same torchrun command" in advice and "lmres readmit c" in advice and "600 s (join_timeout)" in advice


def test_states() -> None:
    run = Run("a")
    value = run.status()
    assert value.state == "forming" and mentions(value.reason, "1 of 2", "(a)")
    assert run.roles() == {"a": "joined"}
    run = Run("a", "b")
    run.fail()
    assert run.status().state == "recovering" and "killed by SIGKILL" in run.status().reason
    plan = run.settle()
    assert run.status().state == "recovering" and "not finished" in run.status().reason
    run.recovered(plan.generation, "a", 2.0)
    assert mentions(run.status().reason, "training", "running") and "not finished" not in run.status().reason
    run.loses("b")
    value = run.status()
    assert value.state == "waiting_for_standby" and "for a standby" in value.reason
    assert value.nodes[-1].role == "gone" and "lost: no heartbeat" in value.nodes[-1].reason
    run.join("c")
    assert run.status().state == "recovering"
    run.plan(replace(run.settle(), generation=4, from_generation=3, plan_id="g4"))
    ready = Ready(generation=4, node_id="a", incarnation="a1", address="x", master_port=1, restarts_left=0)
    run.put(KEYS.key(Ready, 4, "a"), ready)
    value = run.status()
    assert value.state == "recovering" and mentions(value.reason, "ready", ": c")
    assert "no restarts left" in run.text()
    run.put(KEYS.key(Finished), Finished(outcome="succeeded", exit_code=0, reason="all ended", generation=4))
    assert run.status().state == "succeeded"


def test_a_run_that_was_stopped() -> None:
    run = Run("a", "b")
    run.put(KEYS.key(StopRequest), StopRequest(reason="enough"))
    assert run.status().stop_requested == "enough"
    run.settle()
    value = run.status()
    assert value.state == "stopped" and "enough" in value.reason and value.plan.exit_code == 77


def test_all_done_has_succeeded() -> None:
    run = Run("a", "b")
    for node in "ab":
        run.put(KEYS.key(Done, 1, node), Done(generation=1, node_id=node, incarnation=f"{node}1"))
    assert run.status().state == "succeeded"


def test_text_of_others_is_cleaned_and_unreadable_records_are_named() -> None:
    run = Run("a", "b", policy="not JSON")
    run.join("c", host=EVIL)
    run.put(KEYS.key(Gone, "c"), Gone(node_id="c", incarnation="c1", how="left", reason=EVIL, by="c"))
    run.raw(f"{KEYS.reg}member/{EVIL}", "{")
    run.raw(KEYS.lease("a"), EVIL)
    run.fail(replace(CRASH, detail=EVIL, exception=ExceptionInfo(type_name="X", message=EVIL, last_lines=(EVIL,) * 3)))
    value = run.status()  # checks that the text is printable and fits
    assert {item.key for item in value.unreadable} == {f"{KEYS.reg}member/{EVIL}", KEYS.lease("a")}
    assert value.nodes[0].step is None
    run.settle()
    (found,) = run.incidents()
    assert found.evidence[0].exception.message == EVIL
    assert "\n".join(incidents.render_timeline(found, 100)).count("| evil") == 3
    text = run.text()
    assert "2 unreadable" in text and "evil\\x1b[2J\\r\\n\\u202e\\x07" in text


def test_absurd_numbers_in_records() -> None:
    run = Run("a", "b")
    config = run.observer.read().view.config
    assert config is not None
    run.put(KEYS.key(RunConfig), replace(config, local_world_size=10**300, heartbeat_interval_ms=-(10**400)))
    value = run.status()
    assert value.world_size is None and value.nodes[0].ranks == ()
    run.fail(at_ms=10**400)
    run.fail(at_ms=5)
    run.incidents()


def test_heartbeats_are_watched_until_all_have_moved() -> None:
    now = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds

    def read() -> dict[str, LeaseEntry]:
        return {"a": LeaseEntry(lease=None, revision=1 + int(now / 0.5)), "b": LeaseEntry(lease=None, revision=1)}

    def watch(*nodes: str) -> dict[str, LeaseAge]:
        with patch("lmres.observer.client.time", SimpleNamespace(monotonic=lambda: now, sleep=sleep, time=float)):
            return watch_heartbeats(read, nodes, interval_s=0.5)

    assert watch("a")["a"] == LeaseAge(moved=True, age_s=0.0) and now == pytest.approx(0.5)
    both = watch("a", "b")
    assert now == pytest.approx(1.8, abs=0.2) and both["a"].moved and both["a"].age_s < 0.5
    assert not both["b"].moved and both["b"].age_s >= 1.25


def test_the_policy_of_another_version() -> None:
    config = Run("a").observer.read().view.config
    assert config is not None

    def policy(text: str | None) -> Policy | None:
        return run_policy(replace(config, policy=text))

    assert policy('{"recovery": {"node_strikes": 7, "new": 1}, "newer": {}}') == Policy(
        recovery=Recovery(node_strikes=7)
    )
    for text in (None, "", "[", "[]", "3", '{"recovery": 3}', '{"recovery": {"node_strikes": "x"}}'):
        assert policy(text) is None


# -- incidents --------------------------------------------------------------------------------------------------------


def test_an_incident_from_evidence_to_phases(run: Run) -> None:
    assert run.incidents() == []
    error = ExceptionInfo(type_name="torch.DistBackendError", message="closed", last_lines=("Traceback", "  closed"))
    broken = replace(
        CRASH,
        failure_class="unknown",
        node_id="a",
        rank=0,
        host="host-a",
        detail="closed",
        exit_status=1,
        exception=error,
    )
    run.fail(broken, "secondary", "a", at_ms=1500)
    run.fail(replace(CRASH, output=("killed",)), at_ms=1000)
    run.put(
        KEYS.key(LastOutput, 1, "a"), LastOutput(generation=1, node_id="a", incarnation="a1", lines=("killed", EVIL))
    )
    pending = run.incidents()[-1]
    assert "last lines of rank 0\n    | evil" in "\n".join(incidents.render_timeline(pending, 100)), "no line twice"
    assert (pending.id, pending.action, pending.plan_id, pending.cause) == (2, "pending", None, CRASH.headline())
    run.settle()
    run.recovered(2, "a", 2.0)
    run.recovered(2, "b", 3.5)
    (found,) = run.incidents()
    assert found.rank0_output == ("killed", EVIL)
    assert (found.id, found.action, found.failure_class, found.total_s) == (2, "restart", "process_crash", 3.5)
    assert found.cause == CRASH.headline() and found.charged == ("b",)
    first, second = found.evidence
    assert (first.reporter, first.first, first.at_s, first.exception.type) == ("a", False, 0.5, error.type_name)
    assert (second.reporter, second.first, second.at_s, second.exit_status) == ("b", True, 0.0, -9)
    assert [(p.node_id, p.phases["total_s"]) for p in found.phases] == [("a", 2.0), ("b", 3.5)]
    text = "\n".join(incidents.render_timeline(found, 100))
    for part in (
        "recovered in 3.50 s",
        "signal 9",
        "<- first cause",
        "nodes, in rank order: a, b",
        "decide",
        "max-restarts on: b",
    ):
        assert part in text
    assert "restore" not in text and "Traceback" not in text, "a broken connection is an echo"


def test_a_lost_node_and_a_second_strike() -> None:
    run = Run("a", "b", "c", "d")
    run.loses("b", "no heartbeat for 5.0 s")
    run.settle()
    run.put(KEYS.key(Gone, "b"), Gone(node_id="b", incarnation="b2", how="left", reason="later", by="b"))
    for _ in range(2):
        run.fail(replace(CRASH, node_id="c", incarnation="c1"), reporter="c")
        run.settle()
    lost, crash, struck = run.incidents()
    assert (
        lost.evidence[0].first
        and lost.evidence[0].headline.endswith("5.0 s")
        and "heartbeat" in lost.evidence[0].headline
    )
    assert [(m.slot, m.before, m.after) for m in lost.moves] == [(0, "a", "a"), (1, "b", "c")]
    assert (crash.action, struck.action) == ("restart", "replace")
    assert [s.node_id for s in struck.quarantined] == ["c"] and struck.quarantined[0].reason
    text = "\n".join(incidents.render_list(run.incidents(), 100))
    assert text.count("\n") == 3 and "node_lost" in text
    assert [i.id for i in incidents.select_incidents(run.incidents(), "3")] == [3]
    assert [i.id for i in incidents.select_incidents(run.incidents(), "last")] == [4]
    with pytest.raises(ConfigError, match=r"'9'.*2, 3, 4, last"):
        incidents.select_incidents(run.incidents(), "9")


def test_incidents_from_the_events_of_several_agents(run: Run, tmp_path: Path, capsys: Captured) -> None:
    run.fail()
    run.settle()
    phases = {"detect_s": 0.1, "total_s": 3.0, "first_step_s": None}
    done = event("recovery_completed", 2, 105.0, "a", cause="x", **phases)
    torn = b'{"time": 106.0, "event": "recovery_comp'
    printed = event("last_output", 1, 101.6, "a", rank=0, lines=["step 12 loss 3.2"])
    one = write_events(tmp_path / "a", [*told_by(run, "a", 100.0), printed, done], torn)
    odd = [event("fault_detected", 1, 101.0, suspects=3, evidence=["x"], detail=None), {"event": "plan_committed"}]
    two = write_events(tmp_path / "b", [*told_by(run, "b", 100.01), *odd, event("training_resumed", 2, 104.0)])
    log, problems = read_events([one, two / "events.jsonl"])
    assert [item.key.rsplit(" ", 1)[-1] for item in problems] == ["6", "4", "5"]
    run_id, events = choose_run(log, None)
    (found,) = incidents_of_events(events)
    (stored,) = run.incidents()
    assert run_id == "demo"
    assert (found.id, found.action, found.cause, found.plan_id) == (2, "restart", stored.cause, stored.plan_id)
    assert [(w.reporter, w.first, w.exit_status) for w in found.evidence if w.headline] == [("b", True, -9)]
    assert found.rank0_output == ("step 12 loss 3.2",)
    assert found.moves == stored.moves and found.charged == ("b",) and found.total_s == 3.0
    assert main(["incidents", "last", "--events", str(one), str(two), "--json"]) == 0
    value = json.loads(capsys.readouterr().out)
    assert value["source"] == "events" and value["incidents"][0]["id"] == 2 and len(value["unreadable"]) == 3
    assert main(["incidents", "--events", str(one)]) == 0
    out = capsys.readouterr().out
    assert "3.00 s" in out and "1 unreadable" in out and "killed by SIGKILL" in out
    assert main(["incidents", "7", "--events", str(one)]) == 64
    assert "valid ids: 2" in capsys.readouterr().err
    assert main(["incidents", "--events", str(one), "--rdzv-id", "x"]) == 64
    assert main(["incidents", "--events", str(tmp_path)]) == 64


def test_events_of_an_earlier_run_with_the_same_id(tmp_path: Path) -> None:
    old, new = Run("a", "b"), Run("a", "b", "c")
    old.fail()
    old.settle()
    new.plan(replace(new.first_plan(("a", "b"), ("c",)), plan_id="g1-other"))
    folder = write_events(tmp_path / "a", [*told_by(old, "a", 100.0), *told_by(new, "a", 500.0)])
    _, events = choose_run(read_events([folder])[0], None)
    assert incidents_of_events(events) == []


def test_the_events_of_several_jobs_show_the_incidents_of_all(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = []
    for number, failures in enumerate((2, 1, 0, 1)):
        job = Run("a", "b")
        job.plan(replace(job.first_plan(("a", "b"), ()), plan_id=f"g1-job{number}"))
        for _ in range(failures):
            job.fail()
            job.settle()
        lines += told_by(job, "a", 100.0 * number)
    folder = str(write_events(tmp_path / "a", lines))

    def listed(*argv: str) -> list[tuple[int | None, int]]:
        assert main(["incidents", *argv, "--json", "--events", folder]) == 0
        return [(each["job"], each["id"]) for each in json.loads(capsys.readouterr().out)["incidents"]]

    assert listed() == [(1, 2), (1, 3), (2, 2), (None, 2)]
    assert [listed(name) for name in ("2", "2:2", "last")] == [[(None, 2)], [(2, 2)], [(None, 2)]]
    assert main(["incidents", "3", "--events", folder]) == 64
    assert "valid ids: 1:2, 1:3, 2:2, 2, last" in capsys.readouterr().err


def test_a_fault_without_a_plan_in_the_events(tmp_path: Path) -> None:
    run = Run("a", "b")
    run.fail()
    folder = write_events(tmp_path / "a", told_by(run, "a", 100.0))
    (found,) = incidents_of_events(choose_run(read_events([folder])[0], None)[1])
    assert (found.id, found.action) == (2, "pending")
    assert "no decision yet" in "\n".join(incidents.render_timeline(found, 100))


def test_no_events_at_all(tmp_path: Path, capsys: Captured) -> None:
    folder = write_events(tmp_path / "a", [], b"x" * 3_000_000 + b"\n{}\n")
    assert main(["incidents", "--events", str(folder)]) == 0
    assert "no incidents" in capsys.readouterr().out


# -- drain and readmit ------------------------------------------------------------------------------------------------


def test_drain_of_an_active_node_and_back(run: Run) -> None:
    held = run.drain("b")
    assert (held.changed, held.replaced_by) == (True, "c") and "now" in held.message
    assert run.roles()["b"] == "active" and not run.drain("b").changed
    plan = run.settle()
    assert plan.active_map() == {"0": "a", "1": "c"} and run.roles()["b"] == "drained"
    assert "drained b\n" in "\n".join(incidents.render_timeline(run.incidents()[-1], 100))
    held = run.readmit("b")
    assert held.changed and held.role == "standby" and "a standby again" in held.message
    assert run.roles()["b"] == "standby" and not run.readmit("b").changed
    run.fail(replace(CRASH, node_id="c", incarnation="c1"), reporter="c")
    assert run.settle().quarantined == ()


def test_drain_without_a_standby_waits_and_can_be_taken_back() -> None:
    run = Run("a", "b")
    held = run.drain("b")
    assert held.replaced_by is None and "until one joins" in held.message
    assert run.status().state == "running" and "training continues" in run.status().reason
    held = run.readmit("b")
    assert "b keeps its place" in held.message and mentions(run.status().reason, "training", "running")


def test_drain_of_a_standby_and_of_one_that_is_gone(run: Run) -> None:
    assert "not be used for training" in run.drain("c").message and run.roles()["c"] == "drained"
    assert run.readmit("c").role == "standby"
    run.put(KEYS.key(Gone, "c"), Gone(node_id="c", incarnation="c1", how="left", reason="x", by="c"))
    assert "has left" in run.drain("c").message
    run.join("c", "c2")
    assert run.roles()["c"] == "drained"


def test_drain_before_the_run_starts() -> None:
    run = Run("a")
    assert run.drain("a").generation == 0
    run.join("b")
    run.join("c")
    assert run.settle().active_map() == {"0": "b", "1": "c"}
    assert run.readmit("a").role == "standby"


def test_a_node_quarantined_by_strikes_is_readmitted_with_a_clean_record(run: Run) -> None:
    for _ in range(2):
        run.fail()
        plan = run.settle()
    assert [q.node_id for q in plan.quarantined] == ["b"] and run.roles()["b"] == "quarantined"
    assert run.readmit("b").role == "standby"
    # A strike on the other node: the plan forgets the quarantine, and the node may take the slot.
    for step in (20, 30):
        run.fail(replace(CRASH, node_id="c", incarnation="c1", step=step), reporter="c")
        plan = run.settle()
    assert plan.active_map()["1"] == "b" and [q.node_id for q in plan.quarantined] == ["c"]
    run.fail()
    assert run.settle().active_map()["1"] == "b", "strikes from before the readmission do not count"


def test_a_readmission_is_not_for_a_later_quarantine(run: Run) -> None:
    run.drain("b")
    run.readmit("b")
    for _ in range(2):
        run.fail()
        run.settle()
    assert run.roles()["b"] == "quarantined" and run.readmit("b").role == "standby"


def test_drain_of_an_unknown_node_names_the_known_ones() -> None:
    run = Run("node-1", "node-2")
    with pytest.raises(ConfigError, match=r"'node-3'.*mean 'node-.'.*node-1, node-2"):
        run.drain("node-3")
    with pytest.raises(ConfigError, match="node-1, node-2"):
        run.readmit(EVIL)


def test_a_run_that_is_over_can_not_be_changed() -> None:
    run = Run("a", "b")
    run.put(KEYS.key(Finished), Finished(outcome="succeeded", exit_code=0, reason="done", generation=1))
    with pytest.raises(NoSuchRun, match="over"):
        run.drain("a")
    assert stop_run(run.observer, "x").over


class Meddler:
    """A store in which another writer is faster at first, and in which the answer to a write can be lost."""

    def __init__(self, run: Run, others: list[tuple[str, object]], *, lose: int = 0) -> None:
        self.run, self.others, self.lose = run, others, lose
        self.writes = 0

    def transact(self, txn: Txn, *, timeout_ms: int) -> TxnResult:
        writing = any(isinstance(op, Put) for op in txn.success)
        if writing and self.others:
            self.run.put(*self.others.pop(0))
        result = self.run.store.transact(txn, timeout_ms=timeout_ms)
        self.writes += writing and result.succeeded
        if writing and self.lose:
            self.lose -= 1
            raise StoreUnavailable("no answer")
        return result

    def close(self) -> None: ...


def test_a_hold_names_the_newest_plan_even_when_others_write(run: Run) -> None:
    second = replace(run.first_plan(("a", "b"), ("c",)), generation=2, from_generation=1, plan_id="g2")
    meddler = Meddler(
        run,
        [
            (KEYS.key(Plan, 2), second),
            (KEYS.key(NodeOverride, "b"), NodeOverride(node_id="b", kind="readmit", generation=2, reason="")),
        ],
    )
    held = hold_node(Observer(RUN, meddler), "b", "drain", "x")
    assert held.generation == 2 and meddler.writes == 1
    found = run.observer.read().view.node_override("b")
    assert found == NodeOverride(node_id="b", kind="drain", generation=2, reason="x")


def test_a_lost_answer_is_read_again(run: Run) -> None:
    meddler = Meddler(run, [], lose=1)
    held = hold_node(Observer(RUN, meddler), "b", "drain", "x")
    assert held.changed and meddler.writes == 1


def test_writing_gives_up_after_some_attempts(run: Run) -> None:
    others = [
        (KEYS.key(NodeOverride, "b"), NodeOverride(node_id="b", kind="readmit", generation=1, reason=str(i)))
        for i in range(99)
    ]
    with pytest.raises(NoSuchRun, match=r"failed to write the request.*'demo'"):
        hold_node(Observer(RUN, Meddler(run, list(others))), "b", "drain", "x")


def test_reasons_are_one_line() -> None:
    assert validate_reason(None, "d") == "d" and validate_reason(" x ", "d") == "x"
    for text in ("", "a\nb", "x" * 301, "\x1b"):
        with pytest.raises(ConfigError, match="--reason"):
            validate_reason(text, "d")


# -- stop -------------------------------------------------------------------------------------------------------------


def test_stop_is_idempotent_and_waits_for_the_last_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run("a", "b")
    value = stop_run(run.observer, "enough")
    assert value.changed and value.agents == ("a", "b") and not value.over
    again = stop_run(run.observer, "more")
    assert not again.changed and again.reason == "enough"
    run.settle()
    assert stop_run(run.observer, "more").over
    now, left = 0.0, ["a", "b"]

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        if now >= 1 and left:
            node = left.pop()
            run.put(KEYS.key(Gone, node), Gone(node_id=node, incarnation=f"{node}1", how="left", reason="", by=node))

    assert NotEnded.exit_code == 1
    monkeypatch.setattr("lmres.observer.requests.time", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    with pytest.raises(NotEnded, match=r"running.*a, b"):
        wait_for_end(run.observer, 0.9)
    assert wait_for_end(run.observer, 5) < 1
    assert run_state(run.observer.read().view).name == "stopped"


@pytest.mark.parametrize("text", ["0", "-1", "x", "nan", "inf", "1e9"])
def test_bad_waits(text: str, capsys: Captured) -> None:
    assert main(["stop", "--rdzv-endpoint", "h:1", "--wait", text]) == 64
    assert "--wait" in capsys.readouterr().err


# -- text -------------------------------------------------------------------------------------------------------------


def test_text_is_cleaned_and_fitted() -> None:
    assert sanitize("a\tb\ud800\x9b") == "a\\tb\\ud800\\x9b"
    assert len(sanitize("x" * 5000)) == 2002 and truncate("a\tb\ud800\x9b", 8) == "a\\tb\\u.."
    rows = [["node", "host"], ["n" * 30, "h" * 80], ["n", "h"]]
    lines = format_table(rows, width=60, shrink=(1,))
    assert max(map(len, lines)) == 60 and lines[1].startswith("n" * 30) and lines[1].endswith("..")
    assert [len(line) for line in format_table([["x" * 50, "y"]], width=20, shrink=())] == [53]


def test_quarantine_and_strikes_are_shown(run: Run) -> None:
    plan = replace(
        run.first_plan(("a", "b"), ()),
        generation=2,
        from_generation=1,
        quarantined=(Quarantined(node_id="c", generation=2, reason="c has had 2 process faults"),),
        strikes=(Strike(node_id="a", at_run_ms=1), Strike(node_id="a", at_run_ms=2)),
    )
    run.plan(plan)
    run.form(2)
    value = run.status()
    assert [(n.node_id, n.role, n.strikes) for n in value.nodes] == [
        ("a", "active", 2),
        ("b", "active", 0),
        ("c", "quarantined", 0),
    ]
    assert mentions(run.text(), "c:", "2 process faults")


def test_incidents_says_that_older_ones_were_removed(capsys: Captured, monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run("a", "b")
    before = run.observer.read()
    for _ in range(4):
        run.fail(weight="secondary", cause=replace(CRASH, step=run.observer.read().view.generation * 10))
        run.settle()
    followed = run.observer.read_changes(before)
    run.store.transact(Txn(success=(Delete(key=KEYS.key(Plan, 2)),)), timeout_ms=1)
    run.put(KEYS.key(RemovedKeys), RemovedKeys(number=1, generation=3, paths=("ctl/plan/00000002",)))
    assert run.observer.read_changes(followed).view.get(Plan, 2) is None
    monkeypatch.setattr("lmres.observer.client.ObserverStore", lambda *_, **__: run.store.clone())
    command = ["incidents", "--rdzv-endpoint", "127.0.0.1:1", "--rdzv-id", "demo"]
    assert main([*command, "--json"]) == 0
    value = json.loads(capsys.readouterr().out)
    assert [incident["id"] for incident in value["incidents"]] == [4, 5] and value["removed"] == 2
    assert main(command) == 0 and "--events" in capsys.readouterr().out
    assert main([*command, "2"]) == 64 and "--events" in capsys.readouterr().err
