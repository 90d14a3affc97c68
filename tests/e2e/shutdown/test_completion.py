"""How a run ends well."""

import json
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import cluster
from tests.e2e.kit.running import running

WATCHED = "detection: {hang_timeout_s: 3}\n"


def test_last_ranks_ten_seconds_apart(tmp_path: Path) -> None:
    with cluster(tmp_path, nnodes="3:4", env={"STEPS": "5", "LAST_S": "5"}) as c:
        nodes = c.form("a", "b", "c", "d")
        assert [n.wait_exit() for n in nodes] == [0, 0, 0, 0]
        assert len(nodes[0].events("plan_committed")) == 1
        for node in nodes:
            assert node.events("run_finished")[0]["outcome"] == "succeeded"
        c.assert_nothing_left(within_s=15)


@pytest.mark.parametrize("how", ["thread", "handler"])
def test_an_upload_after_the_end_is_reported_and_not_ended(tmp_path: Path, how: str) -> None:
    with running(tmp_path, "scout/ends.py", how, "FOLDER", nnodes="1:1", nproc=2, policy=WATCHED) as run:
        node = run.cluster.start("a")
        node.wait_event("protection_off", adapter="scout", rank=0)
        (tmp_path / "uploaded").touch()
        assert node.wait_exit() == 0
        assert len(node.events("plan_committed")) == 1 and node.events("fault_detected") == []


def test_a_teardown_that_never_ends_is_a_hang(tmp_path: Path) -> None:
    settings = {"nnodes": "1:1", "nproc": 2, "policy": WATCHED, "imported": ("tests.e2e.kit.short_limits",)}
    with running(tmp_path, "scout/ends.py", "teardown", "FOLDER", **settings) as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 0
        assert [e["failure_class"] for e in node.events("fault_detected")] == ["hang"]
        assert run.generation() == 2


def test_functions_as_entry_points_end_too(tmp_path: Path) -> None:
    """``--run-path`` starts workers as functions, not through the command that is held."""
    with cluster(tmp_path, nnodes="2:2", env={"STEPS": "5"}) as c:
        c.program = ["--run-path", *c.program]
        a, b = (c.start(n) for n in ("a", "b"))
        assert [a.wait_exit(), b.wait_exit()] == [0, 0]


def test_what_a_worker_sees(tmp_path: Path) -> None:
    program = tmp_path / "look.py"
    program.write_text(
        "import json, os, stat, sys\n"
        "path = os.environ['LMRES_RESTART_CONTEXT']\n"
        "seen = {k: v for k, v in os.environ.items() if k.startswith(('LMRES_', 'LM_RES'))}\n"
        "seen['mode'] = stat.S_IMODE(os.stat(path).st_mode)\n"
        "seen['context'] = json.load(open(path))\n"
        "print('SEEN', json.dumps(seen), flush=True)\n"
        "os._exit(3 if os.environ['LMRES_GENERATION'] == '1' else 0)\n"
    )
    with cluster(tmp_path / "c", nnodes="1:1", program=[str(program)]) as c:
        node = c.start("a")
        assert node.wait_exit() == 0
        seen = [json.loads(line[5:]) for line in node.log.splitlines() if line.startswith("SEEN ")]
        assert [s["LMRES_GENERATION"] for s in seen] == ["1", "2"]
        for s in seen:
            assert s["LMRES_RUN_ID"] == c.run_id
            assert (s["LMRES_NODE_ID"], s["LMRES_SLOT"]) == ("a", "0")
            assert s["LMRES_RESUME_STEP"] == s["LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP"] == "0"
            assert s["LMRES_STATE_DIR"] == str(node.state_dir)
            assert s["mode"] == 0o600
            assert s["context"]["generation"] == int(s["LMRES_GENERATION"])
        assert seen[1]["context"]["action"] == "restart"
        assert seen[1]["context"]["cause"]["exit_status"] == 3
