"""The ``lmres`` command with a real run: status, incidents, drain, readmit, stop."""

import json
import os
import re
import signal
from pathlib import Path
from typing import Any

from tests.e2e.kit.cluster import Cluster, cluster, wait_until
from tests.e2e.kit.commands import lmres, value_of
from tests.support.messages import mentions
from tests.support.pages import PAGES, commands

TESTED_ELSEWHERE = (
    "bench",
    "checkpoints",
    "drill",
    "lighthouse",
    "rehearse",
    "rollback",
    "run",
    "stop",
    "top",
    "update",
)


def roles(c: Cluster) -> dict[str, str]:
    return {n["node_id"]: n["role"] for n in value_of(c, "status")["nodes"]}


def look(c: Cluster) -> None:
    """Check the status of a run with two active nodes and a standby, as JSON and as text."""
    value = value_of(c, "status")
    assert (value["state"], value["generation"], value["world_size"], value["standbys"]) == ("running", 1, 2, 1)
    assert [(n["node_id"], n["role"], n["slot"], n["ranks"]) for n in value["nodes"]] == [
        ("a", "active", 0, [0]),
        ("b", "active", 1, [1]),
        ("c", "standby", None, []),
    ]
    for node in value["nodes"]:
        assert node["pid"] == c.nodes[node["node_id"]].process.pid
        assert node["heartbeat_moved"] and node["heartbeat_age_s"] < 5
    assert value["step"] >= 3 and value["unreadable"] == []
    text = lmres(c, "status")
    assert mentions(text, f"run {c.run_id}", f"{c.endpoint}: running")
    assert re.search(r"^b +active +1 ", text, re.MULTILINE)
    assert max(map(len, text.splitlines())) <= 100
    assert "no incidents" in lmres(c, "incidents")
    found = json.loads(lmres(c, "doctor", "--json", "--trial-limit=0", code=None))["checks"]
    results = {check["check"]: check["status"] for check in found if check["check"].startswith(("run", "endpoint"))}
    assert results.pop("run_bandwidth") == "skip", "the copies are small"
    assert results.pop("run_link") == "skip", "all vaults are on one host"
    assert results.pop("run_memory") in ("ok", "skip"), "a vault reports every few seconds"
    assert results == {"endpoint": "ok", "run_versions": "ok", "run_clocks": "ok", "run_ports": "ok"}, found


def run_the_commands_of_the_docs(c: Cluster) -> None:
    """Run them with the names of this run. Those that start workers, or need files or a terminal, have own tests."""
    folder, ran = c.folder / "docs", set()
    folder.mkdir()
    ours = {"host0:29400": c.endpoint, "FIRST_NODE:29400": c.endpoint, "my-run": c.run_id, "JOB": c.run_id}
    ours |= {"policy.yaml": str(c.policy), "/path/to/state/*": str(c.nodes["a"].state_dir)}
    files = ("/etc/lmres-secret", "incidents.html", "recoveries.json", "worker.toml", "report.tar.gz")
    ours |= {name: str(folder / Path(name).name) for name in files}
    (folder / "worker.toml").write_text("schema_version = 1\n")
    pages = (page for page in PAGES if page.parent.name != "guides")  # test_guides.py follows those
    calls = (words for page in pages for words in commands(page, "lmres") if words[0] not in TESTED_ELSEWHERE)
    parts = ((part for word in words for part in word.split("=", word.startswith("--"))) for words in calls)
    for argv in sorted({tuple(ours.get(part, part) for part in each) for each in parts}):
        if "--gpu" in argv:  # it consists of trials, which test_device_doctor.py runs
            continue
        more = ["--trial-limit=0"] if argv[0] == "doctor" else []  # the trials have tests of their own
        said = lmres(c, *argv, *more, code=None if argv[0] == "doctor" else 0)  # it may find a problem of this host
        assert argv[0] != "doctor" or ("open_files" in said and "Traceback" not in said), said
        ran.add(argv[0])
    assert ran >= {"doctor", "incidents", "policy", "secret", "simulate", "status"}


def kill_a_worker(c: Cluster) -> None:
    """Kill a worker. The store and the agents' events must both describe the recovery."""
    a, b = c.nodes["a"], c.nodes["b"]
    os.kill(b.worker_pids(1)[0], signal.SIGKILL)
    for node in (a, b):
        node.wait_event("recovery_completed", generation=2)

    def reported() -> Any:
        found = value_of(c, "incidents", "2")["incidents"][0]
        return found if len(found["phases"]) == 2 else None

    stored = wait_until("phases of both nodes", reported)
    told = value_of(c, "incidents", "last", "--events", *(str(n.state_dir) for n in c.nodes.values()))
    for found in (stored, told["incidents"][0]):
        assert (found["id"], found["action"], found["failure_class"]) == (2, "restart", "process_crash")
        assert mentions(found["cause"], "rank 1", "on b") and "SIGKILL" in found["cause"]
        first = next(w for w in found["evidence"] if w["first"])
        assert (first["reporter"], first["rank"], first["exit_status"]) == ("b", 1, -9)
        assert [p["node_id"] for p in found["phases"]] == ["a", "b"] and found["total_s"] > 0
    assert stored["charged"] == ["b"] and stored["plan_id"] == told["incidents"][0]["plan_id"]
    text = lmres(c, "incidents")
    assert "<- first cause" in text and "phases in seconds" in text and max(map(len, text.splitlines())) <= 100
    run_the_commands_of_the_docs(c)
    assert "valid ids: 2" in lmres(c, "incidents", "9", code=64)


def drain_and_readmit(c: Cluster) -> None:
    b, s = c.nodes["b"], c.nodes["c"]
    assert "did you mean" in lmres(c, "drain", "b2", code=64) or "valid here" in lmres(c, "drain", "b2", code=64)
    held = value_of(c, "drain", "b", "--reason", "new memory")
    assert (held["changed"], held["replaced_by"]) == (True, "c")
    s.wait_event("training_resumed", generation=3, rank=1)
    b.wait_event("agent_parked")
    value = value_of(c, "status")
    assert {n["node_id"]: (n["role"], n["slot"]) for n in value["nodes"]} == {
        "a": ("active", 0),
        "b": ("drained", None),
        "c": ("active", 1),
    }
    assert "new memory" in value["plan"]["reason"] and value["standbys"] == 0
    assert not value_of(c, "drain", "b")["changed"]
    assert value_of(c, "readmit", "b")["role"] == "standby"
    assert not value_of(c, "readmit", "b")["changed"]
    assert roles(c) == {"a": "active", "b": "standby", "c": "active"}
    wait_until("b knows", lambda: [e for e in b.events("agent_parked") if e["reason"] == "standby"])
    # The readmitted node can be used again: it takes the slot of the next drained node.
    assert value_of(c, "drain", "c")["replaced_by"] == "b"
    b.wait_event("training_resumed", generation=4, rank=1)


def test_the_command_line_of_a_run(tmp_path: Path) -> None:
    with cluster(tmp_path, env={"STEPS": "100000"}) as c:
        nodes = c.form("a", "b", "c")
        nodes[0].wait_step(3)
        look(c)
        kill_a_worker(c)
        drain_and_readmit(c)
        stopped = value_of(c, "stop", "--reason", "enough", "--wait", "60")
        assert stopped["changed"] and stopped["ended"]
        assert [n.wait_exit() for n in nodes] == [77, 77, 77]
        for command in (["status"], ["incidents"], ["drain", "a"], ["stop"]):
            text = lmres(c, *command, code=69)
            assert "no store" in text and text.count("\n") == 1
        text = lmres(c, "incidents", "--events", *(str(n.state_dir) for n in nodes))
        assert mentions(text, "operator", "enough")
        c.assert_nothing_left(within_s=15)
